"""The parameters of a step. Its signature is examined once, since `inspect` takes longer than the rest of a call."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

EFFECT_KEY: Final = "effect_key"
STATE: Final = "state"
FILLED: Final = frozenset({EFFECT_KEY, STATE})
"""The parameters that the run fills."""

OWNERS: Final = frozenset({"self", "cls"})

_FORMS: Final = 64
"""A step remembers this many of the forms in which it is called."""


class Parameters:
    """Turns the arguments of a call into a dict, and that dict back into the arguments of the function.

    Attributes:
        accepted: the signature without the parameters that the run fills.
        filled: the names of those parameters.
        owner: the name of the parameter `self` or `cls`, or "".
        are_variadic: there are no others than `*args` or `**kwargs`.
    """

    def __init__(self, signature: inspect.Signature) -> None:
        every = signature.parameters.values()
        accepted = [each for each in every if each.name not in FILLED]
        self.accepted: Final = signature.replace(parameters=accepted)
        self.filled: Final = tuple(each.name for each in every if each.name in FILLED)
        self.owner: Final = accepted[0].name if accepted and accepted[0].name in OWNERS else ""
        self._by_place = [each.name for each in every if each.kind <= each.POSITIONAL_OR_KEYWORD]
        self._by_name = [each.name for each in every if each.kind is each.KEYWORD_ONLY]
        self._args = next((each.name for each in every if each.kind is each.VAR_POSITIONAL), "")
        self._kwargs = next((each.name for each in every if each.kind is each.VAR_KEYWORD), "")
        self.are_variadic: Final = bool(every) and not (self._by_place or self._by_name)
        self._defaults = {each.name: each.default for each in accepted}
        self._forms: dict[tuple[object, ...], list[str]] = {}
        """By the number of a call's positional arguments and by its keywords, the parameters that get its values."""

    def bind(self, args: Sequence[object], kwargs: Mapping[str, object]) -> tuple[dict[str, object], Collection[str]]:
        """Return the arguments by name, with defaults, and the names of those that were passed.

        Raises:
            TypeError: they don't fit.
        """
        form = len(args), *kwargs
        if (passed := self._forms.get(form)) is not None:
            return self._defaults | dict(zip(passed, (*args, *kwargs.values()), strict=True)), passed
        bound = self.accepted.bind(*args, **kwargs)
        passed = [*bound.arguments]
        if not (self._args or self._kwargs) and len(self._forms) < _FORMS:
            self._forms[form] = [*passed[: len(args)], *kwargs]
        bound.apply_defaults()
        return bound.arguments, passed

    def spread(self, values: Mapping[str, Any]) -> tuple[list[object], dict[str, object]]:
        """Take a value for each parameter, and return the positional and the keyword arguments of the function."""
        args = [values[name] for name in self._by_place]
        kwargs = {name: values[name] for name in self._by_name}
        if self._args:
            args += values[self._args]
        if self._kwargs:
            kwargs.update(values[self._kwargs])
        return args, kwargs
