"""What a workflow adds to each call of its run: the limits, the cancel, the suspension and the output."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final
from weakref import WeakSet

from tallystick._model.conversion import to_json
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import Invalid, QuotaExceeded, Reason
from tallystick.runs.identity import ASK
from tallystick.runs.log import AgentLog
from tallystick.runs.races import FIRST
from tallystick.runs.replay import Call
from tallystick.runs.scope import Scope
from tallystick.runs.threads import POOL_TASK
from tallystick.v1 import workflow_pb2
from tallystick.workflows.cancellation import Cancellation, is_cancel
from tallystick.workflows.code import Code
from tallystick.workflows.output import Output
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.suspension import Suspension
from tallystick.workflows.values import Suspended

RUN_CALLS: Final = 10_000
"""Maximum number of calls in one run of a workflow, since each wake-up replays them."""

RECEIVE: Final = "agent.receive"
SLEEP: Final = "agent.sleep"
WAITS: Final = frozenset({RECEIVE, SLEEP, "run.result", ASK})
_COUNTED: Final = frozenset({RECEIVE, SLEEP, FIRST, "agent.now", "agent.random_id", "agent.read"})
"""Equal calls of these have different outcomes, and only their order says which one is whose."""


class WorkflowControl:
    """The `Control` of one execution. `runs/replay.py` says when each method is called.

    Attributes:
        attempts: the number of the newest attempt at each step, which its output carries.
    """

    def __init__(
        self,
        stored: workflow_pb2.RunInfo,
        store: WorkflowStore,
        log: AgentLog,
        output: Output,
        code: Code,
        suspension: Suspension,
        cancellation: Cancellation,
    ) -> None:
        self.attempts: dict[str, int] = {}
        self._stored, self._store, self._log, self._output = stored, store, log, output
        self._code, self._suspension, self._cancellation = code, suspension, cancellation
        self._call_count = 0
        self._overtaken: dict[str, WeakSet[object]] = {}

    async def call_begins(self, call: Call) -> None:
        self._suspension.count_call(call.caller.scope, 1)
        await self._suspension.check_not_over()
        main = self._code.main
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

    def call_is_identified(self, call: Call) -> None:
        self._cancellation.call_begins(call)

    async def admit(self, call: Call) -> None:
        await self._cancellation.admit(call)
        if not call.has_outcome:
            await self._suspension.before_making(call.caller.scope)

    async def attempt(self, call: Call, scope: Scope, function: Callable[[], Awaitable[JSON]]) -> JSON:
        self._begin_attempt(scope, int(call.found is not None))
        try:
            with self._suspension.in_step(scope, is_thread=call.caller.is_thread):
                result = await function()
        finally:
            await self._suspension.check_not_held(scope)
        await self._output.flush()  # Before the result is stored, since a kept step emits nothing again.
        await scope.run.replay.notes.write()
        await self._suspension.check_not_over()
        return result

    async def call_was_made(self, call: Call, error: BaseException | None) -> None:
        self._suspension.raise_if_lost(error)
        if isinstance(error, Exception | None):
            await self._cancellation.note_outcome(call)

    def call_ends(self, call: Call, error: BaseException | None) -> None:
        try:
            self._suspension.raise_if_lost(error)  # The look-up may have failed.
            if is_cancel(error):
                self._cancellation.note_cancel(call)
        finally:
            self._cancellation.call_ends(call)
            self._suspension.count_call(call.caller.scope, -1)

    def replays_cancel(self, label: str) -> bool:
        return self._cancellation.is_delivered or label in WAITS

    def emit(self, scope: Scope, kind: workflow_pb2.OutputKind.ValueType, value: object) -> None:
        """Add an event to the output. Any thread may call this."""
        if self._suspension.over.done() and not scope.run.has_ended:
            raise Suspended
        scope.run.check_running()
        if kind == workflow_pb2.OUTPUT_KIND_VALUE and self._code.is_blocking and scope.inside:
            self._cancellation.raise_in_thread(scope.inside)
        if scope.inside and not scope.attempt:  # It is the effect of `agent.step`.
            self._begin_attempt(scope, int(self._stored.has_run_before))
        text = self._store.values.text(to_json(value))
        if not scope.inside:  # The node knows it by this name if an earlier execution has emitted it.
            digest = digest_of([kind, text.decode()])
            step = f"{digest}:{scope.counts.next(digest)}"
        elif scope.attempt == self.attempts[scope.inside]:
            step = scope.inside.removeprefix(f"{scope.run.name}:")
        else:
            return  # A thread or task has outlived its attempt.
        event = workflow_pb2.OutputEvent(kind=kind, step=step, attempt=scope.attempt, value=text)
        self._output.add(event, self._log.deferred_begin(scope.inside))

    def _begin_attempt(self, scope: Scope, assumed: int) -> None:
        """Number the attempt at a step, after `assumed` others if none is known, and withdraw the output of those."""
        earlier = self.attempts.get(scope.inside, assumed)
        scope.attempt = self.attempts[scope.inside] = earlier + 1
        if earlier:
            kind, name = workflow_pb2.OUTPUT_KIND_RESET, scope.inside.removeprefix(f"{scope.run.name}:")
            self._output.add(workflow_pb2.OutputEvent(kind=kind, step=name, attempt=scope.attempt))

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
        if not self._code.is_blocking and own is not self._code.main:
            others += self._code.survey().left_to_chance()
        if others := [each for each in others if each is not own]:
            self._overtaken.setdefault(call.digest, WeakSet()).update(others)
