"""Make a step of each operation of Pydantic AI's interface for durable engines, such as a model call or a tool call."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from typing import Any, Final, cast

from pydantic import TypeAdapter
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    MCPServerTool,
    RunContext,
)
from pydantic_ai import durable_exec as durable
from pydantic_ai.capabilities import UseThreadExecutor
from pydantic_ai.exceptions import FallbackExceptionGroup, ModelRetry
from pydantic_ai.messages import (
    ModelResponse,
    RetryFeedbackPart,
    ToolReturn,
)
from pydantic_ai.models import Model
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.toolsets import FunctionToolset
from pydantic_ai.usage import RunUsage
from pydantic_core import PydanticSerializationError

from tallystick._common.shield import shield
from tallystick._connection.calls import SANDBOX
from tallystick._current_run import current_run
from tallystick._model.json import JSON
from tallystick._warnings import WarningCode
from tallystick.integrations._adapter.ends import is_cut_for_good
from tallystick.integrations._adapter.errors import check_own_reply, is_outage, unsupported
from tallystick.integrations._adapter.late_results import ToolThreads, as_job
from tallystick.integrations._adapter.loop import REFUSED, UNRELEASED, Loop, with_inherited
from tallystick.integrations._adapter.made_defaults import check_unknown_defaults
from tallystick.integrations._adapter.options import LoopOptions
from tallystick.integrations._adapter.requests import described
from tallystick.integrations._adapter.subagent_usage import tally, tallying
from tallystick.integrations._adapter.tool_checks import (
    HOOK_WARNING,
    check_replayed_tool,
    checked_tool,
    end_failed_tool,
)
from tallystick.integrations.pydantic_ai._agent_run import (
    RUNNING,
    AgentRun,
    last_calls,
    loop_of,
    place_of,
    restore_requests,
)
from tallystick.integrations.pydantic_ai._checks import (
    has_hooks_around_model,
    has_tool_hooks,
)
from tallystick.integrations.pydantic_ai._tool_outcomes import dump_as_shown, load_outcome
from tallystick.integrations.pydantic_ai._turns import Outcome
from tallystick.integrations.pydantic_ai._unused_replies import (
    check_finished,
    count_rejected,
    count_reply,
    counted_if_cut,
    is_pending,
    reply_or_job,
)
from tallystick.runs.current import CURRENT
from tallystick.runs.hosted_tools import acts_at_provider, hosted_servers
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.refusals import refuse
from tallystick.runs.retries.failed_calls import forget_behind_result
from tallystick.runs.retry import RetryPolicy, mark_futile
from tallystick.runs.scope import Scope
from tallystick.runs.step_function import InTrial
from tallystick.workflows.execution import execution_of

_SPENT: Final = "tallystick_usage"
FAILED_KINDS: Final = ("model_retry", "validation_error")
"""The outcomes of a tool that count toward its `retries`. If they end the turn, the run's retry calls it again."""
_USAGE: Final = TypeAdapter(RunUsage)
_POLL_ATTEMPTS: Final = 2000
"""With the default pauses, these last for about a day, which is as long as a batch may take."""


@dataclass(frozen=True)
class _PollRetries(RetryPolicy):
    """A poll only reads, and its failure would cancel the job. So it outlasts an outage, whatever `usual` allows."""

    usual: RetryPolicy = field(default_factory=RetryPolicy)

    def pause_s(self, error: Exception, attempt: int, rng: Random) -> float | None:
        return super().pause_s(error, attempt, rng) if is_outage(error) else self.usual.pause_s(error, attempt, rng)


@dataclass
class Backend(durable.DurableOperationBackend[Any]):
    """Binds each operation of one agent to a step."""

    name: str
    options: LoopOptions

    def bind(self, operation: durable.DurableOperation[Any, Any, Any]) -> _Step:
        return _Step(operation, self.name, self.options)

    def config_for_tool(self, *_args: object, **_kwargs: object) -> dict[str, object]:
        return {}

    def registrations(self) -> tuple[()]:
        return ()

    def execution_attempt(self) -> int:
        return run.attempt if (run := current_run()) else 1


