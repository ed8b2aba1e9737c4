"""`TallystickDurability`, which makes a step of each operation of Pydantic AI's interface for durable engines."""

from __future__ import annotations

import asyncio
import json
import threading
from collections import Counter
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import takewhile
from random import Random
from typing import Any, Final, cast
from weakref import WeakSet

from pydantic import TypeAdapter
from pydantic_ai import (
    Agent,
    AgentRunResult,
    ApprovalRequired,
    DeferredToolRequests,
    DeferredToolResults,
    MCPServerTool,
    RunContext,
    UsageLimitExceeded,
)
from pydantic_ai import durable_exec as durable
from pydantic_ai.agent import EventStreamHandler
from pydantic_ai.capabilities import AbstractCapability, UseThreadExecutor
from pydantic_ai.exceptions import FallbackExceptionGroup, ModelRetry, UnexpectedModelBehavior, UserError
from pydantic_ai.messages import (
    AgentStreamEvent,
    ModelResponse,
    NativeToolCallPart,
    PartDeltaEvent,
    PartStartEvent,
    RetryFeedbackPart,
    TextPart,
    TextPartDelta,
    ToolCallPart,
    ToolReturn,
)
from pydantic_ai.models import Model
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.tools import ToolApproved
from pydantic_ai.toolsets import AbstractToolset, FunctionToolset
from pydantic_ai.usage import RunUsage
from pydantic_core import PydanticSerializationError, to_jsonable_python

from tallystick._common.shield import shield
from tallystick._connection.calls import SANDBOX
from tallystick._current_run import current_run
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._util.task_cancels import clear_cancels
from tallystick._warnings import WarningCode
from tallystick.errors import TallystickError
from tallystick.integrations._adapter.cut_calls import has_model_budget
from tallystick.integrations._adapter.ends import is_cut_for_good, saves_cut_turn
from tallystick.integrations._adapter.errors import check_own_reply, is_cancelled, is_outage, unsupported
from tallystick.integrations._adapter.failed_tools import end_failed_tool
from tallystick.integrations._adapter.late_results import ToolThreads, as_job
from tallystick.integrations._adapter.loop import DECLINED, REFUSED, UNRELEASED, Loop, open_loop, with_inherited
from tallystick.integrations._adapter.made_defaults import check_unknown_defaults, with_first_defaults
from tallystick.integrations._adapter.options import LoopOptions, Price, StepOptions
from tallystick.integrations._adapter.reply_text import ReplyText
from tallystick.integrations._adapter.requests import described
from tallystick.integrations._adapter.subagent_usage import tally, tallying
from tallystick.integrations._adapter.tool_checks import HOOK_WARNING, check_replayed_tool, checked_tool
from tallystick.integrations.pydantic_ai._checks import (
    has_hooks_around_model,
    has_model_hooks,
    has_output_checks,
    has_tool_hooks,
    watch_validators,
)
from tallystick.integrations.pydantic_ai._cut_turns import has_cuts
from tallystick.integrations.pydantic_ai._hooked_results import keep_hooked_results, keep_refusals
from tallystick.integrations.pydantic_ai._inserted_turns import note_turn
from tallystick.integrations.pydantic_ai._stamps import restore_stamps
from tallystick.integrations.pydantic_ai._tool_outcomes import dump_as_shown, load_outcome
from tallystick.integrations.pydantic_ai._turns import OPEN_TURN, OpenTurn, Outcome, note_result
from tallystick.integrations.pydantic_ai._unsaved import note_finished
from tallystick.integrations.pydantic_ai._unused_replies import (
    check_finished,
    count_rejected,
    count_reply,
    counted_if_cut,
    is_pending,
    metered,
    reply_or_job,
)
from tallystick.runs.current import CURRENT
from tallystick.runs.hosted_tools import acts_at_provider, hosted_servers
from tallystick.runs.notes import BEGUN
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.races.contestants import contestants_in
from tallystick.runs.refusals import refuse
from tallystick.runs.retries.failed_calls import forget_behind_result
from tallystick.runs.retry import RetryPolicy, mark_futile
from tallystick.runs.scope import Scope
from tallystick.runs.step_function import InTrial
from tallystick.workflows.code import EXECUTING
from tallystick.workflows.execution import Execution, execution_of
from tallystick.workflows.uncounted_calls import watching_calls
from tallystick.workflows.values import Suspended

