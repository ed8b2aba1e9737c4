"""What type checkers know of a step.

Typing can't remove a named parameter from a signature. So if a function has `effect_key` or `state`, which its callers
don't pass, only the first two positional arguments before them are checked.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Protocol,
    overload,
)


class PlainStep[**P, ResultT](Protocol):
    """A plain function that is a step."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> ResultT:
        """Run the step, or return its result if it has happened."""

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., ResultT]:
        """Return the method of an object."""

    def plain(self, *args: P.args, **kwargs: P.kwargs) -> ResultT:
        """Call the function once, and store nothing."""

    def done(self, *values: object) -> bool:
        """Return whether the step has happened for these values of `once_per`."""


class AsyncStep[**P, ResultT](Protocol):
    """A coroutine function that is a step."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, ResultT]:
        """Run the step, or return its result if it has happened."""

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Coroutine[Any, Any, ResultT]]:
        """Return the method of an object."""

    def plain(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, ResultT]:
        """Call the function once, and store nothing."""

    def done(self, *values: object) -> Awaitable[bool]:
        """Return whether the step has happened for these values of `once_per`."""


class _TakesKey[*Ts](Protocol):
    def __call__(self, *args: *Ts, effect_key: Any) -> object: ...


class _TakesState[*Ts](Protocol):
    def __call__(self, *args: *Ts, state: Any) -> object: ...


class _TakesBoth[*Ts](Protocol):
    def __call__(self, *args: *Ts, state: Any, effect_key: Any) -> object: ...


class _TakesStateFirst(Protocol):
    def __call__(self, state: Any, *args: Any, **kwargs: Any) -> object: ...


type _After[*Ts] = _TakesKey[*Ts] | _TakesState[*Ts] | _TakesBoth[*Ts]
# Functions whose filled parameters come first, after one other, or after up to five. mypy needs each number named.
type FilledFirst = _TakesStateFirst | _After[()]
type AfterOne = _After[Any]
type AfterSeveral = (
    _After[Any, Any] | _After[Any, Any, Any] | _After[Any, Any, Any, Any] | _After[Any, Any, Any, Any, Any]
)

if TYPE_CHECKING:

    class _Filled[FunctionT]:
        """Such a function as a step, whether it is plain or async."""

        # An attribute that can be set would make `FunctionT` invariant, and mypy would then refuse every call below.
        @property
        def plain(self) -> FunctionT: ...

        def __get__(self, instance: object, owner: type | None = None) -> FilledStep[FunctionT]: ...
        def done(self, *values: object) -> Any: ...

    class FilledStep[FunctionT](_Filled[FunctionT]):
        def __call__[ResultT](self: _Filled[Callable[..., ResultT]], /, *args: Any, **kwargs: Any) -> ResultT: ...

    class FilledAfterOne[FunctionT](_Filled[FunctionT]):
        def __call__[FirstT, ResultT](
            self: _Filled[Callable[Concatenate[FirstT, ...], ResultT]],
            first: FirstT = ...,
            /,
            *args: Any,
            **kwargs: Any,
        ) -> ResultT: ...

    class FilledAfterTwo[FunctionT](_Filled[FunctionT]):
        def __call__[FirstT, SecondT, ResultT](
            self: _Filled[Callable[Concatenate[FirstT, SecondT, ...], ResultT]], first: FirstT = ...,
            second: SecondT = ..., /, *args: Any, **kwargs: Any,
        ) -> ResultT: ...  # fmt: skip


class Decorator(Protocol):
    """Makes a function a step."""

    @overload
    def __call__[FilledT: FilledFirst](self, function: FilledT, /) -> FilledStep[FilledT]: ...
    @overload
    def __call__[AfterTwoT: AfterSeveral](self, function: AfterTwoT, /) -> FilledAfterTwo[AfterTwoT]: ...
    @overload
    def __call__[AfterOneT: AfterOne](self, function: AfterOneT, /) -> FilledAfterOne[AfterOneT]: ...
    @overload
    def __call__[**P, ResultT](  # type: ignore[overload-overlap]
        self, function: Callable[P, Coroutine[Any, Any, ResultT]], /
    ) -> AsyncStep[P, ResultT]: ...
    @overload
    def __call__[**P, ResultT](self, function: Callable[P, ResultT], /) -> PlainStep[P, ResultT]: ...