@dataclass
class _Step:
    operation: durable.DurableOperation[Any, Any, Any]
    name: str
    options: LoopOptions

    async def __call__(self, params: Any, *, config: object = None) -> Any:  # noqa: ARG002 - `options` has it
        ctx = params.ctx if hasattr(params, "ctx") else params.run_context
        kind, codec, loop = self.operation.operation_id, self.operation.result_codec, loop_of(self.name, ctx)
        options = loop.options or with_inherited(self.options)
        place, retry = place_of(ctx, ctx.tool_call_id), options.model
        if is_tool := isinstance(kind, durable.ToolsetCallToolId):
            label, retry = f"tool/{params.name}", options.tool
            loop.enter_hooks([loop.last_reply, place])
            was_asked = loop.has_begun(f"approval/{ctx.tool_name}", place)
            if was_asked and not (ctx.tool_call_approved or loop.has_begun(label, place)):
                raise ApprovalRequired  # The person's answer holds, although the code no longer asks for one.
            if loop.tool_calls.was_refused(label, place, precedes_approvals=not ctx.tool_call_approved):
                raise ModelRetry(REFUSED)
            loop.check_not_ended(label, place)  # `loop.call` checks too late to keep this call out of a saved turn.
            if running := RUNNING.get():
                running.tool_places[ctx.tool_call_id] = place
        elif isinstance(kind, durable.ModelRequestId):
            label = f"model/{self.name}"
            if ctx.run_step == 1:
                _find_turn(loop, label, ctx)
            _begin_reply(loop, label, place)
            if running := RUNNING.get():  # A hook around the request may still be checking the prompt beside it.
                running.is_prompt_checked = ctx.run_step > 1 or not has_hooks_around_model(ctx)
                settings = {**(ctx.model.settings or {}), **(params.model_settings or {})}
                running.has_time_limit = bool(ctx.deadline or settings.get("request_timeout"))
            if any(isinstance(part, RetryFeedbackPart) for last in ctx.messages[-1:] for part in last.parts):
                await loop.withdraw_text(only_last=True)
        else:
            label = "agent/" + durable.JournalOperationNamer(self.name).operation_name(kind)
            if isinstance(kind, durable.CapabilityOperationId | durable.EventStreamHandlerId):  # They can have effects.
                retry = options.tool

        spent, was_begun = None, is_tool and loop.has_begun(label, place)
        sent = params.messages if isinstance(kind, durable.ModelRequestId) else ()
        running = RUNNING.get()
        is_poll = bool(sent and running and running.is_polling)
        if is_poll and running and not running.has_time_limit:  # A long pause would start that clock again.
            attempts = max(_POLL_ATTEMPTS, retry.attempts)
            retry = _PollRetries(
                attempts, backoff=retry.backoff, timeout_s=retry.timeout_s, limit=retry.limit, usual=retry
            )
        if acts_at := await _hosted_place(loop, label, params) if sent else None:
            retry = replace(retry, attempts=1)  # The provider's SDK has its own attempts.
            params = replace(params, model_settings={**(params.model_settings or {}), "max_retries": 0})

        async def attempt() -> object:
            nonlocal spent
            if acts_at:
                await loop.note_request(label, acts_at)
            is_late = is_tool and (spent is not None or was_begun or ctx.tool_call_approved)
            if is_late and isinstance(params, durable.DynamicToolsetCallToolParams) and params.tool_def and loop.scope:
                check_unknown_defaults(loop.scope, params.name, chosen, params.tool_def.parameters_json_schema)
            spent = RunUsage()
            watched: Any = nullcontext()
            if is_tool:
                watched = checked_tool(params.name, _function_of(params), ctx.deps, _timeout_s(params))
            elif isinstance(kind, durable.ModelRequestId):
                watched = counted_if_cut(ctx.model.model_name, options)
            try:
                with (
                    durable.durable_unit_scope(),
                    tallying(ctx.usage, spent.incr),
                    watched as found,
                    _threads(params, has_limit=retry.limit is not None),
                ):
                    work = self.operation.handler(params)
                    if sent and not is_poll:
                        work = reply_or_job(work)
                    result = await (_on_thread(work) if is_tool and _is_blocking(params) else work)
                    if isinstance(kind, durable.ModelRequestId) and (own := RUNNING.get()) and own.streams:
                        check_finished(getattr(result, "response", result), ctx.model)
            except Exception as error:
                if durable.is_non_retryable(error) and not is_outage(error):
                    mark_futile(error)
                if isinstance(error, FallbackExceptionGroup):
                    count_rejected(error.attempts, options)
                    error.attempts = ()  # They can't be stored, and the agent would read them in a replay.
                raise
            if isinstance(reply := getattr(result, "response", result), ModelResponse):
                count_reply(reply, sent, options)
                if isinstance(kind, durable.ModelRequestId):
                    _keep_if_final(reply)
                    if not kind.streaming:
                        loop.emit(reply.text or "")
            with _naming_tool(params.name) if is_tool else nullcontext():
                has_result = is_tool and hasattr(result, "result")
                dumped: Any = dump_as_shown(result) if has_result else codec.dump(result)
            if is_tool:
                dumped |= found
                if dumped["kind"] in FAILED_KINDS:
                    forget_behind_result(cast("Scope", CURRENT.get()))
                if dumped["kind"] in (*FAILED_KINDS, "tool_failed"):
                    await end_failed_tool(cast("Scope", CURRENT.get()))
            if has_result and has_tool_hooks(ctx) and repr(load_outcome(codec, dumped).result) != repr(result.result):
                warn_once(HOOK_WARNING.format(params.name), code=WarningCode.VALUE_DIFFERS)
            return {**dumped, _SPENT: _USAGE.dump_python(spent, mode="json")} if is_tool and spent.requests else dumped

        keep, blocks = partial(_keep_outcome, RUNNING.get(), ctx, codec) if is_tool else None, _is_blocking(params)
        calls = last_calls(ctx) if is_tool else []
        chosen = next((each.args_as_dict() for each in calls if each.tool_call_id == ctx.tool_call_id), None)
        call = partial(loop.call, is_tool=is_tool, arguments=chosen, is_blocking=blocks)
        stored = await call(
            label,
            place,
            attempt,
            retry,
            is_approved=is_tool and ctx.tool_call_approved,
            on_outcome=keep,
            in_trial=_in_trial(kind, params, chosen) if SANDBOX.get() else None,
            request=partial(_described, params) if isinstance(kind, durable.ModelRequestId) else None,
        )
        if isinstance(kind, durable.ModelRequestId):
            check_own_reply(self.name, stored, is_openai=False)
        added = RunUsage(tool_calls=int(is_tool and stored["kind"].startswith(("tool_return", "tool_content"))))
        if is_tool and spent is None:
            await check_replayed_tool(_function_of(params), ctx.deps, stored)
        if is_tool and _SPENT in stored and spent is None:  # The limits count the subagents that a replay skips.
            ctx.usage.incr(skipped := _USAGE.validate_python(stored[_SPENT]))
            added += skipped
        result = load_outcome(codec, stored)
        if isinstance(reply := getattr(result, "response", result), ModelResponse):
            if not is_pending(reply, sent):
                added = RunUsage(requests=int(reply.state != "suspended")) + reply.usage
            loop.tool_calls.expect(ctx.run_step, range(len(reply.tool_calls)))
            if running := RUNNING.get():
                running.has_tool_calls, running.tool_places, running.outcomes = bool(reply.tool_calls), {}, {}
                running.unhooked, running.is_suspended = {}, reply.state == "suspended"
                running.replies[ctx.run_step] += isinstance(kind, durable.ModelRequestId)
                if running.text and running.loop is loop and isinstance(kind, durable.ModelRequestId):
                    running.text.add(reply.text or "")
        tally(ctx.usage, added)
        if is_tool and ctx.tool_call_approved and stored["kind"] == "approval_required" and (running := RUNNING.get()):
            running.asks_twice = params.name
        if is_tool and stored["kind"] in FAILED_KINDS and ctx.last_attempt:
            await loop.parallel_tools.hold_back(cast("Scope", CURRENT.get()), ModelRetry(""))
        return result