_KEY: Final = "tallystick_key"
_SPENT: Final = "tallystick_usage"
_ASKS_TWICE: Final = (
    "the tool {!r} has raised ApprovalRequired again after its approval, but Pydantic AI asks only once for each call. "
    "Let the tool raise ModelRetry there, so that the model makes a new call, or let it ask with "
    "`current_run().agent.ask`. Then start a new run"
)
_FAILED_KINDS: Final = ("model_retry", "validation_error")
"""The outcomes of a tool that count toward its `retries`. If they end the turn, the run's retry calls it again."""
_USAGE: Final = TypeAdapter(RunUsage)
_REORDERED: Final[WeakSet[object]] = WeakSet()
_POLL_ATTEMPTS: Final = 2000
"""With the default pauses, these last for about a day, which is as long as a batch may take."""


@dataclass(frozen=True)
class _PollRetries(RetryPolicy):
    """A poll only reads, and its failure would cancel the job. So it outlasts an outage, whatever `usual` allows."""

    usual: RetryPolicy = field(default_factory=RetryPolicy)

    def pause_s(self, error: Exception, attempt: int, rng: Random) -> float | None:
        return super().pause_s(error, attempt, rng) if is_outage(error) else self.usual.pause_s(error, attempt, rng)


@dataclass
class _AgentRun:
    id: str | None
    loop: Loop
    streams: bool
    has_wrapped_node: bool = False
    is_run_stream: bool = False
    has_tool_calls: bool = False
    is_unchecked: bool = False
    """A hook or validator has yet to pass the last reply."""
    is_prompt_checked: bool = False
    has_time_limit: bool = False
    """Pydantic AI times the run or its current request, with a clock that a suspension would reset."""
    is_suspended: bool = False
    is_polling: bool = False
    """Pydantic AI has waited since the last reply, which was suspended. So the next request only polls a job."""
    replies: Counter[int] = field(default_factory=Counter)
    """For each step of the agent, how many requests have got a reply. A hook or a paused reply can lead to several."""
    asks_twice: str = ""
    """The name of a tool that has raised `ApprovalRequired` although it had an approval."""
    final_reply: ModelResponse | None = None
    text: ReplyText | None = None
    """That of the last reply, while a hook or validator can still change or reject it."""
    outcomes: dict[str, Callable[[], Outcome | None]] = field(default_factory=dict)
    """By their ids, what the last reply's tool calls have returned or raised. Only a cut turn has to decode that."""
    unhooked: dict[str, str] = field(default_factory=dict)
    """By their ids, the `repr` of those outcomes before any hook could change them. It is empty without hooks."""
    tool_places: dict[str, JSON] = field(default_factory=dict)
    """By their ids, the places of the last reply's tool calls that the agent has reached."""

    def withdraw_unchecked(self) -> None:
        if self.text and self.is_unchecked:
            self.text.withdraw()

    def leave_to(self, turn: OpenTurn | None, error: BaseException) -> None:
        """Let the block of `store.turn` save this unfinished run, unless it belongs to another conversation."""
        if turn and any(each.run_id == self.id for each in turn.new_messages()):
            turn.loop, turn.complete = self.loop, partial(_complete, turn, self)
            turn.failure = error if isinstance(error, Exception) else None
            self.loop.unsaved.will_be_saved = saves_cut_turn(self.loop.scope)


_RUNNING: Final[ContextVar[_AgentRun | None]] = ContextVar("tallystick_pydantic_ai_loop", default=None)
_RAW_OUTPUT: Final[ContextVar[object]] = ContextVar("tallystick_pydantic_ai_output", default=None)
_FUNCTIONS: Final[ContextVar[Sequence[object]]] = ContextVar("tallystick_pydantic_ai_tools", default=())
_CALLER: Final[ContextVar[object]] = ContextVar("tallystick_pydantic_ai_caller", default=None)


