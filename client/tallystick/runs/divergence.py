"""Describes a replay that has come to rest before the end of its history, and what a person can decide about it."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final, NamedTuple

from tallystick._model.digests import digest_of
from tallystick._model.divergence import Divergence
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import (
    CHILD,
    IN_LOOP,
    NAMED_STEP,
    OTHERS_STEP,
    STEP,
    STEP_LABELS,
    TURN_KEY,
    stored_label,
)
from tallystick.runs.call_identity.labels import is_of_program
from tallystick.runs.call_identity.matching import CLASSES, differing
from tallystick.runs.call_identity.origin import OTHER_ARGUMENTS
from tallystick.runs.decisions import Decision
from tallystick.runs.history import StoredCall
from tallystick.runs.scope import Scope

CHOICES: Final = 100
"""Maximum number of stored calls among which a person can choose for a held run. They are the oldest ones."""


class Difference(NamedTuple):
    """A divergence, with what each answer to it would decide."""

    divergence: Divergence
    choices: dict[str, Decision]


def changed_call(call: Call, left: Sequence[StoredCall], *, is_alone: bool, is_retry: bool = False) -> Difference:
    """Describe a new call of a function whose stored calls, `left`, the code has not repeated.

    Args:
        is_alone: no other new call of that function waits, so this one is known even if its arguments change again.
        is_retry: the stored calls have followed an error that is being retried.
    """
    stored = min(left[:CHOICES], key=lambda each: len(differing(call, each)))
    names, label, new_id = differing(call, stored), _shown(call.label), digest_of(call.name)
    scope, is_of_turn = call.caller.scope, bool(call.step and call.step.step.identified_by == IN_LOOP)
    if is_of_turn:  # Its count differs only because its input does.
        names = [name for name in names if name not in IN_LOOP]
    what = f"another {_listed(names)}" if names else "other arguments"
    if is_retry:
        code, remedy = "retried_call", _identified_by(call, "...") if _is_own_step(call) and names else ""
        when = "before the tool's approval" if scope.follows_approval else "after the error that is being retried"
        text = f"The code calls {label} with {what} than the run did {when}."
        text += "" if remedy else " Choose `repeat` if both calls are to happen."
        advice = "If that is another item, name the argument that identifies an item"
    else:
        code, text = "changed_arguments", f"The code calls {label} with {what} than the run did."
        same = [name for name in call.step.identity if name not in names] if call.step and names else []
        # Without any identifying argument, a step could get the result of another item, and calls can't overlap.
        can_declare = _is_own_step(call) and bool(same or (is_alone and call.step and call.step.step.asks_model))
        if can_declare and not {CLASSES, OTHER_ARGUMENTS} & {*names}:
            remedy = _identified_by(call, json.dumps(same[0]) if len(same) == 1 else json.dumps(same) if same else "()")
            advice = "If it is still the same call, say what identifies it"
        elif is_of_turn and names and TURN_KEY not in names:
            remedy, advice = "", ""
            text += " If it is still the same turn, choose `keep`. A turn with a key may change its input."
        else:
            remedy, advice = (
                _patch(scope, label),
                "Make the changed call only in new runs, and the earlier one under `else`",
            )
    repeat = Decision(allow=[new_id], drop=_with_turns(scope, left if is_retry else [stored]))
    choices = {"repeat": repeat}
    if call.step and names and not (is_retry or (is_of_turn and TURN_KEY in names)):
        choices["keep"] = Decision(ignore={stored.label: names})
    for each in left[:CHOICES]:
        choices[f"repeat {each.short_name}"] = Decision(allow=[new_id], drop=_with_turns(scope, [each]))
        if _can_keep(call, each):
            keys = [new_id, each.label] if is_alone else [new_id]
            keep = choices[f"keep {each.short_name}"] = Decision(keep=dict.fromkeys(keys, each.name))
            if len(left) == 1 and (scope.follows_approval or not is_retry):
                choices.setdefault("keep", keep)
    return Difference(Divergence(code, _message(text, advice, remedy), label, label, tuple(names), remedy), choices)


def new_call(call: Call, stored: StoredCall) -> Difference:
    """Describe a new call that comes where the run has called another function."""
    scope, label, before = call.caller.scope, _shown(call.label), _shown(stored.label)
    text = f"The code calls {label} where the run has called {before}."
    is_gone = stored.label not in STEP_LABELS and is_of_program(scope, stored.label)
    is_new = stored_label(call.label) in STEP_LABELS and not scope.run.replay.stored.has_label(call.label)
    if _is_own_step(call) and is_gone and is_new and not differing(call, stored):
        code, remedy = "renamed_step", f'{_decorator(call)}(name="{stored.label}")'
        advice = "If that step was only renamed or moved, keep its name"
    else:
        code, remedy, advice = "new_call", _patch(scope, label), "Let only new runs make that call"
    divergence = Divergence(code, _message(text, advice, remedy), label, before, (), remedy)
    return Difference(divergence, {"repeat": Decision(allow=[digest_of(call.name)])})


def missing_call(scope: Scope, stored: StoredCall, reached: Call | None, error: str) -> Difference:
    """Describe code that has come to a later call or to its end, or has raised `error`, without a stored call."""
    label, before = _shown(reached.label) if reached else "", _shown(stored.label)
    if error:
        code, remedy = "new_error", ""
        text = f"The code raises {error} where the run has gone on to call {before}. Mend that error."
    else:
        code, remedy = "missing_call", _patch(scope, before, is_removed=True)
        text = (
            f"The code {f'comes to {label}' if label else 'ends'} without the call of {before} that the run has made."
        )
        text = _message(text, "Let the runs that have made that call repeat it at this place", remedy)
    repeat = Decision(drop=_with_turns(scope, [stored]))
    return Difference(Divergence(code, text, label, before, (), remedy), {"repeat": repeat})


def _with_turns(scope: Scope, calls: Sequence[StoredCall]) -> list[str]:
    """Return the ids of some calls, and of the rest of their turns if they belong to a framework's agent."""
    turns = {each.turn for each in calls} - {""}
    stored = scope.run.replay.stored.in_scope(scope.id) if turns else ()
    rest = (each.id for each in stored if each.id not in scope.asked and each.turn in turns)
    return sorted({*(each.id for each in calls), *rest})


