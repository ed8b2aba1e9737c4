"""Coroutines without a truth value. A plain one is always true, so `if agent.ask(...)` would count as an approval."""

from __future__ import annotations

import functools
import inspect
import types
from collections.abc import Callable, Coroutine, Generator
from typing import Any, NoReturn, cast

_RESULTS = (str, bytes, int, float, list, dict, type(None))


class MustAwait[T](Coroutine[Any, Any, T]):
    """A coroutine that raises `TypeError` if it is tested or compared as if it were its own result.

    Args:
        name: that of the call, for the message.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, T], name: str) -> None:
        self._coroutine, self._name = coroutine, name

    def __await__(self) -> Generator[Any, None, T]:
        return self._coroutine.__await__()

    def send(self, value: Any, /) -> Any:
        """Continue the coroutine."""
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        """Raise an error in the coroutine."""
        return self._coroutine.throw(*error)

    def close(self) -> None:
        """End the coroutine."""
        self._coroutine.close()

    @property  # type: ignore[misc]  # It is read-only here.
    def __class__(self) -> type:
        return types.CoroutineType  # Much code awaits a result only if `inspect.iscoroutine` says so.

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_coroutine"), name)  # asyncio and anyio look at its state.

    def __bool__(self) -> NoReturn:
        if inspect.getcoroutinestate(self._coroutine) == inspect.CORO_CREATED:
            self.close()  # Otherwise Python would warn about the same mistake.
        raise TypeError(f"{self._name}(...) must be awaited before you use its result: write `await` in front of it")

    def __eq__(self, other: object) -> bool:
        return bool(self) if isinstance(other, _RESULTS) else self is other

    __hash__ = object.__hash__


class MustAwaitMethod:
    """An `async def` method that returns a `MustAwait`.

    It passes for the function that it wraps, since `inspect`, mocks and frameworks treat coroutine functions specially.
    """

    def __init__(self, method: Callable[..., Coroutine[Any, Any, Any]]) -> None:
        self.__wrapped__ = method
        functools.update_wrapper(self, method)

    @property  # type: ignore[misc]  # It is read-only here.
    def __class__(self) -> type:
        return types.FunctionType

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "__wrapped__"), name)

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Any]:
        return self if instance is None else types.MethodType(self, instance)

    def __call__(self, /, *args: object, **kwargs: object) -> MustAwait[Any]:
        """Call the method."""
        return MustAwait(self.__wrapped__(*args, **kwargs), self.__wrapped__.__name__)


def must_await[MethodT: Callable[..., Coroutine[Any, Any, Any]]](method: MethodT) -> MethodT:
    """Decorate an `async def` method whose result decides what a program does next."""
    return cast("MethodT", MustAwaitMethod(method))
