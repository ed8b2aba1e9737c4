"""Records in the base of an epoch the state it was made from (the *seal*), and finds updates beyond it.

- The seal is stored in the reserved root: a state vector and the deletions. Deletions larger than
  `SEALED_DELETES_BYTES` are omitted.
- A base also has a digest of the deletions, unless a release before 0.3.0 made it. Without it, deletions beyond a seal
  that omits them are lost.
- A base that was made by `Renumbering` records its digest too. All nodes convert late updates by that method.
- An update is beyond the seal if it has ids that are not in it, or if it only deletes, and the seal lacks a deletion.
- This node knows the content at the seal only if the updates within it are complete.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from pycrdt import Map

from tallystick.v1 import context_pb2
from tallystick_node.contexts.documents.crdt import Crdt
from tallystick_node.contexts.documents.database import DocumentDatabase, Entry
from tallystick_node.contexts.documents.document_cache import LoadedDocument
from tallystick_node.contexts.documents.to_json import RESERVED_ROOT
from tallystick_node.contexts.updates import delete_sets as deletions
from tallystick_node.contexts.updates import state_vectors
from tallystick_node.contexts.updates.decode import decode
from tallystick_node.contexts.updates.delete_sets import Deletes

SEALED_DELETES_BYTES: Final = 8 * 1024
"""Maximum size of deletions in a seal, which every replica stores until the next epoch."""

_VECTOR: Final = "sealed"
_DELETES: Final = "sealed_deletes"
_RENUMBERING: Final = "sealed_ids"
_DELETES_DIGEST: Final = "sealed_deletes_digest"
_RECEIPTS: Final = "compactions"
"""Keys in the reserved root."""


class Sealed(NamedTuple):
    """State vector and deletions of the document from which a base was made."""

    vector: Mapping[int, int]
    deletes: Deletes | None
    """None: not recorded."""
    renumbering: bytes | None
    """`Renumbering.digest`; None: the base is a copy that pycrdt made."""
    deletes_digest: bytes | None = None
    """None: not recorded."""

    def is_state_of(self, crdt: Crdt) -> bool:
        """Whether a document has exactly the ids and deletions that the seal records."""
        if crdt.vector() != self.vector:
            return False
        if self.deletes_digest is not None:
            return state_vectors.deletes_digest(crdt.deletes()) == self.deletes_digest
        return self.deletes in (None, crdt.deletes())


class UpdateAfterSeal(NamedTuple):
    """An update beyond the seal."""

    update: bytes
    edit: context_pb2.Edit | None
    """None: the update contains several edits."""


class SplitDocument(NamedTuple):
    """A document, split at a seal."""

    old_state: bytes
    """The content at the seal; empty if this node does not have all of it."""
    state: bytes
    """The updates within the seal; empty if there are no others."""
    later: tuple[UpdateAfterSeal, ...]
    """The updates beyond the seal, in the order in which they were merged."""
    is_start_beyond: bool = False
    """Whether the state with which the history starts may have edits beyond the seal."""


def mark(
    crdt: Crdt,
    vector: Mapping[int, int],
    deletes: Deletes,
    renumbering: bytes | None,
    *,
    receipts: str = "",
) -> None:
    """Record the seal in a base, in place of the previous one. May raise any exception of pycrdt."""
    marks: Map[object] = crdt.doc.get(RESERVED_ROOT, type=Map)
    encoded = deletions.encode(deletes)
    for key, value in (
        (_VECTOR, state_vectors.encode(vector)),
        (_DELETES, encoded if len(encoded) <= SEALED_DELETES_BYTES else None),
        (_RENUMBERING, renumbering),
        (_DELETES_DIGEST, state_vectors.deletes_digest(deletes)),
    ):
        if value is not None:
            marks[key] = value
        elif key in marks:
            del marks[key]
    if receipts:
        marks[_RECEIPTS] = receipts


def sealed_of(base: bytes) -> Sealed:
    """Read the seal of a base. Raises CrdtError; Invalid: the base is damaged."""
    crdt = Crdt()
    crdt.apply_all((base,))
    return seal_in(crdt)


def seal_in(crdt: Crdt) -> Sealed:
    """Read the seal that a document was made from. Raises as `sealed_of`."""
    marks: Map[object] = crdt.doc.get(RESERVED_ROOT, type=Map)
    vector, deletes = (_bytes_at(marks, key) for key in (_VECTOR, _DELETES))
    return Sealed(
        {} if vector is None else state_vectors.decode(vector),
        None if deletes is None else deletions.decode(deletes),
        _bytes_at(marks, _RENUMBERING),
        _bytes_at(marks, _DELETES_DIGEST),
    )


def split_at_seal(database: DocumentDatabase, before: LoadedDocument, sealed: Sealed, node_id: str) -> SplitDocument:
    """Split a loaded document at the seal of the next epoch. Raises RowDamaged, CrdtError."""
    if sealed.is_state_of(before.crdt):
        return SplitDocument(before.crdt.encode(), b"", ())
    split = _split(database, before, sealed, None)
    if split.old_state or sealed.deletes is not None or sealed.deletes_digest is None:
        return split
    # The seal omits its deletions, and this node has others: any deletion of its own clients may be beyond it.
    return _split(database, before, sealed, node_id)


def _split(
    database: DocumentDatabase, before: LoadedDocument, sealed: Sealed, doubted_node: str | None
) -> SplitDocument:
    within = Crdt()
    later: list[UpdateAfterSeal] = []
    row = before.row
    if (found := database.state(row.life, row.base_number)) is not None:
        within.apply_all((found[1],))
    is_start_beyond = found is not None and (doubted_node is not None or not _is_inside(within, sealed))
    several = False
    for entry in database.entries(row.life, row.base_number, row.number):
        if entry.data is None:
            several = True
            continue
        edit = _edit_of(entry)
        is_doubted = edit.node_id == doubted_node and edit.clock == edit.end_clock
        if _is_within(entry.data, sealed) and not is_doubted:
            within.apply_all((entry.data,))
        else:
            later.append(UpdateAfterSeal(entry.data, None if several else edit))
        several = False
    state = within.encode()
    is_all = sealed.is_state_of(within)
    return SplitDocument(
        state if is_all else b"", state if later else b"", tuple(later), is_start_beyond and not is_all
    )


def _is_inside(crdt: Crdt, sealed: Sealed) -> bool:
    has_more_deletes = sealed.deletes is not None and deletions.subtract(crdt.deletes(), sealed.deletes)
    return state_vectors.includes(sealed.vector, crdt.vector()) and not has_more_deletes


def _edit_of(entry: Entry) -> context_pb2.Edit:
    edit = entry.to_edit()
    for field in ("number", "flags"):
        edit.ClearField(field)
    return edit


def _is_within(update: bytes, sealed: Sealed) -> bool:
    decoded = decode(update)
    ranges = {writer: some[-1][1] for writer, some in decoded.ranges.items() if some}
    if any(end > sealed.vector.get(writer, 0) for writer, end in ranges.items()):
        return False
    return bool(ranges) or sealed.deletes is None or not deletions.subtract(decoded.deletes, sealed.deletes)


def _bytes_at(marks: Map[object], key: str) -> bytes | None:
    value = marks.get(key) if key in marks else None
    return bytes(value) if isinstance(value, (bytes, bytearray)) else None
