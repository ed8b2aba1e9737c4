"""The runs of an `Agent` object, one at a time: lease, number and earlier results of each."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncGenerator, Callable, Coroutine, Mapping
from concurrent.futures import Future
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, TypeAlias

from tallystick._model.json import JSON, JSONLike, decode, encode
from tallystick.errors import Invalid
from tallystick.leases.pause_gate import PauseGate
from tallystick.leases.write_epoch import NO_LEASE
from tallystick.runs.asking import AskingPeople
from tallystick.runs.log import AgentLog
from tallystick.runs.names import ended_name, next_run, run_identity
from tallystick.runs.pause import PauseGrants
from tallystick.runs.question import Question, schema_of
from tallystick.runs.run import Run
from tallystick.runs.scope import CURRENT, Scope
from tallystick.runs.values import argument_json

if TYPE_CHECKING:
    from tallystick._rpc.environment import Environment
    from tallystick.agents.agent import Agent
    from tallystick.runs.lease import RunLease
    from tallystick.runs.questions import Questions

Submit: TypeAlias = "Callable[[Coroutine[object, None, JSON]], Future[JSON]]"


class Runs:
    """The runs of one `Agent` object."""

    def __init__(self, agent: Agent, questions: Questions, pauses: PauseGrants, outside: Environment) -> None:
        self._agent = agent
        self._questions = questions
        self._pauses = pauses
        self._outside = outside
        self._one_at_a_time = asyncio.Lock()
        self._scope: Scope | None = None

    @asynccontextmanager
    async def begin(
        self,
        function: Callable[..., object],
        args: tuple[object, ...],
        lease: RunLease,
        *,
        resume: bool,
        submit: Submit | None = None,
    ) -> AsyncGenerator[Scope]:
        """Begin a run, or continue the last one if it has not ended: `async with runs.begin(...) as scope`.

        The end of the block ends the run. An exception leaves it to be continued.

        Args:
            lease: acquired unless the `Agent` object has one.
            submit: starts a coroutine on this event loop, from another thread; None: as asyncio does.

        Raises:
            RuntimeError: called by code of a run of this agent, which would wait for itself.
        """
        self._check_not_inside()
        identity = run_identity(function, _arguments(function, args))
        loop = asyncio.get_running_loop()
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self._one_at_a_time)
            if self._agent.epoch == NO_LEASE:
                await stack.enter_async_context(lease)
            gate = await stack.enter_async_context(self._pauses.granting())
            stack.callback(self._agent.steps.forget)
            run = await self._find(identity, gate, submit or functools.partial(_submit, loop), resume=resume)
            self._scope = Scope(run)
            try:
                yield self._scope
            finally:
                run.has_ended, self._scope = True, None
            await run.end()

    def use(self) -> None:
        """Make the current run that of this thread.

        Raises:
            RuntimeError: the agent has no run.
        """
        if self._scope is None:
            raise RuntimeError(
                f"agent {self._agent.name!r} has no run: create the threads in the function that it runs"
            )
        CURRENT.set(self._scope)

    def _check_not_inside(self) -> None:
        scope, agent = CURRENT.get(), self._agent
        if (
            scope is not None
            and not scope.run.has_ended
            and scope.run.agent == (agent.namespace, agent.name, agent.branch)
        ):
            raise RuntimeError(f"agent {agent.name!r} already runs the function that calls this: run another agent")

    async def _find(self, identity: str, gate: PauseGate, submit: Submit, *, resume: bool) -> Run:
        """Return the run to continue, or a new one, and load its results."""
        agent, steps = self._agent, self._agent.steps
        name = next_run(identity, await steps.first_completed(identity))

        def made(name: str) -> Run:
            key, asking = (agent.namespace, agent.name, agent.branch), AskingPeople(self._questions)
            return Run(key, name, AgentLog(agent), asking, self._outside, submit, gate, steps.results.guard)

        if not resume:
            await made(name).end()
            name = next_run(identity, ended_name(name))
        await steps.load(prefix=f"{name}:")
        return made(name)

    async def ask(
        self,
        question: JSONLike,
        question_id: str | None,
        response_schema: Mapping[str, JSONLike] | type | None,
        timeout_s: float | None,
    ) -> JSON:
        """Ask a person. See `Agent.ask`."""
        value, schema = decode(encode(question)), schema_of(response_schema)
        scope, agent = CURRENT.get(), self._agent
        if question_id is None:
            if scope is None or scope.run.agent != (agent.namespace, agent.name, agent.branch):
                raise Invalid("outside a run of this agent, a question needs an id", metadata={"field": "id"})
            return await scope.run.ask(scope, value, schema, timeout_s)
        asked = Question(question_id, agent.name, agent.branch, "", value, schema, self._outside.unix_ms())
        return await AskingPeople(self._questions).ask(asked, timeout_s)


def _arguments(function: Callable[..., object], args: tuple[object, ...]) -> JSON:
    """Return the arguments of a run as JSON, those of a partial function included."""
    given: list[object] = [*args]
    while isinstance(function, functools.partial):
        given = [*function.args, function.keywords, *given]
        function = function.func
    try:
        return argument_json(given)
    except Invalid as error:
        text = f"an argument of the run: {error.message}. Connections belong into globals or closures"
        raise Invalid(text, reason=error.reason, metadata=error.metadata) from None


def _submit(loop: asyncio.AbstractEventLoop, coroutine: Coroutine[object, None, JSON]) -> Future[JSON]:
    return asyncio.run_coroutine_threadsafe(coroutine, loop)
