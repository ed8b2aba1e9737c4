"""The changes since a cursor, from the replica's store or from a node.

- The store's updates have authors: the document at the cursor is rebuilt, and the later updates are applied one by one
  to an observed copy.
- State vectors don't cover deletions. An update that only deletes counts as later than the cursor once the cursor is
  reached, so a deletion may be reported twice, but is never missed.
- If the cursor is older than the store's updates, its node is asked for the document at that time, and authors come
  from that node's blame.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from tallystick._model.cursor import Cursor
from tallystick.contexts.change_events import ChangeCollector
from tallystick.contexts.changes import Author, Change
from tallystick.contexts.edit_changes import SCRATCH
from tallystick.contexts.lib0 import covers, read_state_vector
from tallystick.contexts.node_records import BlameLine
from tallystick.contexts.store import Row, StoredReplica
from tallystick.contexts.typed_document import Document, SharedType, convert_panics


def changes_since(
    kept: StoredReplica, cursor: Cursor, types: Mapping[str, SharedType], actor: str
) -> list[Change] | None:
    """Return the changes after the cursor, or None if the store's updates don't go back so far.

    Args:
        types: the roots, for their types.
        actor: actor of this replica.

    Raises:
        Corrupt: the updates can't be applied.
    """
    wanted = read_state_vector(cursor.state_vector)
    doc = _document(types, [kept.base])
    if not covers(wanted, read_state_vector(doc.get_state())):
        return None
    found: list[Change] = []
    watcher = ChangeCollector(doc, found.extend)
    changes: list[Change] = []
    try:
        before = read_state_vector(doc.get_state())
        for row in kept.rows:
            was_reached = covers(before, wanted)
            with convert_panics():
                doc.apply_update(row.update)
            after = read_state_vector(doc.get_state())
            is_new = not covers(wanted, after) if after != before else was_reached
            if is_new:
                changes += [change.by(_author(row, actor)) for change in found]
            found.clear()
            before = after
    finally:
        watcher.close()
    return changes


def changes_between(
    old: bytes, new: bytes, types: Mapping[str, SharedType], blame: Sequence[BlameLine]
) -> list[Change]:
    """Return the changes from one state of a document to a later one, with authors from the blame.

    Raises:
        Corrupt: the states can't be applied to each other.
    """
    doc = _document(types, [old])
    found: list[Change] = []
    watcher = ChangeCollector(doc, found.extend)
    try:
        with convert_panics():
            doc.apply_update(new)
    finally:
        watcher.close()
    by_path = {line.path: line.edit for line in blame}
    changes = []
    for change in found:
        edit = by_path.get(change.path)
        author = Author() if edit is None else Author(edit.actor, edit.cause, edit.time_unix_ms, edit.node_id)
        changes.append(change.by(author))
    return changes


def _document(types: Mapping[str, SharedType], updates: Sequence[bytes]) -> Document:
    doc = Document(SCRATCH)
    with convert_panics():
        for update in updates:
            if update:
                doc.apply_update(update)
    for name, sample in types.items():
        doc.get(name, type=type(sample))
    return doc


def _author(row: Row, actor: str) -> Author:
    return Author(row.actor or (actor if row.is_local else ""), row.cause, row.time_unix_ms, row.node_id, row.is_local)