def _described(params: Any) -> dict[str, object]:
    model, given = params.run_context.model, params.model_request_parameters
    tools = [
        {"name": each.name, "description": each.description, "parameters": each.parameters_json_schema}
        for each in (*given.function_tools, *given.output_tools)
    ]
    settings = {**(model.settings or {}), **(params.model_settings or {})}
    settings |= {"output_object": given.output_object, "thinking": settings.get("thinking", given.thinking)}
    instructions = "\n\n".join(each.content for each in given.instruction_parts or ())
    return described(model.model_name, instructions, params.messages, [*tools, *given.native_tools], settings)


def _in_trial(kind: object, params: Any, chosen: object) -> InTrial:
    def as_reply(given: JSON) -> JSON:
        return (
            {"kind": "response", "parts": [{"part_kind": "text", "content": given}]}
            if isinstance(given, str)
            else given
        )

    if isinstance(kind, durable.ModelRequestId):
        is_hosted = params.model_request_parameters.native_tools or _has_hosted_settings(
            params.run_context.model, params.model_settings or {}, acts_at_provider
        )
        return InTrial(has_hosted_tools=bool(is_hosted), as_stored=as_reply)
    if isinstance(kind, durable.ToolsetCallToolId):
        return InTrial(chosen, as_stored=lambda given: {"kind": "tool_return", "result": given})
    return InTrial(tool=params.name if isinstance(kind, durable.ToolsetValidateToolArgumentsId) else "")


