"""A function that is a step: its options, which are checked when it is decorated, and its single calls.

The parameters `effect_key` and `state` are filled by the run. They are no part of the call's identity, and neither is
`self`, so a run refuses equal calls on two objects.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from types import TracebackType
from typing import TYPE_CHECKING, Final

import msgspec
import orjson

from tallystick._inspection.closures import file_of, has_closure
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.serialize import argument_json, is_argument, stored_fields, to_json
from tallystick._model.shaped import Shape, Shaped
from tallystick._util import signatures
from tallystick.errors import Invalid, Reason
from tallystick.runs.call_identity.identity import (
    STEP_LABELS,
    check_label,
    former_name,
    function_name,
    module_name,
    once_name,
    stored_label,
)
from tallystick.runs.call_identity.implicit_inputs import plain_fields
from tallystick.runs.forks import end_fork
from tallystick.runs.parameters import EFFECT_KEY, FILLED, OWNERS, STATE, Parameters
from tallystick.runs.retry import ATTEMPTS, GiveUp, RetryPolicy
from tallystick.runs.serialization.arguments_and_results import Types, unstored_result
from tallystick.runs.serialization.common_types import types_in, with_types
from tallystick.runs.serialization.hidden_fields import has_template, is_secret, loses_content
from tallystick.runs.serialization.losses import SCALARS, Allowed, first_loss
from tallystick.runs.serialization.own_objects import data_of, is_of_library

if TYPE_CHECKING:
    from tallystick.runs.scope import Scope

_USUAL_RETRY: Final = RetryPolicy()
_SHAPES: Final = "$shapes"
ONCE_CLASSES: Final = "$classes"
"""These keys stand among recorded arguments. No parameter has such a name, so older clients ignore them."""

_names: Final[dict[str, frozenset[tuple[str, str]]]] = {}
"""The functions of this process that have a `name`, so that no two share one."""

EFFECTS: Final[dict[str, tuple[str, ...] | None]] = {}
"""By their stored labels, the option `identified_by` of the steps of this process that are effects in a workflow."""

type _Inputs = tuple[dict[str, JSON], dict[str, object], dict[str, str]]
"""The arguments of a call as JSON, the data in its other arguments, and the digests of its object's fields."""


class InTrial(msgspec.Struct, frozen=True):
    """What a trial has to know about a call of a framework's loop.

    Attributes:
        arguments: those that the model has chosen for a tool.
        tool: the tool whose arguments the call validates.
        has_hosted_tools: a request lets the model's provider run tools.
        as_stored: returns a person's correction in the form in which the call stores its result.
    """

    arguments: object = None
    tool: str = ""
    has_hosted_tools: bool = False
    as_stored: Callable[[JSON], JSON] = lambda correction: correction


