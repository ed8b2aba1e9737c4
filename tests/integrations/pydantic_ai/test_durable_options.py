"""Each public option of an agent and of a run works under the adapter, or is refused before the first effect."""

import asyncio
import inspect
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial

import pytest
from pydantic_ai import (
    Agent,
    CancellationToken,
    CompactionPart,
    Conversation,
    DeferredToolResults,
    ModelRequest,
    ModelResponse,
    ModelRetry,
    RunContext,
    RunUsage,
    TextPart,
    Tool,
    ToolCallPart,
    UsageLimits,
    UserError,
    capabilities,
)
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.toolsets import FunctionToolset
from pydantic_ai.workspaces import LocalWorkspaceBackend

import tallystick
from tallystick.integrations.pydantic_ai import TallystickDurability
from tests.integrations.loop_checks import execute

pytestmark = pytest.mark.slow
effects = []


async def respond(messages, info):
    """Call each tool once, and then answer. Record all that an option could change about the request."""
    parts = [part for each in messages for part in each.parts]
    shown = [(each.part_kind, str(getattr(each, "content", ""))) for each in parts]
    effects.append(
        ("model", shown, info.instructions, info.model_settings, [each.name for each in info.function_tools])
    )
    if info.function_tools and messages[-1].parts[-1].part_kind == "user-prompt":
        return ModelResponse([ToolCallPart(each.name, {}, each.name) for each in info.function_tools])
    if info.output_tools:
        calls = [ToolCallPart(info.output_tools[0].name, {"response": 7}, "out"), ToolCallPart("pay", {}, "beside")]
        return ModelResponse(calls)
    return ModelResponse([TextPart("done")])


async def pay(ctx: RunContext) -> str:
    effects.append(("pay", ctx.deps, ctx.metadata, ctx.user_id, ctx.validation_context, ctx.max_retries))
    await asyncio.sleep(0.02)
    effects.append("paid")
    return "paid"


async def look() -> str:
    effects.append("look")
    return "seen"


async def refuse() -> str:
    effects.append("refuse")
    raise ModelRetry("No.")


async def browse(ctx: RunContext) -> bool:
    effects.append("browse")
    return await ctx.workspace.exists(".")


async def stream(_messages, _info):
    effects.append("stream")
    yield "done"


class Summaries(capabilities.AbstractCapability):
    async def compact_history(self, _ctx, request):
        part = CompactionPart(content="A summary.")
        messages = [ModelRequest([part]), request.messages[-1]]
        return capabilities.CompactionResult(messages=messages, part=part, handler="summaries")


async def handle_events(_ctx, events):
    async for _ in events:
        pass


async def approve_all(_ctx, requests):
    return requests.build_results(approve_all=True)


def history():
    return [ModelRequest.user_text_prompt("earlier"), ModelResponse([TextPart("ok")])]


def deferred():
    return [ModelRequest.user_text_prompt("earlier"), ModelResponse([ToolCallPart("pay", {}, "a")])]


@dataclass
class Row:
    """The arguments of `Agent` and of `run`. A `partial` makes a value that each execution needs anew."""

    agent: dict = field(default_factory=dict)
    run: dict = field(default_factory=dict)
    is_refused: bool = False


