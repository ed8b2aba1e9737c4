"""Copies of the SDK's agents, models and tools whose calls are steps. They keep their classes, which the SDK checks."""

from __future__ import annotations

import asyncio
import copy
import inspect
import json
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from random import Random
from typing import Any, Final, cast

import agents
import orjson
from agents import Agent, FunctionTool, Model, ModelProvider, ModelResponse, Tool, ToolGuardrailFunctionOutput
from agents.function_schema import function_schema
from agents.tool import (
    invoke_function_tool,
    maybe_invoke_function_tool_failure_error_function,
    set_function_tool_failure_error_function,
)
from agents.tool_context import ToolContext
from agents.usage import Usage, deserialize_usage, serialize_usage
from openai import APIError
from openai.types.responses import Response, ResponseCompletedEvent
from pydantic import BaseModel, TypeAdapter
from pydantic_core import to_jsonable_python

from tallystick._model.json import JSON
from tallystick._model.outline import is_record
from tallystick._model.serialize import to_json
from tallystick._model.shaped import Shaped
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Invalid
from tallystick.integrations._adapter.agent_context import checked_callback
from tallystick.integrations._adapter.cut_calls import PartialUsage, unfinished_stream
from tallystick.integrations._adapter.errors import check_own_reply, refusal_in
from tallystick.integrations._adapter.hidden_results import HiddenResults
from tallystick.integrations._adapter.loop import DECLINED, NO_RESULT, REFUSED, UNRELEASED, Loop
from tallystick.integrations._adapter.made_defaults import check_defaults, with_first_defaults
from tallystick.integrations._adapter.options import LoopOptions
from tallystick.integrations._adapter.reply_text import ReplyText
from tallystick.integrations._adapter.subagent_usage import tally, tallying
from tallystick.integrations._adapter.tool_checks import (
    HOOK_WARNING,
    check_replayed_tool,
    checked_tool,
    end_failed_tool,
)
from tallystick.integrations.openai_agents._cut_replies import session_items, without_text
from tallystick.integrations.openai_agents._input_verdicts import InputVerdicts
from tallystick.integrations.openai_agents._prices import check_listed, listed_dollars
from tallystick.integrations.openai_agents._refusals import check_agent, check_tool
from tallystick.integrations.openai_agents._requests import Request, as_given, may_have_acted, with_timeout_in_step
from tallystick.runs.current import CURRENT
from tallystick.runs.errors.http_errors import TRANSIENT_EVENTS, is_transient
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.previews import error_line
from tallystick.runs.retry import mark_final, mark_futile
from tallystick.runs.scope import Scope
from tallystick.runs.serialization.arguments_and_results import Types
from tallystick.runs.step_function import InTrial
from tallystick.workflows.values import Suspended

logger = logging.getLogger(__name__)

_ORIGINAL: Final = "tallystick_original"
_CONTENT: Final = (agents.ToolOutputText, agents.ToolOutputImage, agents.ToolOutputFileContent)
_UNCHECKED_STREAM: Final = (
    "a model's stream had no usage, so Tallystick couldn't check that its reply is complete. Give the agent "
    "ModelSettings(include_usage=True), or use run_agent"
)
_AT_TOKEN_LIMIT: Final = ("response.incomplete", "finish_reason='length'")
"""What the SDK's error quotes if a reply has reached the token limit. It has no class or field for that."""
_REPLY_FIELDS: Final = ("request_id", "raw_usage", "end_turn", "checkpoint_reason")


