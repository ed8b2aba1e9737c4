"""`tallystick.current_run`: what code can know of the run that has called it."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Final

from tallystick._blocking.portal import BorrowedPortal
from tallystick._frameworks import is_in_new_agent
from tallystick._util.caller_thread import running_loop
from tallystick._warnings import WarningCode
from tallystick.agents.agent import Agent
from tallystick.errors import Invalid
from tallystick.runs.current import FRAMEWORK_LOOPS
from tallystick.runs.scope import CURRENT, Scope
from tallystick.workflows.execution import execution_of

_SHARED_KEY: Final = (
    "an agent reads the effect_key of the step or tool that runs it, so its effects would share one key. Give "
    "the agent its own TallystickDurability(), or call it with run_agent or run_graph. In a hook or an output "
    "function, put the effect into a step"
)


class CurrentRun:
    """The run that the calling code belongs to. `tallystick.current_run` returns it.

    Attributes:
        agent: The agent that the run's function got, which is a blocking one if that function is. In an async
            workflow, a step or a durable agent's tool or node also gets a blocking one if it is a plain `def`.
            Up to 256 plain tools or graph nodes of a worker can wait in the agent's calls, besides those that fit
            into the default thread pool. Further ones start when a wait ends, and their run keeps its worker meanwhile.
        id: The id of the run. For a run of a plain function, it is the prefix of the names of its steps.
        workflow: The name of the workflow, or "" for a run of a plain function.
        attempt: The number of the step's attempt, from 1. A workflow counts across restarts, and a plain run doesn't.
            Outside a step, it is 1 plus the number of times that the workflow's run was retried. The nodes and tools of
            `run_graph` aren't steps, so it doesn't count their attempts.
        scheduled: The time in UTC for which a schedule has started the run, or None if no schedule has. If several
            times were missed, it is the first of them.
    """

    def __init__(self, scope: Scope) -> None:
        execution = execution_of(scope)
        retries = execution.retries if execution and not scope.inside else 0
        self.agent: Final[Any] = scope.run.given_agent if running_loop() else _agent_of_thread(scope)
        self.id: Final[str] = execution.id if execution else scope.run.name
        self.workflow: Final[str] = scope.run.workflow
        self.attempt: Final[int] = scope.attempt or 1 + retries
        self.scheduled: Final[datetime | None] = execution.scheduled if execution else None
        self._scope = scope

    def __repr__(self) -> str:
        return f"CurrentRun({self.agent.name!r}, {self.id!r})"

    @property
    def client(self) -> Any:
        """The client of the agent."""
        return self.agent.client

    @property
    def effect_key(self) -> str | None:
        """An idempotency key that is the same in all attempts at this call of a `tallystick.step`; None outside one.

        If the step has the parameter `effect_key`, both are the same. Adding or removing that parameter changes the
        key. Reading the key marks the step as an effect, which a replay must not repeat with other arguments. Prefer
        the parameter for payments and the like: only with it is the call stored before it begins, and only it lets a
        step with `once_per` be retried without asking a person. With `identified_by`, only the parameter lets an
        unfinished call be repeated with its first arguments. Otherwise the new arguments are sent with its key, and
        the run gets a warning.

        A call has only one key. If it has several effects, add to the key what distinguishes them, as in
        `f"{key}/{invoice_id}"`, or give each effect a step. A tool also runs again when its subagent has waited for an
        approval, so an effect before that subagent needs the key too.

        If the next attempt at a step, a framework's tool or a graph's node skips an inner step with a key or
        `once_per`, a message or a child, the run is held. So it is if an inner step has changed. Nothing notices that
        an attempt skips an effect which the code makes itself, so make a check that could stop it a step of its own.

        Raises:
            Invalid: The caller is a hook, a guardrail or an output function of a durable agent, and in no step. Or it
                is a tool of an agent that runs in the step without an adapter, so that all its tool calls would get
                one key.
        """
        scope = self._scope
        if not scope.inside and FRAMEWORK_LOOPS.get():
            raise Invalid("each replay repeats hooks and output functions, so they have no effect_key. Call a step")
        if scope.effect_key is not None and is_in_new_agent(scope.context, counts_graphs=not CURRENT.is_narrowed):
            scope.run.warn(
                _SHARED_KEY, code=WarningCode.CALL_REFUSED
            )  # The agent may show the error only to its model, and seem to succeed.
            raise Invalid(_SHARED_KEY, metadata={"loop": ""})
        if scope.effect_key != "":
            return scope.effect_key
        scope.report_key()
        if (execution := execution_of(scope)) and execution.restore.concerns_run and not scope.run.has_ended:
            scope.run.loop.call_soon_threadsafe(execution.restore.key_is_taken, scope.inside)
        scope.has_read_key = True
        scope.failures.count_work()  # In an `except` block, the key may be that of a fallback.
        return scope.run.replay.keys.key_of(scope)


def current_run() -> CurrentRun | None:
    """Return the run that the calling code belongs to, or None outside a run. It sends no request.

    Example:
        @tallystick.step
        async def notify(text):
            run = tallystick.current_run()
            await chat.post(text, author=run.agent.name, idempotency_key=run.effect_key)
    """
    scope = CURRENT.get()
    return CurrentRun(scope) if scope and (not scope.run.has_ended or _is_finishing(scope)) else None


def _agent_of_thread(scope: Scope) -> object:
    """Return the agent for code that can't await, since the calls of an async agent would do nothing there."""
    if of_tool := next((each.blocking_agent for each in reversed(scope.chain) if each.blocking_agent), None):
        return of_tool()
    if not (scope.inside and scope.run.is_async_workflow and isinstance(scope.run.given_agent, Agent)):
        return scope.run.given_agent
    from tallystick._generated.twins import SyncAgent  # It is slow to import, and async steps don't need it.

    return SyncAgent(BorrowedPortal(scope.run.loop), scope.run.given_agent)


def _is_finishing(scope: Scope) -> bool:
    """Return whether this is the thread of a step or a tool, for which a workflow's run waits before it ends."""
    execution = execution_of(scope)
    return bool(scope.inside and running_loop() is None and execution and not execution.suspension.over.done())
