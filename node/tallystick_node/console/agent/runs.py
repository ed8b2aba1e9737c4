"""What an agent is doing: its status, its runs of workflows and of plain functions, and the steps of one run."""

from __future__ import annotations

import base64
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from copy import replace
from datetime import datetime
from typing import Final, NamedTuple

from msgspec import Struct, field

from tallystick import (
    Agent,
    AgentSummary,
    Denied,
    LeaseInfo,
    Question,
    RunInfo,
    RunName,
    Step,
    StepStatus,
    StopReason,
    TimelineStep,
)
from tallystick._model.step_names import is_bookkeeping, is_error, readable_name, run_step_of
from tallystick.runs.details import details_in
from tallystick.runs.notes import CANCELLED
from tallystick_node.console import formats, limits
from tallystick_node.console.agent.log_reads import Head, read_mutation
from tallystick_node.console.agent.rows import member
from tallystick_node.console.clients import first_items
from tallystick_node.console.workflows import IN_PROGRESS, list_runs, status_of, value_text

type Attempt = Step | TimelineStep

OTHER_STEPS: Final = "steps:"
"""The key of the entry for the steps that belong to no run."""

_ACTIVE: Final = (*IN_PROGRESS, "held", "cancelling")
GRAPH_BEGINS: Final = "graph.begin"
_START: Final = "agent.start"
_WAITS: Final = {
    "ask": "(answer)",
    "agent.receive": "(message)",
    "agent.wait_for": "(awaited value)",
    "agent.sleep": "(end of a sleep)",
}
_AGENT_CALLS: Final = (
    "read append append_many record update save checkpoint now random_id start send schedule unschedule"
)
_RECORDED: Final = frozenset(
    [f"agent.{each}" for each in _AGENT_CALLS.split()]
    + [f"run.{each}" for each in ("result", "status", "cancel", "retries", "retry")]
)
"""The labels of a workflow's own calls of the store. Only the log shows them."""


class Run(Struct, frozen=True):
    """A run of a workflow, a plain run, or the steps outside all runs.

    Attributes:
        key: names it in the address: the id of a workflow's run, or else `prefix`.
        why: says why it is not running; else "".
        begun_ms, ended_ms: Unix times; `ended_ms` is 0 while it may still be at work.
        prefix: begins the names of its steps.
        info: None unless it is the run of a workflow.
        error_seq: the mutation with the error that ended a plain run; else 0.
        named: its steps with names of their own, such as those with `once_per`.
    """

    key: str
    title: str
    status: str
    why: str
    begun_ms: int
    ended_ms: int
    prefix: str = ""
    info: RunInfo | None = None
    error_seq: int = 0
    named: tuple[TimelineStep, ...] = ()


class Doing(Struct, frozen=True):
    """The status of an agent with a sentence about it, and its runs, the newest first.

    Attributes:
        graph_seq: the mutation that names the thread of the newest turn of a graph; else 0.
    """

    status: str
    why: str
    runs: list[Run]
    has_more: bool
    graph_seq: int = 0

    @property
    def usage(self) -> dict[str, float]:
        """The sums of all runs. A child on the same agent is in the sums of its parent already."""
        infos = {RunName(run.info.agent, run.info.id): run.info for run in self.runs if run.info is not None}
        total: Counter[str] = Counter()
        for info in infos.values():
            if info.parent not in infos:
                total.update(info.usage)
        return dict(total)


def unix_ms(time: datetime | None) -> int:
    """Return a time in milliseconds; 0 for None."""
    return round(time.timestamp() * 1000) if time else 0


async def read_recent_steps(agent: Agent, last_seq: int) -> list[TimelineStep]:
    """Return the attempts near a seq and all that have no outcome, the oldest first."""
    first_seq = max(last_seq - limits.AGENT_ITEMS + 1, 1)
    found = await agent.timeline(first_seq=first_seq, last_seq=last_seq, samples=1, limit=limits.AGENT_ITEMS)
    steps = {*found.steps, *found.open_steps}
    return sorted(steps, key=lambda step: step.begun_seq)


