"""Reads and writes the rows of `contexts.db`.

- The first write starts a transaction; `commit` or `roll_back` ends it.
- The checksum of a row is verified when it is read. A mismatch raises `RowDamagedError` and affects one document only.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import Struct

from tallystick.v1 import context_pb2
from tallystick_node.contexts.documents.sql_schema import FORMAT, UPGRADE, open_sql
from tallystick_node.contexts.ids import ContextId
from tallystick_node.storage.checksums import Column, row_sum
from tallystick_node.storage.sqlite import SqliteConnection, Value

LAST_NUMBER: Final = 2**32 - 1
"""Highest number in the update log of a document."""
_NUMBER_BITS: Final = 32
_LAST_INTEGER: Final = 2**63 - 1


class RowDamagedError(Exception):
    """A row does not match its checksum: the document must be fetched from another node."""


class DocumentRow(Struct):
    """A row of `documents`."""

    life: int
    id: ContextId
    number: int
    base_number: int
    """The history starts after this number. The state at it is stored, unless the document was empty then."""
    log_bytes: int
    merged_unix_ms: int
    digest: bytes | None
    """None: the document has changed since its digest was computed."""


class OverlapRow(NamedTuple):
    """A row of `overlaps`."""

    number: int
    """Number of the later edit."""
    kind: str
    first_number: int
    first_writer: int
    first_clock: int
    second_writer: int
    """0: the later edit only deletes."""
    second_clock: int


class Entry(NamedTuple):
    """A row of `updates`."""

    number: int
    edit: bytes
    """A `context_pb2.Edit` without its number."""
    data: bytes | None
    """None: the update that contains this edit is stored in a later row."""

    def to_edit(self) -> context_pb2.Edit:
        """Return the edit with its number."""
        edit = context_pb2.Edit.FromString(self.edit)
        edit.number = self.number
        return edit


def bucket_of(guid: bytes) -> int:
    """Return the bucket of a document, 0 to 4095: the first 12 bits of its guid's SHA-256."""
    return int.from_bytes(hashlib.sha256(guid).digest()[:2], "big") >> 4


def _check(stored: Column, *columns: Column) -> None:
    if row_sum(*columns) != stored:
        raise RowDamagedError