class TallystickDurability(durable.BaseDurabilityCapability[Any]):
    """In a workflow, store each model call and tool call of the agent, so that none is repeated.

    An approval becomes a question to a person. Runs of one agent in several tasks each need a key, as in
    `bot.run(text, metadata={"tallystick_key": ticket})`. Outside a run, this capability changes nothing.

    The question also shows the defaults that the tool's JSON schema has for omitted parameters. The call gets those
    values even if a deploy has changed them since, in which case the run gets a warning. That includes the fields of a
    nested object. An object that could be any of several classes in a union gets the new values, also with a warning.
    If the tool no longer takes an approved argument, the run fails.

    If a hook has refused or skipped a tool call, or has replaced or rejected its result, a replay gives the model what
    it got the first time, even if that hook now decides otherwise. This doesn't hold if the results for one reply
    exceed 200,000 characters. A tool's `args_validator` is stored like a step, so no replay or retry asks it again
    about a call that has passed.

    To choose the threads for the tools of a `DynamicToolset`, use `UseThreadExecutor`. To notice a subagent without an
    adapter, this one uses `capture_run_messages`. So capture a subagent's messages yourself only inside its tool. A
    tool that reports its own usage gets no such warning.

    A replay doesn't repeat a finished tool, so one that changes the public data in `deps` raises `Invalid`. If a replay
    lacks its change to private data, the run is held. Libraries' objects and names with `cache` aren't looked at.

    If a turn is cut off, a reply that hooks or validators have yet to pass is withdrawn from the output and isn't
    saved. Any `Hooks` object counts as such a check. An answer from an output tool isn't in the output, so `emit` it.

    The run's usage includes the replies that a `FallbackModel` rejects. All its models share one permit of a limit, so
    prefer the capability `ModelFallback` under a rate. An agent in a tool, a hook or a validator needs its own
    `TallystickDurability`. Limits and budgets don't see a direct request, as with `model_request` or an `Embedder`.
    Make it in a step with the same limit, and report its cost there with `tallystick.usage`.

    If the agent's model is a name such as `"openai:gpt-5-mini"`, Pydantic AI builds its client again for each call. A
    model object keeps its connections, and needs less CPU time.

    Example:
        bot = Agent(model, name="support", capabilities=[TallystickDurability()])

    Args:
        model_calls: The options of `tallystick.step` for the retries, the timeout and the limit of a model call.
        tool_calls: The same for a tool call, which gets one attempt by default.
        price: "listed" for the cost that Pydantic AI computes, or a dict with the dollars for a million `input_tokens`
            and `output_tokens`, and optionally `cached_input_tokens` and `cache_write_tokens`. You can also pass a
            function that gets the model's name and the first two counts, and returns the dollars for that call.
        stream: Whether to ask the model for a stream. Without one, each reply reaches the run's output in one piece.
            A provider's stream that ends without a finish reason counts as a failed attempt.
        models: Further models that a run may choose, by an id of your choice.
        event_stream_handler: Gets the agent's events within steps, so a replay doesn't repeat them.
        name: The name under which calls are stored; by default, that of the agent.

    Raises:
        Invalid: An option is wrong. A run of the agent raises it if it overlaps with another that has the same key.
    """

    engine_spec = durable.DurabilityEngineSpec(
        engine_name="Tallystick",
        durable_unit_noun="step",
        durable_container_noun="workflow",
        codec=durable.JSON_CODEC,
        toolset_lifecycles={"function": "enter-always", "mcp": "enter-in-durable-unit", "dynamic": "enter-never"},
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
        control_flow_error_types=(Suspended,),
    )

    def __init__(
        self,
        *,
        model_calls: StepOptions | None = None,
        tool_calls: StepOptions | None = None,
        price: Price | None = None,
        stream: bool = True,
        models: Mapping[str, Model] | None = None,
        event_stream_handler: EventStreamHandler[Any] | None = None,
        name: str | None = None,
    ) -> None:
        super().__init__(models=models, event_stream_handler=self._emit_tokens, name=name)
        self._loop_options = LoopOptions(model_calls, tool_calls, price)
        self._wants_stream, self._users_handler = stream, event_stream_handler

    def for_agent(self, agent: Any) -> AbstractCapability[Any]:
        watch_validators(agent)
        return super().for_agent(agent)

    @property
    def in_durable_context(self) -> bool:
        return current_run() is not None

    @property
    def has_wrap_run_event_stream(self) -> bool:
        running = _RUNNING.get()
        return self._users_handler is not None or (running is not None and (running.streams or running.is_run_stream))

    def wrap_run_event_stream(self, ctx: RunContext[Any], *, stream: AsyncIterable[AgentStreamEvent]) -> Any:
        events = super().wrap_run_event_stream(ctx, stream=stream) if self._users_handler else stream
        if (running := _RUNNING.get()) and running.is_run_stream:
            # If `run_stream` ended at this reply, no hook could restore the times of its tool results in a replay.
            return (each async for each in events if each.event_kind != "final_result" or not running.has_tool_calls)
        return events

    def get_durable_operation_backend(self) -> durable.DurableOperationBackend[Any]:
        return _Backend(self.name, self._loop_options)

    def get_default_run_id(self) -> str | None:
        """Pydantic AI refuses an id that its history has, as it could in a step's retry or after a change of order."""
        scope = CURRENT.get()
        if not (scope and scope.may_suspend) or scope in _REORDERED:
            return None
        may_load_later_turns = has_cuts(scope) and not OPEN_TURN.get()  # In `store.turn`, the cut is part of the id.
        return None if may_load_later_turns else self._counted_id("run")

    def get_default_conversation_id(self, run_id: str) -> str | None:  # noqa: ARG002 - it can differ in a replay
        return self._counted_id("conversation")

    def _counted_id(self, kind: str) -> str | None:
        if (scope := CURRENT.get()) is None or not scope.run.workflow:
            return None
        name = f"{kind} {scope.run.name} {scope.identity} {self.name}"
        name += "".join(each.race for each in contestants_in(scope))  # A replayed loser may not take its count.
        if (turn := OPEN_TURN.get()) and turn.place and turn.place.scope is scope:  # Nor may a cancelled turn.
            name += turn.place.id
        return durable.conversation_id_from_run_id(f"{name} {scope.counts.next(name)}")

    async def durable_sleep(self, seconds: float) -> None:
        """Wait for the next poll of a provider's job, or for another attempt. A long wait gives up the worker."""
        scope, running = cast("Scope", CURRENT.get()), _RUNNING.get()
        if running:
            running.is_polling = running.is_suspended
        # The history of an earlier release has polls without the waits between them.
        execution = None if scope.run.replay.stored.has_old_calls else execution_of(scope)
        if execution and running and not running.has_time_limit:
            await execution.sleep(max(seconds, 0), digest_of([running.loop.id, running.loop.last_reply]))
        else:
            await super().durable_sleep(seconds)

    def get_wrapper_model(self, model: Model) -> Model | None:
        return metered(model)

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any] | None:
        def check(leaf: AbstractToolset[Any]) -> None:
            """Pydantic AI hands over only the calls of its own kinds of toolsets."""
            kinds = set(type(leaf).__mro__) - {AbstractToolset}
            if not any(kind.__module__.startswith("pydantic_ai") for kind in kinds):
                raise unsupported(self.name, type(leaf).__name__, "Wrap it in a DynamicToolset with an id")
            if isinstance(leaf, FunctionToolset):
                functions.extend(each.function for each in leaf.tools.values())

        functions: list[object] = []
        if self.in_durable_context:
            toolset.apply(check)
            _FUNCTIONS.set(functions)
            _CALLER.set(asyncio.current_task())  # `wrap_run` gets a task of its own.
            clear_cancels()  # In a cleanup, Pydantic AI would raise the cancel again, which the code has already got.
        return super().get_wrapper_toolset(toolset)

    async def wrap_run(self, ctx: RunContext[Any], *, handler: Any) -> AgentRunResult[Any]:
        if not self.in_durable_context:
            if EXECUTING and threading.current_thread() is not threading.main_thread():
                warn_once(
                    f"agent {self.name!r} runs on a thread that is not part of a run, so its calls aren't stored. If a "
                    "workflow has given this thread its work, await the agent in that workflow instead",
                    code=WarningCode.USAGE_UNCOUNTED,
                )
            note_result(result := await super().wrap_run(ctx, handler=handler), ctx.conversation_id)
            return result
        around, key = _RUNNING.get(), (ctx.metadata or {}).get(_KEY)
        if (turn := OPEN_TURN.get()) and turn.place:
            turn.place.check_key(self.name, str(key))
            turn.check_next_run(ctx.conversation_id, ctx.messages)
        how, options = f'metadata={{"{_KEY}": ...}}', with_inherited(self._loop_options)
        with open_loop(
            self.name, key, how, task=_CALLER.get(), prompt=ctx.prompt, context=ctx.deps, options=options
        ) as loop:
            _RUNNING.set(running := _AgentRun(ctx.run_id, loop, self._wants_stream and _can_stream(ctx.model)))
            if loop.given:
                loop.given.add(_conversation_of(ctx), _FUNCTIONS.get())
            if turn and around is None:
                loop.missed_turns.read = turn.read_missed_calls
            counted = RunUsage(requests=ctx.usage.requests)
            try:
                with tallying(ctx.usage, counted.incr):
                    result = await loop.run(super().wrap_run(ctx, handler=handler))
            except (asyncio.CancelledError, UsageLimitExceeded) as error:
                running.withdraw_unchecked()
                running.leave_to(turn, error)
                raise
            except Exception as error:
                if isinstance(error, UnexpectedModelBehavior) and not loop.has_outage:
                    await loop.withdraw_text(only_last=True)
                    loop.reject(error, lambda stored: stored and stored["kind"] in _FAILED_KINDS)
                    raise
                if running.text and not isinstance(error, TallystickError):
                    await running.text.revise("")
                else:
                    running.withdraw_unchecked()
                if loop.has_outage:
                    running.leave_to(turn, error)
                raise
            finally:
                _RUNNING.set(around)
            if running.text:
                await running.text.revise(text := _final_text(result))
                await loop.restore_text(text)
            if around is None and ctx.usage.requests > counted.requests:
                warn_once(
                    f"the usage of agent {self.name!r} has requests from elsewhere. If a subagent has made them, give "
                    "it its own TallystickDurability(), or no limit or budget counts its calls",
                    code=WarningCode.USAGE_UNCOUNTED,
                )
            note_finished(loop, ctx.conversation_id, result.new_messages())
            fields = "timestamp", "record_id", "run_id", "conversation_id"  # The ids can't change while the agent runs.
            if "run_id" in restore_stamps(loop, 0, result.new_messages(), *fields):
                _REORDERED.add(loop.scope)
            note_turn(loop, result.new_messages())
            if around is None:
                note_result(result, ctx.conversation_id)
            if turn is None:  # Otherwise its save gets the cancel, and keeps the answer.
                await loop.before_return()
            return result

    async def on_run_error(self, ctx: RunContext[Any], *, error: BaseException) -> AgentRunResult[Any]:
        running = _RUNNING.get()
        if running and running.id == ctx.run_id and running.asks_twice and isinstance(error, UserError):
            raise UserError(_ASKS_TWICE.format(running.asks_twice)) from error
        return await super().on_run_error(ctx, error=error)

    async def wrap_node_run(self, ctx: RunContext[Any], *, node: Any, handler: Any) -> Any:
        watching: AbstractContextManager[None] = nullcontext()
        if running := _RUNNING.get():
            running.has_wrapped_node = True
            if running.loop.scope and not Agent.is_user_prompt_node(node):  # That node would report the agent itself.
                caller = f"a hook or validator of agent {self.name!r}"
                watching = watching_calls(running.loop.scope, caller, has_budget=has_model_budget(running.loop.scope))
        with watching:
            after = await super().wrap_node_run(ctx, node=node, handler=handler)
        if running and running.is_run_stream and Agent.is_end_node(after):  # The caller gets the messages early.
            restore_stamps(running.loop, -1, ctx.messages[-1:], "timestamp")
        return after

    async def before_node_run(self, ctx: RunContext[Any], *, node: Any) -> Any:
        """Pydantic AI documents that only `run_stream` calls this hook before `wrap_node_run`."""
        if (running := _RUNNING.get()) and not running.has_wrapped_node:
            running.is_run_stream = True
        if running:
            await _follow_text(running, node, ctx)
            if running.has_tool_calls and Agent.is_model_request_node(node):
                keep_refusals(running.loop, node.request, running.tool_places, running.outcomes)
                keep_hooked_results(running.loop, node.request, running.unhooked)
        return await super().before_node_run(ctx, node=node)

    async def wrap_model_request(self, ctx: RunContext[Any], *, request_context: Any, handler: Any) -> ModelResponse:
        if (loop := _loop_of(self.name, ctx)).scope:  # Hooks and tools may pass the messages to steps.
            _restore_requests(loop, ctx)
        return await super().wrap_model_request(ctx, request_context=request_context, handler=handler)

    async def after_tool_validate(self, ctx: RunContext[Any], *, call: ToolCallPart, tool_def: Any, args: Any) -> Any:
        place, schema = _place(ctx, call.tool_call_id), tool_def.parameters_json_schema
        return with_first_defaults(_loop_of(self.name, ctx), place, call.args or {}, args, schema, tool=call.tool_name)

    async def before_output_validate(self, ctx: RunContext[Any], *, output_context: Any, output: Any) -> Any:
        _RAW_OUTPUT.set(deepcopy(output))  # A validator may change it.
        return await super().before_output_validate(ctx, output_context=output_context, output=output)

    async def after_output_validate(self, ctx: RunContext[Any], *, output_context: Any, output: Any) -> Any:
        """This capability is the innermost one, so the hooks of all others get the restored output."""
        if ctx.partial_output:
            return output
        place: JSON = [ctx.run_step, ctx.tool_call_id]
        schema = output_context.object_def.json_schema if output_context.object_def else {}
        return with_first_defaults(_loop_of(self.name, ctx), place, _RAW_OUTPUT.get(), output, schema)

    async def wrap_output_process(self, ctx: RunContext[Any], *, output_context: Any, output: Any, handler: Any) -> Any:
        if output_context.has_function and SANDBOX.get():  # A union doesn't say which of its functions will run.
            name, call = output_context.function_name or "output", output_context.tool_call
            _loop_of(self.name, ctx).check_callback(name, "the output function", call and call.args_as_dict())
        if (running := _RUNNING.get()) and not ctx.partial_output:  # The new reply of a retry is judged anew.
            running.loop.enter_hooks([running.loop.last_reply, ctx.tool_call_id])
        return await super().wrap_output_process(ctx, output_context=output_context, output=output, handler=handler)

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        if not self.in_durable_context:
            return None
        loop, calls = _loop_of(self.name, ctx), {call.tool_call_id: call for call in requests.approvals}
        shown = {key: _first_metadata(loop, ctx, call, requests.metadata.get(key)) for key, call in calls.items()}
        asked = [_approve(loop, ctx, call, shown[key]) for key, call in calls.items()]
        if running := _RUNNING.get():
            running.tool_places |= {key: _place(ctx, key) for key in calls}
        approvals = dict(zip(calls, await asyncio.gather(*asked), strict=True))
        return DeferredToolResults(approvals={**approvals}, metadata={key: each for key, each in shown.items() if each})

    async def _emit_tokens(self, ctx: RunContext[Any], stream: AsyncIterable[AgentStreamEvent]) -> None:
        async def emitting() -> AsyncIterator[AgentStreamEvent]:
            async for event in stream:
                match event:
                    case PartStartEvent(part=TextPart(content=text)) | PartDeltaEvent(delta=TextPartDelta(text)):
                        if running := _RUNNING.get():
                            running.loop.emit(text)
                yield event

        events = emitting()
        if self._users_handler is not None:
            await self._users_handler(ctx, events)
        async for _ in events:
            pass


