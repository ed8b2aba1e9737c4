"""`run_agent` and `run_agent_streamed`, which let the SDK's runner work with durable copies of the agents."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from contextvars import ContextVar, copy_context
from dataclasses import replace
from functools import partial
from typing import Any, Final

import agents
from agents import Agent, RunConfig, Runner, RunResult, RunResultStreaming, RunState, StreamEvent, TResponseInputItem
from agents.run import AgentRunner, get_default_agent_runner, set_default_agent_runner

from tallystick._current_run import current_run
from tallystick.integrations._adapter.ends import saves_cut_turn
from tallystick.integrations._adapter.errors import is_cancelled, unsupported
from tallystick.integrations._adapter.loop import open_loop, with_inherited
from tallystick.integrations._adapter.options import LoopOptions, Price, StepOptions
from tallystick.integrations.openai_agents._copies import DurableCopies
from tallystick.integrations.openai_agents._refusals import loaded_tools
from tallystick.integrations.openai_agents._requests import with_timeout_in_step
from tallystick.integrations.openai_agents._turn_session import TurnSession
from tallystick.workflows.direct_model_calls import watch_runner

_AROUND: Final[ContextVar[DurableCopies | None]] = ContextVar("tallystick_openai_loop", default=None)
_TOOL_TRIPWIRES: Final = (agents.ToolInputGuardrailTripwireTriggered, agents.ToolOutputGuardrailTripwireTriggered)


async def run_agent(
    starting_agent: Agent[Any],
    input: str | list[TResponseInputItem],  # noqa: A002 - as in `Runner.run`
    *,
    key: str | int | None = None,
    model_calls: StepOptions | None = None,
    tool_calls: StepOptions | None = None,
    price: Price | None = None,
    **options: Any,
) -> RunResult:
    """Do what `Runner.run` does, and in a workflow store each model call and tool call, so that none is repeated.

    A tool's `needs_approval` becomes a question to a person, and the session gets the turn's items once, at its end.
    Function tools and approvals wait until the input guardrails have passed. Outside a run, this is just `Runner.run`.

    The question also shows the defaults that the tool's JSON schema has for omitted parameters. The call gets those
    values even if a deploy has changed them since, in which case the run gets a warning. That includes the fields of a
    nested object. An object that could be any of several classes in a union gets the new values, also with a warning.
    If the tool no longer takes an approved argument, the run fails.
    A default of None isn't covered, since the SDK removes it from a strict schema.

    In a run, the SDK's `get_tool_executions` reports a tool whose error or timeout has gone to the model as
    `succeeded`, and a declined approval as rejected by an `input_guardrail`.

    Subagents are made durable through the SDK's experimental interface for its default runner.

    A retried turn keeps the history that it had read. If the session has got another turn since and this one calls a
    tool, the run gets a warning. It is held before a call that the other turn has made too.
    Neither is checked if the run itself has begun later turns, as a batch does.

    If a tool's guardrail has refused a call or hidden its result, a replay or a retry gives the model the same text,
    even if that guardrail now decides otherwise. This doesn't hold for a text of more than 200,000 characters. If a
    guardrail refuses a call that had begun but hasn't finished, the run is held, since the effect may have happened.

    If a turn is cut off, an answer that output guardrails have yet to pass is neither saved nor left in the run's
    output. A final answer that comes from a tool, as with `stop_on_first_tool`, isn't in the output, so `emit` it.

    If the run is cancelled during the first model call, the session keeps the input, provided that the input guardrails
    have passed it. Otherwise the run gets a warning. If a turn is cut off before a hosted MCP call has its result, the
    session has that call's approval as declined, so that the next turn doesn't make the call. The model then learns
    whether the call may have happened. A complete answer that uses up a budget is saved, unless there are guardrails.

    Example:
        @tallystick.workflow
        async def turn(agent, text):
            return (await run_agent(bot, text, session=sessions.session(agent.name))).final_output

    Args:
        key: Identifies the turn, so that a deploy may reword its prompt. Calls in several tasks each need one.
        model_calls: The options of `tallystick.step` for the retries, the timeout and the limit of a model call.
        tool_calls: The same for a tool call, which gets one attempt by default.
        price: "listed" for the prices in the package `genai-prices`, or a dict with the dollars for a million
            `input_tokens` and `output_tokens`, and optionally `cached_input_tokens` and `cache_write_tokens`. Or pass a
            function that returns the dollars for a call from the model's name and the first two counts.
        options: Those of `Runner.run`.

    Raises:
        Invalid: An option is wrong, calls overlap without a key, or the agent uses something that can't be stored.
    """
    return await _run(Runner.run, starting_agent, input, options, LoopOptions(model_calls, tool_calls, price), key)


async def run_agent_streamed(
    starting_agent: Agent[Any],
    input: str | list[TResponseInputItem],  # noqa: A002 - as in `Runner.run`
    *,
    on_event: Callable[[StreamEvent], object] | None = None,
    key: str | int | None = None,
    model_calls: StepOptions | None = None,
    tool_calls: StepOptions | None = None,
    price: Price | None = None,
    **options: Any,
) -> RunResultStreaming:
    """Do the same as `run_agent`, but stream the model's tokens to the run's output. Return the finished result.

    The SDK doesn't report whether a compatible server's stream of chat completions was complete. With `include_usage`,
    a stream without usage gets another attempt. If your server sends usage with every chunk, use `run_agent` instead.

    Args:
        on_event: Is called for each event of `stream_events()`, also in a replay. In a run, the only raw event of a
            model call is `response.completed`.
    """

    async def to_end(*args: Any, **kwargs: Any) -> RunResultStreaming:
        result = Runner.run_streamed(*args, **kwargs)
        try:
            async for event in result.stream_events():
                if on_event is not None and inspect.isawaitable(handled := on_event(event)):
                    await handled
        except BaseException:
            result.cancel()
            raise
        if result.run_loop_task is not None:  # The stream hides what is no `Exception`, such as a suspension.
            await result.run_loop_task
        return result

    return await _run(to_end, starting_agent, input, options, LoopOptions(model_calls, tool_calls, price), key)


async def _run[ResultT: (RunResult, RunResultStreaming)](
    run: Callable[..., Awaitable[ResultT]],
    agent: Agent[Any],
    prompt: object,
    options: dict[str, Any],
    steps: LoopOptions,
    key: str | int | None = None,
) -> ResultT:
    if current_run() is None:
        return await run(agent, prompt, **options)
    given = options.get("run_config") or {}
    async with AsyncExitStack() as stack:
        copies = stack.enter_context(_durable(agent, prompt, options, steps, key))
        if isinstance(given, dict) and "model_provider" not in given:  # The SDK closes only one that it has made.
            stack.push_async_callback(options["run_config"].model_provider.aclose)
        if (session := options.get("session")) is not None:
            session = options["session"] = TurnSession(session, copies.loop, options.get("context"))
            copies.loop.missed_turns.read = session.missed_calls
        try:
            work = run(copies.agent(agent), prompt, **options)
            result = await copies.loop.run(copies.input_verdicts.unwrapping(work))
            await copies.release_text(result.final_output)
            if session is not None:
                await session.store()
        except asyncio.CancelledError, agents.MaxTurnsExceeded:
            _drop_unchecked(copies, session)
            await _save_so_far(copies, session)
            if copies.loop.scope:  # The SDK has cancelled its tools, but doesn't wait for them.
                await copies.loop.parallel_tools.wait_for_cleanups(copies.loop.scope)
            raise
        except agents.InputGuardrailTripwireTriggered, agents.OutputGuardrailTripwireTriggered:
            await copies.loop.withdraw_text(only_last=False)
            await _save_tripped(copies, session)
            raise
        except Exception as error:
            if isinstance(error, agents.ModelBehaviorError) and not copies.loop.has_outage:
                await copies.loop.withdraw_text(only_last=True)
                copies.loop.reject(error)
                raise
            _drop_unchecked(copies, session)
            if copies.loop.has_outage:
                await _save_so_far(copies, session)
            elif isinstance(error, _TOOL_TRIPWIRES):
                await _save_tripped(copies, session)
            raise
        copies.loop.unsaved.withdraw()
        await copies.loop.before_return()
        return result


async def _save_so_far(copies: DurableCopies, session: TurnSession | None) -> None:
    if session is None or not saves_cut_turn(copies.loop.scope):
        return
    reply = copies.final_reply if is_cancelled(copies.loop.scope) else []
    await copies.loop.collect_outcomes()
    if (items := copies.tool_items()) or reply:
        await session.store(items, reply)
        copies.loop.note_saved_cut(each.get("output") for each in session.lacking(items))
    elif is_cancelled(copies.loop.scope):
        if copies.input_verdicts.have_passed:
            await session.store_prompt()
        else:
            copies.loop.warn_of_unchecked_prompt()


async def _save_tripped(copies: DurableCopies, session: TurnSession | None) -> None:
    """Save the tool calls of a turn that a guardrail has ended, unless it has rejected the turn's input."""
    if (
        session is not None
        and (scope := copies.loop.scope)
        and copies.input_verdicts.have_passed
        and copies.tool_items()
    ):
        replay = scope.run.replay
        has_gone_on = replay.stored.has_old_calls and replay.journal.is_behind(scope)  # Earlier releases saved nothing.
        if not has_gone_on or copies.loop.has_begun("session/read", "part 1"):
            session.drop_answer()
            await _save_so_far(copies, session)


