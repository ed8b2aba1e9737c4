"""Attributes that are created when they are first used."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Self, overload


class lazy[T]:  # noqa: N801 - a decorator, as `property` is
    """Like `functools.cached_property`, but threads that come at the same moment get the same object.

    `"name" in vars(owner)` says whether it has been created.
    """

    def __init__(self, create: Callable[[Any], T]) -> None:
        self._create, self._name, self.__doc__ = create, create.__name__, create.__doc__

    @overload
    def __get__(self, owner: None, kind: type | None = None) -> Self: ...
    @overload
    def __get__(self, owner: object, kind: type | None = None) -> T: ...
    def __get__(self, owner: object, kind: type | None = None) -> T | Self:
        if owner is None:
            return self
        created: T = vars(owner).setdefault(self._name, self._create(owner))
        return created
