"""The decorator `tallystick.step`.

Programs decorate before they connect, and the node of a folder starts only then. So this module and `step_function`
import what a call needs when it is made.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from copy import replace
from typing import TYPE_CHECKING, Any, cast, overload

from tallystick._util.must_await import MustAwait
from tallystick.errors import Invalid, Reason, TallystickError
from tallystick.runs.current import CURRENT
from tallystick.runs.retry import ATTEMPTS, Backoff, GiveUp, RetryOn, RetryPolicy
from tallystick.runs.step_function import StepFunction, Unfreezing, step_function
from tallystick.runs.step_types import AfterOne, AfterSeveral, AsyncStep, Decorator, FilledFirst, PlainStep

if TYPE_CHECKING:
    from tallystick._model.limit import Limit
    from tallystick.runs.scope import Scope
    from tallystick.runs.step_types import FilledAfterOne, FilledAfterTwo, FilledStep


@overload
def step[FilledT: FilledFirst](function: FilledT, /) -> FilledStep[FilledT]: ...
@overload
def step[AfterTwoT: AfterSeveral](function: AfterTwoT, /) -> FilledAfterTwo[AfterTwoT]: ...
@overload
def step[AfterOneT: AfterOne](function: AfterOneT, /) -> FilledAfterOne[AfterOneT]: ...


@overload
def step[**P, ResultT](function: Callable[P, Coroutine[Any, Any, ResultT]], /) -> AsyncStep[P, ResultT]: ...  # type: ignore[overload-overlap]


@overload
def step[**P, ResultT](function: Callable[P, ResultT], /) -> PlainStep[P, ResultT]: ...


@overload
def step(
    *,
    name: str | None = None,
    once_per: str | Sequence[str] = (),
    identified_by: str | Sequence[str] | None = None,
    attempts: int | None = None,
    retry_on: RetryOn | None = None,
    backoff: Backoff | None = None,
    timeout_s: float | None = None,
    limit: Limit | None = None,
    limit_key: str | Callable[..., object] | None = None,
    limit_units: str | Callable[..., float] | float | None = None,
) -> Decorator: ...


def step(
    function: Callable[..., Any] | None = None,
    /,
    *,
    name: str | None = None,
    once_per: str | Sequence[str] = (),
    identified_by: str | Sequence[str] | None = None,
    attempts: int | None = None,
    retry_on: RetryOn | None = None,
    backoff: Backoff | None = None,
    timeout_s: float | None = None,
    limit: Limit | None = None,
    limit_key: str | Callable[..., object] | None = None,
    limit_units: str | Callable[..., float] | float | None = None,
) -> Any:
    """Make a function a step, whose result is stored so that a run doesn't repeat the call after a crash.

    When a run continues (see `Agent.run`), a call with the same function and arguments returns its stored result, and
    a call that was interrupted runs again. If the code makes other calls than before, the run is held before it does
    anything new. `identified_by`, `name` and `Agent.patched` declare such a change.

    A call outside a run, or on a thread that the run doesn't know, raises `Invalid` (`OUTSIDE_RUN`). The attribute
    `plain` is the function without its step, as in `draft.plain(text)`. It stores nothing, makes one attempt and takes
    no permit, and you have to pass it `self`, `effect_key` or `state` yourself.

    A call that fails may have had its effect, so it is tried again only if the step has `effect_key`, `attempts`,
    `retry_on` or `backoff`. The run remembers the last error, so that code which has caught it takes the same path
    after a restart. The run keeps up to 200 attributes of the error, of 64 KiB each, and the errors nested in it to a
    depth of 3. It warns if a replay can't find the error's class. A `CancelledError` that the step raises by itself is
    remembered like any other error. In a workflow, `sys.exit` in a step fails the run with a `RuntimeError`, and the
    worker continues.

    Example:
        @tallystick.step
        def draft(text):
            return ask_model(text)

        @tallystick.step(name="answer", once_per="ticket")
        def send(ticket, answer, *, effect_key):
            return send_answer(ticket, answer, key=effect_key)

    Arguments and results must be JSON, or values that Pydantic converts to JSON. A result can have up to 64 MiB. It
    comes back equal, for which a class needs an annotation, or raises `Invalid` (`VALUE_LOST`) once it is stored. A
    step fails with `CHANGE_LOST` if it changes an argument or a public attribute of its object. Equal calls of a method
    on two objects that differ raise `AMBIGUOUS_CALL`.

    Tallystick fills in two parameters if the function has them. `effect_key` gets an idempotency key that is the same
    for all attempts: pass it to the service that you call, so that the service recognizes a repeated request. `state`
    gets the agent's state, as a dict or as the model of its annotation, and the changes that the step makes to it are
    stored atomically with the result.

    If you forget to `await` an async step, the call counts as true in an `if`. A type checker finds that mistake.

    Python's typing can't add a named parameter to a signature or remove one. So a checker sees only the first two
    positional arguments of a step that has `effect_key` or `state` after them, and likewise of `schedule` and of
    `start` with options. It doesn't check the arguments of a step that is a method, or those of `run` with options. If
    it asks you to pass `effect_key` or `state`, make that the last of at most six parameters, or give it a default.

    Args:
        name: A permanent name for the step, so that it still finds its results after you rename or move the function.
            Without it, the name is that of the file and the function, such as "shop.pay".
        once_per: The parameters that identify an effect which must happen only once in the agent's life, across all of
            its runs. This option needs `name`, and the names must keep their order. In the example, `send.done(7)`
            returns whether ticket 7 has been answered. If the function has no `effect_key`, it is called only once, and
            after an interrupted or failed call a person is asked whether the effect has happened. After a yes, the step
            returns None, since its result is unknown. Values are compared as JSON, so `Decimal("1.0")` differs from
            `Decimal("1.00")`, and a time differs from the same time in another zone. A model whose fields you change
            makes new calls for old values, so prefer plain ids. A value with a secret, a private attribute or an
            excluded field is refused, and so are two classes that have the same JSON. If the step has happened with
            other arguments, a later call raises `Invalid` (`AMBIGUOUS_CALL`). Ask `done` first if you expect that.
        identified_by: The parameters that identify a call within a run; by default, all of them do. The others may
            change between replays, as a prompt does with a deploy, and need not be JSON. With `()`, calls are known
            only as the first, second and third, so they must not overlap. If a call with an `effect_key` is unfinished
            and its other arguments have changed, it is first repeated with the stored ones, and the run gets a warning.
            Only arguments that are JSON are stored for that, so such a step refuses template strings.
            After `retry`, a workflow instead asks a person whether that call has happened.
        attempts: How often a failing call is tried. The default is 1, or 5 for a step that has `effect_key`,
            `retry_on` or `backoff`. To end the attempts early, use `raise tallystick.GiveUp(error)`. The last
            error of an inner step ends them too, and so does an error after which the step has called other steps.
        retry_on: The error classes to retry. You can also pass a function that gets the error and returns True, False
            or the seconds to wait, up to an hour. By default, all errors are retried except `TypeError`, `NameError`,
            `AttributeError` and the signals of agent frameworks, such as `ModelRetry` or a limit on turns.
            Tallystick's own errors aren't retried, unless the step of a workflow can't reach a
            vault or another store. See also `tallystick.is_transient`.
        backoff: The first pause in seconds, 0.5 by default, which doubles with each attempt up to a minute. You can
            also pass a function that gets the number of the failed attempt and returns the pause, which can last at
            most a year. If the error's response has a longer `Retry-After`, the step waits for that, up to an hour.
        timeout_s: The time limit of each attempt in seconds, for an `async def` only. An attempt that takes longer
            fails with `TimeoutError`, although its effect may have happened.
        limit: A `tallystick.Limit`, of which each attempt takes a permit. The wait doesn't count for `timeout_s`.
        limit_key: The parameter whose values the limit counts separately. You can also pass a function that returns
            the key. Its parameters name the arguments that it gets, as in `lambda order: order.customer`.
        limit_units: How much of the limit's rate an attempt uses up: a number, a parameter, or such a function.

    Raises:
        Invalid: The options don't fit the function, or another function already has this name. In a workflow, a call
            is also refused if it could get another one's result: a function has a plain argument named `cls` or `self`,
            or a step without `name` is a `partial` with positional values or has a decorator without `functools.wraps`.
    """

    options = name, once_per, identified_by, attempts, RetryPolicy(ATTEMPTS, retry_on, backoff, timeout_s)
    return _decorated(function, *options, (limit, limit_key, limit_units), asks_model=False)


@overload
def model_call[FilledT: FilledFirst](function: FilledT, /) -> FilledStep[FilledT]: ...
@overload
def model_call[AfterTwoT: AfterSeveral](function: AfterTwoT, /) -> FilledAfterTwo[AfterTwoT]: ...
@overload
def model_call[AfterOneT: AfterOne](function: AfterOneT, /) -> FilledAfterOne[AfterOneT]: ...


@overload
def model_call[**P, ResultT](function: Callable[P, Coroutine[Any, Any, ResultT]], /) -> AsyncStep[P, ResultT]: ...  # type: ignore[overload-overlap]


@overload
def model_call[**P, ResultT](function: Callable[P, ResultT], /) -> PlainStep[P, ResultT]: ...


@overload
def model_call(
    *,
    name: str | None = None,
    once_per: str | Sequence[str] = (),
    identified_by: str | Sequence[str] | None = None,
    attempts: int | None = None,
    retry_on: RetryOn | None = None,
    backoff: Backoff | None = None,
    timeout_s: float | None = None,
    limit: Limit | None = None,
    limit_key: str | Callable[..., object] | None = None,
    limit_units: str | Callable[..., float] | float | None = None,
) -> Decorator: ...


def model_call(
    function: Callable[..., Any] | None = None,
    /,
    *,
    name: str | None = None,
    once_per: str | Sequence[str] = (),
    identified_by: str | Sequence[str] | None = None,
    attempts: int | None = None,
    retry_on: RetryOn | None = None,
    backoff: Backoff | None = None,
    timeout_s: float | None = None,
    limit: Limit | None = None,
    limit_key: str | Callable[..., object] | None = None,
    limit_units: str | Callable[..., float] | float | None = None,
) -> Any:
    """Make a function that asks a model a step. It has the options of `step`, and retries only transient errors.

    A prompt usually changes while runs are open, so name the arguments that identify a call in `identified_by`. The
    others may then change, and a replay still gets the stored answer. Changing `@step` to `@model_call` keeps the
    stored calls.

    Example:
        @tallystick.model_call(identified_by="ticket")
        async def draft(ticket, prompt, model):
            return await ask_model(model, prompt)

    Args:
        retry_on: As for `step`, but the default is `tallystick.is_transient`.

    Raises:
        Invalid: The options don't fit the function, or another function already has this name.
    """
    from tallystick.runs.errors.http_errors import is_transient

    retry = RetryPolicy(ATTEMPTS, is_transient if retry_on is None else retry_on, backoff, timeout_s)
    options = name, once_per, identified_by, attempts, retry
    return _decorated(function, *options, (limit, limit_key, limit_units), asks_model=True)


def _decorated(
    function: Callable[..., Any] | None,
    name: str | None,
    once_per: str | Sequence[str],
    identified_by: str | Sequence[str] | None,
    attempts: int | None,
    retry: RetryPolicy,
    limit: tuple[Any, Any, Any],
    *,
    asks_model: bool,
) -> Any:
    """Return a function as a step, or without a function the decorator for these options."""

    def decorate(target: Callable[..., Any]) -> Any:
        if not callable(target):
            raise Invalid("step and model_call decorate a function", metadata={"field": "function"})
        policy = retry
        if limit != (None, None, None):
            from tallystick.runs.limits.step_limit import StepLimit

            policy = replace(retry, limit=StepLimit(*limit))
        found = step_function(
            target, name=name, once_per=once_per, attempts=attempts, retry=policy, identified_by=identified_by
        )
        return _wrap(replace(found, asks_model=True) if asks_model else found)

    return decorate if function is None else decorate(function)


def _wrap(decorated: StepFunction) -> Callable[..., Any]:
    called, done = _async_step(decorated) if decorated.is_async else _plain_step(decorated)
    wrapped = functools.wraps(decorated.function)(called)
    vars(wrapped).update(done=done, plain=_plain(decorated), _step=decorated)
    if decorated.takes_key or decorated.takes_state:  # A framework would ask its model for these parameters.
        shown = vars(wrapped)["__signature__"] = decorated.parameters.accepted
        types = {name: each.annotation for name, each in shown.parameters.items()} | {"return": shown.return_annotation}
        wrapped.__annotations__ = {name: kind for name, kind in types.items() if kind is not shown.empty}
    return wrapped


def _plain_step(decorated: StepFunction) -> tuple[Callable[..., Any], Callable[..., bool]]:
    def call(*args: object, **kwargs: object) -> object:
        scope = CURRENT.get()
        if scope is None:
            raise outside_run(decorated.label)
        try:
            return scope.run.call_from_thread(scope, decorated.call(args, kwargs))
        except Exception as error:  # noqa: BLE001 - raised again
            from tallystick._inspection.stacks import shortened

            raise error if isinstance(error, TallystickError) else shortened(error)  # noqa: B904 - the same one

    def done(*values: object) -> bool:
        scope = _scope(decorated)
        return scope.run.is_done_from_thread(scope, decorated, values)

    return call, done


def _async_step(decorated: StepFunction) -> tuple[Callable[..., Any], Callable[..., Awaitable[bool]]]:
    async def call(*args: object, **kwargs: object) -> object:
        scope = CURRENT.get()
        if scope is None:
            raise outside_run(decorated.label)
        try:
            return await scope.run.call_async(scope, decorated.call(args, kwargs))
        except Exception as error:  # noqa: BLE001 - raised again
            from tallystick._inspection.stacks import shortened

            raise error if isinstance(error, TallystickError) else shortened(error)  # noqa: B904 - the same one

    def done(*values: object) -> Awaitable[bool]:
        scope = _scope(decorated)
        return MustAwait(scope.run.is_done(scope, decorated, values), f"{decorated.label}.done")

    return call, done


def _plain(decorated: StepFunction) -> Callable[..., Any]:
    """Return the function without its step. It keeps the replacement of a test, and unwraps `GiveUp`."""

    def call(*args: object, **kwargs: object) -> object:
        with CURRENT.as_it_is(), _giving_up(), Unfreezing():
            return decorated.body(*args, **kwargs)

    async def call_async(*args: object, **kwargs: object) -> object:
        with CURRENT.as_it_is(), _giving_up(), Unfreezing():
            return await cast("Awaitable[object]", decorated.body(*args, **kwargs))

    return functools.wraps(decorated.function)(call_async if decorated.is_async else call)


@contextmanager
def _giving_up() -> Iterator[None]:
    try:
        yield
    except GiveUp as given_up:
        raise given_up.error from given_up.error.__cause__


def outside_run(label: str) -> Invalid:
    """Return the refusal of a step that no run could record."""
    return Invalid(
        f"step {label} is called outside a run, or on a thread that its run doesn't know, so nothing would store it",
        reason=Reason.OUTSIDE_RUN,
        metadata={"step": label},
    )


def _scope(decorated: StepFunction) -> Scope:
    scope = CURRENT.get()
    if scope is None:
        raise outside_run(decorated.label)
    return scope
