"""Repeat a step with its effect key, although its arguments have changed. The service may know the earlier ones."""

from __future__ import annotations

from copy import replace

from tallystick._model.json import JSON
from tallystick._warnings import WarningCode
from tallystick.runs.asking import Asking
from tallystick.runs.call import Call
from tallystick.runs.log import StoredStep
from tallystick.runs.previews import preview_of
from tallystick.runs.questions import BEFORE_RETRY
from tallystick.runs.replay import Invoke, Replay
from tallystick.runs.retry import GiveUp
from tallystick.runs.step_function import StepCall


def has_other_arguments(found: StoredStep, step_call: StepCall) -> bool:
    """Return whether the last attempt at a step has stored arguments that differ from those of this call."""
    return found.arguments is not None and step_call.with_given(found.arguments).digest != step_call.digest


async def make_identified(replay: Replay, asking: Asking, call: Call, step_call: StepCall, invoke: Invoke) -> JSON:
    """Run a step that has `identified_by` and an effect key."""
    if call.name in replay.stored.by_name:
        call.found = await replay.log.find(call.name)
    await ask_after_retry(replay, asking, call, step_call)
    return await make_with_first_arguments(replay, call, step_call, invoke)


async def ask_after_retry(replay: Replay, asking: Asking, call: Call, step_call: StepCall) -> None:
    """A retry may follow a correction, so a workflow uses the earlier arguments only if a person says so."""
    found = call.found
    if (
        found
        and replay.retries
        and replay.notes.precedes_retry(found.begun_seq)
        and has_other_arguments(found, step_call)
    ):
        identity = preview_of(step_call.identity, None) if call.step else ""
        why = (  # A worker refuses a stored question that differs from its own, so this text must stay.
            f"{BEFORE_RETRY}. Look up its effect_key {found.effect_key}{identity and f' ({identity})'} at the service. "
            "If you answer yes, it is repeated with the earlier arguments to get its result. If you answer no, it is "
            "made with the new ones"
        )
        if not await asking.has_happened(call, str(found.attempt), why):
            call.found = replace(found, arguments=None)


async def make_with_first_arguments(replay: Replay, call: Call, step_call: StepCall, invoke: Invoke) -> JSON:
    """Run a step whose service recognizes its key, so it can be repeated.

    If an earlier execution began it with other arguments, these come first: the service may know them. They alternate
    with the new ones, since it may also have refused them.
    """
    variants, earlier = [step_call], call.found.arguments if call.found is not None else None
    if earlier is not None and (incomplete := step_call.incomplete_in(earlier)):
        replay.notes.warn(
            f"{call.label} is repeated with its effect_key, but with new arguments, because the earlier value of "
            f"{', '.join(incomplete)} had a secret, an excluded field or a field of a subclass that isn't stored. "
            "Check which of the two calls the service has accepted",
            code=WarningCode.ARGUMENTS_DIFFER,
        )
    elif earlier is not None and (first := step_call.with_given(earlier)) is not step_call:
        variants.insert(0, first)
        whose = (
            "an unfinished call for the same once_per, which may have had its effect. They differ from this run's "
            "arguments"
            if step_call.step.once_per
            else "its unfinished call, which may have had its effect. The code now passes other ones"
        )
        text = f"{call.label} is first tried with the arguments of {whose}, so check which of them were used"
        replay.notes.warn(text, code=WarningCode.ARGUMENTS_DIFFER)

    async def attempt(number: int) -> JSON:
        current = variants[number % len(variants)]
        try:
            return await replay.attempt(call, current, invoke, keeps_arguments=True)
        except GiveUp:
            if current is step_call:
                raise
        variants.remove(current)  # Nothing has happened with the old arguments, and the new ones may be accepted.
        return await replay.attempt(call, step_call, invoke, keeps_arguments=True)

    return await replay.with_retries(call, step_call.step, attempt)