OTHER = FunctionModel(respond, model_name="other")
ROWS = {
    "prompts": Row(
        {"instructions": lambda: "Be brief.", "system_prompt": "Be kind.", "description": "Pays."},
        {"instructions": "In French.", "user_prompt": ["go", "on"], "infer_name": False},
    ),
    "context": Row(
        {"deps_type": str, "metadata": {"a": 1}, "validation_context": "strict", "defer_model_check": True},
        {"deps": "ann", "metadata": {"b": 2}, "user_id": "ann", "run_id": "r", "conversation_id": "c"},
    ),
    "settings": Row({"model_settings": {"seed": 1}}, {"model_settings": lambda _ctx: {"temperature": 0}}),
    "spec": Row(run={"spec": {"instructions": "From a spec."}}),
    "listed model": Row(run={"model": OTHER}),
    "other model": Row(run={"model": FunctionModel(respond, model_name="unlisted")}, is_refused=True),
    "output of an agent": Row({"output_type": int, "end_strategy": "exhaustive"}),
    "output of a run": Row({"end_strategy": "early"}, {"output_type": int}),
    "retries": Row({"tools": [pay, refuse], "retries": 3}, {"retries": {"tools": 2}}),
    "tool timeout": Row({"tool_timeout": 0.001}),
    "concurrency": Row({"tools": [pay, look], "max_concurrency": 1, "max_tool_concurrency": 1}),
    "toolsets of an agent": Row({"tools": [], "toolsets": [FunctionToolset([look], id="more")]}),
    "toolsets of a run": Row(run={"toolsets": [FunctionToolset([look], id="more")]}, is_refused=True),
    "history": Row(run={"message_history": partial(history)}),
    "conversation": Row(run={"conversation": partial(lambda: Conversation(messages=history()))}),
    "deferred results": Row(
        {"tools": [Tool(pay, requires_approval=True)]},
        {
            "user_prompt": None,
            "message_history": partial(deferred),
            "deferred_tool_results": DeferredToolResults(approvals={"a": True}),
        },
    ),
    "usage": Row(run={"usage": partial(lambda: RunUsage(requests=3)), "usage_limits": UsageLimits(request_limit=5)}),
    "timeout": Row(run={"timeout": 100}),
    "cancellation token": Row(run={"cancellation_token": partial(CancellationToken)}, is_refused=True),
    "events": Row({"model": FunctionModel(stream_function=stream)}, {"event_stream_handler": handle_events}),
    "workspace of an agent": Row(
        {"tools": [browse], "capabilities": [capabilities.LocalWorkspace(".", read_only=True)]}, {"workspace": "new"}
    ),
    "workspace of a run": Row(run={"workspace": partial(LocalWorkspaceBackend, ".")}, is_refused=True),
    "compaction": Row({"capabilities": [Summaries()]}, {"message_history": partial(history), "compact": True}),
    "capabilities of an agent": Row({"capabilities": [capabilities.ProcessHistory(lambda messages: messages)]}),
    "capabilities of a run": Row(run={"capabilities": [capabilities.Thinking()]}),
    "tools in capabilities of a run": Row(
        run={"capabilities": [capabilities.Toolset(FunctionToolset([look], id="more"))]}, is_refused=True
    ),
    "own approvals": Row(
        {
            "tools": [Tool(pay, requires_approval=True)],
            "capabilities": [capabilities.HandleDeferredToolCalls(approve_all)],
        }
    ),
}


async def outcome(bot, row):
    options = {name: each() if isinstance(each, partial) else each for name, each in row.run.items()}
    result = await bot.run(**{"user_prompt": "go", **options})
    return [result.output, result.usage.requests, result.usage.tool_calls, len(result.all_messages())]


def bot_of(row, *more):
    options = {"model": FunctionModel(respond), "name": "bot", "tools": [pay], **row.agent}
    return Agent(**options | {"capabilities": [*options.get("capabilities", ()), *more]})


@pytest.mark.parametrize("name", ROWS)
def test_an_option_does_what_it_does_alone_or_is_refused(name):
    """`execute` replays the run, so equal effects also show that none is repeated."""
    row = ROWS[name]
    effects.clear()
    expected = None if row.is_refused else asyncio.run(outcome(bot_of(row), row))
    alone, bot = [*effects], bot_of(row, TallystickDurability(models={"other": OTHER}))
    effects.clear()

    with pytest.raises((UserError, tallystick.Invalid)) if row.is_refused else nullcontext():
        assert execute(lambda _agent: outcome(bot, row)) == expected

    assert effects == alone


@pytest.mark.parametrize(("function", "side"), [(Agent.__init__, "agent"), (Agent.run, "run")])
def test_each_option_has_a_row(function, side):
    given = {name for row in ROWS.values() for name in getattr(row, side)}
    assert inspect.signature(function).parameters.keys() - given <= {"self", "model", "name"}
