"""The gate that each call of a workflow passes: it applies the limits, the cancel and the suspension."""

from __future__ import annotations

import asyncio
from typing import Final
from weakref import WeakSet

from tallystick.errors import Invalid, QuotaExceeded, Reason
from tallystick.runs.identity import ASK
from tallystick.runs.log import RunLog
from tallystick.runs.notes import FAILURE
from tallystick.runs.outcomes import Call, Outcomes
from tallystick.runs.scope import Scope
from tallystick.runs.threads import POOL_TASK
from tallystick.v1 import workflow_pb2
from tallystick.workflows.cancellation import Cancellation, is_cancel
from tallystick.workflows.code import Code
from tallystick.workflows.suspension import Suspension
from tallystick.workflows.values import Cancelled, steps_name

RUN_CALLS: Final = 10_000
"""Maximum number of calls in one run of a workflow, since each wake-up replays them."""

RECEIVE: Final = "agent.receive"
SLEEP: Final = "agent.sleep"
_WAITS: Final = frozenset({RECEIVE, SLEEP, "run.result", ASK})
_COUNTED: Final = frozenset({RECEIVE, SLEEP, "agent.now", "agent.random_id", "agent.read"})
"""Equal calls of these have different outcomes, and only their order says which one is whose."""


class GatedOutcomes(Outcomes):
    """The outcomes of the calls of a workflow's run."""

    def __init__(
        self, stored: workflow_pb2.RunInfo, log: RunLog, code: Code, suspension: Suspension, cancellation: Cancellation
    ) -> None:
        super().__init__(stored.agent, steps_name(stored.token), "", log)
        self._stored, self._code, self._suspension, self._cancellation = stored, code, suspension, cancellation
        self._call_count = 0
        self._overtaken: dict[str, WeakSet[object]] = {}

    async def recall(self, call: Call) -> Call:
        scope, is_made = call.caller.scope, False
        self._suspension.count_call(scope, 1)
        try:
            await self._admit(call)
            with self._suspension.reaching_store():
                with scope.order.looking():
                    call = await super()._counted(call)
                self._cancellation.call_begins(call)
                call = await super().recall(call)
                if not call.is_kept:
                    call = await self._past_cancel(call)
            if not call.is_kept:
                self._cancellation.is_replaying = False
                await self._suspension.before_making(scope)
                is_made = True
        except (asyncio.CancelledError, Cancelled):
            self._cancellation.note_cancel(call)
            raise
        else:
            return call
        finally:
            if not is_made:
                self._call_ends(call)

    async def ended(self, call: Call, error: BaseException | None, *, is_poll: bool = False) -> None:
        try:
            self._suspension.raise_if_lost(error)
            if is_cancel(error):
                self._cancellation.note_cancel(call)
            elif isinstance(error, Exception | None):
                await self._cancellation.note_outcome(call)
            await super().ended(call, error, is_poll=is_poll)
        except asyncio.CancelledError:
            self._cancellation.note_cancel(call)
            raise
        finally:
            self._call_ends(call)

    def continues(self, scope: Scope) -> None:
        if self._cancellation.is_delivered or scope.cancelled in _WAITS:  # A later execution takes the same way.
            scope.cancelled = ""
        super().continues(scope)

    async def _counted(self, call: Call) -> Call:
        """`recall` has done this already, since it may look for the outcome of a call twice."""
        return call

    def _is_void(self, call: Call) -> bool:
        failure = self.notes.get(FAILURE, call.key)
        return self._cancellation.holds(call, self._completed.get(call.name, 0) if failure is None else failure.seq)

    async def _past_cancel(self, call: Call) -> Call:
        """Raise the run's cancel in a call, or return the call with the outcome that it had in spite of that."""
        was_void = self._is_void(call)
        try:
            await self._cancellation.hold(call)
        except (asyncio.CancelledError, Cancelled) as error:
            if not self._cancellation.has_continued(call):
                raise
            cancel = error
        else:
            return await super().recall(call) if was_void else call
        if (call := await super().recall(call)).is_kept:
            return call
        raise cancel

    def _call_ends(self, call: Call) -> None:
        self._cancellation.call_ends(call)
        self._suspension.count_call(call.caller.scope, -1)

    async def _admit(self, call: Call) -> None:
        """Refuse a call of an execution that is over, or of a run that has made too many."""
        await self._suspension.check_not_over()
        main = self._code.tasks.main
        if self._cancellation.is_delivered and main is not None and asyncio.current_task() is main:
            main.uncancel()  # Otherwise `asyncio.timeout` in the cleanup would take its own cancel for this one.
        if call.label in _COUNTED and not call.caller.scope.inside:
            self._check_order(call)
        self._call_count += 1
        if self._call_count > RUN_CALLS:
            raise QuotaExceeded(
                f"run {self._stored.id!r} has made {RUN_CALLS} calls, the maximum. "
                "A longer loop starts its successor and returns",
                reason=Reason.RUN_QUOTA,
                metadata={"limit": str(RUN_CALLS)},
            )

    def _check_order(self, call: Call) -> None:
        """Refuse a call if an equal one has come first by chance, since a later execution could swap their outcomes.

        Kept results return in their first order. That orders the calls of tasks, but not those of threads, and not
        those that follow a timer, a thread or the network.
        """
        own: object = POOL_TASK.get() or asyncio.current_task()
        if own in self._overtaken.get(call.digest, ()):
            remedy = "Give each a `key`" if call.label not in (RECEIVE, "agent.read") else "Call it in one of them"
            raise Invalid(
                f"two parallel tasks or threads of workflow {self._stored.workflow} call {call.label}, and a later "
                f"execution could swap their results. {remedy}, or move it into a step with arguments"
            )
        others: list[object] = [each for each in list(call.caller.scope.run.threads) if each is not self._code]
        if not self._code.is_blocking and own is not self._code.tasks.main:
            others += self._code.tasks.left_to_chance()
        if others := [each for each in others if each is not own]:
            self._overtaken.setdefault(call.digest, WeakSet()).update(others)