@dataclass
class _Backend(durable.DurableOperationBackend[Any]):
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
        kind, codec, loop = self.operation.operation_id, self.operation.result_codec, _loop_of(self.name, ctx)
        options = loop.options or with_inherited(self.options)
        place, retry = _place(ctx, ctx.tool_call_id), options.model
        if is_tool := isinstance(kind, durable.ToolsetCallToolId):
            label, retry = f"tool/{params.name}", options.tool
            loop.enter_hooks([loop.last_reply, place])
            was_asked = loop.has_begun(f"approval/{ctx.tool_name}", place)
            if was_asked and not (ctx.tool_call_approved or loop.has_begun(label, place)):
                raise ApprovalRequired  # The person's answer holds, although the code no longer asks for one.
            if loop.tool_calls.was_refused(label, place, precedes_approvals=not ctx.tool_call_approved):
                raise ModelRetry(REFUSED)
            loop.check_not_ended(label, place)  # `loop.call` checks too late to keep this call out of a saved turn.
            if running := _RUNNING.get():
                running.tool_places[ctx.tool_call_id] = place
        elif isinstance(kind, durable.ModelRequestId):
            label = f"model/{self.name}"
            if ctx.run_step == 1:
                _find_turn(loop, label, ctx)
            _begin_reply(loop, label, place)
            if running := _RUNNING.get():  # A hook around the request may still be checking the prompt beside it.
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
        running = _RUNNING.get()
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
                    if isinstance(kind, durable.ModelRequestId) and (own := _RUNNING.get()) and own.streams:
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
                if dumped["kind"] in _FAILED_KINDS:
                    forget_behind_result(cast("Scope", CURRENT.get()))
                if dumped["kind"] in (*_FAILED_KINDS, "tool_failed"):
                    await end_failed_tool(cast("Scope", CURRENT.get()))
            if has_result and has_tool_hooks(ctx) and repr(load_outcome(codec, dumped).result) != repr(result.result):
                warn_once(HOOK_WARNING.format(params.name), code=WarningCode.VALUE_DIFFERS)
            return {**dumped, _SPENT: _USAGE.dump_python(spent, mode="json")} if is_tool and spent.requests else dumped

        keep, blocks = partial(_keep_outcome, _RUNNING.get(), ctx, codec) if is_tool else None, _is_blocking(params)
        calls = _last_calls(ctx) if is_tool else []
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
            if running := _RUNNING.get():
                running.has_tool_calls, running.tool_places, running.outcomes = bool(reply.tool_calls), {}, {}
                running.unhooked, running.is_suspended = {}, reply.state == "suspended"
                running.replies[ctx.run_step] += isinstance(kind, durable.ModelRequestId)
                if running.text and running.loop is loop and isinstance(kind, durable.ModelRequestId):
                    running.text.add(reply.text or "")
        tally(ctx.usage, added)
        if is_tool and ctx.tool_call_approved and stored["kind"] == "approval_required" and (running := _RUNNING.get()):
            running.asks_twice = params.name
        if is_tool and stored["kind"] in _FAILED_KINDS and ctx.last_attempt:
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
    ctx, running = params.run_context, _RUNNING.get()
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