async def read_doing(agent: Agent, head: Head, steps: Sequence[TimelineStep], questions: Sequence[Question]) -> Doing:
    """Return what an agent is doing. `steps` are its recent ones, from which the plain runs are found."""
    infos, has_more, summary = list[RunInfo](), False, None
    if agent.branch == "main":
        listing = await list_runs(agent.client, agent.name, limits.AGENT_RUNS)
        infos, has_more = listing.runs, listing.has_more
        if has_more:  # The run whose turn it is may be behind a long queue.
            active = await list_runs(agent.client, agent.name, 1, IN_PROGRESS)
            infos += [each for each in active.runs if each.id not in {other.id for other in infos}]
        named = (await agent.client.overview(prefix=agent.name, limit=1)).agents
        summary = next((each for each in named if each.name == agent.name), None)
    asked = [each for each in questions if each.branch == agent.branch]
    runs = [of_workflow(info, asked) for info in infos] + _plain_runs(steps, head.lease, asked)
    runs = _with_named_steps(sorted(runs, key=lambda run: -run.begun_ms), steps, head.lease)
    status, why = _status(current(runs), summary, head.lease, is_asking=bool(asked))
    if status == "paused":
        runs = [
            replace(run, status=status, why=why) if run.status in ("running", "unfinished") else run for run in runs
        ]
    has_more = has_more or (bool(steps) and head.seq - head.oldest > limits.AGENT_ITEMS)
    turns = (each.ended_seq for each in steps if readable_name(each.name).endswith(GRAPH_BEGINS))
    return Doing(status, why, runs, has_more, max(turns, default=0))


def current(runs: Sequence[Run]) -> Run | None:
    """Return the run that matters now: the one in progress, else the next in the queue, else the newest one."""
    in_progress = [run for run in runs if run.status in (*_ACTIVE, "paused")]
    due = [run for run in reversed(runs) if run.status == "queued" and not _is_for_later(run)]
    return next(iter([*in_progress, *due, *(run for run in runs if run.status != "queued"), *runs]), None)


def _is_for_later(run: Run) -> bool:
    return run.info is not None and run.info.detail.startswith("it waits for")


def _status(run: Run | None, summary: AgentSummary | None, lease: LeaseInfo, *, is_asking: bool) -> tuple[str, str]:
    reason = summary and summary.stop_reason
    if reason is StopReason.PAUSED:
        return "paused", "A client has paused this agent."
    if run is not None and run.status in ("held", "cancelling"):
        return run.status, ""
    if is_asking:
        return "waiting", ""
    if run is not None and run.status in (*IN_PROGRESS, "queued"):
        return run.status, ""
    if lease.is_held:
        return "working", ""
    if run is not None and run.status in ("failed", "stopped"):
        return run.status, ""
    if reason:
        return "stopped", formats.sentence(formats.STOP_REASONS[reason])
    return "unfinished" if run is not None and run.status == "unfinished" else "idle", ""


def of_workflow(info: RunInfo, questions: Sequence[Question]) -> Run:
    """Return the run of a workflow. `questions` are the open ones of its agent."""
    status = status_of(info)
    why = "" if info.status.has_ended or status == "cancelling" else _asking(info.steps_prefix, questions)
    begun_ms, ended_ms = unix_ms(info.started or info.created), unix_ms(info.ended)
    if status == "held":
        why = "It is held, because the code differs from its history. Its question says how, and lets you decide."
    why = why or formats.sentence(info.detail)
    return Run(info.id, info.workflow, status, why, begun_ms, ended_ms, info.steps_prefix, info)


def _asking(prefix: str, questions: Sequence[Question]) -> str:
    asked = [each for each in questions if f"{each.run}:" == prefix]
    return f"It waits for a person to answer {formats.brief(asked[0].value)}" if asked else ""


def _plain_runs(steps: Sequence[TimelineStep], lease: LeaseInfo, questions: Sequence[Question]) -> list[Run]:
    """A plain run is stored only as steps, whose names begin alike and don't include its function."""
    groups: defaultdict[str, list[TimelineStep]] = defaultdict(list)
    for step in steps:
        if (parts := run_step_of(step.name)) is not None and not parts.is_of_workflow:
            groups[f"{step.name[: len(f'run::{parts.identity}:') + 8]}:"].append(step)
    of_runs = [step for step in steps if run_step_of(step.name) is not None]
    return [
        _plain_run(prefix, own, lease, _asking(prefix, questions), is_newest=own[-1] is of_runs[-1])
        for prefix, own in groups.items()
    ]


