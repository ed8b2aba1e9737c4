"""Keeps aside the edits that this node holds when an epoch starts, and that it cannot convert.

All voters have the content that an epoch starts with, so only a learner or a node with an old disk has such edits.
Their authors may be gone. They are stored as readable changes until an operator discards them or the context is
deleted. An edit may be in the document all the same, if its author also sent it to another node.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from tallystick.contexts.changes import Change, ChangeKind, differences
from tallystick.contexts.edit_changes import EditChanges, changes_of_updates, document_of
from tallystick.contexts.typed_document import content_of
from tallystick.errors import Corrupt
from tallystick.v1 import context_pb2
from tallystick_node.contexts.documents.database import DocumentDatabase
from tallystick_node.contexts.documents.document_cache import LoadedDocument
from tallystick_node.contexts.documents.seal import UpdateAfterSeal
from tallystick_node.contexts.documents.to_json import RESERVED_ROOT
from tallystick_node.contexts.limits import PART_BYTES

_WITHOUT_HISTORY: Final = "differences of a copy without history"
"""Cause of the entry for edits that were trimmed from the history, and so can't be separated."""


def describe(
    before: bytes, updates: Sequence[UpdateAfterSeal], chosen: Iterable[int]
) -> Iterator[context_pb2.LateEdit]:
    """Yield the updates at the chosen indexes as readable edits.

    Args:
        before: the document that the first of all updates was applied to.
    """
    try:
        found = changes_of_updates(before, [late.update for late in updates])
    except Corrupt:
        found = [EditChanges(changes=(_unreadable(late.update),)) for late in updates]
    for index in chosen:
        yield from _entries(updates[index].edit or context_pb2.Edit(), found[index].changes)


def describe_own(database: DocumentDatabase, before: LoadedDocument, node_id: str) -> list[context_pb2.LateEdit]:
    """Return all edits of this node's clients, for a document of which it is unknown what the other nodes got."""
    row = before.row
    log = [
        UpdateAfterSeal(entry.data, entry.to_edit())
        for entry in database.entries(row.life, row.base_number, row.number)
        if entry.data is not None
    ]
    own = [index for index, late in enumerate(log) if late.edit is not None and late.edit.node_id == node_id]
    return list(describe(history_start(database, before), log, own)) if own else []


def describe_differences(base: bytes, state: bytes) -> list[context_pb2.LateEdit]:
    """Return what a state without history has in place of the content of a new epoch."""
    try:
        new, old = (
            {name: content_of(doc, name, root) for name, root in doc.typed.items() if name != RESERVED_ROOT}
            for doc in (document_of((base,)), document_of((state,)))
        )
    except Corrupt:
        return list(_entries(context_pb2.Edit(cause=_WITHOUT_HISTORY), [_unreadable(state)]))
    changes = sorted(differences(dict(new), dict(old)), key=lambda change: change.path)
    return list(_entries(context_pb2.Edit(cause=_WITHOUT_HISTORY), changes))


def history_start(database: DocumentDatabase, loaded: LoadedDocument) -> bytes:
    """Return the state with which the history of a document starts; empty if nothing was dropped from it."""
    found = database.state(loaded.row.life, loaded.row.base_number)
    return b"" if found is None else found[1]


def _unreadable(update: bytes) -> Change:
    """Return an update that pycrdt failed to read, as hex digits: the epoch must start, and the edit must stay."""
    return Change("", ChangeKind.SET, new=update.hex())


def _entries(edit: context_pb2.Edit, changes: Sequence[Change]) -> Iterator[context_pb2.LateEdit]:
    """Yield an edit with its changes: none if it changed nothing, and several if it is too large for one page."""
    parts: list[list[str]] = []
    size_bytes = 0
    for change in changes:
        text = json.dumps([change.path, change.kind.value, change.old, change.new, change.count])
        if not parts or size_bytes + len(text) > PART_BYTES:
            parts.append([])
            size_bytes = 0
        parts[-1].append(text)
        size_bytes += len(text)
    for part in parts:
        yield context_pb2.LateEdit(
            actor=edit.actor, cause=edit.cause, time_unix_ms=edit.time_unix_ms, changes=f"[{','.join(part)}]".encode()
        )
