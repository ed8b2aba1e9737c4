"""The decorator `tallystick.step`.

Programs decorate before they connect, and the node of a folder starts only then. So this module and `step_function`
import what a call needs when it is made.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, TypeVar, cast, overload

from tallystick.errors import Invalid
from tallystick.runs.current import CURRENT
from tallystick.runs.retry import FIRST_PAUSE_S, Backoff, GiveUp, RetryOn, RetryPolicy
from tallystick.runs.step_function import EFFECT_KEY, StepFunction, step_function

if TYPE_CHECKING:
    from tallystick.runs.scope import Scope

P = ParamSpec("P")
ResultT = TypeVar("ResultT")
ResultT_co = TypeVar("ResultT_co", covariant=True)


class Done:
    """The answer of `done` for a coroutine function: `await` it. Without `await` it has no truth value."""

    def __init__(self, answer: Coroutine[object, None, bool]) -> None:
        self._answer = answer

    def __await__(self) -> Generator[object, None, bool]:
        return self._answer.__await__()

    def __bool__(self) -> bool:
        self._answer.close()
        raise TypeError("`done` of a coroutine function must be awaited: `if await send.done(...)`")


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


class Decorator(Protocol):
    """Makes a function a step."""

    @overload
    def __call__(  # type: ignore[overload-overlap]  # a coroutine function is a function too
        self, function: Callable[..., Coroutine[Any, Any, ResultT]], /
    ) -> AsyncStep[..., ResultT]: ...

    @overload
    def __call__(self, function: Callable[..., ResultT], /) -> PlainStep[..., ResultT]: ...


@overload
def step(function: Callable[P, Coroutine[Any, Any, ResultT]], /) -> AsyncStep[P, ResultT]: ...  # type: ignore[overload-overlap]


@overload
def step(function: Callable[P, ResultT], /) -> PlainStep[P, ResultT]: ...


@overload
def step(
    *,
    name: str | None = None,
    once_per: str | Sequence[str] = (),
    attempts: int | None = None,
    retry_on: RetryOn | None = None,
    backoff: Backoff = FIRST_PAUSE_S,
    timeout_s: float | None = None,
) -> Decorator: ...


def step(
    function: Callable[..., Any] | None = None,
    /,
    *,
    name: str | None = None,
    once_per: str | Sequence[str] = (),
    attempts: int | None = None,
    retry_on: RetryOn | None = None,
    backoff: Backoff = FIRST_PAUSE_S,
    timeout_s: float | None = None,
) -> Any:
    """Make a function a step: in a run (`Agent.run`), each call happens once, and keeps its result until the run ends.

    Outside a run it is the plain function. A run that continues returns the results of equal calls, wherever they are
    in the code by then. A failed call is tried again after a growing pause. If its last attempt fails too, the run
    remembers the error, so that code which has caught it takes the same way after a restart.

    Example:
        @tallystick.step
        def draft(text):
            return ask_model(text)

        @tallystick.step(name="answer", once_per="ticket")
        def send(ticket, answer, *, effect_key):
            return send_answer(ticket, answer, key=effect_key)

    Args:
        name: a lasting name, under which a renamed function finds its results.
        once_per: the parameters whose values name a call that happens once in the agent's life, in all of its runs.
            `send.done(7)` returns whether it has happened. Needs `name`. Without `effect_key`, the function is called
            once, and a person is asked whether an interrupted or failed call has happened.
        attempts: how often a failing call is tried. The default is 5, or 1 for a step that has `once_per` and neither
            `effect_key` nor `retry_on`. `raise tallystick.GiveUp(error)` ends the attempts early.
        retry_on: the classes of the errors that are tried again, or a function that gets the error and returns True,
            False, or the seconds to wait (at most an hour). By default, all are but `TypeError`, `NameError` and
            `AttributeError`. Errors of Tallystick never are.
        backoff: the first pause in seconds, which doubles up to a minute; or a function that returns the pause after
            the attempt with a given number.
        timeout_s: the time limit of each attempt, for an `async def` only. The attempt then fails with `TimeoutError`,
            and its effect may have happened.

    If the function has a parameter `effect_key`, it gets a key that is the same for all attempts. Pass it to the
    service that it calls, which then recognizes a repeated call.

    If the function has a parameter `state`, it gets the agent's state: a dict, or the model of the annotation. What it
    changes there is stored in the entry that completes the step.

    Arguments and results are JSON, or what Pydantic converts to it; a result has the type of the annotation.

    Raises:
        Invalid: the options do not fit the function, or another function has the name.
    """

    def decorate(target: Callable[..., Any]) -> Any:
        if not callable(target):
            raise Invalid("step decorates a function", metadata={"field": "function"})
        retry = RetryPolicy(retry_on=retry_on, backoff=backoff, timeout_s=timeout_s)
        return _wrap(step_function(target, name=name, once_per=once_per, attempts=attempts, retry=retry))

    return decorate if function is None else decorate(function)


def _wrap(decorated: StepFunction) -> Callable[..., Any]:
    called, done = _async_step(decorated) if decorated.is_async else _plain_step(decorated)
    wrapped = functools.wraps(decorated.function)(called)
    vars(wrapped)["done"] = done
    return wrapped


def _plain_step(decorated: StepFunction) -> tuple[Callable[..., Any], Callable[..., bool]]:
    def call(*args: object, **kwargs: object) -> object:
        scope = CURRENT.get()
        if scope is None:
            with _outside_run(decorated, kwargs):
                return decorated.function(*args, **kwargs)
        try:
            return scope.run.call_from_thread(scope, decorated.call(args, kwargs))
        except Exception as error:  # noqa: BLE001 - raised again
            from tallystick.runs.frames import shortened

            raise shortened(error)  # noqa: B904 - the same one

    def done(*values: object) -> bool:
        scope = _scope(decorated)
        return scope.run.is_done_from_thread(scope, decorated, values)

    return call, done


def _async_step(decorated: StepFunction) -> tuple[Callable[..., Any], Callable[..., Done]]:
    async def call(*args: object, **kwargs: object) -> object:
        scope = CURRENT.get()
        if scope is None:
            with _outside_run(decorated, kwargs):
                return await cast("Awaitable[object]", decorated.function(*args, **kwargs))
        try:
            return await scope.run.call_async(scope, decorated.call(args, kwargs))
        except Exception as error:  # noqa: BLE001 - raised again
            from tallystick.runs.frames import shortened

            raise shortened(error)  # noqa: B904 - the same one

    def done(*values: object) -> Done:
        scope = _scope(decorated)
        return Done(scope.run.is_done(scope, decorated, values))

    return call, done


@contextmanager
def _outside_run(decorated: StepFunction, kwargs: dict[str, object]) -> Iterator[None]:
    """Call the plain function within the block, since there is no run."""
    if decorated.takes_key and EFFECT_KEY not in kwargs:
        raise TypeError(
            f"{decorated.label} gets its effect_key from a run: call it in the function of agent.run. "
            "For a pool of threads, use agent.executor()"
        )
    if decorated.once_per or decorated.takes_state:
        from tallystick.runs.threads import check_outside_run

        check_outside_run(decorated.label)
    try:
        yield
    except GiveUp as given_up:
        raise given_up.error from given_up.error.__cause__


def _scope(decorated: StepFunction) -> Scope:
    scope = CURRENT.get()
    if scope is None:
        raise RuntimeError(f"{decorated.label}.done() belongs into the function of agent.run")
    return scope