def _first_metadata(loop: Loop, ctx: RunContext[Any], call: ToolCallPart, given: object) -> Any:
    """Return the metadata of an approval as it was first asked. A hook makes it again in each replay."""
    scope, place = cast("Scope", CURRENT.get()), _place(ctx, call.tool_call_id)
    notes, key = scope.run.replay.notes, digest_of(["metadata", scope.id, loop.id, place])
    text = json.dumps(to_jsonable_python(given, fallback=str), sort_keys=True)
    if (note := notes.get(BEGUN, key)) is None:
        if not given or loop.has_begun(f"approval/{call.tool_name}", place):
            return None
        note = notes.add(BEGUN, key, {"metadata": text})
    if given and note.value["metadata"] != text and loop.awaits_approval(place, call.tool_name):
        notes.warn(
            f"the approval of {call.tool_name!r} now has other metadata than its question shows. Check that the tool "
            "has done what was approved, which it finds in ctx.tool_call_metadata",
            code=WarningCode.APPROVAL_DIFFERS,
        )
    return json.loads(note.value["metadata"])


async def _approve(loop: Loop, ctx: RunContext[Any], call: ToolCallPart, metadata: JSON) -> bool | ToolApproved:
    place, tool, arguments = _place(ctx, call.tool_call_id), call.tool_name, call.args_as_dict()
    schema = ctx.tools[tool].parameters_json_schema if tool in ctx.tools else {}
    if not await loop.approve(place, tool, arguments, schema, metadata=metadata):
        return False
    restored = loop.restored_arguments(place, tool, arguments, schema)
    return ToolApproved(override_args=restored) if restored else True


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


