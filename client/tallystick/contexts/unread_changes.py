"""Warn when a run reads a context, and later replaces a value that someone else has changed in between."""

from __future__ import annotations

from contextlib import suppress
from typing import cast

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.contexts.run_replica import RunReplica
from tallystick.contexts.views.edit_record import Replacement
from tallystick.contexts.views.kinds import showable
from tallystick.errors import TallystickError
from tallystick.runs.notes import EDIT, Notes
from tallystick.workflows.execution import Execution


def own_values(name: str, replacements: list[Replacement]) -> list[str]:
    """Return what the note of an edit keeps, so that a replay, which skips the edit, knows the run's own values."""
    return [_digest(name, each, each.new) for each in replacements]


def warn_of_unread_changes(execution: Execution, name: str, replacements: list[Replacement]) -> None:
    """Take what a new edit replaces. A function that has read a root itself has seen its current values."""
    notes, reads = execution.run.replay.notes, execution.context_reads
    if reads.own_values is None:
        reads.own_values = {each for note in notes.of_kind(EDIT) for each in note.value.get("values", ())}
    reads.own_values.update(own_values(name, replacements))
    for each in replacements:
        if each.has_read_root or each.old in (None, "", []) or _digest(name, each, each.old) in reads.own_values:
            continue
        if (content := reads.content_of(name)) is None:
            return
        seen = content.get(each.root)
        if each.key is not None:
            seen = seen.get(each.key) if isinstance(seen, dict) else None
        if showable(each.old) != seen:
            notes.warn(
                f"an edit of context {name!r} has replaced a value in {each.root!r} that had changed since the run "
                "read that context, so that change is lost. Compute the new value inside the edit's function, give "
                "each writer its own key, or claim a task before you read"
            )


async def warn_of_overlaps(notes: Notes, name: str, replica: RunReplica, rewritten: set[str]) -> None:
    """Take the roots that a stored edit has read and then changed. Another worker's edit may have come in between."""
    with suppress(TallystickError):  # The edit is stored, so its call must not fail.
        for root in sorted(rewritten & await replica.overlapped_roots()):
            notes.warn(
                f"an edit of context {name!r} has read and replaced a value in {root!r} while someone else changed it, "
                "so one of the two changes may be lost. An edit is no lock. Use a counter or a list, give each writer "
                "its own key, or claim a task before the edit"
            )


def _digest(name: str, place: Replacement, value: object) -> str:
    return digest_of([name, place.root, place.key, cast("JSON", showable(value))])
