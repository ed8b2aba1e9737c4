"""What is due when a framework gives a tool's error or timeout to its model, so that the tool's step succeeds."""

from __future__ import annotations

from tallystick.runs.limits.limit_block import AROUND
from tallystick.runs.scope import Scope


async def end_failed_tool(tool: Scope) -> None:
    """Leave its key to the next equal call, and keep its permit while its threads work, as a failed step would."""
    tool.run.replay.keys.tool_has_failed(tool)
    if (around := AROUND.get()) and around[-1].name == tool.inside:
        await around[-1].owner.wait_for_threads()
