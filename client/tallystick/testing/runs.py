"""Run an agent's function in a test without a store: `run(support, tickets, answers={...})`.

Steps, their checks and their attempts are those of `Agent.run`, without pauses. Their results are kept in memory until
the function returns. A workflow needs more than that, so `workflows.py` runs it.
"""

from __future__ import annotations

import hashlib
import inspect
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Any, Final, NoReturn, cast, overload

from tallystick._blocking.portal import Portal
from tallystick._model.json import JSON, JSONLike, decode, encode
from tallystick._model.limit import Limit
from tallystick._model.serialize import encode_object
from tallystick._model.shaped import decode_result, encode_result, with_shape
from tallystick._util.caller_thread import Submit
from tallystick._util.must_await import must_await
from tallystick._util.signatures import signature
from tallystick.leases.write_epoch import PauseGate
from tallystick.outbox.apply_operations import apply_operation
from tallystick.runs.asking import Asking
from tallystick.runs.call import Call
from tallystick.runs.limits.limit_block import LimitBlock
from tallystick.runs.log import Change, Effect, StoredStep
from tallystick.runs.questions import Question, check_answer, schema_of
from tallystick.runs.replay import Replay
from tallystick.runs.retry import GiveUp
from tallystick.runs.run import Run
from tallystick.runs.scope import CURRENT, Scope
from tallystick.runs.serialization.arguments_and_results import reader, sent_shape
from tallystick.runs.step_function import StepFunction, check_not_generator, is_async
from tallystick.runs.threads import RunExecutor
from tallystick.workflows.decorator import Workflow, arrives_unchanged
from tallystick.workflows.execution import UnderTest

type Answers = Mapping[str, object] | Callable[[Question], object]
"""Answers by question, or by a part of its text; or a function that returns the answer."""

_AGENT: Final = ("test", "test", "main")
_NO_INBOX: Final = object()


@overload
def run[ResultT](
    function: Callable[..., Coroutine[Any, Any, ResultT]],
    *args: object,
    answers: Answers | None = None,
    state: dict[str, Any] | None = None,
    inbox: Any = _NO_INBOX,
    **kwargs: object,
) -> Coroutine[Any, Any, ResultT]: ...


@overload
def run[ResultT](
    function: Callable[..., ResultT],
    *args: object,
    answers: Answers | None = None,
    state: dict[str, Any] | None = None,
    inbox: Any = _NO_INBOX,
    **kwargs: object,
) -> ResultT: ...


def run(
    function: Callable[..., Any],
    *args: object,
    answers: Answers | None = None,
    state: dict[str, Any] | None = None,
    inbox: Any = _NO_INBOX,
    **kwargs: object,
) -> Any:
    """Call a function as `Agent.run` does, without a store to set up, and return its result.

    A plain function gets an agent that has only steps and questions. A workflow gets a whole agent, on a temporary node
    whose clock skips its sleeps and timeouts. Failed steps are retried without a pause.

    A sleep inside a step takes its real time. Child runs work if the workflow's module defines or imports their
    workflows. If you pass a blocking workflow an argument that can't be stored unchanged, such as a mock, it gets that
    object, and its agent has only steps and questions.

    Example:
        def test_support():
            run(support, [{"id": 7, "text": "Hello"}], answers={"Send to ticket 7?": True})

    Args:
        function: a function or a workflow. If it is an `async def`, `await` the call.
        answers: for the questions that it asks (`agent.ask`). The longest text that is in the question counts.
        state: the agent's state. The run's changes are made in this dictionary.
        inbox: the messages for a workflow's `agent.receive`. A function with a parameter of this name gets it instead.

    Raises:
        LookupError: a question has no answer here, or a workflow waits for something that cannot come.
    """
    state = {} if state is None else state
    asking, steps = _Answers(answers or {}), _Memory(state)
    if inbox is not _NO_INBOX and (
        not isinstance(function, Workflow) or "inbox" in signature(function.function).parameters
    ):
        kwargs["inbox"], inbox = inbox, _NO_INBOX
    # A test may pass a mock or another object to a blocking workflow, which then runs like a plain function.
    if isinstance(function, Workflow) and (function.is_async or arrives_unchanged(function, args, kwargs)):
        from tallystick.testing.workflows import run_workflow  # It loads the code of clusters.

        messages = () if inbox is _NO_INBOX else inbox
        running = run_workflow(function, args, kwargs, UnderTest(asking.answer, {}, {}), state, messages)
        if function.is_async:
            return running
        with _portal() as portal:
            return portal.run(running)
    check_not_generator(function)
    if is_async(function):
        return _run_async(function, args, kwargs, asking, steps)
    with _portal() as portal:
        made = portal.run(_make(asking, steps, portal.submit))
        made.run.given_agent = SyncTestAgent(portal, TestAgent(made))
        with _executing(made):
            return function(made.run.given_agent, *args, **kwargs)