def _drop_unchecked(copies: DurableCopies, session: TurnSession | None) -> None:
    if copies.unchecked:
        copies.unchecked.withdraw()
    if copies.checks_output and session is not None:
        session.drop_answer()


@contextmanager
def _durable(
    agent: Agent[Any], prompt: object, options: dict[str, Any], steps: LoopOptions, key: str | int | None = None
) -> Iterator[DurableCopies]:
    """Open a loop, and put a `run_config` with durable models into the options."""
    config = options.get("run_config") or {}
    config = RunConfig(**config) if isinstance(config, dict) else config
    if isinstance(prompt, RunState) or config.sandbox or getattr(config, "input_queue", None) is not None:
        raise unsupported(agent.name, "a RunState, a sandbox or an input queue", "Call Runner.run in a step")
    if not isinstance(get_default_agent_runner(), _SubagentRunner):
        watch_runner()  # That wrapper must be the inner one, which sees a subagent only once its loop is open.
        set_default_agent_runner(_SubagentRunner(get_default_agent_runner()))
    steps, task = with_inherited(steps), asyncio.current_task()
    how, context = "run_agent(..., key=...)", options.get("context")
    if isinstance(context, agents.RunContextWrapper):  # `as_tool` passes one, with counts that differ in a replay.
        context = context.context
    with open_loop(agent.name, key, how, task=task, prompt=prompt, context=context, options=steps) as loop:
        session_id = getattr(options.get("session"), "session_id", None)
        history_ids = [session_id, options.get("conversation_id"), options.get("previous_response_id")]
        if loop.given:
            functions = [getattr(each, "__wrapped__", None) for each in loaded_tools(agent)]
            loop.given.add({"conversation": history_ids}, functions)
        copies = DurableCopies(loop, steps, around := _AROUND.get())
        copies.has_guardrails = bool(config.input_guardrails or config.output_guardrails)
        copies.checks_output = bool(config.output_guardrails)
        copies.omits_reasoning_ids = config.reasoning_item_id_policy == "omit"
        copies.has_hooks, copies.usage = bool(options.get("hooks")), getattr(options.get("context"), "usage", None)
        copies.checks_before_approval = getattr(config.tool_execution, "pre_approval_tool_input_guardrails", False)
        if config.model_settings:
            config = replace(config, model_settings=with_timeout_in_step(config.model_settings))
        provider = copies.provider(config.model_provider)
        if config.input_guardrails:
            config = replace(config, input_guardrails=copies.guardrails("config", config.input_guardrails))
        if config.output_guardrails:
            config = replace(config, output_guardrails=copies.guardrails("config", config.output_guardrails))
        options["run_config"] = replace(config, model=copies.model(config.model), model_provider=provider)
        if handlers := options.get("error_handlers"):
            options["error_handlers"] = {kind: each and copies.error_handler(each) for kind, each in handlers.items()}
        _AROUND.set(copies)
        try:
            yield copies
        except asyncio.CancelledError:
            if copies.suspension is not None:
                raise copies.suspension from None
            raise
        finally:
            copies.restore_agents()
            _AROUND.set(around)


