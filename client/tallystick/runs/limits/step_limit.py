"""The limit of a step, and how its key and its units follow from the arguments of a call."""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator, Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from typing import Any

from msgspec import Struct

from tallystick._model.limit import Limit, checked_key, checked_units
from tallystick.errors import Invalid
from tallystick.runs.call import Call
from tallystick.runs.threads import HAS_LIMITED_STEPS


class StepLimit(Struct, frozen=True):
    """The options `limit`, `limit_key` and `limit_units` of `tallystick.step`. `is_shared` is as in `Permit`."""

    limit: Limit
    key: str | Callable[..., object] | None = None
    units: str | Callable[..., float] | float | None = None
    is_shared: bool = False

    def __post_init__(self) -> None:
        HAS_LIMITED_STEPS.set()

    def problem(self, parameters: Collection[str]) -> str | None:
        """Return what is wrong with the options, to follow the name of the step; None if they are valid."""
        given: object = self.limit
        if not isinstance(given, Limit):
            return "needs one tallystick.Limit as its limit"
        if self.units is not None and self.limit.rate is None:
            return "has limit_units, but its limit has no rate that would count them"
        for option, source in (("limit_key", self.key), ("limit_units", self.units)):
            try:
                missing = [name for name in _names_in(source) if name not in parameters]
            except ValueError:
                return f"has a {option} whose parameters are unknown. Wrap it in a lambda"
            if missing:
                return f"has no parameter {missing[0]!r}, which {option} names"
        return None

    @asynccontextmanager
    async def before(
        self, attempt: AbstractAsyncContextManager[None], call: Call, arguments: Mapping[str, object]
    ) -> AsyncGenerator[None]:
        """Take a permit, and then enter the block of an attempt."""
        from tallystick.runs.limits.permits import Permit, permits_of

        with call.caller.scope.entered():  # The functions may use `current_run`.
            key, units = self.key_and_units(arguments)
        permits = permits_of(call.caller.scope.run)
        permit = Permit(permits, self.limit, key, units, call.name, is_shared=self.is_shared) if permits else None
        async with permit.owner.attempt(permit, call) if permit else nullcontext(), attempt:
            yield

    def key_and_units(self, arguments: Mapping[str, object]) -> tuple[str, int]:
        """Return the key and the units of a call with these arguments."""
        try:
            key, units = _value(self.key, arguments, ""), _value(self.units, arguments, 1)
        except Exception as error:  # It must not count as a failed attempt.
            raise Invalid(
                f"the function in limit_key or limit_units has failed for limit {self.limit.name!r}",
                metadata={"field": "limit_key"},
            ) from error
        return checked_key(self.limit, key), checked_units(self.limit, units)


def _names_in(source: object) -> list[str]:
    if callable(source):
        return [name for name, each in inspect.signature(source).parameters.items() if each.default is each.empty]
    return [source] if isinstance(source, str) else []


def _value(source: object, arguments: Mapping[str, object], default: object) -> Any:
    if callable(source):
        return source(**{name: arguments[name] for name in inspect.signature(source).parameters if name in arguments})
    return arguments[source] if isinstance(source, str) else default if source is None else source
