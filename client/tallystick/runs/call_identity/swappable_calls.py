"""Notice equal steps and questions whose order is left to chance, so that a replay could swap their results."""

from __future__ import annotations

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import ASK
from tallystick.runs.call_identity.lanes import Moment, here, may_swap
from tallystick.runs.races.contestants import Contestant, contestants_in


class SwappableCalls:
    """Compares the calls of one execution by their lanes."""

    def __init__(self) -> None:
        self._last: dict[tuple[str, str, Contestant | None], Moment] = {}
        """Where each step or question was last called, by its digest and that of its other arguments."""

    def add(self, call: Call) -> bool:
        """Record a call, and return whether an equal one has come first by chance."""
        if (now := here()) is None:
            return False
        # A finished race has stored which of its contestants has made which call.
        scope, owner = call.caller.scope, None
        if scope.run.replay.has_races:
            owner = next((each for each in contestants_in(scope) if each.has_stored_calls), None)
        key = call.digest, call.given, owner
        before, self._last[key] = self._last.get(key), now
        return before is not None and may_swap(before, now)

    def check_replayed(self, call: Call) -> None:
        """Warn only if such a call is stored, where the first execution can't know that its order will matter."""
        if call.digest in call.caller.scope.run.replay.stored.digests and self.add(call):
            warn_of_swap(call)


def is_known_by_order(call: Call) -> bool:
    """Return whether this is a step of the program or a question, with nothing but a count to set it apart."""
    return (call.is_own_step and call.once_per is None) or (call.label == ASK and call.own_id is None)


def warn_of_swap(call: Call) -> None:
    """Give the run one warning for all calls of this function."""
    call.caller.scope.run.replay.notes.warn(
        swap_problem(call), digest_of(["swappable", call.label]), code=WarningCode.CALL_ORDER
    )


def swap_problem(call: Call, remedy: str = "") -> str:
    """Describe the problem. The default remedy is that for steps and questions."""
    run = call.caller.scope.run
    if not remedy and call.label == ASK:
        remedy = "Say in each question what it is about, or give each an `id`"
    remedy = remedy or "Give each call different arguments, since their classes, `self` and closures don't count"
    whose = f"workflow {run.workflow}" if run.workflow else f"a run of agent {run.agent[1]}"
    check = " This run has been replayed, so check whether that has happened." if run.replay.is_replay else ""
    return (
        f"two parallel tasks or threads of {whose} make equal calls of {call.label}, and a replay "
        f"could swap their results.{check} {remedy}"
    )
