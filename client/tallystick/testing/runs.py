"""Run an agent's function in a test without a store: `run(support, tickets, answers={...})`.

Steps, their checks and their attempts are those of `Agent.run`, without pauses. Their results are kept in memory until
the function returns.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import Random
from typing import Any, Final, NoReturn, TypeAlias, TypeVar, cast, overload

from tallystick._blocking.portal import Portal
from tallystick._model.conversion import encode_object
from tallystick._model.json import JSON, JSONLike, decode, encode
from tallystick._model.shaped import decode_result, encode_result
from tallystick._util.caller_thread import Submit
from tallystick._util.must_await import must_await
from tallystick.leases.write_epoch import PauseGate
from tallystick.outbox.apply_operations import apply_operation
from tallystick.runs.asking import Asking
from tallystick.runs.log import Change, Effect, StoredStep
from tallystick.runs.questions import Question, check_answer, schema_of
from tallystick.runs.replay import Call, Replay
from tallystick.runs.retry import GiveUp
from tallystick.runs.run import Run
from tallystick.runs.scope import CURRENT, Scope
from tallystick.runs.step_function import check_not_generator, is_async
from tallystick.runs.threads import RunExecutor, watching_threads

ResultT = TypeVar("ResultT")

Answers: TypeAlias = "Mapping[str, JSONLike] | Callable[[Question], JSONLike]"
"""Answers by question, or by a part of its text; or a function that returns the answer."""

_AGENT: Final = ("test", "test", "main")


@overload
def run(
    function: Callable[..., Coroutine[Any, Any, ResultT]],
    *args: object,
    answers: Answers | None = None,
    state: dict[str, JSON] | None = None,
    **kwargs: object,
) -> Coroutine[Any, Any, ResultT]: ...


@overload
def run(
    function: Callable[..., ResultT],
    *args: object,
    answers: Answers | None = None,
    state: dict[str, JSON] | None = None,
    **kwargs: object,
) -> ResultT: ...


def run(
    function: Callable[..., Any],
    *args: object,
    answers: Answers | None = None,
    state: dict[str, JSON] | None = None,
    **kwargs: object,
) -> Any:
    """Call a function as `Agent.run` does, with an agent that has no store, and return its result.

    Example:
        def test_support():
            run(support, [{"id": 7, "text": "Hello"}], answers={"Send to ticket 7?": True})

    Args:
        function: a plain function, or a coroutine function: then `await` the call.
        answers: for the questions that it asks (`agent.ask`). The longest text that is in the question counts.
        state: the agent's state, for steps that have it. Their changes are made in this dictionary.

    Raises:
        LookupError: a question has no answer here.
    """
    asking, steps = _Answers(answers or {}), _Memory({} if state is None else state)
    check_not_generator(function)
    if is_async(function):
        return _run_async(function, args, kwargs, asking, steps)
    portal = Portal()
    try:
        made = portal.run(_make(asking, steps, portal.submit))
        with _executing(made):
            return function(SyncTestAgent(portal, TestAgent(made)), *args, **kwargs)
    finally:
        portal.close(_nothing)


class TestAgent:
    """The agent of a test: it has steps and questions, and neither a log nor a state."""

    __test__ = False  # not a class of tests, whatever pytest makes of its name

    def __init__(self, scope: Scope) -> None:
        self.name: Final = _AGENT[1]
        self._scope = scope

    @must_await
    async def ask(
        self,
        question: JSONLike,
        *,
        id: str | None = None,  # noqa: A002 - as of `Agent.ask`
        response_schema: Mapping[str, JSONLike] | type | None = None,
        timeout_s: float | None = None,
    ) -> JSON:
        """Return the answer that was given to `run`."""
        scope = CURRENT.get() or self._scope
        return await scope.run.ask(scope, decode(encode_object(question)), schema_of(response_schema), timeout_s, id)

    def executor(self, max_workers: int | None = None) -> ThreadPoolExecutor:
        """Return a pool of threads whose tasks belong to the code that submitted them."""
        return RunExecutor(max_workers)

    def use_run(self) -> None:
        """Make this thread part of the run."""
        CURRENT.set(self._scope)

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"the agent of tallystick.testing.run has no {name!r}, since it has no store: use a LocalCluster, "
            "or a SimCluster, in which a workflow's sleep takes no real time"
        )


class SyncTestAgent:
    """The same for plain functions."""

    __test__ = False

    def __init__(self, portal: Portal, inner: TestAgent) -> None:
        self.name: Final = inner.name
        self._portal = portal
        self._inner = inner

    def ask(self, question: JSONLike, **options: Any) -> JSON:
        """Return the answer that was given to `run`."""
        return self._portal.run(self._inner.ask(question, **options))

    def use_run(self) -> None:
        """Make this thread part of the run."""
        self._inner.use_run()

    def executor(self, max_workers: int | None = None) -> ThreadPoolExecutor:
        """Return a pool of threads whose tasks belong to the code that submitted them."""
        return self._inner.executor(max_workers)

    def __getattr__(self, name: str) -> NoReturn:
        getattr(self._inner, name)
        raise AttributeError(name)


class _Answers:
    """Answers questions at once."""

    def __init__(self, answers: Answers) -> None:
        self._answers = answers

    async def answer(self, _call: Call, question: Question, _timeout_s: float | None) -> JSON:
        return check_answer(question, self._find(question))

    def _find(self, question: Question) -> JSONLike:
        if not isinstance(self._answers, Mapping):
            return self._answers(question)
        text = question.value if isinstance(question.value, str) else encode(question.value).decode()
        known = max((part for part in self._answers if part in text), key=len, default=None)
        if known is None:
            raise LookupError(f"no answer for the question {text!r}: add it to answers={{...}}")
        return self._answers[known]


class _Memory:
    """The steps of a run in memory."""

    def __init__(self, state: dict[str, JSON]) -> None:
        self._results: dict[str, bytes] = {}
        self._state = state

    async def step(
        self,
        name: str,
        effect: Effect,
        *,
        repeats: bool,  # noqa: ARG002 - as of `RunLog`
        arguments: Mapping[str, JSON] | None = None,  # noqa: ARG002
        change: Change | None = None,
        cause: str = "",  # noqa: ARG002
        may_defer: bool = False,  # noqa: ARG002
        shown: Mapping[str, JSON] | None = None,  # noqa: ARG002
    ) -> JSON:
        if name not in self._results:
            self._results[name] = encode_result(await effect(hashlib.sha256(name.encode()).hexdigest()[:32]))
            for operation in (change() if change is not None else None) or ():
                changed = apply_operation(decode(encode(self._state)), operation)
                self._state.clear()
                self._state.update(cast("dict[str, JSON]", changed))
        return decode_result(self._results[name])

    async def store_begin(self, name: str) -> None:
        """Begins are not stored."""

    async def causes(self, seqs: Sequence[int]) -> dict[int, str]:  # noqa: ARG002 - as of `RunLog`
        return {}  # A test has no earlier execution.

    async def state(self) -> JSON:
        return decode(encode(self._state))

    async def find(self, name: str) -> StoredStep | None:
        return (
            StoredStep(is_completed=True, result=decode_result(self._results[name])) if name in self._results else None
        )


@contextmanager
def _executing(scope: Scope) -> Iterator[None]:
    try:
        with watching_threads(), scope.entered():
            yield
    except GiveUp as given_up:
        raise given_up.error from given_up.error.__cause__


async def _run_async(
    function: Callable[..., Any],
    args: tuple[object, ...],
    kwargs: Mapping[str, object],
    asking: _Answers,
    steps: _Memory,
) -> Any:
    scope = await _make(asking, steps)
    with _executing(scope):
        return await function(TestAgent(scope), *args, **kwargs)


async def _make(answers: _Answers, steps: _Memory, submit: Submit[JSON] | None = None) -> Scope:
    replay = Replay(_AGENT[1], "test", steps, PauseGate(), Random(0), sleep=lambda _: asyncio.sleep(0))
    asking = Asking(_AGENT, replay, lambda: time.time_ns() // 1_000_000, answers.answer)
    return Scope(Run(_AGENT, replay, asking, submit))


async def _nothing() -> None:
    """The last coroutine of a portal that has none."""