@dataclass(frozen=True, slots=True, weakref_slot=True)
class StepFunction:
    """A decorated function.

    Attributes:
        label: its name in the names of its steps.
        once_per: parameters that name a call that happens once for the agent's life.
        identified_by: the parameters that identify a call in a run; None for all.
        takes_key, takes_state: it has the parameter `effect_key`, and the parameter `state`.
        module, former_label: the full name of its module, and its label in 0.2.0 if that was another one.
        has_closure: it has captured variables of the functions around it.
        replacements: what tests have put in place of its body.
        is_tool: it calls a tool in the loop of a framework's agent, and so counts as an effect.
        is_effect: it is another call of such a loop that counts as an effect.
        is_budgeted: it is a model call of such a loop, and a budget has to learn of it even if its worker dies.
        loop_input: for a call of such a loop, the digest of that loop's prompt and context.
        tool_input: as in `Call`.
        further_arguments: short digests of what else a stored call must have had, such as the input of a turn.
        asks_model: it was decorated with `model_call`.
        request: for a model call of a framework's loop, returns what that call sends.
        only_asks: it asks a question for a framework, and runs no code of the program.
        may_clean_up: False for an adapter's own call, such as that of a model, which has no cleanup of the program.
        on_admitted: is called once neither a hold nor a cancel has stopped the call.
    """

    function: Callable[..., object]
    label: str
    name: str | None
    once_per: tuple[str, ...]
    identified_by: tuple[str, ...] | None
    retry: RetryPolicy
    parameters: Parameters
    takes_key: bool
    takes_state: bool
    module: str
    former_label: str | None
    has_closure: bool
    types: Types = field(repr=False)
    replacements: list[Callable[..., object]] = field(default_factory=list, compare=False, kw_only=True)
    is_tool: bool = field(default=False, kw_only=True)
    is_effect: bool = field(default=False, kw_only=True)
    is_budgeted: bool = field(default=False, kw_only=True)
    loop_input: str = field(default="", kw_only=True)
    tool_input: str = field(default="", kw_only=True)
    further_arguments: Mapping[str, str] = field(default_factory=dict, compare=False, kw_only=True)
    asks_model: bool = field(default=False, kw_only=True)
    request: Callable[[], Mapping[str, object]] | None = field(default=None, compare=False, kw_only=True)
    in_trial: InTrial = field(default=InTrial(), compare=False, kw_only=True)
    only_asks: bool = field(default=False, kw_only=True)
    may_clean_up: bool = field(default=True, kw_only=True)
    on_admitted: Callable[[], None] | None = field(default=None, compare=False, kw_only=True)

    @property
    def body(self) -> Callable[..., object]:
        """What a call runs."""
        return self.replacements[-1] if self.replacements else self.function

    def __post_init__(self) -> None:
        STEP_LABELS.add(stored_label(self.label))
        if self.takes_key or self.once_per or (self.takes_state and self.identified_by is None):
            EFFECTS[stored_label(self.label)] = self.identified_by

    @property
    def is_async(self) -> bool:
        """Whether it is a coroutine function."""
        return is_async(self.function)

    def call(self, args: Sequence[object], kwargs: Mapping[str, object]) -> StepCall:
        """Return a call with these arguments.

        Raises:
            TypeError: they do not fit the function.
            Invalid: one of them cannot be converted to JSON.
        """
        try:
            arguments, passed = self.parameters.bind(args, kwargs)
        except TypeError as error:
            text = f"step {self.label}: {error}"
            if filled := " and ".join(f"`{name}`" for name in self.parameters.filled):
                text += f". The run fills {filled}: don't pass it, or rename the parameter if it means something else"
            raise TypeError(text) from None
        # A default such as the marker NOT_GIVEN says nothing, and need not be JSON.
        required = passed if self.identified_by is None else {*passed}.intersection(self.identified_by)
        names = None if self.takes_key else self.identified_by  # With a key, the others are stored for a repetition.
        given, owner = self.as_json(arguments, names, required), self.parameters.owner
        if self.takes_key:
            self._check_unstored(arguments, {*passed} - given.keys() - {owner})
        return StepCall(self, arguments, given, arguments[owner] if owner else getattr(self.function, "__self__", None))

    def _check_unstored(self, arguments: Mapping[str, object], names: Collection[str]) -> None:
        """A connection may be left out, but a text that changes would reach the service under its old key."""
        if templates := sorted(name for name in names if has_template(arguments[name])):
            raise _refused(
                self.label,
                f"has an effect_key, so it stores its arguments to repeat an unfinished call, but {templates[0]!r} has "
                "a template string, which can't be stored. Pass a str, or build the template inside the step",
            )

    def as_json(
        self, arguments: Mapping[str, object], names: Collection[str] | None, required: Collection[str] = ()
    ) -> dict[str, JSON]:
        """Return the arguments with these names, or all, as JSON. Unless required, one that is no JSON is left out."""
        given, owner = {}, self.parameters.owner
        for name, value in arguments.items():
            if name != owner and (names is None or name in names):
                try:
                    given[name] = self._to_json(name, value)
                except Exception:  # The serializer of a framework's object may raise anything.
                    if name in required:
                        raise
        return given

    def once_name(self, values: Sequence[object]) -> str:
        """Return the name of the step that happens once for these values of `once_per`."""
        if len(values) != len(self.once_per):
            wanted = ", ".join(self.once_per)
            raise TypeError(f"{self.label}.done() takes the values of once_per: {wanted or 'it has none'}")
        for secret in filter(is_secret, values):
            raise _refused(
                self.label,
                f"happens once per value, but the value is a {type(secret).__name__}. Its JSON has only asterisks, so "
                "all calls would count as one. Name a plain id in once_per",
            )
        named = zip(self.once_per, values, strict=True)
        return once_name(self.label, [self._to_json(name, value) for name, value in named])

    def classes(self) -> Iterator[type]:
        """Yield the classes that the annotations of its parameters allow, at any depth."""
        return self.types.classes(self.parameters.accepted.parameters)

    def _to_json(self, name: str, value: object) -> JSON:
        try:
            return argument_json(value)
        except Invalid as error:
            text = f"{self.label}: the argument {name!r}: {error.message}. Connections belong in globals"
            if not self.once_per:
                text += ". You can also name the other parameters in identified_by, and then this one need not be JSON"
            if _is_agent(value):
                text = (
                    f"{self.label}: the argument {name!r} is an agent, but a step's arguments must be JSON. Define the "
                    "step inside the function that has the agent, or give it the parameter `state` or the agent's name"
                )
            raise Invalid(text, reason=error.reason, metadata=error.metadata) from None


