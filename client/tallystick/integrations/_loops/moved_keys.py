"""Notice that a deploy has moved the effect of an unfinished tool or task into a step or out of one."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import cast

from tallystick._model.digests import digest_of
from tallystick.errors import Invalid, TallystickError
from tallystick.runs.notes import BEGUN
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import Scope, outside_runs
from tallystick.workflows.execution import Execution


def check_first_key(scope: Scope, label: str, *, is_own: bool) -> Invalid | None:
    """Store whether the first key that a scope uses is its own or that of a call in it. Any thread may call this.

    If an earlier execution differed, warn, or return the error for a strict run. Unchanged code can differ too, as
    when it finds its payment made, so a retry after that error continues.
    """
    run, execution, key = scope.run, cast("Execution", scope.run.execution), _note_key(scope.inside)
    notes = run.replay.notes
    note = notes.get(BEGUN, key)

    async def write() -> None:
        with outside_runs(), suppress(TallystickError):  # The run's next write tries again.
            await notes.write()

    def store(**value: object) -> None:
        run.loop.call_soon_threadsafe(notes.replace, BEGUN, key, value)
        asyncio.run_coroutine_threadsafe(write(), run.loop)

    if note and note.value["is_own"] == is_own:
        return None
    if note and (note.seq or "refused" in note.value):
        problem = f"{label} runs again and begins with another effect_key than before, so its effect may happen twice"
        if execution.is_strict and note.value.get("refused", execution.retries) == execution.retries:
            store(is_own=not is_own, refused=execution.retries)
            remedy = "Deploy the earlier code before you retry the run, or it will use the new key"
            return Invalid(f"{problem}. {remedy}", metadata={"loop": ""})
        warn_once(problem)
    store(is_own=is_own)
    return None


def has_taken_key(scope: Scope, name: str) -> bool:
    """Return whether the call with this name has used a key in an earlier execution."""
    note = scope.run.replay.notes.get(BEGUN, _note_key(name))
    return note is not None and note.seq > 0


def _note_key(name: str) -> str:
    return digest_of(["first key", name])