def _plain_run(prefix: str, steps: list[TimelineStep], lease: LeaseInfo, asking: str, *, is_newest: bool) -> Run:
    has_ended = steps[-1].name.endswith(".ended")
    last = steps[-2] if has_ended and len(steps) > 1 else steps[-1]
    last_ms = max(max(step.begun_unix_ms, step.ended_unix_ms) for step in steps)
    labels = list(dict.fromkeys(label(step.name) for step in steps if is_shown(step.name) and not is_wait(step.name)))
    title = "Plain run" + (f": {', '.join(labels[:3])}{', …' * (len(labels) > 3)}" if labels else "")
    run = Run(prefix, title, "done", "", min(step.begun_unix_ms for step in steps), last_ms, prefix)
    again = "It continues when its program is started again."
    if is_error(last.name) and last.ended_seq:
        return replace(run, status="failed", why="" if has_ended else again, error_seq=last.ended_seq)
    if has_ended:
        return run
    if asking:
        return replace(run, status="waiting", why=asking, ended_ms=0)
    if not (lease.is_held and is_newest):
        return replace(run, status="stopped", why=f"Its program was stopped or lost its lease. {again}")
    if unix_ms(lease.since) <= last_ms:
        return replace(run, status="running", ended_ms=0)
    why = f"{formats.holder(lease.holder)} has taken the lease since, and has begun no step of this run yet."
    return replace(run, status="unfinished", why=why)


def _with_named_steps(runs: list[Run], steps: Sequence[TimelineStep], lease: LeaseInfo) -> list[Run]:
    """Give each step with a name of its own to the run during which it began, and add an entry for the others."""
    begun = [run for run in runs if run.info is None or run.info.started]
    named: defaultdict[str, list[TimelineStep]] = defaultdict(list)
    for step in steps:
        if run_step_of(step.name) is None:
            run = next((each for each in begun if each.begun_ms <= step.begun_unix_ms), None)
            is_over = run is None or (
                run.status in ("done", "failed", "cancelled") and run.ended_ms < step.begun_unix_ms
            )
            named[OTHER_STEPS if run is None or is_over else run.key].append(step)
    runs = [replace(run, named=tuple(named[run.key])) for run in runs]
    if not (others := named[OTHER_STEPS]):
        return runs
    last_ms = max(max(step.begun_unix_ms, step.ended_unix_ms) for step in others)
    entry = Run(OTHER_STEPS, "Steps outside a run", "done", "", others[0].begun_unix_ms, last_ms, named=tuple(others))
    if without := [step for step in {step.name: step for step in others}.values() if step.status is StepStatus.BEGUN]:
        why = f"The step {formats.line(readable_name(without[0].name))} has begun, and no result is stored."
        is_held = lease.is_held and unix_ms(lease.since) <= without[-1].begun_unix_ms
        entry = (
            replace(entry, status="running", ended_ms=0) if is_held else replace(entry, status="unfinished", why=why)
        )
    return sorted([*runs, entry], key=lambda run: -(run.ended_ms or math.inf if run is entry else run.begun_ms))


# The steps of one run.


def label(name: str) -> str:
    """Return a step's name for people. That of a function lacks its file."""
    words, parts = readable_name(name), run_step_of(name)
    if parts is None or words.startswith("run/"):
        return words
    return _WAITS.get(words) or words.partition(".")[2] or words


def is_running(step: Step, head: Head) -> bool:
    """Return whether a step has no result, and was begun under the lease that is held now."""
    return step.status is StepStatus.BEGUN and head.lease.is_held and step.epoch == head.lease.epoch


def is_wait(name: str) -> bool:
    """Return whether a step stores the end of a wait. Its times don't show how long that took."""
    return run_step_of(name) is not None and readable_name(name) in _WAITS


def is_shown(name: str) -> bool:
    """Return whether a step is work of the program, and not something that its run only remembers."""
    parts = run_step_of(name)
    return parts is None or not (is_bookkeeping(name) or parts.label in _RECORDED or not parts.label)


