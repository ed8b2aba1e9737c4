"""A function that is a step: its rules, which are checked when it is decorated, and its single calls.

- The parameters `effect_key` and `state` are filled by the run. They are no part of the call's identity, and neither is
  `self`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import Invalid, Reason
from tallystick.runs.names import check_label, function_name, once_name
from tallystick.runs.scope import Scope
from tallystick.runs.values import Types, argument_json, to_json

ATTEMPTS: Final = 5
"""How often a failing step is tried in one call, unless `attempts` says otherwise."""

EFFECT_KEY: Final = "effect_key"
STATE: Final = "state"
_FILLED: Final = frozenset({EFFECT_KEY, STATE})
_OWNERS: Final = frozenset({"self", "cls"})

_names: Final[dict[str, frozenset[tuple[str, str]]]] = {}
"""The functions of this process that have a `name`, so that no two share one."""


@dataclass(frozen=True, slots=True)
class StepFunction:
    """A decorated function.

    Attributes:
        label: its name in the names of its steps.
        once_per: parameters that name a call that happens once for the agent's life.
        accepts: its signature without the parameters that the run fills.
    """

    function: Callable[..., object]
    label: str
    name: str | None
    once_per: tuple[str, ...]
    attempts: int
    signature: inspect.Signature
    accepts: inspect.Signature
    types: Types = field(repr=False)

    @property
    def takes_key(self) -> bool:
        """Whether it has the parameter `effect_key`."""
        return EFFECT_KEY in self.signature.parameters

    @property
    def takes_state(self) -> bool:
        """Whether it has the parameter `state`."""
        return STATE in self.signature.parameters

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
        bound = self.accepts.bind(*args, **kwargs)
        bound.apply_defaults()
        first = next(iter(self.accepts.parameters), "")
        given = {name: value for name, value in bound.arguments.items() if not (name == first and name in _OWNERS)}
        return StepCall(self, bound.arguments, {name: self._to_json(name, value) for name, value in given.items()})

    def once_name(self, values: Sequence[object]) -> str:
        """Return the name of the step that happens once for these values of `once_per`."""
        if len(values) != len(self.once_per):
            wanted = ", ".join(self.once_per)
            raise TypeError(f"{self.label}.done() takes the values of once_per: {wanted or 'it has none'}")
        named = zip(self.once_per, values, strict=True)
        return once_name(self.label, [self._to_json(name, value) for name, value in named])

    def _to_json(self, name: str, value: object) -> JSON:
        try:
            return argument_json(value)
        except Invalid as error:
            text = f"{self.label}: the argument {name!r}: {error.message}. Connections belong into globals or closures"
            raise Invalid(text, reason=error.reason, metadata=error.metadata) from None


@dataclass(frozen=True, slots=True)
class StepCall:
    """One call of a step.

    Attributes:
        arguments: the arguments by name, with defaults.
        given: the same as JSON, without `self`.
    """

    step: StepFunction
    arguments: Mapping[str, object]
    given: dict[str, JSON]

    @property
    def digest(self) -> str:
        """Digest of the arguments."""
        return digest_of(self.given)

    def once_name(self) -> str:
        """Return the name of a step that happens once."""
        return self.step.once_name([self.arguments[name] for name in self.step.once_per])

    def with_given(self, given: Mapping[str, JSON]) -> StepCall:
        """Return the call with other arguments, which were stored as JSON. Equal ones keep their objects."""
        convert = self.step.types.convert
        shared = given.keys() & self.given.keys()
        others = [name for name in shared if digest_of(given[name]) != digest_of(self.given[name])]
        stored = {name: convert(name, given[name]) for name in others}
        return replace(self, arguments={**self.arguments, **stored}, given={**self.given, **given})

    def bound(self, filled: Mapping[str, object]) -> inspect.BoundArguments:
        """Return the arguments for the function, with the parameters that the run fills."""
        values = {**self.arguments, **filled}
        signature = self.step.signature
        bound = inspect.BoundArguments(signature, {})
        bound.arguments.update((name, values[name]) for name in signature.parameters if name in values)
        return bound

    def run_plain(self, scope: Scope, filled: Mapping[str, object]) -> JSON:
        """Call a plain function and return its result as JSON."""
        bound = self.bound(filled)
        with scope.entered():
            return self._result(self.step.function(*bound.args, **bound.kwargs))

    async def run_async(self, scope: Scope, filled: Mapping[str, object]) -> JSON:
        """Call a coroutine function and return its result as JSON."""
        bound = self.bound(filled)
        with scope.entered():
            result = self.step.function(*bound.args, **bound.kwargs)
            return self._result(await result if inspect.isawaitable(result) else result)

    def _result(self, result: object) -> JSON:
        try:
            return to_json(result)
        except Invalid as error:
            if inspect.iscoroutine(result):
                result.close()
            raise TypeError(f"{self.step.label}: its result cannot be stored: {error.message}") from None


def is_async(function: Callable[..., object]) -> bool:
    """Return whether a call of this object returns a coroutine."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(getattr(function, "__call__", None))  # noqa: B004


def step_function(
    function: Callable[..., object], *, name: str | None, once_per: str | Sequence[str], attempts: int | None
) -> StepFunction:
    """Check a function and its options, and return it as a step.

    Raises:
        Invalid: the options do not fit the function or each other.
    """
    signature = inspect.signature(function)
    label = name if name is not None else function_name(function)
    per = (once_per,) if isinstance(once_per, str) else tuple(once_per)
    _check(function, signature, label, name, per, attempts)
    has_key = EFFECT_KEY in signature.parameters
    accepts = [each for key, each in signature.parameters.items() if key not in _FILLED]
    return StepFunction(
        function=function,
        label=label,
        name=name,
        once_per=per,
        attempts=attempts or (1 if per and not has_key else ATTEMPTS),
        signature=signature,
        accepts=signature.replace(parameters=accepts),
        types=Types(function),
    )


def _check(
    function: Callable[..., object],
    signature: inspect.Signature,
    label: str,
    name: str | None,
    per: tuple[str, ...],
    attempts: int | None,
) -> None:
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise _refused(label, "is a generator function: collect its values, and return them as a list")
    if per and name is None:
        raise _refused(
            label, "has once_per and no name. Give it one that stays, as in step(name=..., once_per=...): "
            "a renamed function would do everything again"
        )  # fmt: skip
    if EFFECT_KEY in signature.parameters and not per:
        raise _refused(label, "has an effect_key: say with once_per which argument it happens once for")
    if missing := sorted(set(per) - (set(signature.parameters) - _FILLED)):
        raise _refused(label, f"has no parameter {', '.join(missing)}, which once_per names")
    if attempts is not None and attempts < 1:
        raise _refused(label, "has attempts below 1")
    if name is not None:
        check_label(name)
        _claim(name, function)


def _claim(name: str, function: Callable[..., object]) -> None:
    """Record the name of a function. The same function may come again, as from a notebook or a reloaded module."""
    code = getattr(function, "__code__", None)
    qualified = getattr(function, "__qualname__", repr(function))
    places = frozenset({(str(function.__module__), qualified), (getattr(code, "co_filename", ""), qualified)})
    known = _names.setdefault(name, places)
    if not known & places:
        other = min(known)
        raise _refused(name, f"is the name of another step, {other[1]}: each needs its own")


def _refused(label: str, why: str) -> Invalid:
    return Invalid(f"step {label} {why}", reason=Reason.INVALID_REQUEST, metadata={"step": label})
