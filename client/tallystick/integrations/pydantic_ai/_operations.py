"""Make a step of each operation of Pydantic AI's interface for durable engines, such as a model call or a tool call."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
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
    ModelMessage,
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
        match self.operation.operation_id:
            case durable.ToolsetCallToolId():
                return await _ToolCall(self, params).make()
            case durable.ModelRequestId():
                return await _ModelCall(self, params).make()
        return await _Call(self, params).make()


class _Call:
    """One call of an operation. The subclasses add what only tools and model requests need."""

    def __init__(self, step: _Step, params: Any) -> None:
        self._step, self._params = step, params
        self._kind, self._codec = step.operation.operation_id, step.operation.result_codec
        self._ctx = ctx = params.ctx if hasattr(params, "ctx") else params.run_context
        self._loop = loop_of(step.name, ctx)
        self._options = self._loop.options or with_inherited(step.options)
        self._place = place_of(ctx, ctx.tool_call_id)
        self._has_limit = False
        self._sent: Sequence[ModelMessage] = ()
        self._spent: RunUsage | None = None
        """What the agents inside the last attempt have used. It stays None if the result is replayed."""

    async def make(self) -> Any:
        """Return the operation's result, which a replay takes from the store."""
        label = "agent/" + durable.JournalOperationNamer(self._step.name).operation_name(self._kind)
        has_effects = isinstance(self._kind, durable.CapabilityOperationId | durable.EventStreamHandlerId)
        stored = await self._store(label, self._options.tool if has_effects else self._options.model)
        return self._load(stored, RunUsage())

    async def _store(self, label: str, retry: RetryPolicy, **options: Any) -> Any:
        self._has_limit = retry.limit is not None
        in_trial, blocks = self._in_trial() if SANDBOX.get() else None, _is_blocking(self._params)
        return await self._loop.call(
            label, self._place, self._attempt, retry, is_blocking=blocks, in_trial=in_trial, **options
        )

    def _in_trial(self) -> InTrial:
        is_validation = isinstance(self._kind, durable.ToolsetValidateToolArgumentsId)
        return InTrial(tool=self._params.name if is_validation else "")

    async def _attempt(self) -> object:
        result, _ = await self._execute(nullcontext())
        return self._codec.dump(result)

    async def _execute[T](self, watched: AbstractContextManager[T]) -> tuple[Any, T]:
        """Execute the operation inside `watched`. Return the result, and what `watched` has yielded."""
        self._spent = RunUsage()
        try:
            with (
                durable.durable_unit_scope(),
                tallying(self._ctx.usage, self._spent.incr),
                watched as found,
                _threads(self._params, has_limit=self._has_limit),
            ):
                result = await self._wait_for(self._step.operation.handler(self._params))
        except Exception as error:
            if durable.is_non_retryable(error) and not is_outage(error):
                mark_futile(error)
            if isinstance(error, FallbackExceptionGroup):
                count_rejected(error.attempts, self._options)
                error.attempts = ()  # They can't be stored, and the agent would read them in a replay.
            raise
        if reply := _reply_in(result):
            count_reply(reply, self._sent, self._options)
        return result, found

    async def _wait_for(self, work: Awaitable[Any]) -> Any:
        return await work

    def _load(self, stored: Any, added: RunUsage) -> Any:
        """Return the stored result, and tally `added` or the usage of the reply in that result."""
        ctx, result = self._ctx, load_outcome(self._codec, stored)
        if reply := _reply_in(result):
            if not is_pending(reply, self._sent):
                added = RunUsage(requests=int(reply.state != "suspended")) + reply.usage
            self._loop.tool_calls.expect(ctx.run_step, range(len(reply.tool_calls)))
            if running := RUNNING.get():
                self._note_reply(running, reply)
        tally(ctx.usage, added)
        return result

    def _note_reply(self, running: AgentRun, reply: ModelResponse) -> None:
        running.has_tool_calls, running.tool_places, running.outcomes = bool(reply.tool_calls), {}, {}
        running.unhooked, running.is_suspended = {}, reply.state == "suspended"


