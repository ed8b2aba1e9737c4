"""Stops a tool or a task that runs again before it acts with another key, or without an answer that it has waited for.

Reading `effect_key` is no call, so the journal would notice such a change only after the effect.
"""

from __future__ import annotations

from typing import cast

from tallystick._model.digests import digest_of
from tallystick.errors import Invalid, Reason
from tallystick.runs.notes import BEGUN, Note
from tallystick.runs.scope import Scope, write_notes_beside
from tallystick.workflows.execution import Execution


def check_first_key(scope: Scope, label: str, *, is_own: bool) -> Invalid | None:
    """Store whether the first key that a scope uses is its own or that of a call in it. Any thread may call this.

    If an earlier attempt differed, return an error.
    """
    note = first_key_note(scope, scope.inside)
    if note and note.value["is_own"] == is_own:
        return None
    if note:
        problem = f"{label} runs again and begins with another effect_key than before, so its effect may happen twice"
        remedy = "Deploy the earlier code before you retry the run, or it will use the new key"
        if refusal := refuse_once(scope, problem, remedy):
            return refusal
    _store(scope, _note_key(scope.inside), is_own=is_own)
    return None


def check_own_key(scope: Scope, label: str) -> Invalid | None:
    """Return an error if a scope takes its own key for the first time, and has stored calls left to repeat.

    Any thread may call this, once the scope has its cursor.
    """
    replay, key = scope.run.replay, digest_of(["own key", scope.identity])
    if replay.notes.get(BEGUN, key):
        return None
    stored = replay.stored.get(scope.identity)
    # Releases before 0.5.0 noted only the first key.
    may_have_taken = stored is not None and stored.is_old and has_taken_key(scope, scope.identity)
    if replay.journal.is_behind(scope) and not may_have_taken:
        return Invalid(
            f"{label} takes its effect_key without a question or a step that it had reached, so it could ignore a no "
            "or repeat an effect. If a deploy has caused this, deploy the earlier code and retry the run. If a "
            "condition decides whether to make that call, compute it in a step",
            metadata={"loop": ""},
        )
    _store(scope, key)
    return None


def refuse_once(scope: Scope, problem: str, remedy: str) -> Invalid | None:
    """Return the error for a tool or a task that is about to use a new key.

    Unchanged code can get there too, as when it finds its payment made, so a retry after that error continues.
    """
    execution, key = cast("Execution", scope.run.execution), digest_of(["new key", scope.inside])
    note = scope.run.replay.notes.get(BEGUN, key)
    if note is None or note.value["refused"] in (None, execution.retries):
        _store(scope, key, refused=execution.retries)
        return Invalid(f"{problem}. {remedy}", metadata={"loop": ""})
    _store(scope, key, refused=None)  # A further change of its key is refused again.
    return None


def refuse_until_retry(scope: Scope, problem: str, remedy: str) -> Invalid | None:
    """Return the error for a task or tool whose effect is in doubt, unless a person has retried the run after it."""
    retries, key = cast("Execution", scope.run.execution).retries, digest_of(["doubt", scope.inside, problem])
    if (note := scope.run.replay.notes.get(BEGUN, key)) is None:
        _store(scope, key, refused=retries)
    elif note.value["refused"] != retries:
        return None
    message = f"{problem}. {remedy}. A retry of this run continues without this check"
    return Invalid(message, reason=Reason.EFFECT_IN_DOUBT, metadata={"loop": ""})


def first_key_note(scope: Scope, name: str) -> Note | None:
    """Return the note of the tool call or task with this name, if any of its attempts has used a key."""
    return scope.run.replay.notes.get(BEGUN, _note_key(name))


def began_with_own_key(scope: Scope, name: str) -> bool:
    """Return whether the first key of the tool call or task with this name was its own."""
    note = first_key_note(scope, name)
    return note is not None and note.value["is_own"]


def has_taken_key(scope: Scope, name: str) -> bool:
    """Return whether the call with this name has used a key in an earlier execution."""
    note = first_key_note(scope, name)
    return note is not None and note.seq > 0


def _store(scope: Scope, key: str, **value: object) -> None:
    scope.run.loop.call_soon_threadsafe(scope.run.replay.notes.replace, BEGUN, key, value)
    write_notes_beside(scope.run)


def _note_key(name: str) -> str:
    return digest_of(["first key", name])
