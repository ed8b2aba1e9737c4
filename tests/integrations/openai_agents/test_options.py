"""Each public option of an agent and a run gives what it gives in the SDK alone, or is refused before any call."""

import asyncio
import inspect
from dataclasses import dataclass, fields
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import get_args, get_origin

import agents
import pytest
from agents import Agent, ModelSettings, RunConfig, Runner, function_tool
from agents.testing import ScriptedModel, assistant_message, function_call
from mcp import types
from pydantic import BaseModel

from tallystick.integrations.openai_agents import run_agent
from tests.integrations.durable_scenario import simulate
from tests.integrations.loop_checks import execute, refused
from tests.integrations.openai_agents import test_durable

now = SimpleNamespace(agent=None, effects=[], folder=None)


@dataclass
class Receipt:
    number: int


class Answer(BaseModel):
    text: str


async def pay(amount: int = 1):
    now.effects.append(amount)
    if amount < 0:
        raise ValueError
    return Receipt(amount)


@function_tool
async def pause():
    """Suspends a durable run, so that its first half is replayed."""
    if now.agent:
        await now.agent.sleep(100)


def passing(*_):
    return agents.GuardrailFunctionOutput("seen", tripwire_triggered=False)


def at_most_one(data):
    verdict = agents.ToolGuardrailFunctionOutput
    return verdict.reject_content("too much") if "2" in data.context.tool_arguments else verdict.allow()


def without_first(data):
    return agents.run.ModelInputData(data.model_data.input[1:], "Filtered.")


def skill():
    ((path := Path(now.folder, "refunds")) / "references").mkdir(parents=True, exist_ok=True)
    (path / "SKILL.md").write_text("---\nname: refunds\ndescription: How to refund.\n---\nRead rules.md.")
    (path / "references/rules.md").write_text("Within 30 days.")
    return agents.Skill.from_directory(path, allow_resources=True)


class Session(agents.SessionABC):
    session_id = "ann"

    def __init__(self):
        self.items = [{"role": "user", "content": "first"}, {"role": "user", "content": "second"}]

    async def get_items(self, limit=None):
        return self.items[-(limit or 0) :]

    async def add_items(self, items):
        self.items += items

    pop_item = clear_session = None


class Bank(test_durable.Bank):
    async def call_tool(self, _name, arguments, **_):
        return types.CallToolResult(content=[types.TextContent(type="text", text=str(await pay(**arguments)))])


class Provider(agents.ModelProvider):
    def get_model(self, _name):
        return now.model


PAY, TWO, HAND_OFF = ("pay", {"amount": 1}), ("pay", {"amount": 2}), ("transfer_to_clerk", {})
READ = ("read_skill", {"skill_name": "refunds"})
RULES = ("read_skill_resource", {"skill_name": "refunds", "path": "references/rules.md"})
MCP = {"type": "mcp", "server_label": "bank", "require_approval": "never"}


def clerk(**options):
    return Agent(name="clerk", model=now.model, tools=[function_tool(pay), pause], **options)