class StepCall(msgspec.Struct, frozen=True):
    """One call of a step.

    Attributes:
        arguments: the arguments by name, with defaults.
        given: the same as JSON, without `self`.
        receiver: the object or the class whose method the step is, or None.
        is_restored: some arguments were made from stored JSON, which may differ from their own.
    """

    step: StepFunction
    arguments: Mapping[str, object]
    given: dict[str, JSON]
    receiver: object
    is_restored: bool = False

    @property
    def digest(self) -> str:
        """Digest of the arguments."""
        return digest_of(self.given)

    @property
    def identity(self) -> dict[str, JSON]:
        """The arguments that identify it in a run."""
        names = self.step.identified_by
        return self.given if names is None else {name: self.given[name] for name in names if name in self.given}

    @property
    def once_values(self) -> list[object]:
        """The arguments that `once_per` names."""
        return [self.arguments[name] for name in self.step.once_per]

    @property
    def free_digest(self) -> str:
        """For a step that happens once, the digest of the arguments that `once_per` doesn't name, or "" without any."""
        free = {name: value for name, value in self.given.items() if name not in self.step.once_per}
        return digest_of(free) if free else ""

    def request(self) -> Mapping[str, object]:
        """Return what a model call sends. That of `model_call` is its arguments that are JSON, which no client is."""
        if self.step.request:
            return self.step.request()
        is_whole = self.step.identified_by is None or self.step.takes_key
        return self.given if is_whole else self.step.as_json(self.arguments, None)

    def once_name(self) -> str:
        """Return the name of a step that happens once."""
        return self.step.once_name(self.once_values)

    def to_record(self, classes: str) -> dict[str, JSON]:
        """Return the arguments together with their shapes, for `with_given`. `classes` is as in `Call`."""
        shapes = {name: shape for name in self.arguments if name in self.given and (shape := self._shape_of(name))}
        record = {**self.given, _SHAPES: orjson.dumps(shapes).decode()} if shapes else self.given
        return {**record, ONCE_CLASSES: classes} if classes and self.step.once_per else record

    def _shape_of(self, name: str) -> Shape:
        value, types = self.arguments[name], self._types_of(name)
        if type(value) is str:
            return {} if types.is_json(name) else types.exact_shape(name, value, value, {})[0]
        if not types.is_json(name):
            shape, loss = types.exact_shape(name, value, self.given[name], types.shapes.shape_of(value))
        else:
            tree = types_in(value, enters_objects=False)
            shape = {"types": tree} if tree else {}
            loss = first_loss(value, with_types(to_json(value), tree), Allowed())
        return shape | {"partial": True} if loss or loses_content(value) else shape

    def incomplete_in(self, recorded: Mapping[str, JSON]) -> list[str]:
        """Return the arguments that `with_given` would replace by values whose hidden fields weren't stored."""
        shapes = orjson.loads(str(recorded.get(_SHAPES, "{}")))
        return [name for name in self._differing(recorded) if "partial" in shapes.get(name, ())]

    def _differing(self, recorded: Mapping[str, JSON]) -> list[str]:
        return [
            name for name in self.given if name in recorded and digest_of(recorded[name]) != digest_of(self.given[name])
        ]

    def with_given(self, recorded: Mapping[str, JSON]) -> StepCall:
        """Return the call with recorded arguments, or itself if it has those. Equal ones keep their objects."""
        given = {name: value for name, value in recorded.items() if name != ONCE_CLASSES}
        shapes = orjson.loads(str(given.pop(_SHAPES, "{}")))
        if digest_of(given) == self.digest:
            return self
        stored = {
            name: self._types_of(name).convert(name, Shaped(given[name], shapes.get(name, {})))
            for name in self._differing(given)
        }
        return StepCall(self.step, {**self.arguments, **stored}, self.given | given, self.receiver, is_restored=True)

    def _types_of(self, name: str) -> Types:
        """A model or a dataclass without an annotation comes back as the class of this call's own argument."""
        types, kind = self.step.types, type(self.arguments[name])
        is_untyped = types.is_json(name) and stored_fields(kind) is not None
        return Types(self.step.function, **{name: kind}) if is_untyped else types

    def run_plain(self, scope: Scope, filled: Mapping[str, object]) -> JSON:
        """Call a plain function and return its result as JSON. `filled` has the parameters that the run fills."""
        args, kwargs = self.step.parameters.spread({**self.arguments, **filled})
        scope.runs()
        with scope.entered():
            before = self._inputs()
            with _InBody(scope.run.workflow):
                result = self.step.body(*args, **kwargs)
            stored = self._result(result)
            if before:
                self._refuse_changes(scope, before)
            return stored

    async def run_async(self, scope: Scope, filled: Mapping[str, object]) -> JSON:
        """Do the same for a coroutine function."""
        args, kwargs = self.step.parameters.spread({**self.arguments, **filled})
        with scope.entered():
            before = self._inputs()
            with _InBody(scope.run.workflow):
                result = self.step.body(*args, **kwargs)
                if inspect.isawaitable(result):
                    scope.runs(result)
                    result = await result
            stored = self._result(result)
            if before:
                self._refuse_changes(scope, before)
            return stored

    async def run_timed(self, scope: Scope, filled: Mapping[str, object]) -> JSON:
        """Do the same for one with a `timeout_s`, and raise `TimeoutError` if it takes longer."""
        import asyncio  # `step_decorator` says why these are imported here.

        from tallystick.leases.watchdog import deadline_mover, renewed_for
        from tallystick.runs.step_clock import StepClock

        timeout_s = self.step.retry.timeout_s
        try:
            async with asyncio.timeout(timeout_s) as limit:
                if timeout_s:
                    scope.clock = StepClock(timeout_s, deadline_mover(limit), stops_for_questions=self.step.is_tool)
                with renewed_for(timeout_s):
                    return await self.run_async(scope, filled)
        except TimeoutError as error:
            if not limit.expired():
                raise
            scope.failures.interruption = error
        raise TimeoutError(f"step {self.step.label} took longer than {timeout_s} s; its effect may have happened")

    @property
    def owner(self) -> object:
        """The same as `receiver`, but None for a class."""
        return None if isinstance(self.receiver, type) else self.receiver

    def for_two_objects(self) -> Invalid:
        """Return the error for a call that equals an earlier one on another object."""
        where = ", and name it in once_per" if self.step.once_per else ""
        return Invalid(
            f"step {self.step.label} is called on two objects with equal arguments. `self` doesn't identify a call, so "
            f"one could get the other's result. Pass what distinguishes the objects as an argument{where}",
            reason=Reason.AMBIGUOUS_CALL,
            metadata={"step": self.step.label},
        )

    def _inputs(self) -> _Inputs | None:
        """Return what the step must not change, or None if it has only values that can't be changed."""
        if self.receiver is None and SCALARS.issuperset(map(type, self.arguments.values())):
            return None
        step, given, fields = self.step, self.given, self._public_fields()
        if self.is_restored or not (step.identified_by is None or step.takes_key):
            given = step.as_json(self.arguments, None)
        return given, self._objects(given), fields

    def _refuse_changes(self, scope: Scope, inputs: _Inputs) -> None:
        """Fail the step if it has changed an argument or its object, since a replay won't do that."""
        step, (given, objects, fields) = self.step, inputs
        changed = [
            name for name, before in given.items() if isinstance(before, dict | list) and self._differs(name, before)
        ]
        if objects:  # One that is no data any more is a client that has connected.
            changed += [name for name, data in self._objects(given).items() if objects.get(name, data) != data]
        now = self._public_fields()
        changed += [f"self.{name}" for name in fields | now if fields.get(name) != now.get(name)]
        if changed:
            from tallystick.runs.refusals import refusal

            error = Invalid(
                f"{', '.join(changed)} changed during step {step.label}. A replay skips the step, so that change would "
                "be lost. Change a copy and return it, or use the parameter `state`. If other code changes an argument "
                "meanwhile, pass a copy. Give a cache in an object a name that begins with an underscore",
                reason=Reason.CHANGE_LOST,
                metadata={"step": step.label, "changed": ",".join(changed)},
            )
            raise refusal(scope, error)

    def _objects(self, given: Collection[str]) -> dict[str, object]:
        """Return the data in the arguments that aren't JSON, apart from `self`."""
        names = [name for name in self.arguments if name not in given and name != self.step.parameters.owner]
        package = (getattr(self.step.function, "__module__", None) or "").partition(".")[0] if names else ""
        return {name: data for name in names if (data := data_of(self.arguments[name], package)) is not None}

    def _differs(self, name: str, before: JSON) -> bool:
        try:
            return not is_argument(self.arguments.get(name, before), before)
        except Invalid, RuntimeError:  # It is no JSON any more, or another thread is changing it.
            return True

    def _public_fields(self) -> dict[str, str]:
        """A library's own object may keep counters and sessions, on which the program doesn't rely."""
        owner = self.owner
        if owner is None or (not self.step.parameters.owner and is_of_library(owner, "")):
            return {}
        return {name: each for name, each in plain_fields(owner).items() if not name.startswith("_")}

    def _result(self, result: object) -> JSON:
        try:
            return self.step.types.result_json(result)
        except Invalid as error:
            if not inspect.iscoroutine(result):  # The step has happened, so it must not count as failed.
                return unstored_result(error)
            result.close()
            raise TypeError(f"{self.step.label}: its result cannot be stored: {error.message}") from None