async def _hosted_place(loop: Loop, label: str, params: Any) -> JSON:
    """Return the place of a request for which the provider may call a hosted MCP tool, and None for other requests."""
    ctx, running = params.run_context, RUNNING.get()
    is_poll = running and running.is_polling
    if running:
        running.is_suspended = running.is_polling = False
    is_native = any(isinstance(each, MCPServerTool) for each in params.model_request_parameters.native_tools)
    if is_poll or not (is_native or _has_hosted_settings(ctx.model, params.model_settings or {})):
        return None
    if isinstance(_unwrapped(ctx.model), FallbackModel) and not loop.replays_outcome(label, ctx.run_step):
        remedy = "Its next model could call that server's tools again, so use the capability ModelFallback"
        await refuse(
            cast("Scope", CURRENT.get()), unsupported(loop.name, "a hosted MCP tool in a FallbackModel", remedy)
        )
    replies = running.replies[ctx.run_step] if running else 0
    return [ctx.run_step, replies] if replies else cast("int", ctx.run_step)


def _has_hosted_settings(model: Any, given: Mapping[str, Any], find: Callable[..., object] = hosted_servers) -> bool:
    if isinstance(inner := _unwrapped(model), FallbackModel):
        return any(_has_hosted_settings(each, given, find) for each in inner.models)
    settings = {**(model.settings or {}), **given}
    own = {"tools": settings.get("openai_native_tools"), "conversation": settings.get("openai_conversation_id")}
    return bool(find(own, settings.get("extra_body")))


@contextmanager
def _naming_tool(name: str) -> Iterator[None]:
    try:
        yield
    except PydanticSerializationError as error:
        raise PydanticSerializationError(
            f"the tool {name!r} has finished, but its result can't be stored as JSON ({error}). Let it return JSON, a "
            "dataclass or a Pydantic model. A retry calls it again, with the same effect key"
        ) from error


