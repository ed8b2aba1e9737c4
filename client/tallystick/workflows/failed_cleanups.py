"""Warn of a cleanup after a cancel that fails, or doesn't do what its author expects, where no error would say so."""

from __future__ import annotations

import asyncio
from typing import Final

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import function_in
from tallystick.runs.races.contestants import contestants_around
from tallystick.runs.retries.failures import replaces_cancel
from tallystick.runs.retry import mark_final
from tallystick.runs.scope import Scope
from tallystick.workflows.cancellation import is_cancel
from tallystick.workflows.code import Code
from tallystick.workflows.suspension import Suspension
from tallystick.workflows.values import Cancelled

CANCELLED_TASKS_S: Final = 600.0
"""How long a run whose function has ended waits for its cancelled tasks, and a cancelled turn for its tools."""

_LOOK_AGAIN_S: Final = 0.1


class FailedCleanups:
    """The errors of cleanups after a cancel. A race, a pool or `gather` may drop those."""

    def __init__(self) -> None:
        self._failed: dict[str, tuple[Scope, Exception]] = {}
        """By their labels, the calls that have failed while the code handled the run's cancel."""

    def call_ends(self, call: Call, error: BaseException | None) -> None:
        """Take the end of a call that may undo work, after the run's cancel."""
        if is_cancel(call.caller.handling) and isinstance(error, Exception):
            self._failed.setdefault(call.label, (call.caller.scope, error))

    async def wait_for_tasks(self, scope: Scope, code: Code, suspension: Suspension) -> None:
        """Let cancelled tasks finish their cleanup, since `asyncio.gather` raises as soon as the first has ended."""
        run = scope.run
        until_s = run.loop.time() + CANCELLED_TASKS_S
        while not suspension.over.done() and (tasks := code.cancelled_tasks()):
            if run.loop.time() >= until_s:
                run.replay.notes.warn(
                    f"workflow {run.workflow} has stopped waiting for a cancelled task after {CANCELLED_TASKS_S:g} "
                    "seconds, so its cleanup may be incomplete. Check what it has left, and use asyncio.TaskGroup for "
                    "tasks whose cleanup takes longer",
                    code=WarningCode.CLEANUP_FAILED,
                )
                return
            ended, _ = await asyncio.wait(tasks, timeout=_LOOK_AGAIN_S)  # No event says that a cancel was undone.
            for task in ended:
                if not task.cancelled() and isinstance(error := task.exception(), Exception):
                    self._warn_of_task(scope, error)

    def _warn_of_task(self, scope: Scope, error: Exception) -> None:
        causes = [*scope.failures.chain(error)]
        self._failed = {label: each for label, each in self._failed.items() if each[1] not in causes}
        scope.run.replay.notes.warn(
            f"a cancelled task of workflow {scope.run.workflow} has ended with {type(error).__name__}, so its cleanup "
            "may be incomplete. Check what it has left, and use asyncio.TaskGroup if such an error should fail the run",
            code=WarningCode.CLEANUP_FAILED,
        )

    def warn(self) -> None:
        """Call this if the run ends as cancelled, and so with none of these errors."""
        for label, (scope, error) in self._failed.items():
            _warn(scope, label, error)


def check_cleanup_call(call: Call, error: BaseException | None, *, is_run_cancelled: bool) -> None:
    """Take the end of a call that may undo work, in case the code has made it because it was cut off."""
    scope = call.caller.scope
    if not is_cancel(call.caller.handling):
        return
    is_in_tool = (outer := function_in(scope.inside)).startswith(("tool/", "task/"))
    if is_cancel(error):
        if is_in_tool:  # LangGraph cancels a task several times.
            scope.run.replay.notes.warn(
                f"{outer} was cut off, and another cancel has stopped the call of {call.label} in its cleanup. Check "
                "what it has left, and move that cleanup into the workflow",
                code=WarningCode.CLEANUP_SKIPPED,
            )
    elif isinstance(error, Exception) and (call.is_in_loser or (is_in_tool and is_run_cancelled)):
        _warn(scope, call.label, error)
    elif is_in_tool and not (is_run_cancelled or call.is_in_loser):
        scope.run.replay.notes.warn(
            f"{outer} was cut off, and has called {call.label} in its cleanup. If that undid its earlier steps, a "
            "retry still counts them as done, so start a new run instead",
            code=WarningCode.STEPS_UNDONE,
        )


def check_cancelled_attempt(attempt: Scope, label: str, error: Exception) -> None:
    """Take the error of an attempt that was cancelled. If its cleanup has raised that, warn, and end its attempts."""
    if replaces_cancel(error, asyncio.CancelledError | Cancelled):
        mark_final(error)
        _warn(attempt, label, error)


def is_in_loser(scope: Scope) -> bool:
    """Return whether the calling code belongs to a contestant that has been cancelled."""
    return any(each.is_stopped for each in contestants_around(scope))


def _warn(scope: Scope, label: str, error: Exception) -> None:
    warning = (
        f"{label} has ended with {type(error).__name__} after a cancel, so a cleanup may be incomplete. Check what the "
        "cancelled work has left"
    )
    # The steps around it end with the same error.
    scope.run.replay.notes.warn(
        warning,
        digest_of(["failed cleanup", scope.chain[1].id if scope.inside else label]),
        code=WarningCode.CLEANUP_FAILED,
    )
