"""Steps with `once_per`, which happen once in an agent's life, and what follows if their outcome is unknown."""

from __future__ import annotations

from contextlib import nullcontext
from copy import replace
from typing import Final

from tallystick._inspection.closures import has_other_closure
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import Conflict, Invalid, Reason
from tallystick.runs.asking import Asking
from tallystick.runs.call import Call
from tallystick.runs.call_identity.first_arguments import (
    ask_after_retry,
    has_other_arguments,
    make_with_first_arguments,
)
from tallystick.runs.log import StoredStep, returning
from tallystick.runs.outliving_steps import once_classes, origin_at
from tallystick.runs.refusals import refusal, refuse
from tallystick.runs.replay import Invoke, Replay
from tallystick.runs.retry import GiveUp
from tallystick.runs.scope import Caller, Scope, outside_runs
from tallystick.runs.serialization.hidden_fields import has_unstored_part, marks_with_subclass_fields
from tallystick.runs.serialization.lookalikes import ADD_FIELD, has_objects, other_class, replaced_marks
from tallystick.runs.serialization.own_objects import is_same_object
from tallystick.runs.step_function import StepCall, StepFunction

_UNKNOWN: Final = frozenset({Reason.STEP_AMBIGUOUS, Reason.STEP_FAILED})
_OF_OTHER_RUN: Final = (
    "was begun by another run with other arguments, and has no result. Look up its effect_key at the service. If you "
    "answer yes, the call is repeated with that run's arguments to get its result. If you answer no, it is made with "
    "this run's arguments"
)
"""A worker refuses a stored question that differs from its own, so this text must stay."""


_OTHER_CLASS: Final = (
    "has happened for a value with the same JSON, but with another class or other fields of a subclass. If both calls "
    "are to happen, name values in once_per that distinguish them. If you have renamed the class, restore its name"
)
_OTHER_ARGUMENTS: Final = (
    "has already happened for the same once_per, but with other arguments. If both calls are to happen, add the "
    "argument that differs to once_per. If you mean to skip this one, ask the step's done() before you call it"
)
_HIDDEN: Final = (
    "has a value in once_per with a secret, an excluded field or a private attribute. Those aren't stored, so values "
    "that differ only in them would count as one. Name a plain id in once_per"
)


