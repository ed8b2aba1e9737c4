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
    Generic,
    ParamSpec,
    Protocol,
    TypeAlias,
    TypeVar,
    TypeVarTuple,
    overload,
)

P = ParamSpec("P")
Ts = TypeVarTuple("Ts")
ResultT = TypeVar("ResultT")
ResultT_co = TypeVar("ResultT_co", covariant=True)


class PlainStep(Protocol[P, ResultT_co]):
    """A plain function that is a step."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> ResultT_co:
        """Run the step, or return its result if it has happened."""

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., ResultT_co]:
        """Return the method of an object."""

    def done(self, *values: object) -> bool:
        """Return whether the step has happened for these values of `once_per`."""


class AsyncStep(Protocol[P, ResultT_co]):
    """A coroutine function that is a step."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, ResultT_co]:
        """Run the step, or return its result if it has happened."""

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Coroutine[Any, Any, ResultT_co]]:
        """Return the method of an object."""

    def done(self, *values: object) -> Awaitable[bool]:
        """Return whether the step has happened for these values of `once_per`."""


class _TakesKey(Protocol[*Ts]):
    def __call__(self, *args: *Ts, effect_key: Any) -> object: ...


class _TakesState(Protocol[*Ts]):
    def __call__(self, *args: *Ts, state: Any) -> object: ...


class _TakesBoth(Protocol[*Ts]):
    def __call__(self, *args: *Ts, state: Any, effect_key: Any) -> object: ...


class _TakesStateFirst(Protocol):
    def __call__(self, state: Any, *args: Any, **kwargs: Any) -> object: ...


_After: TypeAlias = _TakesKey[*Ts] | _TakesState[*Ts] | _TakesBoth[*Ts]
# Functions whose filled parameters come first, after one other, or after up to five. mypy needs each number named.
FilledT = TypeVar("FilledT", bound="_TakesStateFirst | _After[()]")
AfterOneT = TypeVar("AfterOneT", bound="_After[Any]")
AfterTwoT = TypeVar(
    "AfterTwoT",
    bound="_After[Any, Any] | _After[Any, Any, Any] | _After[Any, Any, Any, Any] | _After[Any, Any, Any, Any, Any]",
)
FunctionT_co = TypeVar("FunctionT_co", covariant=True)
FirstT = TypeVar("FirstT")
SecondT = TypeVar("SecondT")

if TYPE_CHECKING:

    class _Filled(Generic[FunctionT_co]):
        """Such a function as a step, whether it is plain or async."""

        def __get__(self, instance: object, owner: type | None = None) -> FilledStep[FunctionT_co]: ...
        def done(self, *values: object) -> Any: ...

    class FilledStep(_Filled[FunctionT_co]):
        def __call__(self: _Filled[Callable[..., ResultT]], /, *args: Any, **kwargs: Any) -> ResultT: ...

    class FilledAfterOne(_Filled[FunctionT_co]):
        def __call__(
            self: _Filled[Callable[Concatenate[FirstT, ...], ResultT]],
            first: FirstT = ...,
            /,
            *args: Any,
            **kwargs: Any,
        ) -> ResultT: ...

    class FilledAfterTwo(_Filled[FunctionT_co]):
        def __call__(
            self: _Filled[Callable[Concatenate[FirstT, SecondT, ...], ResultT]], first: FirstT = ...,
            second: SecondT = ..., /, *args: Any, **kwargs: Any,
        ) -> ResultT: ...  # fmt: skip


class Decorator(Protocol):
    """Makes a function a step."""

    @overload
    def __call__(self, function: FilledT, /) -> FilledStep[FilledT]: ...
    @overload
    def __call__(self, function: AfterTwoT, /) -> FilledAfterTwo[AfterTwoT]: ...
    @overload
    def __call__(self, function: AfterOneT, /) -> FilledAfterOne[AfterOneT]: ...
    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, ResultT]], /) -> AsyncStep[P, ResultT]: ...  # type: ignore[overload-overlap]
    @overload
    def __call__(self, function: Callable[P, ResultT], /) -> PlainStep[P, ResultT]: ...
