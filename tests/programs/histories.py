"""The histories of one seed. Each starts the seed's program again and again, in a world of its own."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from random import Random
from unittest.mock import AsyncMock, patch

from tallystick import Client, Conflict, RunCancelled, StepStatus
from tallystick._model.question_names import is_hold
from tallystick.runs.retries.effect_keys import EffectKeys
from tallystick.testing import SimCluster
from tests.programs.deploys import DeployedProcess, Deploys
from tests.programs.edits import check_repeats, edited, with_patches, with_payments
from tests.programs.execution import FAILURES, OwnError, Place, caught, execute, outcome_of
from tests.programs.memory_cluster import MemoryCluster
from tests.programs.process import RUN_ID, Body, CheckProcess, Process, WorkerProcess, workflow
from tests.programs.program import KINDS, Block, generate, generate_workflow, smaller, text
from tests.programs.reference import Broken, check, check_so_far
from tests.programs.world import CLEANUP, LONG_S, TIMEOUT_S, World

USUAL = ("late", "everywhere", "sometimes", "recovered", "refactored", "changed", "patched")
"""The histories of every seed, which are methods of `_Histories`. `separately` takes many times as long."""
OF_WORKFLOWS = (
    "workflow_late",
    "workflow_everywhere",
    "workflow_sometimes",
    "workflow_cancelled",
    "workflow_refactored",
    "workflow_changed",
    "workflow_patched",
    "workflow_deployed",
)
"""The histories in which the program is a workflow. They need a simulated node."""

AGENT = "a"
_STARTS_MOST = 500
_PROCESS_S = 60.0
_KILLED_SHARE = 0.1
_CANCELLED_WITHIN = 8
"""A cancel comes at one of this many first points."""
_LANDING_S = 0.01
"""Time in which the writes that a killed process has sent arrive."""


@dataclass(frozen=True, slots=True)
class Failure:
    """A broken promise, with the program and the history that show it."""

    problem: str
    program: Block
    history: str
    lines: tuple[str, ...]

    @property
    def kind(self) -> str:
        return self.problem.partition(":")[0]

    def __str__(self) -> str:
        return f"{self.problem}\n\n{text(self.program)}\nhistory {self.history!r}:\n" + "\n".join(self.lines)


def run_seed(
    seed: int, histories: Sequence[str] = USUAL, program: Block | None = None, *, has_node: bool = False
) -> Failure | None:
    """Check the program of a seed, or another program in the worlds of that seed.

    Args:
        has_node: use a simulated node, and not the faster `MemoryCluster`.
    """
    checking = _Histories(seed, generate(seed) if program is None else program)
    if not has_node:
        return MemoryCluster(seed).run(lambda cluster: checking.run(cluster, histories))
    with (
        SimCluster(nodes=1, seed=seed, skip_idle=False, retention_every_s=1e6) as cluster,
        # Both save time: a process takes over the lease of the killed one, and no call is recorded for a report.
        patch("tallystick.runs.lease.holder_name", lambda *_: "program"),
        patch.object(cluster.timeline, "add_client", lambda *_: None),
    ):
        return cluster.run(lambda _: checking.run(cluster, histories))


def run_workflow_seed(
    seed: int, histories: Sequence[str] = OF_WORKFLOWS, kinds: Mapping[str, int] = KINDS
) -> Failure | None:
    """Check the workflow of a seed."""
    return run_seed(seed, histories, generate_workflow(seed, kinds), has_node=True)


def shrink(seed: int, failure: Failure, *, has_node: bool = False) -> Failure:
    """Return the failure of the smallest program that was found to fail in the same way."""
    while True:
        programs = sorted(set(smaller(failure.program)), key=_size)
        others = (run_seed(seed, [failure.history], each, has_node=has_node) for each in programs)
        found = next((each for each in others if each is not None and each.kind == failure.kind), None)
        if found is None:
            return failure
        failure = found


def _size(program: Block) -> tuple[int, str]:
    return text(program).count("#"), text(program)


class _Histories:
    def __init__(self, seed: int, program: Block) -> None:
        self._seed = seed
        self._program = program
        self._numbers = itertools.count()

    # No handler of a generated program undoes anything, so nobody has to be asked about that.
    @patch.object(EffectKeys, "_was_undone", AsyncMock(return_value=False))
    async def run(self, cluster: SimCluster, histories: Sequence[str]) -> Failure | None:
        self._cluster = cluster
        for name in histories:
            try:
                await getattr(self, name)()
            except Broken as broken:
                return Failure(str(broken), self._program, name, tuple(self._world.lines))
        return None

    async def late(self) -> None:
        """Kill once, just before the run ends, so that the next process finds all calls as they interleaved."""
        is_first = _only_at(0)
        await self._continued(
            "late", lambda point: f" {AGENT} " in point and point.endswith(".ended") and is_first(point)
        )

    async def everywhere(self) -> None:
        """Kill each process at the first point at which none has been killed yet."""
        points = set[str]()
        await self._continued("everywhere", lambda point: point not in points and not points.add(point))

    async def sometimes(self) -> None:
        """Kill at random points, so that processes also get far between two kills."""
        rng = Random(f"kills {self._seed}")
        await self._continued("sometimes", lambda _: rng.random() < _KILLED_SHARE)

    async def separately(self) -> None:
        """Give each point a history of its own, with that one kill."""
        for number in itertools.count():
            if not await self._continued("separately", _only_at(number)):
                return

    async def refactored(self) -> None:
        """As `sometimes`, with edits that change no call between the processes."""
        await self._continued("refactored", self._refactoring())

    def _refactoring(self) -> Callable[[str], bool]:
        rng = Random(f"refactoring {self._seed}")

        def dies_at(_point: str) -> bool:
            dies = rng.random() < 2 * _KILLED_SHARE
            self._world.version += dies and rng.random() < 0.5
            return dies

        return dies_at

    async def changed(self, *, is_workflow: bool = False) -> None:
        """Kill after an effect, change the program's calls, and go on with more kills until the run ends or is held."""
        await self._edited(edited, is_workflow=is_workflow)

    async def patched(self, *, is_workflow: bool = False) -> None:
        """As `changed`, with new calls behind `patched`. The run must not be held."""
        await self._edited(with_patches, is_workflow=is_workflow)

    async def _edited(self, edit: Callable[[Block, Random], Block], *, is_workflow: bool) -> None:
        rng, kind = Random(f"edits {self._seed}"), WorkerProcess if is_workflow else Process
        program = first = with_payments(self._program)

        def dies_at(point: str) -> bool:
            if point.startswith("ReleaseLease"):  # The run has ended, so the next start would be another run.
                return False
            has_paid = any(effects[0].kind == "keyed" for effects in self._world.effects.values())
            is_last = point.startswith("EndRun") or (f" {AGENT} " in point and point.endswith(".ended"))
            return has_paid and (rng.random() < _KILLED_SHARE or (is_last and program is first))

        async with self._history("changed", LONG_S) as client:
            if is_workflow:
                await client.agent(AGENT).start(workflow, id=RUN_ID)
            for _ in range(_STARTS_MOST):
                process, error = await self._start(_body(program), dies_at, kind)
                if error is not None and not _is_held(error):
                    raise Broken(f"error: the run raised {error!r}")
                if (error or self._world.has_alarm) and (program == first or edit is with_patches):
                    raise Broken(f"alarm: the program has no undeclared change, but was held: {error!r}")
                check_repeats(self._world)
                await asyncio.sleep(_LANDING_S)
                if not process.is_dead or (not is_workflow and await _has_ended(client)):
                    return
                if program is first:
                    program, self._world.version = edit(first, rng), rng.randrange(2)
                    self._world.lines.append(f"EDITED to\n{text(program)}")
            raise Broken("progress: the run never ends")

    async def _continued(self, name: str, dies_at: Callable[[str], bool]) -> int:
        """Start the program until its run has ended, check the history, and return the number of kills."""
        async with self._history(name) as client:
            rng = Random(f"pauses {self._seed}")
            for kills in range(_STARTS_MOST):
                process, error = await self._start(_body(self._program), dies_at)
                if error is not None:
                    raise Broken(f"error: the run raised {error!r}")
                check_so_far(self._world)
                if process.is_dead:
                    await asyncio.sleep(2 * TIMEOUT_S if rng.random() < 0.1 else _LANDING_S)
                if not process.is_dead or (process.has_returned and await _has_ended(client)):
                    await check(self._program, self._world, await _states(client, self._world))
                    return kills + process.is_dead
            raise Broken("progress: the run never ends")

    async def recovered(self) -> None:
        """Let the run end with an error, repair the services, and check that it finishes.

        A later start may still raise another failure that the run remembers, as that of a parallel call, but each once.
        """
        async with self._history("recovered"):
            raised: set[str] = set()
            while True:
                _, error = await self._start(lambda calls: execute(self._program, calls, Place()), lambda _: False)
                # A retry is refused if its new way resembles a call from after the error, as the manual says.
                if error is None or (raised and _code_of(error) == "retried_call"):
                    break
                outcome, cause = f"{outcome_of(error)} {error}", error
                while isinstance(cause, OwnError):  # One handler raises it for any failure of its block.
                    cause = cause.__context__
                    outcome += f" for {cause}"
                self._world.lines.append(f"RAISED {outcome}")
                if not isinstance(error, FAILURES) or outcome in raised:
                    raise Broken(f"recovery: the services work, but the run raised {error!r}")
                raised.add(outcome)
                self._world.works = True
                await asyncio.sleep(2 * TIMEOUT_S)  # until the person has answered all questions
            for site, effects in self._world.effects.items():
                happened = [each.outcome for each in effects if not each.has_failed]
                if site in self._world.cancelled:  # It runs again after a cut, and its key gets the same answer.
                    happened = list(set(happened))
                if effects[0].kind.startswith("once") and len(happened) > 1:
                    raise Broken(f"repeat: {site} happened twice")

    async def workflow_late(self) -> None:
        """As `late`. Before that kill, only long waits interrupt the workflow."""
        is_first = _only_at(0)
        await self._worked("late", lambda point: point.startswith("EndRun") and is_first(point))

    async def workflow_everywhere(self) -> None:
        """As `everywhere`."""
        points = set[str]()
        await self._worked("everywhere", lambda point: point not in points and not points.add(point))

    async def workflow_sometimes(self) -> None:
        """As `sometimes`."""
        rng = Random(f"kills {self._seed}")
        await self._worked("sometimes", lambda _: rng.random() < _KILLED_SHARE)

    async def workflow_refactored(self) -> None:
        """As `refactored`. After each kill, `check_runs` must find the run unchanged."""
        await self._worked("refactored", self._refactoring())

    async def workflow_changed(self) -> None:
        """As `changed`."""
        await self.changed(is_workflow=True)

    async def workflow_patched(self) -> None:
        """As `patched`."""
        await self.patched(is_workflow=True)

    async def workflow_cancelled(self) -> None:
        """Cancel near a random point. From then on, kill at each point, so that the cleanup is executed many times."""
        rng, points = Random(f"cancel {self._seed}"), set[str]()
        is_due, cancel = _only_at(rng.randrange(_CANCELLED_WITHIN)), asyncio.Event()

        def dies_at(point: str) -> bool:
            if is_due(point):
                cancel.set()
            has_cleaned = CLEANUP in self._world.effects or point.startswith("EndRun")
            is_wanted = cancel.is_set() and (has_cleaned or rng.random() < _KILLED_SHARE)
            return is_wanted and point not in points and not points.add(point)

        async def cancel_run(client: Client) -> None:
            await cancel.wait()
            await asyncio.sleep(rng.choice((0.0, 0.0, 0.001, 0.003, 0.1, LONG_S - 0.1)))
            self._world.lines.append("CANCEL")
            await client.agent(AGENT).get_run(RUN_ID).cancel()

        await self._worked("cancelled", dies_at, cancel_run)

    async def workflow_deployed(self) -> None:
        """Replace the worker again and again in the orderly way. Pauses, counts and deadlines must hold."""
        async with self._history("deployed", LONG_S) as client:
            await client.agent(AGENT).start(workflow, id=RUN_ID)
            deploys = Deploys(self._world)
            kind = partial(DeployedProcess, deploys, Random(f"deploys {self._seed}"))
            with deploys.watching():
                _, error = await self._start(_body(self._program), lambda _: False, kind)
            if error is not None:
                raise Broken(f"error: the run raised {error!r}")
            deploys.check()
            check_so_far(self._world)
            await check(self._program, self._world, await _states(client, self._world))

    async def _worked(
        self, name: str, dies_at: Callable[[str], bool], *beside: Callable[[Client], Awaitable[None]]
    ) -> None:
        """Start one worker after the other until the run has ended, and check the history."""
        async with self._history(name, LONG_S, *beside) as client:
            await client.agent(AGENT).start(workflow, id=RUN_ID)
            for _ in range(_STARTS_MOST):
                process, error = await self._start(_body(self._program), dies_at, WorkerProcess)
                cleanups = {effect.argument for effect in self._world.effects.get(CLEANUP, ())}
                if len(cleanups) > 1:
                    raise Broken(f"cancel: executions got it after different calls: {sorted(cleanups)}")
                check_so_far(self._world)
                if process.is_dead:
                    if name in ("refactored", "cancelled"):
                        await self._check_unchanged()
                    continue
                if error is None and cleanups:
                    raise Broken("cancel: one execution has cleaned up, and a later one has ended the run as done")
                if error is None:
                    await check(self._program, self._world, await _states(client, self._world))
                elif not (beside and isinstance(error, RunCancelled)):
                    raise Broken(f"error: the run raised {error!r}")
                return
            raise Broken("progress: the run never ends")

    async def _check_unchanged(self) -> None:
        process = CheckProcess(self._cluster, self._namespace, World("check"), lambda _: True)
        process.world.version, process.world.due_s = self._world.version, dict(self._world.due_s)
        if (error := await process.run(AGENT, _body(self._program))) or process.is_dead:
            raise Broken(f"check: it failed or tried to write: {error!r} {process.world.lines[-1:]}")
        if changed := [each for each in process.results if not each.is_unchanged]:
            raise Broken(f"check: {changed[0]}")

    async def _start(
        self, body: Body, dies_at: Callable[[str], bool], kind: Callable[..., Process] = Process
    ) -> tuple[Process, BaseException | None]:
        process = kind(self._cluster, self._namespace, self._world, dies_at)
        try:
            async with asyncio.timeout(_PROCESS_S):
                return process, await process.run(AGENT, body)
        except TimeoutError:
            process.is_dead = True
            raise Broken("progress: the run hangs") from None

    @asynccontextmanager
    async def _history(
        self, name: str, late_s: float = 1.5 * TIMEOUT_S, *beside: Callable[[Client], Awaitable[None]]
    ) -> AsyncIterator[Client]:
        self._namespace, self._world = f"history-{next(self._numbers)}", World(f"{self._seed} {name}", late_s)
        async with self._cluster.connect(self._namespace) as client:
            others = (_answer_all(client, self._world), self._world.send_all(client.agent(AGENT)))
            tasks = [asyncio.create_task(each) for each in (*others, *(act(client) for act in beside))]
            try:
                yield client
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
                for task in tasks:
                    if not task.cancelled():
                        task.result()


