"""Warns of a cleanup in a framework's tool or task that doesn't do what its author expects."""

from __future__ import annotations

from tallystick.runs.call import Call
from tallystick.runs.identity import function_in
from tallystick.workflows.cancellation import is_cancel


def warn_of_tool_cleanup(call: Call, error: BaseException | None, *, is_run_cancelled: bool) -> None:
    """Take the end of a call that may undo work, in case a tool or task has made it because it was cut off."""
    scope = call.caller.scope
    if not (is_cancel(call.caller.handling) and (outer := function_in(scope.inside)).startswith(("tool/", "task/"))):
        return
    if is_cancel(error):  # LangGraph cancels a task several times.
        scope.run.replay.notes.warn(
            f"{outer} was cut off, and another cancel has stopped the call of {call.label} in its cleanup. Check what "
            "it has left, and move that cleanup into the workflow"
        )
    elif not (is_run_cancelled or any(each.is_stopped for each in call.all_contestants)):
        scope.run.replay.notes.warn(
            f"{outer} was cut off, and has called {call.label} in its cleanup. If that undid its earlier steps, a "
            "retry still counts them as done, so start a new run instead"
        )
