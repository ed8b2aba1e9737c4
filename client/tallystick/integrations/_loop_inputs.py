"""Notice that a deploy has given a stored turn of a framework's agent an input that may mean something else.

A turn is found by its place, so its prompts may change. But if the input changes after a new or changed call, that call
may have chosen another order or customer, and the turn's stored calls would still be about the earlier one.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from tallystick._model.digests import digest_of
from tallystick.integrations._loop_changes import may_have_handled_error, unasked_steps
from tallystick.runs.notes import BEGUN
from tallystick.runs.replay import Call
from tallystick.runs.scope import Scope
from tallystick.runs.stored_calls import StoredCall
from tallystick.workflows.execution import execution_of


class LoopInput:
    """What one loop was given.

    Args:
        name: that of its agent.
        tasks: those whose outcomes can reach its input. The first one runs the agent.
        digest: that of its prompt and context.
    """

    def __init__(self, scope: Scope, name: str, tasks: Sequence[object], digest: str) -> None:
        self.digest = digest
        self._scope, self._name, self._tasks = scope, name, tasks

    def add(self, details: object) -> None:
        """Take what else the loop was given, such as instructions. Call this before its first call."""
        self.digest = digest_of([self.digest, repr(details)])

    def note_first_call(self, name: str) -> None:
        """Count the loop as an outcome of its caller, since a framework makes its calls in tasks of its own."""
        replay = self._scope.run.replay
        stored = replay.stored.get(name)
        replay.newest_outcomes.add(self._scope, "", stored.seq if stored else math.inf, self._tasks[0])

    async def check(self, call: Call) -> None:
        """Hold the run or warn, if the loop's stored first call had another input and now follows a changed call."""
        replay, execution, key = self._scope.run.replay, execution_of(self._scope), digest_of(["input", call.name])
        turn, kept = replay.stored.get(call.name), replay.notes.get(BEGUN, key)
        if turn is None or not turn.seq or call.is_kept or (execution and execution.cancellation.is_wanted):
            return
        since_seq = (kept.seq or math.inf) if kept else turn.seq
        follows_new_call = replay.newest_outcomes.of_tasks(self._scope, self._tasks) > since_seq
        if not kept and may_have_handled_error(self._scope, turn):  # The call that had failed may be in any task.
            follows_new_call = True
        if not (follows_new_call or (not kept and replay.stored.may_have_unasked_before(self._scope, turn.seq))):
            return
        with self._scope.order.looking():
            if (await replay.origins.at(turn.seq)).turn_input in ("", self.digest):
                return
        if (kept and kept.value["input"] == self.digest) or not (follows_new_call or await self._has_passed_step(turn)):
            return
        problem = (
            f"it gives agent {self._name!r} another input than before, after a call that is new or has changed. The "
            "agent's stored replies, tool calls and approvals belong to the earlier input"
        )
        call.has_other_input, decide = True, replay.divergence.decide
        if decide and (decision := await decide(call, [turn], problem)):
            replay.notes.replace(BEGUN, key, {"input": self.digest}, [decision.hold])
        else:
            replay.notes.warn(f"a run goes another way in its replay: {problem}, and the run uses them", key)
        await replay.notes.write()

    async def _has_passed_step(self, turn: StoredCall) -> bool:
        """Return whether the code has passed over an earlier step. This also shows changes in tasks and threads."""
        scope = self._scope

        async def find() -> list[StoredCall]:
            steps = (each for each in await unasked_steps(scope) if each.seq < turn.seq)
            return [each for each in steps if not (each.origin.is_skippable or may_have_handled_error(scope, each))]

        return bool((passed := await find()) and await scope.run.replay.divergence.after_other_tasks(passed, find))
