"""What is due when a framework gives a tool's error or timeout to its model, so that the tool's step succeeds."""

from __future__ import annotations

from tallystick.runs.limits.limit_block import AROUND
from tallystick.runs.scope import Scope


def warn_of_new_key(scope: Scope, name: str, how_to_fail: str = "") -> None:
    """Give the run a warning for such a tool. `how_to_fail` names the framework's option for that."""
    scope.run.warn(
        f"the tool {name!r} has failed after it took its effect key, and the turn continues. If it is called "
        "again, that call gets another key, so check whether the effect has happened twice. Give the effect a step "
        f"with once_per, or let the error end the run{how_to_fail}, so that its retry uses the same key"
    )


def warn_of_wait_after_error(scope: Scope, label: str) -> None:
    """Give the run a warning for a tool that waits after an error which no replay raises again."""
    scope.run.warn(
        f"{label} waits after an error that isn't stored, so it makes the failed call again when it continues. If that "
        "call then succeeds, it takes effect whatever the answer is, so check what has happened. Move the call "
        "that can fail into a step, whose error is stored, and ask in the `except` block around that step"
    )


async def end_failed_tool(tool: Scope, name: str, *, ends_turn: bool = False, how_to_fail: str = "") -> None:
    """Warn about its key, and keep its permit while its threads are still at work, as a failed step would."""
    if tool.has_used_key and not ends_turn:
        warn_of_new_key(tool, name, how_to_fail)
    if (around := AROUND.get()) and around[-1].name == tool.inside:
        await around[-1].owner.wait_for_threads()