class _ToolCall(_Call):
    _was_begun = False
    _chosen: dict[str, Any] | None = None
    """The arguments that the model has chosen."""

    async def make(self) -> Any:
        ctx, label = self._ctx, f"tool/{self._params.name}"
        self._admit(label)
        self._was_begun = self._loop.has_begun(label, self._place)
        calls = (each for each in last_calls(ctx) if each.tool_call_id == ctx.tool_call_id)
        self._chosen = next((each.args_as_dict() for each in calls), None)
        stored = await self._store(
            label,
            self._options.tool,
            is_tool=True,
            arguments=self._chosen,
            is_approved=ctx.tool_call_approved,
            on_outcome=partial(_keep_outcome, RUNNING.get(), ctx, self._codec),
        )
        added = RunUsage(tool_calls=int(stored["kind"].startswith(("tool_return", "tool_content"))))
        if self._spent is None:
            await check_replayed_tool(_function_of(self._params), ctx.deps, stored)
            if _SPENT in stored:  # The limits count the subagents that a replay skips.
                ctx.usage.incr(skipped := _USAGE.validate_python(stored[_SPENT]))
                added += skipped
        result = self._load(stored, added)
        if ctx.tool_call_approved and stored["kind"] == "approval_required" and (running := RUNNING.get()):
            running.asks_twice = self._params.name
        if stored["kind"] in FAILED_KINDS and ctx.last_attempt:
            await self._loop.parallel_tools.hold_back(cast("Scope", CURRENT.get()), ModelRetry(""))
        return result

    def _admit(self, label: str) -> None:
        """Raise if an earlier execution has refused this call, or has asked for its approval."""
        ctx, loop, place = self._ctx, self._loop, self._place
        loop.enter_hooks([loop.last_reply, place])
        was_asked = loop.has_begun(f"approval/{ctx.tool_name}", place)
        if was_asked and not (ctx.tool_call_approved or loop.has_begun(label, place)):
            raise ApprovalRequired  # The person's answer holds, although the code no longer asks for one.
        if loop.tool_calls.was_refused(label, place, precedes_approvals=not ctx.tool_call_approved):
            raise ModelRetry(REFUSED)
        loop.check_not_ended(label, place)  # `loop.call` checks too late to keep this call out of a saved turn.
        if running := RUNNING.get():
            running.tool_places[ctx.tool_call_id] = place

    def _in_trial(self) -> InTrial:
        return InTrial(self._chosen, as_stored=lambda given: {"kind": "tool_return", "result": given})

    async def _attempt(self) -> object:
        ctx, params, scope = self._ctx, self._params, self._loop.scope
        is_late = self._spent is not None or self._was_begun or ctx.tool_call_approved
        if is_late and isinstance(params, durable.DynamicToolsetCallToolParams) and params.tool_def and scope:
            check_unknown_defaults(scope, params.name, self._chosen, params.tool_def.parameters_json_schema)
        watched = checked_tool(params.name, _function_of(params), ctx.deps, _timeout_s(params))
        result, found = await self._execute(watched)
        has_result = hasattr(result, "result")
        with _naming_tool(params.name):
            dumped: Any = dump_as_shown(result) if has_result else self._codec.dump(result)
        dumped |= found
        if dumped["kind"] in FAILED_KINDS:
            forget_behind_result(cast("Scope", CURRENT.get()))
        if dumped["kind"] in (*FAILED_KINDS, "tool_failed"):
            await end_failed_tool(cast("Scope", CURRENT.get()))
        if has_result and has_tool_hooks(ctx) and repr(load_outcome(self._codec, dumped).result) != repr(result.result):
            warn_once(HOOK_WARNING.format(params.name), code=WarningCode.VALUE_DIFFERS)
        if self._spent and self._spent.requests:
            return {**dumped, _SPENT: _USAGE.dump_python(self._spent, mode="json")}
        return dumped

    async def _wait_for(self, work: Awaitable[Any]) -> Any:
        return await (_on_thread(work) if _is_blocking(self._params) else work)


