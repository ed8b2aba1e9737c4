"""Runs many seeds in several processes, and reports those that fail."""

from __future__ import annotations

import itertools
import logging
import math
import multiprocessing
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, ProcessPoolExecutor, wait
from pathlib import Path
from typing import Final

import click

from tallystick.testing.shrink import shrink
from tests.seeds.script import Step
from tests.seeds.seed import Plan, SeedFailed, SeedPassed, run_seed

MAX_SHOWN: Final = 5
"""Maximum number of failures that are shortened and shown."""
SHRINK_RUNS: Final = 100
SHRINK_S: Final = 180.0
"""Default time after which shrinking one failure begins no further run."""


def run_all(
    plans: Sequence[Plan], steps: Sequence[Step] | None, jobs: int, *, limit_s: float = math.inf
) -> list[tuple[Plan, SeedFailed]]:
    """Run the plans in their order, and return the failures. No further plan begins after `limit_s`."""
    began_s = time.monotonic()
    failures: list[tuple[Plan, SeedFailed]] = []
    runs = operations = acknowledged = 0
    in_time = itertools.takewhile(lambda plan: plan is plans[0] or time.monotonic() - began_s < limit_s, plans)
    for plan, outcome in _outcomes(in_time, steps, min(jobs, len(plans))):
        runs += 1
        if isinstance(outcome, SeedFailed):
            failures.append((plan, outcome))
            click.echo(f"seed {plan.seed}, {plan.nodes} nodes: {outcome.kind}")
        else:
            operations += outcome.operations
            acknowledged += outcome.acknowledged
            if len(plans) == 1:
                click.echo(f"trace {outcome.trace_hash}")
    click.echo(
        f"{runs} runs, {len(failures)} failed; {operations} operations, {acknowledged} appends to lists"
        f" acknowledged, none lost where none failed; {time.monotonic() - began_s:.0f} s"
    )
    return failures


def _outcomes(
    plans: Iterator[Plan], steps: Sequence[Step] | None, jobs: int
) -> Iterator[tuple[Plan, SeedPassed | SeedFailed]]:
    tasks = ((plan, steps) for plan in plans)
    if jobs == 1:
        yield from map(_run, tasks)
        return
    context = multiprocessing.get_context("spawn")  # forked processes would share state of earlier simulations
    with ProcessPoolExecutor(jobs, mp_context=context) as pool:
        waiting = {pool.submit(_run, task) for task in itertools.islice(tasks, jobs)}
        while waiting:
            done, waiting = wait(waiting, return_when=FIRST_COMPLETED)
            waiting |= {pool.submit(_run, task) for task in itertools.islice(tasks, len(done))}
            for future in done:
                yield future.result()


def _run(task: tuple[Plan, Sequence[Step] | None]) -> tuple[Plan, SeedPassed | SeedFailed]:
    logging.disable(logging.CRITICAL)  # nodes log many errors under faults
    plan, steps = task
    return plan, run_seed(plan, steps)


def show(plan: Plan, failure: SeedFailed, steps: Sequence[Step] | None, *, shrink_s: float) -> None:
    click.echo(f"\nseed {plan.seed}, {plan.nodes} nodes: {failure.text}")
    script = plan.script() if steps is None else list(steps)
    if shrink_s > 0:
        script = shrunk(script, fails_alike(plan, failure), shrink_s)
    click.echo(f"the shortest script found that still fails so ({failure.kind}), of {len(script)} lines:")
    for step in script:
        click.echo(f"    {step}")
    path = Path(tempfile.gettempdir()) / f"tallystick-sim-{plan.seed}-{plan.nodes}.txt"
    path.write_text("".join(f"{step}\n" for step in script), encoding="utf-8")
    click.echo(f"replay it with: {replay_command(plan)} --script {path}")
    click.echo(f"replay the seed with: {replay_command(plan)}")


def shrunk(
    script: Sequence[Step],
    fails: Callable[[Sequence[Step]], bool],
    limit_s: float,
    clock: Callable[[], float] = time.monotonic,
) -> list[Step]:
    """Shrink a script within a time, and print a line for each run."""
    began_s, runs = clock(), itertools.count(1)
    click.echo(f"shrinking {len(script)} lines, in at most {SHRINK_RUNS} runs and {limit_s:g} s (--shrink-seconds)")

    def reported(fewer: Sequence[Step]) -> bool:
        has_failed = fails(fewer)
        outcome = "still fails" if has_failed else "doesn't fail in this way"
        click.echo(f"  run {next(runs)}, after {clock() - began_s:.0f} s: with {len(fewer)} lines it {outcome}")
        return has_failed

    def is_over() -> bool:
        return clock() - began_s >= limit_s

    shortest = shrink(script, reported, max_runs=SHRINK_RUNS, is_over=is_over)
    if is_over():
        click.echo("The time is over. To shrink it further, run the command below that has --script.")
    return shortest


def fails_alike(plan: Plan, failure: SeedFailed) -> Callable[[Sequence[Step]], bool]:
    """Return a function that checks whether a script makes the seed fail with the same kind."""

    def fails(script: Sequence[Step]) -> bool:
        outcome = run_seed(plan, script)
        return isinstance(outcome, SeedFailed) and outcome.kind == failure.kind

    return fails


def replay_command(plan: Plan) -> str:
    """Return the command that runs a seed again."""
    asked = {" --contexts": plan.contexts, " --members": plan.members, " --basic": plan.basic, " --access": plan.access}
    asked |= {" --erasures": plan.erasures, " --workflows": plan.workflows}
    flags = "".join(flag for flag, is_on in asked.items() if is_on)
    kinds = f" --kinds {','.join(plan.kinds)}" if plan.kinds else ""
    return f"python -m tests.seeds {plan.seed} --nodes {plan.nodes} --seconds {plan.seconds:g}{kinds}{flags}"