def _keep_outcome(running: _AgentRun | None, ctx: RunContext[Any], codec: Any, stored: dict[str, Any]) -> None:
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
    if running := _RUNNING.get():
        running.final_reply = None
        if running.text and running.loop is loop:
            running.text.begin(label, place)


def _restore_requests(loop: Loop, ctx: RunContext[Any]) -> None:
    requests = takewhile(lambda each: each.kind == "request", reversed(ctx.messages))
    restore_stamps(loop, ctx.run_step, requests, "timestamp")


def _keep_if_final(reply: ModelResponse) -> None:
    """If a reply has used up a budget, the cancel comes before the agent gets it. A hook might have redacted it."""
    if running := _RUNNING.get():
        is_final = reply.text and not (reply.tool_calls or running.is_unchecked or reply.state == "suspended")
        running.final_reply = reply if is_final else None


async def _follow_text(running: _AgentRun, node: Any, ctx: RunContext[Any]) -> None:
    """Give the output the text of each reply as the hooks around the model have left it."""
    loop = running.loop
    if Agent.is_model_request_node(node):
        running.is_unchecked = has_model_hooks(ctx) or has_output_checks(ctx)
        if loop.scope and not loop.is_subagent:
            running.text = ReplyText(loop, loop.scope, ctx.run_step)
    elif Agent.is_call_tools_node(node):
        if running.text:
            await running.text.revise(node.model_response.text or "")
        running.is_unchecked = not node.model_response.tool_calls and has_output_checks(ctx)
        if node.model_response.tool_calls:
            running.text = None


