"""Log that changed code makes a new effect in a part of a run that is already over.

A deploy may add an effect on purpose, so the run itself gets no warning.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tallystick.runs.pitfalls import warn_once
from tallystick.runs.stored_calls import StoredCall

if TYPE_CHECKING:
    from tallystick.runs.call import Call
    from tallystick.runs.replay import Replay


class AddedEffects:
    """Compares the new effects in one execution of a workflow with the last wait that its run had reached."""

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._is_past_waits = False
        self._waits_ahead: dict[str, StoredCall] = {}
        """By the key of an effect in progress, the stored wait that the code hadn't come back to when it began."""

    async def effect_begins(self, call: Call) -> None:
        """Take a new effect. No task makes one on its way back to a suspension, unless its code has changed."""
        control = self._replay.control
        if self._is_past_waits or not control or self._replay.before_cancel:
            return
        if (wait := await control.wait_ahead()) is None:
            self._is_past_waits = True
        elif isinstance(wait, StoredCall):
            self._waits_ahead[call.key] = wait  # Another task may be on its way to that wait.
        else:
            _log(call)

    def call_ends(self, call: Call) -> None:
        """Take the end of any call. By now, other tasks have had time to get their stored results."""
        wait = self._waits_ahead.pop(call.key, None)
        if wait and wait.is_unasked(call.caller.scope.chain[0]) and not self._replay.divergence.is_busy():
            _log(call)


def _log(call: Call) -> None:
    warn_once(
        f"a replay of workflow {call.caller.scope.run.workflow} makes a new call of {call.label} before a wait that "
        "its run had already reached. Changed code also applies to what open runs have done, such as the past rounds "
        "of a loop. If it shouldn't, give the new workflow another name"
    )