def _can_keep(call: Call, stored: StoredCall) -> bool:
    """A stored call means nothing for another agent, and an unfinished plain child has no key to pass on."""
    if call.label.startswith(CHILD) and not (stored.step and stored.step.is_completed):
        return False
    is_same_target = stored.origin.effect in ("", STEP, call.effect)
    return is_same_target and stored.is_lasting == (call.once_per is not None)


def _is_own_step(call: Call) -> bool:
    return call.step is not None and is_of_program(call.caller.scope, call.label)


def _message(text: str, advice: str, remedy: str) -> str:
    return f"{text} {advice}: {remedy}" if remedy else text


def _shown(label: str) -> str:
    return NAMED_STEP if label == OTHERS_STEP else label


def _listed(names: Sequence[str]) -> str:
    words = [{CLASSES: "class of argument", OTHER_ARGUMENTS: "further argument"}.get(n, f"`{n}`") for n in names]
    return " and ".join(filter(None, [", ".join(words[:-1]), words[-1]]))


def _decorator(call: Call) -> str:
    return "@tallystick.model_call" if call.step and call.step.step.asks_model else "@tallystick.step"


def _identified_by(call: Call, value: str) -> str:
    return f"{_decorator(call)}(identified_by={value})"


def _patch(scope: Scope, label: str, *, is_removed: bool = False) -> str:
    is_async = scope.thread == 0
    name = label.rpartition(".")[2].replace("_", "-").replace("/", "-")
    return f'if {"not " * is_removed}{"await " * is_async}agent.patched("{"without-" * is_removed}{name}"):'