def _final_text(result: AgentRunResult[Any]) -> str:
    """Return the text of the last reply, or the string that validators and hooks have made of it."""
    reply, text = result.response, result.response.text or ""
    if reply.tool_calls or not isinstance(result.output, str):
        return text
    # The output leaves out what the model has said before it used one of the provider's own tools.
    parts = [*takewhile(lambda each: not isinstance(each, NativeToolCallPart), reversed(reply.parts))]
    is_unchanged = result.output == "".join(each.content for each in parts[::-1] if isinstance(each, TextPart))
    return text if is_unchanged else result.output


async def _complete(turn: OpenTurn, running: _AgentRun) -> None:
    """Complete a cancelled turn before it is saved. That write would wait for the same threads.

    `wrap_run` can't do this, since without a stream the tools get the cancel only after that hook has ended.
    """
    turn.is_unchecked, turn.is_prompt_checked = running.is_unchecked, running.is_prompt_checked
    if not ((scope := running.loop.scope) and saves_cut_turn(scope)):
        return
    await running.loop.collect_outcomes()
    if is_cancelled(scope):
        turn.reply = running.final_reply
        if not scope.inside:
            await cast("Execution", scope.run.execution).cancellation.wait_for_threads(is_cleanup=True)
    for id_, place in running.tool_places.items():
        known, text = running.outcomes.get(id_, lambda: None)(), running.loop.missing_result(place)
        turn.outcomes[id_] = known or (text, "denied" if text == DECLINED else "interrupted")