class Unfreezing:
    """Prepares the error of a step for the context managers that it has to pass, so it can't be one of `contextlib`."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error is not None:
            from tallystick.runs.errors.stored_errors import unfreeze

            unfreeze(error.error if isinstance(error, GiveUp) else error)


class _InBody(msgspec.Struct):
    """Does what `Unfreezing` does, and in a workflow also what `EndingForks` does."""

    workflow: str
    pid: int = 0

    def __enter__(self) -> None:
        self.pid = os.getpid()

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        if self.workflow and os.getpid() != self.pid:
            end_fork(error, trace)
        if error is not None:
            Unfreezing().__exit__(kind, error, trace)


def _is_agent(value: object) -> bool:
    """The classes are known by name, since their modules import this one."""
    return any(
        kind.__name__.endswith("Agent") and kind.__module__.startswith("tallystick.") for kind in type(value).__mro__
    )


def is_async(function: Callable[..., object]) -> bool:
    """Return whether a call of this object returns a coroutine."""
    return any(map(inspect.iscoroutinefunction, _called(function)))


def is_generator(function: Callable[..., object]) -> bool:
    """Return whether a call of this object returns a generator, so that its body would run later."""
    return any(inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) for each in _called(function))


def _called(function: Callable[..., object]) -> tuple[object, ...]:
    """Return the objects that may have the code which a call of this one runs."""
    return (function,) if inspect.isfunction(function) else (function, getattr(function, "__call__", None))  # noqa: B004


def check_not_generator(function: Callable[..., object]) -> None:
    """Raise `Invalid` if the function of a run is a generator function."""
    if is_generator(function):
        raise Invalid(
            "the function of a run cannot be a generator function, since its body would run after the run has ended. "
            "To report progress, put it into a queue or into the agent's state",
            metadata={"field": "function"},
        )


def step_function(
    function: Callable[..., object],
    *,
    name: str | None,
    once_per: str | Sequence[str],
    attempts: int | None,
    retry: RetryPolicy = _USUAL_RETRY,
    identified_by: str | Sequence[str] | None = None,
) -> StepFunction:
    """Check a function and its options, and return it as a step.

    Args:
        attempts: replaces those of `retry`; None for the default.

    Raises:
        Invalid: the options do not fit the function or each other.
    """
    signature = signatures.signature(function)
    label = name if name is not None else function_name(function)
    if isinstance(once_per, set | frozenset) and len(once_per) > 1:
        raise _refused(label, "has a set as once_per, whose order differs from process to process. Give it a list")
    per = (once_per,) if isinstance(once_per, str) else tuple(once_per)
    if attempts is None:
        attempts = ATTEMPTS if EFFECT_KEY in signature.parameters else retry.usual_attempts
    retry = replace(retry, attempts=attempts)
    identifying = None if identified_by is None else _identifying(identified_by, signature, label, per)
    _check(function, signature, label, name, per, retry)
    return StepFunction(
        function=function,
        label=label,
        name=name,
        once_per=per,
        identified_by=identifying,
        retry=retry,
        parameters=Parameters(signature),
        takes_key=EFFECT_KEY in signature.parameters,
        takes_state=STATE in signature.parameters,
        module=module_name(function),
        former_label=former_name(function) if name is None else None,
        has_closure=has_closure(function),
        types=Types(function),
    )


def _identifying(
    given: str | Sequence[str], signature: inspect.Signature, label: str, once_per: Sequence[str]
) -> tuple[str, ...]:
    names = tuple(given) if isinstance(given, list | tuple | set | frozenset) else (given,)
    if once_per:
        raise _refused(label, "has both once_per and identified_by. Keep once_per, which identifies its calls already")
    for name in names:
        if not isinstance(name, str) or name not in signature.parameters:
            raise _refused(label, f"has no parameter {name!r}, which identified_by names")
        if name in FILLED | OWNERS:
            raise _refused(label, f"cannot be identified by {name}. Name a parameter that its caller passes")
    return tuple(sorted(map(str, set(names))))


def _check(
    function: Callable[..., object],
    signature: inspect.Signature,
    label: str,
    name: str | None,
    per: tuple[str, ...],
    retry: RetryPolicy,
) -> None:
    if is_generator(function):
        raise _refused(label, "is a generator function: collect its values, and return them as a list")
    if per and name is None:
        raise _refused(
            label, "has once_per and no name. Give it one that stays, as in step(name=..., once_per=...): "
            "a renamed function would do everything again"
        )  # fmt: skip
    if missing := sorted(set(per) - (set(signature.parameters) - FILLED)):
        raise _refused(label, f"has no parameter {', '.join(missing)}, which once_per names")
    if (problem := retry.problem()) is not None:
        raise _refused(label, problem)
    if retry.limit and (problem := retry.limit.problem(set(signature.parameters) - FILLED)):
        raise _refused(label, problem)
    if retry.timeout_s is not None and not is_async(function):
        raise _refused(
            label, "has a timeout_s, but only an `async def` can be interrupted. Give the call inside it a timeout"
        )
    if name is not None:
        check_label(name)
        _claim(name, function)


def _claim(name: str, function: Callable[..., object]) -> None:
    """Record the name of a function. The same function may come again, as from a notebook or a reloaded module."""
    qualified = getattr(function, "__qualname__", repr(function))
    places = frozenset({(str(function.__module__), qualified), (file_of(function), qualified)})
    known = _names.setdefault(name, places)
    if not known & places:
        other = min(known)
        raise _refused(
            name, f"is the name of another step, {other[1]}, and each needs its own. "
            "If you have only renamed that function in a notebook, restart the kernel"
        )  # fmt: skip


def _refused(label: str, why: str) -> Invalid:
    return Invalid(f"step {label} {why}", reason=Reason.INVALID_REQUEST, metadata={"step": label})
