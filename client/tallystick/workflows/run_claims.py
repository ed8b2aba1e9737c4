"""`Agent.claim`: claims of tasks that belong to a run.

The entry of such a claim names its run and that run's retries. It counts only while the run is open and has not been
retried since, so nothing has to be written when the run ends. A retry takes the task again if its entry is still there,
which proves that nobody else has had the task, so a claim never changes its epoch.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from copy import replace
from functools import partial
from types import TracebackType
from typing import Any, Final, Self, cast

from tallystick import ops
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, check_text, pointer
from tallystick._model.log import Consistency, Operation
from tallystick._model.root_names import check_root_name
from tallystick._warnings import WarningCode
from tallystick.errors import Invalid, StaleOwner
from tallystick.runs.call import Call
from tallystick.runs.notes import CLAIM, Note
from tallystick.runs.races.contestants import contestants_in
from tallystick.runs.retries.lost_tasks import CLAIM_LABEL
from tallystick.runs.scope import CURRENT, Scope, outside_runs
from tallystick.workflows.chains import continued_by
from tallystick.workflows.claim_table import (
    NEVER,
    ClaimChange,
    ClaimInfo,
    ClaimingRun,
    ClaimTable,
    check_task_name,
    claims_agent,
    entry,
    raise_claimed,
)
from tallystick.workflows.execution import Execution, current_execution
from tallystick.workflows.used_contexts import record_use

_DISTANT_UNIX_MS: Final = 32_503_680_000_000
"""The year 3000. Older clients know nothing of runs, and see a claim that lasts until then."""


class RunClaim:
    """A task that a run holds until the run ends. `Agent.claim` returns it, and `async with` releases it sooner."""

    def __init__(self, held: _Held) -> None:
        self._held = held

    async def __aenter__(self) -> Self:
        if (scope := CURRENT.get()) and scope.inside:
            raise Invalid("enter a run's claim outside steps, or a failed attempt would release it before the next one")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._held.release(error)

    def __repr__(self) -> str:
        return f"RunClaim({self.task!r}, epoch={self.epoch})"

    @property
    def task(self) -> str:
        """The name of the task."""
        return self._held.info.task

    @property
    def epoch(self) -> int:
        """A fencing token, which is higher than in every earlier claim of the task. Replays and retries keep it."""
        return self._held.info.epoch

    async def finish(self) -> None:
        """Mark the task as finished, so that nobody can claim it again. Call this in the workflow or in a step.

        Raises:
            StaleOwner: The claim was released, by this run or with `BoardView.release`.
        """
        await self._held.finish()

    async def release(self) -> None:
        """Let others claim the task, unless it is finished. Call this in the workflow or in a step."""
        await self._held.release(sys.exception())


async def claim(execution: Execution, context: str, board: str, task: str) -> RunClaim:
    """Claim a task for a run. See `Agent.claim`."""
    check_text(context=context, board=board, task=task)
    check_root_name(board)
    check_task_name(task)
    scope, store = cast("Scope", CURRENT.get()), execution.store
    if scope.inside:
        raise Invalid("call agent.claim in the workflow itself. For a claim that ends with a step, use board.claim")
    if contestants_in(scope):
        raise Invalid("call agent.claim before or after agent.first, since a loser of the race could keep the task")
    run = ClaimingRun(execution.agent[1], execution.id, execution.number, execution.tenure)
    wanted = ClaimInfo(task, store.actor, "", 0, _DISTANT_UNIX_MS, run)

    async def take(call: Call) -> JSON:
        own = replace(wanted, holder=f"run:{run.number}:{digest_of(call.name)}")
        former: ClaimingRun | None = None

        def change(epoch: int, held: ClaimInfo | None) -> Operation:
            nonlocal own, former
            former = held.run if held else None
            if held is not None and held.holder == own.holder:  # An earlier execution has made this call.
                epoch = held.epoch
            elif held is not None and not held.has_ended(store.calls.runtime.unix_ms()):
                raise_claimed(held, held.who)
            return entry(own := replace(own, epoch=epoch))

        async def effect(effect_key: str) -> JSON:
            del effect_key
            found = await store.calls.client.describe_context(context, consistency=Consistency.LINEARIZABLE)
            await record_use(execution, context, found.guid)
            await _change(execution, log := claims_agent(found.guid, board), task, "claim", change)
            if former and former.number != run.number:
                execution.run.replay.notes.warn(
                    f"this run has taken over the task {task!r}, which run {former.id!r} of agent {former.agent!r} "
                    "left unfinished. It has its own effect keys, so check whether it repeats an effect of that run",
                    code=WarningCode.EFFECT_REPEATED,
                )
                await execution.run.replay.notes.write()
            return {"log": log, "holder": own.holder, "epoch": own.epoch, "retries": run.retries}

        return await execution.run.replay.store(call, effect)

    taken = cast("dict[str, Any]", await execution.run.call(scope, CLAIM_LABEL, [context, board, task], take))
    held = _Held(execution, taken["log"], replace(wanted, holder=taken["holder"], epoch=taken["epoch"]))
    lost, call_id = execution.run.replay.lost_tasks, held.info.holder.rpartition(":")[2]
    lost.record_claim(call_id)
    if taken["retries"] != run.retries:
        with execution.suspension.calling(scope), scope.order.looking(), outside_runs():
            try:
                await held.take_again()
            except StaleOwner:
                lost.add(scope, task, call_id)
                raise
    execution.claims.append(held)
    return RunClaim(held)


class _Held:
    """One claim in one execution. Notes say how it has ended, since a replay skips the steps that may have ended it."""

    def __init__(self, execution: Execution, log: str, info: ClaimInfo) -> None:
        self.info: Final = info
        self._execution, self._notes = execution, execution.run.replay.notes
        self._change = partial(_change, execution, log, info.task)
        self._released_for: BaseException | None = None

    async def take_again(self) -> None:
        if not self._is_over and self._last_retry != self._execution.retries:
            await self._change("claim", lambda _, held: None if self._own(held).is_finished else entry(self.info))
            self._add_note("retried", retries=self._execution.retries)

    async def finish(self) -> None:
        def change(_epoch: int, held: ClaimInfo | None) -> Operation:
            is_released = held is None or not held.until_unix_ms
            return entry(replace(self._own(None if is_released else held), until_unix_ms=NEVER))

        async def effect(_key: str) -> None:
            await self._change("finish", change)
            self._add_note("finished")
            await self._notes.write()

        await self._record("claim.finish", self.info.holder, effect)

    async def release(self, error: BaseException | None) -> None:
        async def effect(_key: str) -> None:
            if not self._note("finished"):
                if not self._note("released"):
                    self._add_note("released")
                    await self._notes.write()
                await self._change("release", partial(self._ended, is_cut=is_cut))

        if not self._execution.suspension.over.done():  # A suspension leaves the block too.
            self._released_for, is_cut = error, error is not None and not continued_by(error)
            await self._record("claim.release", [self.info.holder, self._last_retry], effect)

    def forgotten_after(self, errors: list[BaseException]) -> list[Note]:
        note = self._note("released")
        was_cancelled = isinstance(self._released_for, asyncio.CancelledError)  # A failing task cancels its siblings.
        return [note] if note and (was_cancelled or any(each is self._released_for for each in errors)) else []

    async def run_has_ended(self, *, is_cut: bool) -> None:
        if not self._is_over:
            await self._change("release", partial(self._ended, is_cut=is_cut))

    def _ended(self, _epoch: int, held: ClaimInfo | None, *, is_cut: bool) -> Operation | None:
        """If its work was cut off, the entry stays. A retry needs it, and so does the warning of the next holder."""
        if held is None or held.holder != self.info.holder or held.is_finished:
            return None
        return entry(replace(held, until_unix_ms=0)) if is_cut else ops.delete(pointer(held.task))

    def _own(self, held: ClaimInfo | None) -> ClaimInfo:
        if held is None or held.holder != self.info.holder:
            why = f"{held.who} has claimed it since" if held else "it was released"
            message = f"run {self._execution.id!r} no longer holds the task {self.info.task!r}, because {why}"
            raise StaleOwner(message, metadata={"task": self.info.task})
        return held

    async def _record(self, label: str, identity: JSON, effect: Callable[[str], Awaitable[JSON]]) -> None:
        if current_execution() is not self._execution:
            raise Invalid(f"only the run that has claimed the task {self.info.task!r} can call {label}")
        await self._execution.run.record(cast("Scope", CURRENT.get()), label, identity, effect)

    @property
    def _is_over(self) -> bool:
        return bool(self._note("finished") or self._note("released"))

    @property
    def _last_retry(self) -> int:
        """The retry that has last taken the task again, or 0."""
        return int(note.value["retries"]) if (note := self._note("retried")) else 0

    def _note(self, what: str) -> Note | None:
        return self._notes.get(CLAIM, digest_of([self.info.holder, what]))

    def _add_note(self, what: str, **value: int) -> None:
        self._notes.replace(CLAIM, digest_of([self.info.holder, what]), value)


async def _change(execution: Execution, log: str, task: str, word: str, change: ClaimChange) -> None:
    def fenced(epoch: int, held: ClaimInfo | None) -> Operation | None:
        if held and held.run and held.run.number == execution.number and held.run.retries > execution.tenure:
            raise StaleOwner(
                f"run {execution.id!r} was retried or continued, so another execution holds the task {task!r}"
            )
        return change(epoch, held)

    calls = execution.store.calls
    table = ClaimTable(calls.client.agent(log), calls.session.epoch_floor, execution.store)
    async with calls.running_steps.hold(log):  # The runs of one worker would only make each other try again.
        await table.change(task, word, fenced, None)