class Steps(Struct, frozen=True):
    """The newest steps of a run, each as its attempts, in the order in which they began.

    Attributes:
        left_out: the number of earlier steps.
        is_complete: False if the run has too many to read, so that `newest` may lack some.
        starts: the number of runs that it has started.
        cancels_ms: when cancels have reached its code, in order.
    """

    newest: list[list[Attempt]] = field(default_factory=list)
    left_out: int = 0
    is_complete: bool = True
    starts: int = 0
    cancels_ms: tuple[int, ...] = ()


async def read_steps(agent: Agent, run: Run) -> Steps:
    """Return the steps of a run, without their results."""
    listed, has_more = (
        await first_items(agent.steps.list(prefix=run.prefix), limits.RUN_CALLS) if run.prefix else ([], False)
    )
    attempts: dict[tuple[str, int], Attempt] = {(step.name, step.attempt): step for step in run.named}
    if repeated := [step for step in listed if step.attempt > 1]:
        earlier = await read_recent_steps(agent, max(step.begun_seq for step in repeated))
        attempts |= {(step.name, step.attempt): step for step in earlier if step.name.startswith(run.prefix)}
    unended = [step.name for step in {step.name: step for step in run.named}.values() if not step.ended_seq]
    listed += [await agent.steps.get(name) for name in unended[: limits.RUN_STEPS]]  # Only a `Step` has its epoch.
    attempts |= {(step.name, step.attempt): step for step in listed}
    by_name: defaultdict[str, list[Attempt]] = defaultdict(list)
    for (name, _), attempt in sorted(attempts.items()):
        if is_shown(name):
            by_name[name].append(attempt)
    every = sorted(by_name.values(), key=lambda each: (each[0].begun_unix_ms, each[0].begun_seq))
    cut = max(len(every) - limits.RUN_STEPS, 0)
    without_result = [each for each in every[:cut] if each[-1].status is StepStatus.BEGUN][: limits.RUN_STEPS]
    starts = sum(readable_name(step.name) == _START for step in listed)
    cancels = sorted(step.begun_unix_ms for step in listed if readable_name(step.name) == f"({CANCELLED})")
    return Steps(without_result + every[cut:], cut - len(without_result), not has_more, starts, tuple(cancels))


class Outcome(NamedTuple):
    """An attempt's result or error, and the preview of its arguments. Each is "" if there is none."""

    text: str = ""
    preview: str = ""
    has_request: bool = False


async def read_outcome(agent: Agent, ended_seq: int, head: Head) -> Outcome:
    """Return what the mutation that ended an attempt has stored."""
    # The log has a reference to a large result, which `steps.get` would download.
    if ended_seq <= head.oldest or (ended := await read_mutation(agent, ended_seq)) is None:
        return Outcome()
    error, result, preview = (member(ended, key) for key in ("error", "result", "preview"))
    if isinstance(error, dict):
        text = f"{error.get('type')!s}: {error.get('message')!s}"
    elif isinstance(result, str) and is_error(str(member(ended, "step"))):
        text = result
    else:
        text = "" if result is None else value_text(result)
    details = details_in(base64.b64decode(str(member(ended, "details") or "")))
    return Outcome(text, str(preview or ""), details.request is not None)


async def read_children(agent: Agent, run: RunInfo, starts: int) -> list[RunInfo]:
    """Return the children of a run, the oldest first. Nodes don't list them, so the newest runs are searched."""
    children: list[RunInfo] = []
    for pattern in (f"{agent.name}*", "*"):  # Children are usually named after their parent.
        if len(children) < starts:
            with suppress(Denied):
                listed = (await list_runs(agent.client, pattern, limits.AGENT_ITEMS)).runs
                found = [each for each in reversed(listed) if each.parent == RunName(run.agent, run.id)]
                children = max(children, found, key=len)
    return children


def span_of(attempts: Iterable[Attempt]) -> tuple[int, int]:
    """Return the first and the last time in some attempts."""
    times = [time for each in attempts for time in (each.begun_unix_ms, each.ended_unix_ms) if time]
    return min(times), max(times)
