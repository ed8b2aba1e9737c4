"""`TallystickDurability`, whose hooks follow a run of an agent. `_operations.py` makes the steps of that run."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import AsyncIterable, AsyncIterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from copy import deepcopy
from itertools import takewhile
from typing import Any, Final, cast
from weakref import WeakSet

from pydantic_ai import (
    Agent,
    AgentRunResult,
    DeferredToolRequests,
    DeferredToolResults,
    RunContext,
    UsageLimitExceeded,
)
from pydantic_ai import durable_exec as durable
from pydantic_ai.agent import EventStreamHandler
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.exceptions import UnexpectedModelBehavior, UserError
from pydantic_ai.messages import (
    AgentStreamEvent,
    ModelResponse,
    NativeToolCallPart,
    PartDeltaEvent,
    PartStartEvent,
    TextPart,
    TextPartDelta,
    ToolCallPart,
)
from pydantic_ai.models import Model
from pydantic_ai.tools import ToolApproved
from pydantic_ai.toolsets import AbstractToolset, FunctionToolset
from pydantic_ai.usage import RunUsage
from pydantic_core import to_jsonable_python

from tallystick._connection.calls import SANDBOX
from tallystick._current_run import current_run
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._util.task_cancels import clear_cancels
from tallystick._warnings import WarningCode
from tallystick.errors import TallystickError
from tallystick.integrations._adapter.cut_calls import has_model_budget
from tallystick.integrations._adapter.errors import unsupported
from tallystick.integrations._adapter.loop import Loop, open_loop, with_inherited
from tallystick.integrations._adapter.made_defaults import with_first_defaults
from tallystick.integrations._adapter.options import LoopOptions, Price, StepOptions
from tallystick.integrations._adapter.reply_text import ReplyText
from tallystick.integrations._adapter.subagent_usage import tallying
from tallystick.integrations.pydantic_ai._agent_run import (
    KEY,
    RUNNING,
    AgentRun,
    loop_of,
    place_of,
    restore_requests,
)
from tallystick.integrations.pydantic_ai._checks import (
    has_model_hooks,
    has_output_checks,
    watch_validators,
)
from tallystick.integrations.pydantic_ai._cut_turns import has_cuts
from tallystick.integrations.pydantic_ai._hooked_results import keep_hooked_results, keep_refusals
from tallystick.integrations.pydantic_ai._inserted_turns import note_turn
from tallystick.integrations.pydantic_ai._operations import FAILED_KINDS, Backend, can_stream
from tallystick.integrations.pydantic_ai._stamps import restore_stamps
from tallystick.integrations.pydantic_ai._turns import OPEN_TURN, note_result
from tallystick.integrations.pydantic_ai._unsaved import note_finished
from tallystick.integrations.pydantic_ai._unused_replies import (
    metered,
)
from tallystick.runs.current import CURRENT
from tallystick.runs.notes import BEGUN
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.races.contestants import contestants_in
from tallystick.runs.scope import Scope
from tallystick.workflows.code import EXECUTING
from tallystick.workflows.execution import execution_of
from tallystick.workflows.uncounted_calls import watching_calls
from tallystick.workflows.values import Suspended

_ASKS_TWICE: Final = (
    "the tool {!r} has raised ApprovalRequired again after its approval, but Pydantic AI asks only once for each call. "
    "Let the tool raise ModelRetry there, so that the model makes a new call, or let it ask with "
    "`current_run().agent.ask`. Then start a new run"
)
_REORDERED: Final[WeakSet[object]] = WeakSet()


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
        running = RUNNING.get()
        return self._users_handler is not None or (running is not None and (running.streams or running.is_run_stream))

    def wrap_run_event_stream(self, ctx: RunContext[Any], *, stream: AsyncIterable[AgentStreamEvent]) -> Any:
        events = super().wrap_run_event_stream(ctx, stream=stream) if self._users_handler else stream
        if (running := RUNNING.get()) and running.is_run_stream:
            # If `run_stream` ended at this reply, no hook could restore the times of its tool results in a replay.
            return (each async for each in events if each.event_kind != "final_result" or not running.has_tool_calls)
        return events

    def get_durable_operation_backend(self) -> durable.DurableOperationBackend[Any]:
        return Backend(self.name, self._loop_options)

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
        scope, running = cast("Scope", CURRENT.get()), RUNNING.get()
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
        around, key = RUNNING.get(), (ctx.metadata or {}).get(KEY)
        if (turn := OPEN_TURN.get()) and turn.place:
            turn.place.check_key(self.name, str(key))
            turn.check_next_run(ctx.conversation_id, ctx.messages)
        how, options = f'metadata={{"{KEY}": ...}}', with_inherited(self._loop_options)
        with open_loop(
            self.name, key, how, task=_CALLER.get(), prompt=ctx.prompt, context=ctx.deps, options=options
        ) as loop:
            RUNNING.set(running := AgentRun(ctx.run_id, loop, self._wants_stream and can_stream(ctx.model)))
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
                    loop.reject(error, lambda stored: stored and stored["kind"] in FAILED_KINDS)
                    raise
                if running.text and not isinstance(error, TallystickError):
                    await running.text.revise("")
                else:
                    running.withdraw_unchecked()
                if loop.has_outage:
                    running.leave_to(turn, error)
                raise
            finally:
                RUNNING.set(around)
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
        running = RUNNING.get()
        if running and running.id == ctx.run_id and running.asks_twice and isinstance(error, UserError):
            raise UserError(_ASKS_TWICE.format(running.asks_twice)) from error
        return await super().on_run_error(ctx, error=error)

    async def wrap_node_run(self, ctx: RunContext[Any], *, node: Any, handler: Any) -> Any:
        watching: AbstractContextManager[None] = nullcontext()
        if running := RUNNING.get():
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
        if (running := RUNNING.get()) and not running.has_wrapped_node:
            running.is_run_stream = True
        if running:
            await _follow_text(running, node, ctx)
            if running.has_tool_calls and Agent.is_model_request_node(node):
                keep_refusals(running.loop, node.request, running.tool_places, running.outcomes)
                keep_hooked_results(running.loop, node.request, running.unhooked)
        return await super().before_node_run(ctx, node=node)

    async def wrap_model_request(self, ctx: RunContext[Any], *, request_context: Any, handler: Any) -> ModelResponse:
        if (loop := loop_of(self.name, ctx)).scope:  # Hooks and tools may pass the messages to steps.
            restore_requests(loop, ctx)
        return await super().wrap_model_request(ctx, request_context=request_context, handler=handler)

    async def after_tool_validate(self, ctx: RunContext[Any], *, call: ToolCallPart, tool_def: Any, args: Any) -> Any:
        place, schema = place_of(ctx, call.tool_call_id), tool_def.parameters_json_schema
        return with_first_defaults(loop_of(self.name, ctx), place, call.args or {}, args, schema, tool=call.tool_name)

    async def before_output_validate(self, ctx: RunContext[Any], *, output_context: Any, output: Any) -> Any:
        _RAW_OUTPUT.set(deepcopy(output))  # A validator may change it.
        return await super().before_output_validate(ctx, output_context=output_context, output=output)

    async def after_output_validate(self, ctx: RunContext[Any], *, output_context: Any, output: Any) -> Any:
        """This capability is the innermost one, so the hooks of all others get the restored output."""
        if ctx.partial_output:
            return output
        place: JSON = [ctx.run_step, ctx.tool_call_id]
        schema = output_context.object_def.json_schema if output_context.object_def else {}
        return with_first_defaults(loop_of(self.name, ctx), place, _RAW_OUTPUT.get(), output, schema)

    async def wrap_output_process(self, ctx: RunContext[Any], *, output_context: Any, output: Any, handler: Any) -> Any:
        if output_context.has_function and SANDBOX.get():  # A union doesn't say which of its functions will run.
            name, call = output_context.function_name or "output", output_context.tool_call
            loop_of(self.name, ctx).check_callback(name, "the output function", call and call.args_as_dict())
        if (running := RUNNING.get()) and not ctx.partial_output:  # The new reply of a retry is judged anew.
            running.loop.enter_hooks([running.loop.last_reply, ctx.tool_call_id])
        return await super().wrap_output_process(ctx, output_context=output_context, output=output, handler=handler)

    async def handle_deferred_tool_calls(
        self, ctx: RunContext[Any], *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        if not self.in_durable_context:
            return None
        loop, calls = loop_of(self.name, ctx), {call.tool_call_id: call for call in requests.approvals}
        shown = {key: _first_metadata(loop, ctx, call, requests.metadata.get(key)) for key, call in calls.items()}
        asked = [_approve(loop, ctx, call, shown[key]) for key, call in calls.items()]
        if running := RUNNING.get():
            running.tool_places |= {key: place_of(ctx, key) for key in calls}
        approvals = dict(zip(calls, await asyncio.gather(*asked), strict=True))
        return DeferredToolResults(approvals={**approvals}, metadata={key: each for key, each in shown.items() if each})

    async def _emit_tokens(self, ctx: RunContext[Any], stream: AsyncIterable[AgentStreamEvent]) -> None:
        async def emitting() -> AsyncIterator[AgentStreamEvent]:
            async for event in stream:
                match event:
                    case PartStartEvent(part=TextPart(content=text)) | PartDeltaEvent(delta=TextPartDelta(text)):
                        if running := RUNNING.get():
                            running.loop.emit(text)
                yield event

        events = emitting()
        if self._users_handler is not None:
            await self._users_handler(ctx, events)
        async for _ in events:
            pass


def _first_metadata(loop: Loop, ctx: RunContext[Any], call: ToolCallPart, given: object) -> Any:
    """Return the metadata of an approval as it was first asked. A hook makes it again in each replay."""
    scope, place = cast("Scope", CURRENT.get()), place_of(ctx, call.tool_call_id)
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
    place, tool, arguments = place_of(ctx, call.tool_call_id), call.tool_name, call.args_as_dict()
    schema = ctx.tools[tool].parameters_json_schema if tool in ctx.tools else {}
    if not await loop.approve(place, tool, arguments, schema, metadata=metadata):
        return False
    restored = loop.restored_arguments(place, tool, arguments, schema)
    return ToolApproved(override_args=restored) if restored else True


async def _follow_text(running: AgentRun, node: Any, ctx: RunContext[Any]) -> None:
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


def _conversation_of(ctx: RunContext[Any]) -> dict[str, object]:
    """Return what distinguishes turns with equal prompts. Outside `store.turn`, a conversation's id may be random."""
    if OPEN_TURN.get():
        return {"conversation": ctx.conversation_id}
    if (scope := CURRENT.get()) and has_cuts(scope):  # The history may have later turns of this run.
        return {}
    return {
        "history": [part.content for each in ctx.messages for part in each.parts if part.part_kind == "user-prompt"]
    }