class DocumentDatabase:
    """The database of one folder. Used by one thread."""

    def __init__(self, folder: Path) -> None:
        """Open the database. Raises as `open_sql`."""
        self._sql: SqliteConnection = open_sql(folder)

    def close(self) -> None:
        """Close the database."""
        self._sql.close()

    # Transactions.

    def commit(self) -> None:
        """Commit the open transaction to disk, if there is one."""
        if self._sql.in_transaction:
            self._sql.execute("COMMIT")

    def roll_back(self) -> None:
        """Roll back the open transaction, if there is one."""
        if self._sql.in_transaction:
            self._sql.execute("ROLLBACK")

    def _write(self, statement: str, values: tuple[Value, ...]) -> None:
        if not self._sql.in_transaction:
            self._sql.execute("BEGIN IMMEDIATE")
        self._sql.execute(statement, values)

    # Documents.

    def document(self, guid: bytes) -> DocumentRow | None:
        """Return the row of a document, or None. Raises RowDamaged."""
        row = self._sql.row(
            "SELECT life, guid, epoch, bucket, number, base_number, log_bytes, merged_unix_ms, digest, sum"
            " FROM documents WHERE guid = ?",
            (guid,),
        )
        if row is None:
            return None
        _check(row[9], *row[:9])
        return DocumentRow(row[0], ContextId(row[1], row[2]), *row[4:9])

    def insert_document(self, document: ContextId, number: int) -> DocumentRow:
        """Insert an empty document whose update log starts after `number`; the guid must not be stored."""
        self._write(
            "INSERT INTO documents (guid, epoch, bucket, number, base_number, log_bytes, merged_unix_ms, sum)"
            " VALUES (?, ?, ?, ?, ?, 0, 0, 0)",
            (document.guid, document.epoch, bucket_of(document.guid), number, number),
        )
        life = self._sql.rows("SELECT last_insert_rowid()")[0][0]
        row = DocumentRow(life, document, number, number, 0, 0, None)
        self.save(row)
        return row

    def save(self, row: DocumentRow) -> None:
        """Update the row of a document."""
        columns: tuple[Value, ...] = (
            row.life, row.id.guid, row.id.epoch, bucket_of(row.id.guid), row.number, row.base_number, row.log_bytes,
            row.merged_unix_ms, row.digest,
        )  # fmt: skip
        self._write(
            "UPDATE documents SET epoch = ?, number = ?, base_number = ?, log_bytes = ?, merged_unix_ms = ?,"
            " digest = ?, sum = ? WHERE life = ?",
            (row.id.epoch, *columns[4:], row_sum(*columns), row.life),
        )

    def remains(self, guid: bytes) -> tuple[int, bytes | None] | None:
        """Return `life` and digest of a document, or None, without verifying its row."""
        row = self._sql.row("SELECT life, digest FROM documents WHERE guid = ?", (guid,))
        return None if row is None else (row[0], row[1])

    def last_number(self, guid: bytes) -> int:
        """Return the last number in a document's update log, even if its row is damaged."""
        try:
            row = self.document(guid)
        except RowDamagedError:
            row = None
        if row is not None:
            return row.number
        remains = self.remains(guid)
        span = (0, 0) if remains is None else (_place(remains[0], 0), _place(remains[0], LAST_NUMBER))
        last = self._sql.row("SELECT max(place) FROM updates WHERE place BETWEEN ? AND ?", span)
        return 0 if last is None or last[0] is None else last[0] & LAST_NUMBER

    def end(self, life: int) -> None:
        """Delete a document and everything stored for it."""
        first, last = _place(life, 0), _place(life, LAST_NUMBER)
        for table in ("updates", "states", "overlaps"):
            self._write(f"DELETE FROM {table} WHERE place BETWEEN ? AND ?", (first, last))  # noqa: S608 - names of ours
        for table in ("epochs", "carried", "documents"):
            self._write(f"DELETE FROM {table} WHERE life = ?", (life,))  # noqa: S608 - names of ours

    def each_digest(self) -> Iterator[tuple[bytes, int, bytes | None]]:
        """Yield guid, bucket and digest of all documents, without verifying their rows."""
        for row in self._sql.each("SELECT guid, bucket, digest FROM documents"):
            yield row[0], bucket_of(row[0]), row[2]

    def list_documents(self, after_guid: bytes, limit: int) -> list[ContextId]:
        """Return the documents after a guid, in order of guid."""
        rows = self._sql.rows(
            "SELECT guid, epoch FROM documents WHERE guid > ? ORDER BY guid LIMIT ?", (after_guid, limit)
        )
        return [ContextId(*row) for row in rows]

    def in_buckets(self, first: int, last: int, after_guid: bytes, limit: int) -> list[tuple[ContextId, bytes | None]]:
        """Return the documents of a range of buckets and their digests, in order of guid."""
        rows = self._sql.rows(
            "SELECT guid, epoch, digest FROM documents WHERE bucket BETWEEN ? AND ? AND guid > ? ORDER BY guid LIMIT ?",
            (first, last, after_guid, limit),
        )
        return [(ContextId(row[0], row[1]), row[2]) for row in rows]

    # The floor: update logs of new documents start after it, so that no number is used twice.

    def floor(self) -> int:
        """Return the floor. Raises RowDamaged."""
        row = self._sql.row("SELECT floor, sum FROM meta")
        if row is None:
            return 0
        _check(row[1], row[0])
        return int(row[0])

    def raise_floor(self, floor: int) -> None:
        """Raise the floor; a lower value changes nothing."""
        self._write(
            "INSERT INTO meta (id, floor, sum) VALUES (1, ?1, ?2)"
            " ON CONFLICT (id) DO UPDATE SET floor = ?1, sum = ?2 WHERE floor < ?1",
            (floor, row_sum(floor)),
        )

    # The name of the update logs.

    def log_name(self) -> tuple[bytes, bytes] | None:
        """Return the name of the update logs and the token of the last opening, or None. Raises RowDamaged."""
        row = self._sql.row("SELECT name, opening, sum FROM log")
        if row is None:
            return None
        _check(row[2], row[0], row[1])
        return row[0], row[1]

    def put_log_name(self, name: bytes, opening: bytes) -> None:
        """Store the name of the update logs and the token of this opening."""
        self._write("INSERT OR REPLACE INTO log VALUES (1, ?, ?, ?)", (name, opening, row_sum(name, opening)))

    # The update log.

    def add(self, life: int, number: int, edit: context_pb2.Edit, data: bytes | None) -> None:
        """Append an edit to the update log of a document."""
        place = _place(life, number)
        body = edit.SerializeToString()
        total = row_sum(place, edit.actor, edit.merged_unix_ms, body, data)
        self._write(
            "INSERT INTO updates VALUES (?, ?, ?, ?, ?, ?)",
            (place, edit.actor, edit.merged_unix_ms, body, data, total),
        )

    def entries(
        self, life: int, after: int, upto: int, *, actor: str = "", limit: int = -1, newest_first: bool = False
    ) -> Iterator[Entry]:
        """Yield the entries after `after`, up to and including `upto`. Raises RowDamaged."""
        select = "SELECT place, actor, merged_unix_ms, edit, data, sum FROM updates WHERE place BETWEEN ? AND ?"
        whose = " AND actor = ?" if actor else ""
        order = " ORDER BY place DESC LIMIT ?" if newest_first else " ORDER BY place LIMIT ?"
        values = (_place(life, after + 1), _place(life, upto), *((actor,) if actor else ()), limit)
        for row in self._sql.each(select + whose + order, values):
            _check(row[5], *row[:5])
            yield Entry(row[0] & LAST_NUMBER, row[3], row[4])

    def number_at(self, row: DocumentRow, time_unix_ms: int) -> int:
        """Return the number of the last edit that was merged by a time, or `base_number` if there is none."""
        low, high = row.base_number, row.number
        while low < high:
            middle = (low + high + 1) // 2
            found = self._sql.row("SELECT merged_unix_ms FROM updates WHERE place = ?", (_place(row.life, middle),))
            if found is None:
                raise RowDamagedError
            if found[0] <= time_unix_ms:
                low = middle
            else:
                high = middle - 1
        return low

    def remove_log_upto(self, life: int, upto: int) -> int:
        """Delete the update log up to and including a number; return the size of the deleted updates in bytes."""
        span = (_place(life, 0), _place(life, upto))
        total = self._sql.row("SELECT sum(length(data)) FROM updates WHERE place BETWEEN ? AND ?", span)
        self._write("DELETE FROM updates WHERE place BETWEEN ? AND ?", span)
        self._write("DELETE FROM overlaps WHERE place BETWEEN ? AND ?", span)
        return int(total[0] or 0) if total else 0

    # Overlaps.

    def add_overlap(self, life: int, turn: int, row: OverlapRow) -> None:
        """Store an overlap of an edit; `turn` counts the overlaps of that edit."""
        columns = (_place(life, row.number), turn, *row[1:])
        self._write("INSERT INTO overlaps VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", (*columns, row_sum(*columns)))

    def overlaps(self, life: int, after: int) -> Iterator[OverlapRow]:
        """Yield the overlaps of edits after a number. Raises RowDamaged."""
        for row in self._sql.each(
            "SELECT place, turn, kind, first_number, first_writer, first_clock, second_writer, second_clock, sum"
            " FROM overlaps WHERE place BETWEEN ? AND ? ORDER BY place, turn",
            (_place(life, after + 1), _place(life, LAST_NUMBER)),
        ):
            _check(row[8], *row[:8])
            yield OverlapRow(row[0] & LAST_NUMBER, *row[2:8])

    def remove_old_overlaps(self, life: int, count: int) -> None:
        """Delete all but the newest `count` overlaps, and those of the same edit as the oldest of these."""
        last = _place(life, LAST_NUMBER)
        row = self._sql.row(
            "SELECT place FROM overlaps WHERE place BETWEEN ? AND ? ORDER BY place DESC LIMIT 1 OFFSET ?",
            (_place(life, 0), last, count - 1),
        )
        if row is not None:
            self._write("DELETE FROM overlaps WHERE place BETWEEN ? AND ?", (_place(life, 0), row[0] - 1))

    # States: the content of a document at a number.

    def put_state(self, life: int, number: int, state: bytes) -> None:
        """Store the state of a document at a number."""
        place = _place(life, number)
        self._write("INSERT OR REPLACE INTO states VALUES (?, ?, ?)", (place, state, row_sum(place, state)))

    def state(self, life: int, upto: int) -> tuple[int, bytes] | None:
        """Return the newest state up to a number, and its number; None if there is none. Raises RowDamaged."""
        row = self._sql.row(
            "SELECT place, state, sum FROM states WHERE place BETWEEN ? AND ? ORDER BY place DESC LIMIT 1",
            (_place(life, 0), _place(life, upto)),
        )
        if row is None:
            return None
        _check(row[2], row[0], row[1])
        return row[0] & LAST_NUMBER, row[1]

    def state_bytes(self, life: int) -> int:
        """Return the total size of the stored states of a document."""
        row = self._sql.row(
            "SELECT sum(length(state)) FROM states WHERE place BETWEEN ? AND ?",
            (_place(life, 0), _place(life, LAST_NUMBER)),
        )
        return int(row[0] or 0) if row else 0

    def drop_states(self, life: int, after: int, before: int) -> None:
        """Delete the states between two numbers, both exclusive."""
        self._write(
            "DELETE FROM states WHERE place BETWEEN ? AND ?", (_place(life, after + 1), _place(life, before) - 1)
        )

    # The previous epoch.

    def put_epoch(self, life: int, old_state: bytes, base: bytes) -> None:
        """Store the last state of the previous epoch and the base of this one."""
        self._write(
            "INSERT OR REPLACE INTO epochs VALUES (?, ?, ?, ?)", (life, old_state, base, row_sum(life, old_state, base))
        )

    def epoch(self, life: int) -> tuple[bytes, bytes] | None:
        """Return the last state of the previous epoch and the base of this one, or None. Raises RowDamaged."""
        row = self._sql.row("SELECT life, old_state, base, sum FROM epochs WHERE life = ?", (life,))
        if row is None:
            return None
        _check(row[3], *row[:3])
        return row[1], row[2]

    def carry(self, life: int, writer: int, turn: int, old_update: bytes, new_update: bytes) -> None:
        """Store an update of the previous epoch and the update it was converted to."""
        columns = (life, writer, turn, old_update, new_update)
        self._write("INSERT INTO carried VALUES (?, ?, ?, ?, ?, ?)", (*columns, row_sum(*columns)))

    def turns(self, life: int, writer: int) -> int:
        """Return how many updates of a writer were converted from the previous epoch."""
        row = self._sql.row("SELECT max(turn) FROM carried WHERE life = ? AND writer = ?", (life, writer))
        return int(row[0] or 0) if row else 0

    def carried(self, life: int, writer: int) -> Iterator[tuple[bytes, bytes]]:
        """Yield a writer's updates of the previous epoch and the converted ones, in order. Raises RowDamaged."""
        for row in self._sql.each(
            "SELECT life, writer, turn, old_update, new_update, sum FROM carried WHERE life = ? AND writer = ?"
            " ORDER BY turn",
            (life, writer),
        ):
            _check(row[5], *row[:5])
            yield row[3], row[4]

    # Seals and late edits. They belong to a guid, and outlive its epochs.

    def put_seal(self, ended: ContextId, vector: bytes, deletes: bytes | None, kept: int) -> None:
        """Store the state vector and deletions with which an epoch ended, and keep those of the last `kept` epochs."""
        self._upgrade()
        columns = (ended.guid, ended.epoch, vector, deletes)
        self._write("INSERT OR REPLACE INTO seals VALUES (?, ?, ?, ?, ?)", (*columns, row_sum(*columns)))
        self._write("DELETE FROM seals WHERE guid = ? AND epoch <= ?", (ended.guid, ended.epoch - kept))

    def seal(self, ended: ContextId) -> tuple[bytes, bytes | None] | None:
        """Return the state vector and deletions with which an epoch ended; None if they are missing or damaged."""
        if self._sql.format < FORMAT:
            return None
        select = "SELECT guid, epoch, vector, deletes, sum FROM seals WHERE guid = ? AND epoch = ?"
        row = self._sql.row(select, (ended.guid, ended.epoch))
        return (row[2], row[3]) if row is not None and row_sum(*row[:4]) == row[4] else None

    def add_late_edits(self, guid: bytes, edits: Iterable[context_pb2.LateEdit], kept: int) -> None:
        """Store late edits of a document, and keep its newest `kept`."""
        self._upgrade()
        for edit in edits:
            body = edit.SerializeToString()
            self._write("INSERT INTO late_edits (guid, edit, sum) VALUES (?, ?, ?)", (guid, body, row_sum(guid, body)))
        select = "SELECT number FROM late_edits WHERE guid = ? ORDER BY number DESC LIMIT 1 OFFSET ?"
        if (row := self._sql.row(select, (guid, kept))) is not None:
            self.discard_late_edits(guid, row[0])

    def late_edits(self, guid: bytes, after: int, page_bytes: int) -> list[context_pb2.LateEdit]:
        """Return the late edits after a number, until they have `page_bytes`. Damaged ones have no changes."""
        found: list[context_pb2.LateEdit] = []
        select = "SELECT number, edit, sum FROM late_edits WHERE guid = ? AND number > ? ORDER BY number LIMIT 1"
        while page_bytes > 0 and self._sql.format == FORMAT:
            row = self._sql.row(select, (guid, min(found[-1].number if found else after, _LAST_INTEGER)))
            if row is None:
                break
            is_whole = row_sum(guid, row[1]) == row[2]
            found.append(context_pb2.LateEdit.FromString(row[1]) if is_whole else context_pb2.LateEdit(cause="damaged"))
            found[-1].number = row[0]
            page_bytes -= len(row[1])
        return found

    def discard_late_edits(self, guid: bytes, through: int) -> None:
        """Delete the late edits of a document up to a number."""
        if self._sql.format == FORMAT:
            self._write("DELETE FROM late_edits WHERE guid = ? AND number <= ?", (guid, min(through, _LAST_INTEGER)))

    def end_context(self, guid: bytes) -> None:
        """Delete the seals and late edits of a context that was deleted."""
        if self._sql.format == FORMAT:
            self._write("DELETE FROM seals WHERE guid = ?", (guid,))
            self._write("DELETE FROM late_edits WHERE guid = ?", (guid,))

    def _upgrade(self) -> None:
        if self._sql.format < FORMAT:
            for statement in UPGRADE:
                self._write(statement, ())


def _place(life: int, number: int) -> int:
    return life << _NUMBER_BITS | number