@contextmanager
def _threads(params: Any, *, has_limit: bool) -> Iterator[None]:
    """Give a tool an executor if its thread would otherwise be unknown to the run's cleanup or to its permit.

    A dynamic toolset doesn't say which tools block, and Pydantic AI's own timeout abandons a thread.
    """
    is_dynamic = isinstance(params, durable.DynamicToolsetCallToolParams)
    if not (is_dynamic or (has_limit and _is_blocking(params) and _timeout_s(params))) or any(
        isinstance(each, UseThreadExecutor) for each in params.ctx.capabilities.values()
    ):
        yield
        return
    scope, threads = CURRENT.get(), ToolThreads()
    try:
        with Agent.using_thread_executor(threads):
            yield
    except asyncio.CancelledError:
        if is_dynamic and scope and is_cut_for_good(scope):
            threads.warn_at_end(scope, params.name)
        raise


def _timeout_s(params: object) -> float | None:
    """Return Pydantic AI's own timeout for a tool call. That of a tool overrides that of its toolset."""
    tool: Any = getattr(params, "tool", None) or params
    return getattr(getattr(tool, "tool_def", None), "timeout", None) or getattr(
        getattr(tool, "toolset", None), "timeout", None
    )


def _function_of(params: Any) -> object:
    """Return the function of a tool in a `FunctionToolset`, and None for other tools."""
    toolset = getattr(getattr(params, "tool", None), "toolset", None)
    tool = toolset.tools.get(params.name) if isinstance(toolset, FunctionToolset) else None
    return tool and tool.function


def _is_blocking(params: object) -> bool:
    return not getattr(getattr(params, "tool", None), "is_async", True)


async def _on_thread(work: Awaitable[Any]) -> Any:
    """Let a run's cleanup wait for a plain function. After a cancel, AnyIO wouldn't say when its thread has ended."""
    if (scope := CURRENT.variable.get()) is None or execution_of(scope) is None:
        return await work
    return await shield(as_job(scope, work))


def _keep_outcome(running: AgentRun | None, ctx: RunContext[Any], codec: Any, stored: dict[str, Any]) -> None:
    def decode() -> Outcome | None:
        if stored["kind"] in ("model_retry", "tool_failed"):
            return stored["message"], "failed"
        if not stored["kind"].startswith(("tool_return", "tool_content")):
            return None
        result = load_outcome(codec, stored).result
        return result.return_value if isinstance(result, ToolReturn) else result, "success"

    if running and ctx.tool_call_id:
        running.outcomes[ctx.tool_call_id] = decode
        if has_tool_hooks(ctx) and (outcome := decode()):
            running.outcomes[ctx.tool_call_id] = lambda: (UNRELEASED, outcome[1])
            running.unhooked[ctx.tool_call_id] = repr(outcome[0])


def _begin_reply(loop: Loop, label: str, place: JSON) -> None:
    if running := RUNNING.get():
        running.final_reply = None
        if running.text and running.loop is loop:
            running.text.begin(label, place)


def _keep_if_final(reply: ModelResponse) -> None:
    """If a reply has used up a budget, the cancel comes before the agent gets it. A hook might have redacted it."""
    if running := RUNNING.get():
        is_final = reply.text and not (reply.tool_calls or running.is_unchecked or reply.state == "suspended")
        running.final_reply = reply if is_final else None


def _find_turn(loop: Loop, label: str, ctx: RunContext[Any]) -> None:
    if loop.given:
        drawn = loop.given.count
        loop.find_turn(label, 1)
        if loop.given.count != drawn:  # The requests have got the times of another turn.
            restore_requests(loop, ctx)


def _unwrapped(model: object) -> object:
    return _unwrapped(model.wrapped) if isinstance(model, WrapperModel) else model


def can_stream(model: object) -> bool:
    """Return whether the steps may ask this model for a stream."""
    if isinstance(model := _unwrapped(model), FallbackModel):  # It can't fall back once a stream has begun.
        return False
    if isinstance(model, FunctionModel):
        return model.stream_function is not None
    return isinstance(model, Model) and type(model).request_stream is not Model.request_stream