class OnceSteps:
    """The calls of such steps in one execution."""

    def __init__(self, replay: Replay, asking: Asking) -> None:
        self._replay, self._asking = replay, asking
        self._first_calls: dict[str, tuple[str, str, StepFunction]] = {}
        self._receivers: dict[str, tuple[object, str, int]] = {}
        """For each call of a method, its object, and the step and the attempt in which it was made."""
        self._adopted: set[str] = set()

    def describe(self, caller: Caller, call: StepCall) -> Call:
        """Return the call of a step that happens once, unless it would get the result of another.

        Raises:
            Invalid: this execution has called it with other arguments or captured values, or on another object.
        """
        name, step, digest = call.once_name(), call.step, call.free_digest
        classes = marks_with_subclass_fields(call.once_values)
        first_digest, first_classes, first = self._first_calls.setdefault(name, (digest, classes, step))
        if replaced_marks(first_classes, classes):
            raise Invalid(
                f"step {name!r} happens once, but this run has already called it with a value that has the same JSON "
                "and another class or other fields of a subclass. If both calls are to happen, pass what distinguishes "
                "them as an argument, and add that to once_per",
                metadata={"step": name},
            )
        if has_objects(classes) and has_unstored_part(call.once_values):
            raise refusal(caller.scope, _ambiguous(step, _HIDDEN))
        if first_digest != digest:
            raise Invalid(
                f"step {name!r} happens once, but this run has already called it with other arguments. "
                "If both calls are to happen, add the argument that differs to once_per. If the second one only "
                "repeats the first, as when a model asks again in other words, call the step from code that catches "
                "this error",
                metadata={"step": name},
            )
        if has_other_closure(first.function, step.function):
            raise Invalid(
                f"step {name!r} happens once, but this run has already called another function under that name, which "
                "has captured other values. Give each its own name, or make those values arguments in once_per",
                metadata={"step": name},
            )
        if call.receiver is not None:
            self._check_receiver(caller.scope, call, name)
        described = Call(caller, step.label, digest_of([name, caller.scope.inside]), name, once_per=step.once_per)
        described.once_step, described.classes = call, classes
        described.once_given = call.digest
        return described

    def _check_receiver(self, scope: Scope, call: StepCall, name: str) -> None:
        first, inside, attempt = self._receivers.setdefault(name, (call.receiver, scope.inside, scope.attempt))
        if inside == scope.inside and attempt != scope.attempt:  # Each attempt at a step may make its own object.
            self._receivers[name] = call.receiver, inside, scope.attempt
        elif not is_same_object(first, call.receiver):
            raise refusal(scope, call.for_two_objects())

    async def check_result(self, call: Call, step_call: StepCall) -> None:
        """Raise `Invalid` if the stored result of a call is that of another run's call with other arguments."""
        scope, log, own = call.caller.scope, self._replay.log, self._replay.stored.lasting.get(call.name)
        is_own = own is not None and not own.may_be_foreign and own.origin.scope_id == scope.id
        if call.found is None or not (has_objects(call.classes) or (step_call.free_digest and not is_own)):
            return
        async with self._replay.control.calling(scope) if self._replay.control else nullcontext():
            with outside_runs(), scope.order.looking():
                if has_objects(call.classes):
                    await self.check_classes(scope, step_call.step, call.classes, call.found)
                given = "" if is_own else (await origin_at(log, call.found.ended_seq)).given
        if given not in ("", step_call.free_digest):
            await refuse(scope, _ambiguous(step_call.step, _OTHER_ARGUMENTS))

    async def check_classes(self, scope: Scope, step: StepFunction, own: str, found: StoredStep) -> None:
        """Raise `Invalid` if a step is known to have happened for a value that has only the same JSON."""
        stored = await once_classes(self._replay.log, found)
        if other := other_class(stored, own, step.classes()):
            raise Invalid(
                f"step {step.label} happens once per value, and was called with a value of type {other} that has the "
                f"same JSON as this one, so both would count as one. To make this call, {ADD_FIELD}",
                metadata={"step": step.label},
            )
        if replaced_marks(stored, own):
            await refuse(scope, _ambiguous(step, _OTHER_CLASS))

    async def make(self, call: Call, step_call: StepCall, invoke: Invoke) -> JSON:
        """Make a call that has no outcome yet, and store its result."""
        if call.found and has_objects(call.classes):  # It would get the key of that unfinished call.
            await self.check_classes(call.caller.scope, step_call.step, call.classes, call.found)
        make = self._make_keyed if step_call.step.takes_key else self._make_unkeyed
        return await make(call, step_call, invoke)

    async def _make_keyed(self, call: Call, step_call: StepCall, invoke: Invoke) -> JSON:
        """A workflow uses the arguments of another run only if a person says that their effect has happened."""
        if (found := call.found) and call.caller.scope.run.workflow and self._is_others(call.name, found, step_call):
            if await self._asking.has_happened(call, str(found.attempt), f"step {call.name!r} {_OF_OTHER_RUN}"):
                self._adopted.add(call.name)  # Its next attempts are this run's own, as a replay would find.
            else:
                call.found = replace(found, arguments=None)
        elif call.name not in self._adopted:
            await ask_after_retry(self._replay, self._asking, call, step_call)
        return await make_with_first_arguments(self._replay, call, step_call, invoke)

    def _is_others(self, name: str, found: StoredStep, step_call: StepCall) -> bool:
        """Return whether the last attempt at a step had other arguments, and isn't known to be one of this run."""
        own = self._replay.stored.lasting.get(name)
        if name in self._adopted or (own and own.step and own.step.attempt == found.attempt and not own.may_be_foreign):
            return False
        return has_other_arguments(found, step_call)

    async def _make_unkeyed(self, call: Call, step_call: StepCall, invoke: Invoke) -> JSON:
        """Run a step whose service has no keys. If it may have happened, a person says whether it did."""
        name = call.name
        try:
            return await self._replay.with_retries(
                call, step_call.step, lambda _: self._replay.attempt(call, step_call, invoke, repeats=call.has_paused)
            )
        except Conflict as error:
            if error.reason not in _UNKNOWN or error.metadata.get("step") != name:
                raise
            unknown = error
        if unknown.metadata.get("error_type") == GiveUp.__name__:
            return await self._replay.with_retries(
                call, step_call.step, lambda _: self._replay.attempt(call, step_call, invoke)
            )
        if await self._asking.has_happened(call, unknown.metadata.get("attempt", ""), unknown.message):
            return await self._replay.log.step(name, returning(None), repeats=True)
        return await self._replay.attempt(call, step_call, invoke)


def _ambiguous(step: StepFunction, why: str) -> Invalid:
    return Invalid(f"step {step.label} {why}", reason=Reason.AMBIGUOUS_CALL, metadata={"step": step.label})
