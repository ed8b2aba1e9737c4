"""Warn if a replay may repeat a write to a framework's session or conversation, since 0.3.0 didn't record those."""

from __future__ import annotations

from typing import Final

from tallystick.runs.call import Call

_READS: Final = frozenset({"session/get_items", "session/get_run_state", "conversation/read"})
_WRITES: Final = frozenset(
    {
        "session/add_items",
        "session/pop_item",
        "session/clear_session",
        "session/save_run_state",
        "session/pop_run_state",
        "conversation/save",
    }
)


class UnrecordedWrites:
    """Looks at the new calls of one execution, until one of them shows that the replay is over."""

    def __init__(self, *, has_run_before: bool) -> None:
        self._is_replaying = has_run_before
        self.suspect = ""
        """The label of the write that the run has got a warning about, if any."""

    def call_is_made(self, call: Call) -> None:
        """Record a call that has no stored outcome."""
        if not self._is_replaying or call.label in _READS:
            return
        self._is_replaying, replay = False, call.caller.scope.run.replay
        if call.label in _WRITES and not any(map(replay.stored.has_label, _READS | _WRITES)):
            self.suspect = call.label
            replay.notes.warn(
                f"the replay of a run of agent {call.caller.scope.run.agent[1]} has made a call of {call.label} that "
                "isn't stored. If a worker of 0.3.0 has begun this run, it may have made that change too, so check "
                "the conversation for a message that is repeated or missing"
            )