@contextmanager
def replace_step(step: Callable[..., object], body: Callable[..., object]) -> Iterator[None]:
    """Let a step call `body` in place of its function within the block, in the whole process.

    It stays a step with the same name and options, so its results are stored and it gets the same attempts.

    Example:
        with replace_step(draft, lambda text: "Hello"):
            assert run(support, "Hi") == "Hello"

    Args:
        body: a mock, or a function with the same parameters. For an async step, it may be plain or async.

    Raises:
        TypeError: `step` is not a step, or it is a plain function and `body` is async.
    """
    decorated = getattr(step, "_step", None)
    if not isinstance(decorated, StepFunction) or not callable(body):
        raise TypeError("replace_step takes a function that is decorated with @tallystick.step, and its replacement")
    if is_async(body) and not decorated.is_async:
        raise TypeError(f"step {decorated.label} is a plain function, so its replacement can't be async")

    async def awaited(*args: object, **kwargs: object) -> object:
        result = body(*args, **kwargs)
        return await result if inspect.isawaitable(result) else result

    replacement = awaited if decorated.is_async else body
    decorated.replacements.append(replacement)
    try:
        yield
    finally:
        decorated.replacements.remove(replacement)


@contextmanager
def _portal() -> Iterator[Portal]:
    portal = Portal()
    try:
        yield portal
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
        as_type: type | None = None,
        timeout_s: float | None = None,
    ) -> Any:
        """Return the answer that was given to `run`."""
        scope = CURRENT.get() or self._scope
        value, schema = decode(encode_object(question)), as_type if response_schema is None else response_schema
        fill = partial(scope.first_defaults, [value, id, ""])
        return reader("an answer", as_type)(await scope.run.ask(scope, value, schema_of(schema), timeout_s, id), fill)

    def executor(self, max_workers: int | None = None) -> ThreadPoolExecutor:
        """Return a pool of threads whose tasks belong to the code that submitted them."""
        return RunExecutor(max_workers)

    def limit(self, limit: Limit, *, key: object = "", units: float = 1) -> LimitBlock:
        """Return a block that is entered at once, since this test has no store."""
        return LimitBlock(limit, key, units)

    def use_run(self) -> None:
        """Make this thread part of the run."""
        CURRENT.set(self._scope)

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"the agent of tallystick.testing.run has no {name!r}, since it has no store: use a LocalCluster, "
            "or a SimCluster, or test a workflow whose arguments are JSON"
        )


class SyncTestAgent:
    """The same for plain functions."""

    __test__ = False

    def __init__(self, portal: Portal, inner: TestAgent) -> None:
        self.name: Final = inner.name
        self._portal = portal
        self._inner = inner

    def ask(self, question: JSONLike, **options: Any) -> Any:
        """Return the answer that was given to `run`."""
        return self._portal.run(self._inner.ask(question, **options))

    def limit(self, limit: Limit, *, key: object = "", units: float = 1) -> LimitBlock:
        """Return a block that is entered at once, since this test has no store."""
        return LimitBlock(limit, key, units)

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

    async def answer(self, _call: Call, question: Question, _timeout_s: float | None, _check: object) -> JSON:
        value = check_answer(question, answer := self._find(question))
        return with_shape(value, sent_shape(answer))

    def _find(self, question: Question) -> object:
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

    def ended_seq(self, name: str) -> int:  # noqa: ARG002
        return 0

    async def state(self) -> JSON:
        return decode(encode(self._state))

    async def used_prefixes(self, prefixes: Sequence[str]) -> list[str]:
        return list(prefixes)

    async def first_mark(self, prefix: str) -> bytes:  # noqa: ARG002 - no step is stored with a mark
        return b""

    async def find(self, name: str) -> StoredStep | None:
        return (
            StoredStep(is_completed=True, result=decode_result(self._results[name])) if name in self._results else None
        )


@contextmanager
def _executing(scope: Scope) -> Iterator[None]:
    try:
        with scope.entered():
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
    scope.run.given_agent = TestAgent(scope)
    with _executing(scope):
        return await function(scope.run.given_agent, *args, **kwargs)


async def _make(answers: _Answers, steps: _Memory, submit: Submit[JSON] | None = None) -> Scope:
    replay = Replay(_AGENT[1], "test", steps, PauseGate(), Random(0))
    replay.skips_pauses = True
    asking = Asking(_AGENT, replay, lambda: time.time_ns() // 1_000_000, answers.answer)
    made = Run(_AGENT, replay, asking, submit)
    made.effect_seed = "test"
    return Scope(made)


async def _nothing() -> None:
    """The last coroutine of a portal that has none."""