class _ModelCall(_Call):
    _is_poll = False
    _acts_at: JSON = None
    """The place of this request, if the provider may call a hosted tool for it."""

    def __init__(self, step: _Step, params: Any) -> None:
        super().__init__(step, params)
        self._label, self._sent = f"model/{step.name}", params.messages

    async def make(self) -> Any:
        await self._begin()
        running, retry = RUNNING.get(), self._options.model
        self._is_poll = bool(self._sent and running and running.is_polling)
        if self._is_poll and running and not running.has_time_limit:  # A long pause would start that clock again.
            attempts = max(_POLL_ATTEMPTS, retry.attempts)
            retry = _PollRetries(
                attempts, backoff=retry.backoff, timeout_s=retry.timeout_s, limit=retry.limit, usual=retry
            )
        self._acts_at = await _hosted_place(self._loop, self._label, self._params) if self._sent else None
        if self._acts_at:
            retry = replace(retry, attempts=1)  # The provider's SDK has its own attempts.
            settings = {**(self._params.model_settings or {}), "max_retries": 0}
            self._params = replace(self._params, model_settings=settings)
        stored = await self._store(self._label, retry, request=partial(_described, self._params))
        check_own_reply(self._step.name, stored, is_openai=False)
        return self._load(stored, RunUsage())

    async def _begin(self) -> None:
        ctx, loop = self._ctx, self._loop
        if ctx.run_step == 1:
            _find_turn(loop, self._label, ctx)
        if running := RUNNING.get():
            running.final_reply = None
            if running.text and running.loop is loop:
                running.text.begin(self._label, self._place)
            # A hook around the request may still be checking the prompt beside it.
            running.is_prompt_checked = ctx.run_step > 1 or not has_hooks_around_model(ctx)
            settings = {**(ctx.model.settings or {}), **(self._params.model_settings or {})}
            running.has_time_limit = bool(ctx.deadline or settings.get("request_timeout"))
        if any(isinstance(part, RetryFeedbackPart) for last in ctx.messages[-1:] for part in last.parts):
            await loop.withdraw_text(only_last=True)

    def _in_trial(self) -> InTrial:
        def as_reply(given: JSON) -> JSON:
            if isinstance(given, str):
                return {"kind": "response", "parts": [{"part_kind": "text", "content": given}]}
            return given

        params = self._params
        is_hosted = params.model_request_parameters.native_tools or _has_hosted_settings(
            params.run_context.model, params.model_settings or {}, acts_at_provider
        )
        return InTrial(has_hosted_tools=bool(is_hosted), as_stored=as_reply)

    async def _attempt(self) -> object:
        if self._acts_at:
            await self._loop.note_request(self._label, self._acts_at)
        result, _ = await self._execute(counted_if_cut(self._ctx.model.model_name, self._options))
        if reply := _reply_in(result):
            _keep_if_final(reply)
            if not cast("durable.ModelRequestId", self._kind).streaming:
                self._loop.emit(reply.text or "")
        return self._codec.dump(result)

    async def _wait_for(self, work: Awaitable[Any]) -> Any:
        result = await (reply_or_job(work) if self._sent and not self._is_poll else work)
        if (running := RUNNING.get()) and running.streams:
            check_finished(getattr(result, "response", result), self._ctx.model)
        return result

    def _note_reply(self, running: AgentRun, reply: ModelResponse) -> None:
        super()._note_reply(running, reply)
        running.replies[self._ctx.run_step] += 1
        if running.text and running.loop is self._loop:
            running.text.add(reply.text or "")


def _reply_in(result: object) -> ModelResponse | None:
    return reply if isinstance(reply := getattr(result, "response", result), ModelResponse) else None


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
