"""Refuses what a run's code must not do, without changing the course of a run that an earlier release has begun.

Such a run may have done the same thing before, and its code has never expected the error: it would take another way,
or undo its work. So the run is held until mended code comes.
"""

from __future__ import annotations

import asyncio
from typing import NoReturn

from tallystick._model.digests import digest_of
from tallystick._model.divergence import Divergence
from tallystick._util.caller_thread import running_loop
from tallystick.errors import TallystickError
from tallystick.runs.scope import Scope, outside_runs


async def refuse(scope: Scope, error: TallystickError) -> NoReturn:
    """Raise `error`, or hold the run if an earlier release has begun it. Call this on the run's event loop."""
    if _must_hold(scope, error):
        text = f"This version refuses what the run's code does: {error.message.rstrip('.')}. {error.advice}".rstrip()
        doubt = Divergence("refused", f"{text} Mend the code, or choose `repeat` to raise that error in it.")
        await scope.run.replay.journal.confirm(scope, _key(error), doubt)
    raise error


def refusal(scope: Scope, error: TallystickError) -> BaseException:
    """Do the same in code that can't await, on any thread. Return what the caller has to raise."""
    run, control = scope.run, scope.run.replay.control
    if control is None or not _must_hold(scope, error):
        return error
    with outside_runs():
        if running_loop() is not run.loop:
            return run.submit(refuse(scope, error)).exception() or error
        # It begins at once, so that the code can make no further call while it unwinds.
        holding = asyncio.Task(refuse(scope, error), loop=run.loop, eager_start=True)
    holding.add_done_callback(lambda task: task.cancelled() or task.exception())
    return control.unwinding()


def _must_hold(scope: Scope, error: TallystickError) -> bool:
    run = scope.run
    is_decided = _key(error) in run.replay.journal.decisions.answers
    return bool(run.workflow) and not (run.has_ended or is_decided) and run.replay.stored.has_old_calls


def _key(error: TallystickError) -> str:
    return digest_of(["refused", str(error.reason)])
