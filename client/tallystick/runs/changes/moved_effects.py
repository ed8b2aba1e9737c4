"""Find a stored effect that changed code may be making again in another form, as in a child run or an agent's tool.

Steps, writes, children and turns don't find each other's stored calls. So a new effect counts as a possible repeat if
the run had made an effect of another of these forms at the same place. So does a step at the place of another step,
as when a deploy changes the provider of a payment, or the fallback for a stored error.

An effect that has moved out of a finished step or tool only gets a warning, since unchanged code may make both calls.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, Literal, cast

from tallystick.runs.changes.candidates import OF_ADAPTERS, is_of_program
from tallystick.runs.identity import CHILD, STEP, WAITS, call_digest, function_in, stored_label
from tallystick.runs.scope import Scope
from tallystick.runs.stored_calls import StoredCall

if TYPE_CHECKING:
    from tallystick.runs.call import Call
    from tallystick.runs.replay import Replay
    from tallystick.runs.step_function import StepCall

_COMPARED_CALLS: Final = 10
"""Only so many new calls of a step are compared with those inside steps, so that a long loop takes linear time."""


class MovedEffects:
    """Searches the stored calls that one execution of a run has yet to come to."""

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._is_past_effects = False
        self._compared: Counter[str] = Counter()

    async def warn_if_moved_out(self, call: Call) -> None:
        """Warn if the workflow's own new effect has the arguments of one that an earlier execution made in a step."""
        stored, label = self._replay.stored, call.label
        is_own_step = call.step and call.effect == STEP and self._replay.control and not call.caller.scope.inside
        if not (is_own_step and stored.has_label(label)) or self._compared[label] >= _COMPARED_CALLS:
            return
        self._compared[label] += 1
        await stored.read_origins(label)
        inner = [each for each in stored.with_label(label) if each.origin.outer and not each.origin.in_handler]
        if call.given:
            is_equal = any(each.origin.given == call.given for each in inner)
        else:  # The digest in a call's name also has the step around it.
            ids, identity = {each.origin.scope_id for each in inner}, cast("StepCall", call.step).identity
            around = (each.name for each in stored.by_name.values() if each.id in ids) if ids else ()
            is_equal = any(call_digest(label, name, identity) in stored.digests for name in around)
        if is_equal:
            self._replay.notes.warn(
                f"this run calls {label} with the same arguments as it did inside a step or tool that has finished. If "
                "a deploy has moved that call, its effect has happened twice. With once_per, a step can be moved freely"
            )

    async def replaced_by(self, call: Call) -> list[StoredCall]:
        """Return the stored effect at the place of a new one if it has another form or step, or an empty list."""
        replay, root = self._replay, call.caller.scope.chain[0]
        may_hold = replay.control and replay.divergence.is_strict and not replay.before_cancel
        if not may_hold:
            return []
        if self._is_past_effects or replay.divergence.mix_ups.has_waited:
            return []
        handling = call.caller.handling
        if handling is not None and not (isinstance(handling, Exception) and root.failures.is_replayed(handling)):
            return []  # No earlier execution has handled this error.
        candidates = replay.divergence.candidates
        ahead = [each for each in await candidates.unasked(root) if each.seq > replay.stored.asked_seq]
        ahead = [each for each in ahead if not replay.notes.follows_retried_failure(each.seq)]
        is_fallback = replay.divergence.fallback_test(replay.retries) if handling is not None else None
        effects = set(await candidates.unasked_effects(ahead, root, with_unmarked=True, is_fallback=is_fallback))
        self._is_past_effects = not effects
        forms = [_form(root, function_in(each.inside)) for each in call.caller.scope.chain[1:]]
        form = "turn" if "turn" in forms else _form(root, call.label)
        is_own_step = form == "step" and not call.caller.scope.inside
        for each in sorted(ahead, key=lambda each: each.seq):
            if each in effects:
                is_other = each.label != stored_label(call.label) if is_own_step else _form(root, each.label) != form
                return [each] if is_other else []
            # A turn begins with calls that are no effects, and a child may have taken over several steps.
            if each.label in WAITS or not (form == "child" or _form(root, each.label) == "turn"):
                break
        return []


def _form(root: Scope, label: str) -> Literal["step", "write", "child", "turn"]:
    if label in ("agent.start", "agent.run") or label.startswith(CHILD):
        return "child"
    if label.startswith((*OF_ADAPTERS, "graph.")):
        return "turn"
    return "step" if is_of_program(root, label) else "write"