class _SubagentRunner(AgentRunner):
    """Makes the agents durable that run within a durable loop. The SDK offers no other way to those of `as_tool`."""

    def __init__(self, runner: AgentRunner) -> None:
        self._runner = runner

    async def run(self, starting_agent: Agent[Any], input: Any, **options: Any) -> RunResult:  # noqa: A002
        if (steps := _inherited()) is None:
            return await self._runner.run(starting_agent, input, **options)
        return await _run(self.run, starting_agent, input, options, steps)

    def run_sync(self, starting_agent: Agent[Any], input: Any, **options: Any) -> RunResult:  # noqa: A002
        if _inherited() is not None:
            raise unsupported(starting_agent.name, "Runner.run_sync", "Await Runner.run in an async tool")
        return self._runner.run_sync(starting_agent, input, **options)

    def run_streamed(self, starting_agent: Agent[Any], input: Any, **options: Any) -> RunResultStreaming:  # noqa: A002
        if (steps := _inherited()) is None:
            return self._runner.run_streamed(starting_agent, input, **options)
        if options.get("session") is not None:
            raise unsupported(starting_agent.name, "a session in Runner.run_streamed", "Use run_agent_streamed")

        def end(copies: DurableCopies, stack: ExitStack, task: asyncio.Task[Any]) -> None:
            stack.close()
            if not (task.cancelled() or task.exception()):
                copies.loop.unsaved.withdraw()

        def start() -> RunResultStreaming:
            with ExitStack() as stack:
                copies = stack.enter_context(_durable(starting_agent, input, options, steps))
                result = self.run_streamed(copies.agent(starting_agent), input, **options)
                if result.run_loop_task is not None:
                    result.run_loop_task.add_done_callback(partial(end, copies, stack.pop_all()))
                return result

        return copy_context().run(start)


def _inherited() -> LoopOptions | None:
    """Return the options for a subagent. The first start in a loop is that of its own agent, and gets None."""
    if (copies := _AROUND.get()) is None or current_run() is None:
        return None
    is_subagent, copies.has_started = copies.has_started, True
    return copies.options if is_subagent else None