def _body(program: Block) -> Body:
    return lambda calls: caught(execute(program, calls, Place()))


def _is_held(error: BaseException) -> bool:
    """A held workflow is cancelled by `_answer_all`, and a plain run raises the fields of the hold."""
    return isinstance(error, RunCancelled) or bool(_code_of(error))


def _code_of(error: BaseException) -> str:
    return error.metadata.get("code", "") if isinstance(error, Conflict) else ""


def _only_at(number: int) -> Callable[[str], bool]:
    points = itertools.count()
    return lambda _: next(points) == number


async def _answer_all(client: Client, world: World) -> None:
    async with asyncio.TaskGroup() as answering, aclosing(client.questions(follow=True, holds=True)) as questions:
        async for question in questions:
            if is_hold(question.id):  # The history ends with the hold.
                await client.agent(AGENT).get_run(RUN_ID).cancel(force=True)
            else:
                answering.create_task(world.answer(client, question))


async def _has_ended(client: Client) -> bool:
    """Return whether the run has ended, so that another start would begin a new one."""
    if AGENT not in [info.name async for info in client.agents(prefix=AGENT)]:
        return False
    steps = [step async for step in client.agent(AGENT).steps.list()]
    return any(step.name.endswith(".ended") and step.status is StepStatus.COMPLETED for step in steps)


async def _states(client: Client, world: World) -> dict[str, list[str]]:
    agents = {effects[0].agent for effects in world.effects.values() if effects[0].kind == "state"}
    return {agent: (await client.agent(agent).get_state()).get("written", []) for agent in sorted(agents)}