def _loop_of(name: str, ctx: RunContext[Any]) -> Loop:
    """The operations that other capabilities make before and after a loop belong to one with the count 0."""
    if (running := _RUNNING.get()) is not None and running.id == ctx.run_id:
        return running.loop
    return Loop(name, [name, str((ctx.metadata or {}).get(_KEY, "")), 0])


def _conversation_of(ctx: RunContext[Any]) -> dict[str, object]:
    """Return what distinguishes turns with equal prompts. Outside `store.turn`, a conversation's id may be random."""
    if OPEN_TURN.get():
        return {"conversation": ctx.conversation_id}
    if (scope := CURRENT.get()) and has_cuts(scope):  # The history may have later turns of this run.
        return {}
    return {
        "history": [part.content for each in ctx.messages for part in each.parts if part.part_kind == "user-prompt"]
    }


def _find_turn(loop: Loop, label: str, ctx: RunContext[Any]) -> None:
    if loop.given:
        drawn = loop.given.count
        loop.find_turn(label, 1)
        if loop.given.count != drawn:  # The requests have got the times of another turn.
            _restore_requests(loop, ctx)


def _last_calls(ctx: RunContext[Any]) -> list[ToolCallPart]:
    return next((each.tool_calls for each in reversed(ctx.messages) if isinstance(each, ModelResponse)), [])


def _place(ctx: RunContext[Any], call_id: str | None) -> JSON:
    """Return the number of the model call, with the position of a tool call in its reply."""
    if call_id is None:
        return ctx.run_step
    calls = _last_calls(ctx)
    return [ctx.run_step, next((at for at, call in enumerate(calls) if call.tool_call_id == call_id), call_id)]


def _unwrapped(model: object) -> object:
    return _unwrapped(model.wrapped) if isinstance(model, WrapperModel) else model


def _can_stream(model: object) -> bool:
    if isinstance(model := _unwrapped(model), FallbackModel):  # It can't fall back once a stream has begun.
        return False
    if isinstance(model, FunctionModel):
        return model.stream_function is not None
    return isinstance(model, Model) and type(model).request_stream is not Model.request_stream