# A row has the options of the agent, its `pay` tool, the config and the run, and the calls before and after a replay.
WORKING = {
    "texts": lambda: {
        "agent": {"name": "bot", "instructions": lambda _context, agent: agent.name, "prompt": {"id": "prompt"}},
        "tool": {"name": "pay", "description": "Pays.", "strict_json_schema": False, "is_enabled": lambda *_: True},
        "run": {"context": SimpleNamespace(), "hooks": agents.RunHooks()},
    },
    "lazy": lambda: {
        "agent": {"instructions": agents.lazy(lambda: "Be brief."), "tools": [agents.lazy(lambda: clerk().tools)]}
    },
    "settings": lambda: {
        "agent": {"model_settings": ModelSettings(tool_choice="pay", timeout=5), "reset_tool_choice": False},
        "config": {"model": "named", "model_provider": Provider(), "model_settings": ModelSettings(timeout=7)},
    },
    "output": lambda: {"agent": {"output_type": Answer, "hooks": agents.AgentHooks()}, "answer": '{"text": "ok"}'},
    "stop": lambda: {"agent": {"tool_use_behavior": {"stop_at_tool_names": ["pause"]}}},
    "guardrails": lambda: {
        "agent": {"input_guardrails": [agents.input_guardrail(passing)]},
        "config": {"output_guardrails": [agents.output_guardrail(passing)]},
        "tool": {"tool_input_guardrails": [agents.ToolInputGuardrail(at_most_one)]},
        "before": [PAY, TWO],
    },
    "more guardrails": lambda: {
        "agent": {"output_guardrails": [agents.output_guardrail(passing)]},
        "config": {
            "input_guardrails": [agents.input_guardrail(passing)],
            "input_guardrail_input_format": "input_items",
            "output_guardrail_blocked_message": "Withheld.",
        },
    },
    "custom data": lambda: {
        "tool": {
            "custom_data_extractor": lambda given: {"number": getattr(given.output, "number", given.output)},
            "tool_output_guardrails": [agents.ToolOutputGuardrail(at_most_one)],
        },
        "before": [PAY, TWO, ("pay", {"amount": -1})],
    },
    "check before approval": lambda: {
        "tool": {"needs_approval": True, "tool_input_guardrails": [agents.ToolInputGuardrail(at_most_one)]},
        "config": {"tool_execution": agents.ToolExecutionConfig(1, pre_approval_tool_input_guardrails=True)},
        "before": [TWO],
        "after": [],
    },
    "timeouts": lambda: {
        "tool": {
            "on_invoke_tool": lambda *_: asyncio.sleep(9),
            "params_json_schema": {"type": "object"},
            "timeout_seconds": 1,
            "timeout_behavior": "error_as_result",
            "timeout_error_function": lambda *_: "late",
        }
    },
    "hosted tools": lambda: {
        "tool": {"defer_loading": True, "allowed_callers": ["direct", "programmatic"], "output_json_schema": None},
        "tools": [
            agents.HostedMCPTool(MCP),
            agents.FileSearchTool(["store"]),
            agents.WebSearchTool(),
            agents.ImageGenerationTool({"type": "image_generation"}),
            agents.CodeInterpreterTool({"type": "code_interpreter", "container": "box"}),
            agents.ShellTool(environment={"type": "container_auto"}),
            agents.ToolSearchTool(),
            agents.ProgrammaticToolCallingTool(),
        ],
        "before": [],
        "after": [],
    },
    "mcp": lambda: {
        "agent": {"tools": [pause], "mcp_servers": [Bank()], "mcp_config": {"convert_schemas_to_strict": True}}
    },
    "handoffs": lambda: {
        "agent": {"handoffs": [agents.handoff(clerk(), on_handoff=lambda _: None)], "handoff_description": "Helps."},
        "config": {"nest_handoff_history": True, "handoff_history_mapper": lambda items: items[:1]},
        "before": [PAY, HAND_OFF],
    },
    "checked handoffs": lambda: {
        "agent": {"handoffs": [clerk(input_guardrails=[agents.input_guardrail(passing)])]},
        "config": {"run_handoff_input_guardrails": True, "handoff_input_filter": lambda data: data.clone(new_items=())},
        "before": [PAY, HAND_OFF],
    },
    "skills": lambda: {
        "agent": {"skills": [skill()], "skill_config": {"catalog": "compact"}},
        "before": [READ],
        "after": [RULES],
    },
    "plugins": lambda: {"agent": {"plugins": [agents.Plugin("shop", skills=(skill(),))]}, "before": [READ]},
    "session": lambda: {
        "run": {"session": Session()},
        "config": {
            "session_settings": agents.SessionSettings(limit=1),
            "session_input_callback": lambda old, new: new + old,
            "reasoning_item_id_policy": "omit",
        },
    },
    "filters": lambda: {
        "config": {
            "call_model_input_filter": without_first,
            "tool_not_found_behavior": "return_error_to_model",
            "tool_error_formatter": lambda _: "No such tool.",
            "tool_name_collision_policy": "error",
        },
        "before": [PAY, ("steal", {})],
    },
    "conversation": lambda: {"run": {"conversation_id": "conversation"}},
    "responses": lambda: {"run": {"previous_response_id": "earlier", "auto_previous_response_id": True}},
    "limit": lambda: {"run": {"max_turns": 2, "error_handlers": {"max_turns": lambda _: "Too long."}}},
    "tracing": lambda: {
        "config": {
            "tracing_disabled": True,
            "tracing": {},
            "trace_include_sensitive_data": False,
            "workflow_name": "support",
            "trace_id": "trace_1",
            "group_id": "ann",
            "trace_metadata": {"shop": "7"},
        }
    },
}
REFUSED = {
    "sandbox": lambda: {"config": {"sandbox": agents.run_config.SandboxRunConfig()}},
    "queue": lambda: {"config": {"input_queue": agents.RunInputQueue()}},
    "computer": lambda: {"tools": [agents.ComputerTool(lambda **_: None)]},
    "custom tool": lambda: {"tools": [agents.CustomTool("run", "Runs.", str)]},
    "patches": lambda: {"tools": [agents.ApplyPatchTool(editor=object())]},
    "shell": lambda: {"tools": [agents.ShellTool(executor=str)]},
    "local shell": lambda: {"tools": [agents.LocalShellTool(executor=str)]},
    "after a handoff": lambda: {"agent": {"handoffs": [Agent("clerk", tools=[agents.LocalShellTool(executor=str)])]}},
    "custom data of MCP": lambda: {"agent": {"mcp_servers": [Bank(custom_data_extractor=lambda _: {})]}},
}
NEEDS = {  # The oldest SDK lacks these fields.
    "lazy": "skills",
    "more guardrails": "input_guardrail_input_format",
    "checked handoffs": "run_handoff_input_guardrails",
    "skills": "skills",
    "plugins": "plugins",
    "queue": "input_queue",
}


