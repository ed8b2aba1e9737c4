"""Give the messages of a replay the times and ids that Pydantic AI made up for them in the first execution."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import cast

from pydantic_ai.messages import ModelMessage

from tallystick._model.digests import digest_of
from tallystick.integrations._adapter.loop import Loop
from tallystick.runs.notes import DEFAULTS
from tallystick.runs.scope import Scope


def restore_stamps(loop: Loop, step: int, messages: Iterable[ModelMessage], *fields: str) -> set[str]:
    """Note these fields of the messages and their parts, or set them as they were noted. Return those that changed."""
    found = {
        f"{at}.{position}.{field}": (owner, field, value)
        for at, message in enumerate(messages)
        for position, owner in enumerate([message, *message.parts])
        for field in fields
        if (value := getattr(owner, field, None))
    }
    scope, changed = cast("Scope", loop.scope), set()
    notes, key = scope.run.replay.notes, digest_of([scope.id, loop.id, step, *fields])
    note = notes.get(DEFAULTS, key)
    first = {path: str(value) for path, (_, _, value) in found.items()} | (note.value["fields"] if note else {})
    if first != (note.value["fields"] if note else {}):  # A deploy may have added a part.
        notes.replace(DEFAULTS, key, {"fields": first})
    for path, (owner, field, value) in found.items():
        if first[path] != str(value):
            setattr(owner, field, datetime.fromisoformat(first[path]) if isinstance(value, datetime) else first[path])
            changed.add(field)
    return changed