class DurableCopies:
    """Makes the copies for one loop, and numbers its model calls across handoffs."""

    def __init__(self, loop: Loop, options: LoopOptions, around: DurableCopies | None) -> None:
        self.outermost: DurableCopies = around.outermost if around else self
        self.task = asyncio.current_task()
        self.suspension: Suspended | None = None
        self.loop: Final = loop
        self.options: Final = options
        self.input_verdicts: Final = InputVerdicts()
        self.has_started = False
        self.has_guardrails = self.has_hooks = self.omits_reasoning_ids = self.checks_before_approval = False
        self.checks_output = False
        """An output guardrail has yet to pass the turn's answer."""
        self.unchecked: ReplyText | None = None
        """The streamed reply that may be that answer."""
        self._streamed_text = ""
        self.usage: object = None
        self.final_reply: list[dict[str, Any]] = []
        """The items of a complete reply that asks for no tool, unless a guardrail has to check it."""
        self._held_text: list[str] = []
        self._last_output: list[Any] = []
        self._has_handled_error = False
        self._verdicts: dict[str, list[dict[str, Any]]] = {}
        self._custom_data: dict[str, tuple[object, str | Exception]] = {}
        """By the id of a call, its stored output, and the JSON or the error that was extracted from the original."""
        self._hidden = HiddenResults(loop)
        self._agents: dict[int, Agent[Any]] = {}
        self._replies = 0
        self._places: dict[str, JSON] = {}
        self._open_replies: dict[int, ModelResponse] = {}
        """By their numbers, all replies other than `final_reply`."""
        self._results: dict[tuple[int, str], tuple[JSON, dict[str, Any]]] = {}
        """By the number of its reply and its id, the place and the result of each call that the SDK has reached."""
        self._hosted_answers: dict[str, bool] = {}

    def tool_items(self) -> list[dict[str, Any]]:
        """Return each reply of which a tool call has begun or has asked for approval, and then all its results."""
        items, reached = list[dict[str, Any]](), {number for number, _ in self._results}
        for number, reply in self._open_replies.items():
            if number in reached or any(each.type in ("mcp_call", "mcp_approval_request") for each in reply.output):
                said = session_items(reply.to_input_items(), omits_reasoning_ids=self.omits_reasoning_ids)
                items += without_text(said) if self.has_guardrails else said
                calls = [*{each.call_id: each for each in reply.output if each.type == "function_call"}.values()]
                calls.sort(key=lambda each: (number, each.call_id) not in self._results)  # Handoffs come last.
                items += [self._result(number, each) for each in calls]
                items += [self._hosted_response(each["id"]) for each in said if each["type"] == "mcp_approval_request"]
        return items

    def _result(self, number: int, call: Any) -> dict[str, Any]:
        if (number, call.call_id) not in self._results:
            return dict(agents.ItemHelpers.tool_call_output_item(call, NO_RESULT))
        place, result = self._results[number, call.call_id]
        if result["output"] == NO_RESULT:
            result["output"] = self.loop.missing_result(place)
        return result

    def _hosted_response(self, request_id: str) -> dict[str, Any]:
        response = {"type": "mcp_approval_response", "approval_request_id": request_id}
        if request_id in self._hosted_answers:
            return {**response, "approve": self._hosted_answers[request_id]}
        return {**response, "approve": False, "reason": self.loop.missing_result(self._places[request_id])}

    def agent(self, given: Agent[Any]) -> Agent[Any]:
        """Return the copy of an agent, which hands off to copies."""
        agent = _original(given)
        self.has_guardrails |= bool(agent.input_guardrails or agent.output_guardrails)
        self.checks_output |= bool(agent.output_guardrails)

        async def get_all_tools(run_context: Any) -> list[Tool]:  # It has those of MCP servers too.
            return [self._tool(each, made) for each in await type(agent).get_all_tools(made, run_context)]

        if id(agent) not in self._agents:
            check_agent(self.loop, agent)
            made = self._agents[id(agent)] = _copy(agent, **_unloaded(agent))
            vars(made).update(model=self.model(agent.model), get_all_tools=get_all_tools)
            made.model_settings = with_timeout_in_step(made.model_settings)
            if len(self._agents) == 1:  # The SDK runs only the input guardrails of the starting agent.
                made.input_guardrails = self.guardrails("agent", agent.input_guardrails)
            made.output_guardrails = self.guardrails("agent", agent.output_guardrails)
            if agent.output_type not in (None, str):
                with suppress(agents.UserError):  # The SDK refuses the type only if this agent gets a turn.
                    made.output_type = self._output_schema(agent.output_type)
            made.handoffs = [self.agent(to) if isinstance(to, Agent) else self._handoff(to) for to in agent.handoffs]
        return self._agents[id(agent)]

    def guardrails[GuardrailT: (agents.InputGuardrail[Any], agents.OutputGuardrail[Any])](
        self, owner: str, given: Iterable[GuardrailT]
    ) -> list[GuardrailT]:
        """Return copies of the input or output guardrails of an agent or a config, which the SDK runs in parallel."""

        async def run(guardrail: GuardrailT, at: int, *args: Any, **kwargs: Any) -> Any:
            # The loop's count isn't known before its first call, which an input guardrail doesn't wait for.
            kind, key, _count = cast("list[JSON]", self.loop.id)
            self.loop.enter_hooks([kind, key, owner, isinstance(guardrail, agents.InputGuardrail), at])
            return await guardrail.run(*args, **kwargs)

        def copied(at: int, guardrail: GuardrailT) -> GuardrailT:
            own, is_input = partial(run, guardrail, at), isinstance(guardrail, agents.InputGuardrail)
            return _copy(guardrail, run=self.input_verdicts.watched(own) if is_input else own)

        return [copied(at, _original(each)) for at, each in enumerate(given)]

    def restore_agents(self) -> None:
        """Let the `last_agent` of a result have its own type and timeout again, which the program may read or clone."""
        for each in self._agents.values():
            each.output_type, each.model_settings = _original(each).output_type, as_given(each.model_settings)

    def _output_schema(self, given: Any) -> agents.AgentOutputSchemaBase:
        is_schema = isinstance(given, agents.AgentOutputSchemaBase)
        schema: agents.AgentOutputSchemaBase = _original(given) if is_schema else agents.AgentOutputSchema(given)

        def validate_json(text: str) -> object:
            return with_first_defaults(self.loop, self._replies, text, schema.validate_json(text), {})

        return _copy(schema, validate_json=validate_json)

    def provider(self, given: ModelProvider) -> ModelProvider:
        """Return a provider of copies of models."""
        provider = _original(given)
        return _copy(provider, get_model=lambda name: self.model(provider.get_model(name)), aclose=provider.aclose)

    def model(self, given: str | Model | None) -> str | Model | None:
        """Return the copy of a model. A name is left to the provider."""
        if given is None or isinstance(given, str):
            return given
        model = _original(given)
        return _copy(model, get_response=partial(self._respond, model), stream_response=partial(self._stream, model))

    def error_handler(self, handler: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Return a copy of a function that answers in the model's place after an error."""

        def handle(details: Any) -> Any:
            self._has_handled_error = True
            return handler(details)

        return handle

    async def release_text(self, final_output: object) -> None:
        """Add the text to the run's output that had to wait for the guardrails, or that an error handler has made."""

        async def emit() -> None:
            self.loop.emit(text)

        self.checks_output = False
        await self._keep_streamed_text()
        if self._has_handled_error and isinstance(final_output, str):
            self._held_text.append(final_output)
        if text := "".join(self._held_text):
            await self.loop.call(f"output/{self.loop.name}", None, emit, self.options.tool)
        else:
            await self.loop.restore_text(Response.model_construct(output=self._last_output).output_text)

    async def _keep_streamed_text(self) -> None:
        """Let the last reply stay in the output, or bring it back if an earlier execution has withdrawn it."""
        text, self.unchecked = self.unchecked, None
        if text and self._streamed_text:
            await text.revise(self._streamed_text)
        self._streamed_text = ""

    def _handoff(self, handoff: agents.Handoff[Any, Any]) -> agents.Handoff[Any, Any]:
        async def invoke(context: Any, arguments: str) -> Agent[Any]:
            # The SDK doesn't show whether a handoff has an `on_handoff`.
            self.loop.check_callback(handoff.tool_name, "the handoff", parsed_arguments(arguments))
            async with checked_callback("on_handoff", [self.loop.id, self._replies], context.context):
                return self.agent(await handoff.on_invoke_handoff(context, arguments))

        return _copy(handoff, on_invoke_handoff=invoke)

    # Model calls. Both kinds store the same, so a deploy may change from one to the other.

    async def _respond(self, model: Model, *args: Any, **kwargs: Any) -> ModelResponse:
        call = Request(args, kwargs)

        async def request(used: PartialUsage) -> ModelResponse:
            try:
                reply = await model.get_response(*call.args, **call.kwargs)
            except agents.ModelBehaviorError:
                used.is_accepted = True  # The provider has replied, but the SDK keeps that reply's usage private.
                raise
            if not self.has_guardrails:
                self.loop.emit(Response.model_construct(output=reply.output).output_text)
            return reply

        reply = await self._reply(model, call, request)
        if self.has_guardrails:
            self._held_text.append(Response.model_construct(output=reply.output).output_text)
        return reply

    async def _stream(self, model: Model, *args: Any, **kwargs: Any) -> AsyncIterator[ResponseCompletedEvent]:
        call = Request(args, kwargs)

        async def request(used: PartialUsage) -> ModelResponse:
            response, items, last = None, [], None
            try:
                async for event in model.stream_response(*call.args, **call.kwargs):
                    last, used.is_accepted = event, True
                    if so_far := getattr(getattr(event, "response", None), "usage", None):
                        used.input_tokens, used.output_tokens = so_far.input_tokens or 0, so_far.output_tokens or 0
                        used.cache = _cache(so_far)
                    if event.type == "response.output_text.delta":
                        self.loop.emit(event.delta)
                    elif event.type == "response.output_item.done":
                        items.append(event.item)
                    elif event.type == "response.completed":
                        response = event.response
            except agents.ModelBehaviorError as error:
                error.__cause__ = _transient_cause(last) or error.__cause__
                _mark_if_permanent(error, _error_code(last))
                raise
            except APIError as error:
                _mark_if_permanent(error, error.code)
                raise
            if response is None:
                kind = last.type if last else "no event"
                problem = f"the model's stream ended with {kind}, and has no complete response"
                raise agents.ModelBehaviorError(problem) from _transient_cause(last)
            # The SDK hides a compatible server's finish reason, but the usage comes after that.
            if isinstance(model, agents.OpenAIChatCompletionsModel) and not response.usage:
                if call.settings.include_usage:
                    raise unfinished_stream(model.model, "leave out include_usage, or use run_agent", "its usage")
                warn_once(_UNCHECKED_STREAM, code=WarningCode.OUTPUT_UNCHECKED)
            call.service_tier = getattr(response, "service_tier", None) or call.service_tier
            usage = deserialize_usage({"requests": 1, **(response.usage.model_dump() if response.usage else {})})
            reply = ModelResponse(response.output or items, usage, response.id)
            if hasattr(reply, "end_turn"):  # Newer SDKs let a model go on after a message.
                reply.end_turn = getattr(response, "end_turn", None)
            return reply

        await self._keep_streamed_text()
        if self.checks_output and self.loop.scope and not self.loop.is_subagent:
            self.unchecked = ReplyText(self.loop, self.loop.scope, self._replies)
            self.unchecked.begin(f"model/{self.loop.name}", self._replies + 1)
        reply = await self._reply(model, call, request)
        response = Response.model_construct(id=reply.response_id, output=reply.output, usage=vars(reply.usage))
        if self.unchecked:
            self._streamed_text = response.output_text
            self.unchecked.add(self._streamed_text)
            if any(each.type == "function_call" for each in reply.output):
                await self._keep_streamed_text()
        event = ResponseCompletedEvent(type="response.completed", response=response, sequence_number=0)
        goes_on = getattr(reply, "end_turn", None) is False
        yield cast("Any", model).with_turn_decision(event, end_turn=False) if goes_on else event

    async def _reply(self, model: Model, call: Request, request: Any) -> ModelResponse:
        label, place = f"model/{self.loop.name}", self._replies + 1
        name = str(getattr(model, "model", type(model).__name__))

        async def attempt() -> object:
            if self.options.price == "listed":
                check_listed(name)
            if call.may_act:
                await self.loop.note_request(label, place)
            try:
                async with call.timed():
                    with (used := PartialUsage(name)).counted_if_cut(self.options):
                        reply = await request(used)
            except agents.ModelBehaviorError as error:
                if any(each in error.message for each in _AT_TOKEN_LIMIT):
                    mark_futile(error)
                raise
            listed = partial(listed_dollars, name, reply, cache := _cache(reply.usage), call.service_tier)
            self.options.report(name, reply.usage.input_tokens, reply.usage.output_tokens, cache=cache, listed=listed)
            output = [each.to_dict(mode="json", warnings=False) for each in reply.output]
            self._keep_if_final(output)  # If it has used up a budget, the cancel comes before the SDK gets it.
            more = {name: value for name in _REPLY_FIELDS if (value := getattr(reply, name, None)) is not None}
            return {"output": output, "usage": serialize_usage(reply.usage), "response_id": reply.response_id, **more}

        if not self._replies:
            await self._keep_input_blocked()
        retry = replace(self.options.model, attempts=1) if call.may_act else self.options.model
        with call.marking_errors():
            described = partial(call.described, name)
            stored = await self.loop.call(label, place, attempt, retry, request=described, in_trial=call.in_trial)
        check_own_reply(self.loop.name, stored, is_openai=True)
        self._replies += 1
        self._keep_if_final(stored["output"])
        calls = (at for at, item in enumerate(stored["output"]) if item.get("type") == "function_call")
        self.loop.tool_calls.expect(self._replies, calls)
        tally(self.usage, deserialize_usage(stored["usage"]))
        for position, item in enumerate(stored["output"]):
            self._places[item.get("call_id") or item.get("id")] = [self._replies, position]
        output = Response.model_construct(output=stored["output"]).output  # As OpenAI's client, it validates nothing.
        response = ModelResponse(**{**stored, "output": output, "usage": deserialize_usage(stored["usage"])})
        self._last_output = output
        if not self.final_reply:
            self._open_replies[self._replies] = response
        return response

    async def _keep_input_blocked(self) -> None:
        """If a guardrail has ended the turn before its first model call, don't let a replay make that call."""
        self.loop.find_turn(label := f"model/{self.loop.name}", 1)
        if self.loop.earlier_end.had_failed and not self.loop.has_begun(label, 1):
            await self.input_verdicts.wait()
            self.loop.earlier_end.repeat_framework_error()

    def _keep_if_final(self, output: list[dict[str, Any]]) -> None:
        kinds = [each.get("type") for each in output]
        is_final = kinds[-1:] == ["message"] and {"function_call", "mcp_approval_request"}.isdisjoint(kinds)
        kept = output if is_final and not self.has_guardrails else []
        self.final_reply = session_items(kept, omits_reasoning_ids=self.omits_reasoning_ids)

    # Tool calls

    def _tool(self, tool: Tool, agent: Agent[Any]) -> Tool:
        check_tool(self.loop, agent, tool)
        if isinstance(tool, agents.HostedMCPTool) and tool.on_approval_request is None:
            return _copy(tool, on_approval_request=self._approve_hosted)
        if not isinstance(tool, FunctionTool):
            return tool
        # Unlike an interruption, a guardrail can wait for the person in the middle of a stream or of a subagent.
        approval: Any = agents.ToolInputGuardrail(partial(self._approve, tool), name="approval")
        guardrails: list[Any] = [
            agents.ToolInputGuardrail(partial(self._admit, tool, each), name=each.get_name())
            for each in tool.tool_input_guardrails or ()
        ]
        return _copy(
            tool,
            on_invoke_tool=partial(self._invoke, tool, agent),
            tool_output_guardrails=[
                agents.ToolOutputGuardrail(partial(self._verdict, tool, at), name=each.get_name())
                for at, each in enumerate(tool.tool_output_guardrails or ())
            ],
            tool_input_guardrails=[approval, *guardrails],
            custom_data_extractor=tool.custom_data_extractor and partial(self._extract, tool),
            needs_approval=False,
            timeout_seconds=None,  # It applies within the step, so that a timeout is stored too.
        )

    async def _invoke(self, tool: FunctionTool, agent: Agent[Any], context: ToolContext[Any], arguments: str) -> object:
        retry, failed, spent, has_failed = self.options.tool, 0, None, False
        final_type: Any = _original(agent).output_type

        async def on_error(context: Any, error: Exception) -> Any:
            """Let the step see an error that it retries. The model gets only the last one, and never a refusal."""
            nonlocal failed, has_failed
            failed += 1
            if refusal := refusal_in(error):
                raise refusal
            if may_have_acted(error):  # The model would ask its subagent again.
                mark_final(error)
                raise error
            if retry.pause_s(error, failed, Random(0)) is not None:
                raise error
            output = await maybe_invoke_function_tool_failure_error_function(
                function_tool=tool, context=context, error=error
            )
            if output is not None and (scope := self.loop.scope):  # Only the SDK's traces would show it.
                line = error_line(error, scope.run.replay.guard)
                warn(
                    logger,
                    "tool %s of agent %r failed (%s), and its model continues",
                    tool.name,
                    agent.name,
                    line,
                    code=WarningCode.ATTEMPT_FAILED,
                )
                has_failed = True
            return output

        function = getattr(tool, "__wrapped__", None)

        async def attempt() -> object:
            nonlocal spent
            spent, own = spent or Usage(), cast("Scope", CURRENT.get())
            deadline_s = own.run.loop.time() + (tool.timeout_seconds or math.inf)
            watched = checked_tool(tool.name, function, context.context, tool.timeout_seconds)
            with tallying(context.usage, spent.add), watched as found:
                result = await invoke()
            if has_failed or own.run.loop.time() >= deadline_s:  # The SDK's timeout doesn't reach `on_error`.
                await end_failed_tool(own)
            return result | found | ({"usage": serialize_usage(spent)} if spent.requests else {})

        async def invoke() -> dict[str, object]:
            if self.loop.scope:
                check_defaults(self.loop.scope, tool.name, chosen, tool.params_json_schema, partial(_parameters, tool))
            watched = set_function_tool_failure_error_function(copy.copy(tool), on_error)
            output = await invoke_function_tool(function_tool=watched, context=context, arguments=arguments)
            if type(output) is final_type:  # It may become the agent's final output.
                return _stored_final(output)
            is_for_code = tool.output_json_schema is not None or "programmatic" in (tool.allowed_callers or ())
            plain = to_jsonable_python(output) if is_for_code else _for_model(output)
            if (self.has_hooks or agent.hooks or callable(agent.tool_use_behavior)) and repr(plain) != repr(output):
                warn_once(HOOK_WARNING.format(tool.name), code=WarningCode.VALUE_DIFFERS)
            found: dict[str, Any] = {"output": plain}
            if tool.tool_output_guardrails and repr(plain) != repr(output):
                found["verdicts"] = await _judge(tool, agents.ToolOutputGuardrailData(context, agent, output))
            is_released = all(each["behavior"]["type"] == "allow" for each in found.get("verdicts", ()))
            if tool.custom_data_extractor and is_released and repr(plain) != repr(output):
                item = agents.ItemHelpers.tool_call_output_item(cast("Any", context.tool_call), plain)
                try:
                    data = await _extracted(tool, agents.FunctionToolCustomDataContext(context, tool, output, item))
                    found["custom_data"] = json.dumps({**(data or {})}, allow_nan=False)
                except Exception as error:  # noqa: BLE001 - raised once the result is stored, which a retry keeps
                    self._custom_data[context.tool_call_id] = plain, error
            return found

        place, chosen = self._places[context.tool_call_id], parsed_arguments(arguments)
        refusal = self._hidden.refusal(place)
        if refusal is None and self.loop.tool_calls.was_refused(f"tool/{tool.name}", place):
            refusal = REFUSED
        if refusal is not None:
            self._keep_call(place, context.tool_call)(refusal)
            return refusal  # The guardrail that has refused this call would now admit it.
        with suppress(json.JSONDecodeError):  # The tool reports that to the model.
            given = json.loads(arguments or "{}")
            if restored := self.loop.restored_arguments(place, tool.name, given, tool.params_json_schema):
                arguments = json.dumps(restored)
        set_output = self._keep_call(place, context.tool_call)

        def fill_in(stored: dict[str, Any]) -> None:
            set_output(UNRELEASED if tool.tool_output_guardrails else stored.get("output", stored.get("final")))

        call = partial(self.loop.call, is_tool=True, is_blocking=_is_blocking(tool), on_outcome=fill_in)
        seen = InTrial(chosen, as_stored=lambda given: {"output": given})
        stored = await self._in_tool(call(f"tool/{tool.name}", place, attempt, retry, arguments=chosen, in_trial=seen))
        self._verdicts[context.tool_call_id] = stored.get("verdicts", [])
        if "custom_data" in stored:
            self._custom_data[context.tool_call_id] = stored["output"], stored["custom_data"]
        if spent is None:
            await self._in_tool(check_replayed_tool(function, context.context, stored))
            if tool.name == "read_skill" and any(getattr(agent, each, ()) for each in ("skills", "plugins")):
                await tool.on_invoke_tool(context, arguments)  # Only this read unlocks the skill's files and scripts.
        else:
            self._hidden.forget(place)  # If a retry has made the call again, its new result is judged anew.
        if "usage" in stored and spent is None:  # The replay has skipped the subagents.
            context.usage.add(skipped := deserialize_usage(stored["usage"]))
            tally(context.usage, skipped)
        if not tool.tool_output_guardrails and (text := self._hidden.replacement(place)) is not None:
            set_output(text)
            return text  # A deploy has removed the guardrail.
        if "final" in stored:
            return _restored_final(final_type or Any, stored)
        return stored["output"]

    async def _extract(self, tool: FunctionTool, given: agents.FunctionToolCustomDataContext) -> Any:
        """Return the custom data of a result. That of an object was extracted in its step, which stores only text."""
        output, data = self._custom_data.pop(given.tool_context.tool_call_id, (None, None))
        if data is None or output != given.output:  # A guardrail may have replaced it.
            return await self._in_tool(_extracted(tool, replace(given, tool=tool)))
        if isinstance(data, Exception):
            raise data
        return json.loads(data)

    def _keep_call(self, place: JSON, call: Any) -> Callable[[object], None]:
        """Add a call to `tool_items`. Return a function that sets its output in place, even while the turn is saved."""
        result = dict(agents.ItemHelpers.tool_call_output_item(call, NO_RESULT))
        self._results[cast("list[int]", place)[0], call.call_id] = place, result
        return lambda output: result.update(agents.ItemHelpers.tool_call_output_item(call, output))

    async def _admit(
        self, tool: FunctionTool, guardrail: agents.ToolInputGuardrail[Any], data: agents.ToolInputGuardrailData
    ) -> ToolGuardrailFunctionOutput:
        """A guardrail can't undo a call that it has admitted before. It still runs, since its own calls are counted."""
        verdict = await self._in_tool(guardrail.run(data))
        if self.loop.has_begun(f"tool/{tool.name}", place := self._places[data.context.tool_call_id]):
            await self._in_tool(self.loop.readmit(tool.name, place, is_refused=verdict.behavior["type"] != "allow"))
            return ToolGuardrailFunctionOutput.allow(verdict.output_info)
        if verdict.behavior["type"] != "reject_content":
            return verdict
        text = self._hidden.refuse(place, verdict.behavior["message"])
        self._keep_call(place, data.context.tool_call)(text)
        return ToolGuardrailFunctionOutput.reject_content(text, verdict.output_info)

    async def _verdict(
        self, tool: FunctionTool, at: int, data: agents.ToolOutputGuardrailData
    ) -> ToolGuardrailFunctionOutput:
        """A guardrail can't release a result that was hidden before. It still runs, since its own calls are counted."""
        guardrails, stored = tool.tool_output_guardrails or [], self._verdicts.get(data.context.tool_call_id, [])
        if at < len(stored):
            verdict = ToolGuardrailFunctionOutput(**stored[at])
        else:
            verdict = await self._in_tool(guardrails[at].run(data))
        place = self._places[data.context.tool_call_id]
        text: str | None
        if verdict.behavior["type"] == "reject_content":
            text = self._hidden.hide(place, verdict.behavior["message"])
        elif verdict.behavior["type"] != "allow" or at + 1 < len(guardrails):
            return verdict
        else:
            text = self._hidden.replacement(place)
        self._keep_call(place, data.context.tool_call)(data.output if text is None else text)
        return verdict if text is None else ToolGuardrailFunctionOutput.reject_content(text, verdict.output_info)

    async def _approve(self, tool: FunctionTool, data: agents.ToolInputGuardrailData) -> ToolGuardrailFunctionOutput:
        loop, place, arguments = self.loop, self._places[data.context.tool_call_id], data.context.tool_arguments
        loop.enter_hooks([loop.last_reply, place])  # This guardrail is the first code in the task of each call.
        if not loop.replays_result(f"tool/{tool.name}", place):
            await self._in_tool(self.input_verdicts.wait())
        is_decided = self._hidden.refusal(place) is not None or loop.replays_outcome(f"tool/{tool.name}", place)
        asks = loop.has_begun(f"approval/{tool.name}", place) or (
            not is_decided and await self._in_tool(_needs_approval(tool, data.context))
        )
        if asks:
            for each in (self.checks_before_approval and tool.tool_input_guardrails) or ():
                if loop.has_begun(f"approval/{tool.name}", place):
                    await self._in_tool(each.run(data))  # Its own calls are counted. It decides after the answer.
                elif (verdict := await self._admit(tool, each, data)).behavior["type"] != "allow":
                    return verdict
            self._keep_call(place, data.context.tool_call)
            approve = partial(loop.approve, full_name=tool.qualified_name)
            if not await self._in_tool(approve(place, tool.name, parsed_arguments(arguments), tool.params_json_schema)):
                return ToolGuardrailFunctionOutput.reject_content(DECLINED)
        return ToolGuardrailFunctionOutput.allow()

    async def _in_tool[T](self, call: Awaitable[T]) -> T:
        """End the loop by a cancel if the run is suspended, since the SDK would log that as a tool's fatal error."""
        try:
            return await call
        except Suspended as suspension:
            self.outermost.suspension = suspension
            if (task := self.outermost.task) is not None and not task.cancelling():
                task.cancel()
            raise asyncio.CancelledError from None

    async def _approve_hosted(self, request: agents.MCPToolApprovalRequest) -> agents.MCPToolApprovalFunctionResult:
        call, place = request.data, self._places[request.data.id]
        await self.input_verdicts.wait()
        approve = partial(self.loop.approve, is_hosted=True, full_name=f"{call.server_label}.{call.name}")
        is_approved = await approve(place, call.name, parsed_arguments(call.arguments), {})
        self._hosted_answers[call.id] = is_approved
        return {"approve": is_approved}


def _unloaded(agent: Agent[Any]) -> dict[str, Any]:
    """Return the attributes with which a copy loads `lazy` values by itself. It would otherwise spoil the original."""
    try:
        for name in ("instructions", "tools", "skills", "plugins"):
            getattr(agent, name, None)
    except agents.UserError:
        return vars(agent.clone())
    return {}


async def _extracted(tool: FunctionTool, given: agents.FunctionToolCustomDataContext) -> Any:
    data = tool.custom_data_extractor and tool.custom_data_extractor(given)
    return await data if inspect.isawaitable(data) else data


def _parameters(tool: Any) -> type[BaseModel]:
    return function_schema(tool.__wrapped__, use_docstring_info=False, strict_json_schema=False).params_pydantic_model


def _is_blocking(tool: FunctionTool) -> bool:
    function = getattr(tool, "__wrapped__", None)
    return inspect.isroutine(function) and not inspect.iscoroutinefunction(function)


async def _judge(tool: FunctionTool, data: agents.ToolOutputGuardrailData) -> list[JSON]:
    """Return what the guardrails say of an output that they would not recognise once it is stored."""
    verdicts = []
    for guardrail in tool.tool_output_guardrails or ():
        verdicts.append(to_jsonable_python(verdict := await guardrail.run(data), fallback=str))
        if verdict.behavior["type"] != "allow":
            break
    return verdicts


async def _needs_approval(tool: FunctionTool, context: ToolContext[Any]) -> bool:
    """As in the SDK, a function decides only if it sees the very arguments that the tool would get."""
    if not callable(tool.needs_approval):
        return tool.needs_approval is not False
    if not isinstance(arguments := parsed_arguments(context.tool_arguments), dict):
        return True
    prepare = getattr(tool.on_invoke_tool, "prepare_arguments", None)
    if prepare and (prepared := prepare(context.tool_arguments, tool.name)) and not prepared.unchanged:
        return True
    needs = tool.needs_approval(context, arguments, context.tool_call_id)
    return bool(await needs if inspect.isawaitable(needs) else needs)


def parsed_arguments(arguments: str) -> JSON:
    with suppress(ValueError):
        if (parsed := orjson.loads(text := arguments or "{}")) == json.loads(text):  # It rounds very large integers.
            return cast("JSON", parsed)
    return arguments


@lru_cache(maxsize=200)
def _types_of(final_type: Any) -> Types:
    return Types(final_type, **{"return": final_type})


def _stored_final(output: object) -> dict[str, object]:
    """Return what is stored for a result of the agent's output type. Only its shape has the classes of its parts."""
    stored: object = _types_of(cast("Any", type(output))).result_json(output) if is_record(output) else None
    if isinstance(stored, Shaped):
        return {"final": stored.value, "shape": stored.shape}
    return {"final": to_jsonable_python(output)}


def _restored_final(final_type: Any, stored: dict[str, Any]) -> object:
    if "shape" in stored and isinstance(final_type, type):
        return _types_of(final_type).validate("return", Shaped(stored["final"], stored["shape"]))
    return TypeAdapter(final_type).validate_json(json.dumps(stored["final"]))


def _for_model(output: object) -> object:
    """Return JSON for which the SDK shows the model the same as for a tool's output."""
    if any(isinstance(each, _CONTENT) for each in (output if isinstance(output, list | tuple) else [output])):
        return to_jsonable_python(output, exclude_none=True, fallback=str)
    with suppress(Invalid):
        if str(plain := to_json(output)) == str(output):
            return plain
    return str(output)


def _copy[T](original: T, **attributes: object) -> T:
    made = copy.copy(original)
    vars(made).update(attributes, **{_ORIGINAL: original})
    return made


def _cache(usage: object) -> tuple[int, int]:
    """Return the tokens that were read from the provider's cache, and those written to it. A server may omit them."""
    details = getattr(usage, "input_tokens_details", None)
    return getattr(details, "cached_tokens", 0) or 0, getattr(details, "cache_write_tokens", 0) or 0


def _error_code(event: Any) -> object:
    return getattr(event.response.error if getattr(event, "type", "") == "response.failed" else event, "code", None)


def _mark_if_permanent(error: Exception, code: object) -> None:
    """An error within a stream has no HTTP status, so its code decides. A gateway may send a status as that code."""
    if isinstance(code, str) and code.isidentifier() and not is_transient(error):
        mark_futile(error)


def _transient_cause(last: Any) -> ConnectionError | None:
    """Return a cause that makes the error of a stream with this last event transient, if a later one may succeed."""
    kind = getattr(last, "type", "")
    if kind in ("error", "response.error", "response.failed"):
        is_outage = _error_code(last) in TRANSIENT_EVENTS
    else:
        is_outage = kind not in ("response.completed", "response.incomplete")
    return ConnectionError("the provider hasn't finished its stream") if is_outage else None


def _original[T](given: T) -> T:
    """A subagent inherits copies in its `run_config`, and a later turn may begin with `last_agent`."""
    return cast("T", vars(given).get(_ORIGINAL, given))