def public(kind):
    return {each.name for each in fields(kind) if not each.name.startswith("_")}


def is_available(name):
    return NEEDS.get(name, "model") in public(Agent) | public(RunConfig)


@pytest.fixture(autouse=True)
def fresh():
    with TemporaryDirectory() as folder:
        vars(now).update(agent=None, effects=[], folder=folder, model=ScriptedModel())
        yield


def prepare(row):
    """Return the agent and the options of a row, and script their model."""
    now.model, now.effects = ScriptedModel(), []
    given = row()
    for at, (name, arguments) in enumerate([*given.get("before", [PAY]), ("pause", {}), *given.get("after", [TWO])]):
        now.model.enqueue([function_call(name, arguments, call_id=str(at))])
    now.model.enqueue([assistant_message(given.get("answer", "ok"))])
    vars(tool := function_tool(pay)).update(given.get("tool", {}))
    usual = {"name": "bot", "model": now.model, "tools": [tool, pause, *given.get("tools", ())]}
    return Agent(**usual | given.get("agent", {})), {"run_config": given.get("config"), **given.get("run", {})}


def outcome(result, options):
    return {
        "output": result.final_output,
        "items": [(each.to_input_item(), getattr(each, "custom_data", None)) for each in result.new_items],
        "agent": (result.last_agent.name, result.last_agent.model_settings),
        "checks": [each.output for each in (*result.input_guardrail_results, *result.output_guardrail_results)],
        "session": getattr(options.get("session"), "items", None),
        "effects": now.effects,
        "executions": [  # The SDK doesn't see the handled errors of a tool that is wrapped, as the adapter's are.
            (each.call_id, each.tool_name, each.status.replace("failed", "succeeded"), each.rejection_reason)
            for each in getattr(agents, "get_tool_executions", lambda _: ())(result)
        ],
        "requests": [
            (each.system_instructions, each.input, each.model_settings, each.prompt, [tool.name for tool in each.tools])
            for each in now.model.calls
        ],
        "ids": [(each.previous_response_id, each.conversation_id) for each in now.model.calls],
    }


def durably(bot, options):
    results = []

    async def body(agent):
        now.agent = agent
        results.append(await run_agent(bot, "go", **options))

    execute(body)
    return results[-1]


@pytest.mark.parametrize("name", [*filter(is_available, WORKING)])
def test_an_option_works_as_in_the_sdk_although_the_run_is_replayed(name):
    bot, options = prepare(WORKING[name])
    alone = outcome(simulate(lambda *_: Runner.run(bot, "go", **options)), options)
    bot, options = prepare(WORKING[name])
    assert outcome(durably(bot, options), options) == alone
    assert bot.clone().name == "bot"  # A lazy agent stays usable.


@pytest.mark.parametrize("name", [*filter(is_available, REFUSED)])
def test_an_option_is_refused_before_the_first_call(name):
    with refused("AGENT_NOT_DURABLE"):
        durably(*prepare(REFUSED[name]))
    assert not now.model.calls


def test_the_tables_have_each_public_option():
    rows = [row() for name, row in (WORKING | REFUSED).items() if is_available(name)]
    options = {
        "agent": public(Agent) - {"model"},
        "tool": public(agents.FunctionTool),
        "config": public(RunConfig),
        "run": {*inspect.signature(Runner.run).parameters} - {"starting_agent", "input", "run_config"},
    }
    if all(map(is_available, NEEDS)):
        assert [name for part, names in options.items() for name in names if not _has(rows, part, name)] == []
    kinds = {type(tool) for row in rows for tool in row.get("tools", ())}
    assert {get_origin(each) or each for each in get_args(agents.Tool)} - kinds == {agents.FunctionTool}


def _has(rows, part, name):
    return any(name in row.get(part, ()) for row in rows)
