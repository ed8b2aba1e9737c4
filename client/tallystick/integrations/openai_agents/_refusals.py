"""Refuses the parts of an agent whose work can't be stored."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import agents

from tallystick.integrations._adapter.errors import unsupported
from tallystick.integrations._adapter.loop import Loop
from tallystick.runs.refusals import refusal

_LOCAL_TOOLS: Final = (agents.ComputerTool, agents.CustomTool, agents.ApplyPatchTool)


def loaded_tools(agent: agents.Agent[Any]) -> list[agents.Tool]:
    """Return the tools of an agent, or none if some are `lazy` and have yet to be loaded."""
    with suppress(agents.UserError):
        return agent.tools
    return []


def check_agent(loop: Loop, agent: agents.Agent[Any]) -> None:
    """Raise `Invalid` for what can be seen before the agent's turn, so that the agents before it do nothing either."""
    for tool in loaded_tools(agent):
        check_tool(loop, agent, tool)
    if any(
        getattr(each, "custom_data_extractor", None) for each in agent.mcp_servers
    ):  # The SDK keeps its data private.
        raise _refused(loop, agent, "the custom_data_extractor of an MCP server", "Call the server in a function tool")


def check_tool(loop: Loop, agent: agents.Agent[Any], tool: agents.Tool) -> None:
    """Raise `Invalid` for a tool that works in this process and is no function tool."""
    if isinstance(tool, _LOCAL_TOOLS) or getattr(tool, "executor", None) is not None:
        raise _refused(loop, agent, f"a {type(tool).__name__}", "Give it a function tool instead")


def _refused(loop: Loop, agent: agents.Agent[Any], what: str, remedy: str) -> BaseException:
    error = unsupported(agent.name, what, remedy)
    return refusal(loop.scope, error) if loop.scope else error
