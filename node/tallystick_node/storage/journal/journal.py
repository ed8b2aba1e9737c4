"""The Raft log and the node's term and vote, stored in segment files.

- All methods run on the event loop, except `write_flush`, which runs on a worker thread and changes nothing that the
  other methods change. There is one flush at a time.
- An entry can be read once it is appended. It is durable after `finish_flush` of the flush that wrote it.
- Memory has 24 bytes for each entry, the data of unwritten entries, and up to `cache_bytes` of recently written ones.
- After `JournalFailedError` every method fails: the journal must be opened again to find out what the disk has.

    journal.append(...); journal.set_hard_state(...)
    flush = journal.take_flush()                       # event loop
    await in_thread(journal.write_flush, flush)        # worker thread
    journal.finish_flush(flush)                        # event loop: raises `durable_index`; repeat while `has_pending`
"""

from __future__ import annotations

from collections import deque
from pathlib import Path
from typing import Final

from msgspec import Struct

from tallystick_node.storage.encryption.data_keys import DataKey, DataKeys
from tallystick_node.storage.errors import JournalDamagedError, JournalFailedError
from tallystick_node.storage.files import FileSystem
from tallystick_node.storage.journal.entry_index import EntryIndex
from tallystick_node.storage.journal.records import (
    HEADER,
    MAX_DATA_BYTES,
    BadRecordError,
    BaseRecord,
    Entry,
    HardState,
    Record,
    ResetRecord,
    decode,
    decode_header,
)
from tallystick_node.storage.journal.recovery import RecoveredJournal, recover_journal
from tallystick_node.storage.journal.segment import ActiveSegment, SegmentInfo

__all__ = ["Entry", "Flush", "HardState", "Journal"]

SEGMENT_BYTES: Final = 16 * 1024 * 1024
CACHE_BYTES: Final = 8 * 1024 * 1024
MAX_FLUSH_BYTES: Final = 64 * 1024 * 1024
"""Maximum size of a flush, unless it is a single entry. With `segment_bytes` it limits the size of a segment."""
_ENTRY_OVERHEAD_BYTES: Final = 200
"""Approximate memory of an entry in addition to its data."""


class Journal:
    """A Raft log and hard state on disk. Use `open` to create one.

    Attributes:
        hard_state: the newest term and vote; `HardState(0, None)` in a new journal.
        base_index: index of the entry before the oldest stored one. Its term is still known.
        last_index: index of the newest entry, or `base_index` if there is none.
        durable_index: all entries up to this index are synced.
        torn_bytes_cut: size of the incomplete write that `open` removed.
    """

    def __init__(self, files: FileSystem, replayed: RecoveredJournal, writer: _JournalWriter, cache_bytes: int) -> None:
        self._files = files
        self._writer = writer
        self._index = replayed.index
        self._segments: dict[int, SegmentInfo] = {segment.sequence: segment for segment in replayed.segments}
        self.hard_state: HardState = replayed.hard_state
        self.base_index: int = replayed.index.base_index
        self.last_index: int = replayed.index.last_index
        self.durable_index: int = replayed.index.last_index
        self.torn_bytes_cut: int = replayed.torn_bytes_cut
        self._hard_state_pending = False
        self._segment_requested = False
        self._restart: ResetRecord | None = None  # None once it is on disk
        self._pending: dict[int, Entry] = {}  # entries not known to be written, by ascending index
        self._pending_bytes = 0
        self._cache: dict[int, Entry] = {}  # written entries, by ascending index
        self._cache_used = 0
        self._cache_bytes = cache_bytes
        self._in_flight: Flush | None = None
        self._in_flight_count = 0  # the first entries of `_pending` that are in flight and not replaced
        self._written: _Written | None = None
        self._broken: str | None = None

    @classmethod
    def open(
        cls,
        files: FileSystem,
        folder: Path,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        cache_bytes: int = CACHE_BYTES,
        data_keys: DataKeys | None = None,
    ) -> Journal:
        """Open the journal of a folder, or create one. Removes an incomplete write at its end and syncs the rest.

        With `data_keys`, new entries are encrypted with the newest one. Existing segments stay as they are.

        Raises:
            KeysError: a segment is encrypted with none of `data_keys`. No file has changed.
            JournalDamagedError: the journal is damaged; names file and offset.
            UnknownFormatError: a newer version wrote it.
            DiskFullError, JournalFailedError, OSError: the disk refuses an operation.
        """
        replayed, active = recover_journal(files, folder, data_keys)
        writer = _JournalWriter(files, folder, active, segment_bytes, None if data_keys is None else data_keys.newest)
        for path in replayed.void:
            writer.schedule_removal(path)
        return cls(files, replayed, writer, cache_bytes)

    @property
    def first_index(self) -> int:
        """Index of the oldest stored entry, or `last_index + 1` if there is none."""
        return self._index.base_index + 1

    @property
    def base_term(self) -> int:
        """Term of the entry at `base_index`."""
        return self._index.base_term

    @property
    def has_pending(self) -> bool:
        """Whether there is anything to write that is not in the current flush."""
        if (
            self._hard_state_pending
            or self._segment_requested
            or self._writer.scheduled_removals
            or len(self._pending) > self._in_flight_count
        ):
            return True
        in_flight = self._in_flight.restart if self._in_flight is not None else None
        return self._restart is not in_flight and self._restart is not None

    @property
    def pending_bytes(self) -> int:
        """Size of the data not known to be on disk, in bytes. Only the caller limits it."""
        return self._pending_bytes

    @property
    def size_bytes(self) -> int:
        """Size of all segments on disk."""
        return sum(segment.size_bytes for segment in self._segments.values())

    def append(self, index: int, term: int, data: bytes) -> None:
        """Append an entry. If `index` exists already, the entry replaces it and all after it.

        Raises:
            IndexError: it would leave a gap, or replace a compacted entry.
            ValueError: the data is larger than 256 MiB.
            JournalFailedError: the journal can no longer be used.
        """
        self._check()
        if len(data) > MAX_DATA_BYTES:
            raise ValueError(f"entry {index} has {len(data)} bytes; the maximum is {MAX_DATA_BYTES}")
        last_index = self.last_index
        self._index.put(index, term)
        self.last_index = index
        if index <= last_index:
            self._discard_from(index, last_index)
        self._pending[index] = Entry(index, term, data)
        self._pending_bytes += len(data)

    def set_hard_state(self, term: int, voted_for: str | None) -> None:
        """Set term and vote. They are durable after the next flush."""
        self._check()
        self.hard_state = HardState(term, voted_for)
        self._hard_state_pending = True

    def restart_at(self, index: int, term: int) -> None:
        """Remove all entries and continue after (index, term), up to which a copy of the state machine was installed.

        Term and vote stay. The next flush replaces the journal atomically: after a crash the disk has the old journal
        or the new one. Until that flush is finished, `durable_index` is below `index` and `compact_to` does nothing.
        The flush after it removes the older segments.

        Raises:
            JournalFailedError: the journal can no longer be used.
        """
        self._check()
        self._pending.clear()
        self._cache.clear()
        self._pending_bytes = self._cache_used = self._in_flight_count = 0
        self._index = EntryIndex(index, term)
        self.base_index = self.last_index = index
        self._restart = ResetRecord(index, term)
        self.durable_index = min(self.durable_index, index - 1)

    def start_segment(self) -> None:
        """Let the next flush start a new segment, even without entries, so that `compact_to` can remove the others.

        The new segment has the entries that no flush has taken yet. A crash before that flush loses the request.
        """
        self._check()
        self._segment_requested = True

    def term_at(self, index: int) -> int:
        """Return the term of an entry from `base_index` to `last_index`. Raises IndexError for others."""
        self._check()
        return self._index.term_at(index)

    def entry(self, index: int) -> Entry:
        """Return the entry at `index`, from memory or from the disk.

        Raises:
            IndexError: the journal does not have it.
            JournalDamagedError: the entry on disk is damaged.
            OSError: the disk cannot be read.
        """
        self._check()
        held = self._pending.get(index) or self._cache.get(index)
        if held is not None:
            return held
        place = self._index.location_of(index)
        if place is None:
            raise RuntimeError(f"entry {index} is neither in memory nor on disk")
        entry = self._read(self._segments[place[0]], place[1])
        if entry.index != index or entry.term != self._index.term_at(index):
            raise JournalDamagedError(self._segments[place[0]].path, place[1], f"entry {index} should be here")
        return entry

    def entries(self, low: int, high_exclusive: int, max_bytes: int) -> list[Entry]:
        """Return the entries from `low` up to `high_exclusive`, limited to `max_bytes` of data but at least one.

        Raises as `entry` does; IndexError if `low` is compacted.
        """
        self._check()
        if low <= self.base_index:
            raise IndexError(f"entry {low} does not exist: the journal starts at {self.first_index}")
        found: list[Entry] = []
        size_bytes = 0
        for index in range(low, min(high_exclusive, self.last_index + 1)):
            entry = self.entry(index)
            size_bytes += len(entry.data)
            if found and size_bytes > max_bytes:
                break
            found.append(entry)
        return found

    def take_flush(self) -> Flush | None:
        """Return what has to be written, at most about 64 MiB, or None if there is nothing.

        The caller must call `write_flush` and `finish_flush` with it before taking the next one.

        Raises:
            RuntimeError: another flush is not finished.
            JournalFailedError: the journal can no longer be used.
        """
        self._check()
        if self._in_flight is not None:
            raise RuntimeError("a flush is in flight")
        if not self.has_pending:
            return None
        entries = self._entries_to_flush()
        before = entries[0].index - 1 if entries else self.last_index
        self._in_flight = Flush(
            entries=entries,
            hard_state=self.hard_state,
            hard_state_changed=self._hard_state_pending,
            term_before=self._index.term_at(before) if entries else 0,
            restart=self._restart,
            new_segment=BaseRecord(before, self._index.term_at(before)) if self._segment_requested else None,
        )
        self._in_flight_count = len(entries)
        self._hard_state_pending = self._segment_requested = False
        return self._in_flight

    def write_flush(self, flush: Flush) -> None:
        """Write and sync a flush. This is the only method for a worker thread.

        Raises:
            DiskFullError: nothing was written; call again with the same flush once there is free space.
            JournalFailedError: the content of the disk is unknown. The journal can no longer be used.
        """
        self._check()
        if flush is not self._in_flight or self._written is not None:
            raise RuntimeError("not the flush in flight, or written already")
        try:
            self._written = self._writer.write(flush)
        except JournalFailedError as error:
            self._broken = str(error)
            raise

    def finish_flush(self, flush: Flush) -> None:
        """Record what `write_flush` wrote, and raise `durable_index` up to the first entry replaced in the meantime."""
        self._check()
        written = self._written
        if flush is not self._in_flight or written is None:
            raise RuntimeError("not the flush in flight, or not written yet")
        self._segments[written.segment.sequence] = written.segment
        if flush.restart is not None:
            self._finish_restart(flush.restart, written)
        for entry, offset in zip(flush.entries, written.offsets, strict=True):
            if self._pending.get(entry.index) is not entry:
                break  # this entry and all after it were replaced
            del self._pending[entry.index]
            self._pending_bytes -= len(entry.data)
            self._index.place(entry.index, written.segment.sequence, offset)
            self.durable_index = entry.index
            self._cache_put(entry)
        self._in_flight, self._in_flight_count, self._written = None, 0, None

    def compact_to(self, index: int) -> None:
        """Remove the segments that have no entry after `index`, except the one being written.

        Their entries are removed at once, the files by the next `write_flush` before it writes, even one that is
        retried after a full disk. Entries after `durable_index` are not removed.

        Raises:
            IndexError: `index` is after the last entry.
            JournalFailedError: the journal can no longer be used.
        """
        self._check()
        if index > self.last_index:
            raise IndexError(f"entry {index} does not exist: the journal ends at {self.last_index}")
        if self._restart is not None:
            return  # the disk still has the segments of the old journal
        index = min(index, self.durable_index)  # entries replaced only in memory are still needed on disk
        live = list(self._segments.values())
        while len(live) > 1 and min(segment.base_index for segment in live[1:]) <= index:
            # A newer segment replaces all entries after its base, so this segment has none after `index`.
            gone = live.pop(0)
            del self._segments[gone.sequence]
            self._writer.schedule_removal(gone.path)
        base_index = live[0].base_index
        while self._cache and (oldest := next(iter(self._cache))) <= base_index:
            self._cache_drop(oldest)
        if base_index > self.base_index:
            self._index.drop_through(base_index)
            self.base_index = base_index

    def close(self) -> None:
        """Close the files without writing pending data. No flush may be running."""
        self._broken = self._broken or "it is closed"
        self._writer.close()

    def _check(self) -> None:
        if self._broken is not None:
            raise JournalFailedError(f"the journal cannot be used any more: {self._broken}")

    def _discard_from(self, index: int, last_index: int) -> None:
        """Remove the data of the entries `index` to `last_index`, which were replaced."""
        self.durable_index = min(self.durable_index, index - 1)
        for replaced in range(index, last_index + 1):
            pending = self._pending.pop(replaced, None)
            if pending is not None:
                self._pending_bytes -= len(pending.data)
            self._cache_drop(replaced)
        self._in_flight_count = min(self._in_flight_count, len(self._pending))

    def _finish_restart(self, restart: ResetRecord, written: _Written) -> None:
        """Remove all other segments, which the one just written replaces, even if another restart is pending."""
        for sequence in [sequence for sequence in self._segments if sequence != written.segment.sequence]:
            self._writer.schedule_removal(self._segments.pop(sequence).path)
        if self._restart is restart:
            self._restart = None
            self.durable_index = restart.index

    def _entries_to_flush(self) -> tuple[Entry, ...]:
        taken: list[Entry] = []
        size_bytes = 0
        for entry in self._pending.values():
            size_bytes += len(entry.data) + _ENTRY_OVERHEAD_BYTES
            if taken and size_bytes > MAX_FLUSH_BYTES:
                break
            taken.append(entry)
        return tuple(taken)

    def _cache_put(self, entry: Entry) -> None:
        self._cache[entry.index] = entry
        self._cache_used += len(entry.data) + _ENTRY_OVERHEAD_BYTES
        while self._cache_used > self._cache_bytes:
            self._cache_drop(next(iter(self._cache)))

    def _cache_drop(self, index: int) -> None:
        entry = self._cache.pop(index, None)
        if entry is not None:
            self._cache_used -= len(entry.data) + _ENTRY_OVERHEAD_BYTES

    def _read(self, segment: SegmentInfo, offset: int) -> Entry:
        head = self._files.read_at(segment.path, offset, HEADER.size)
        header = decode_header(head, 0, key=segment.key, offset=offset)
        if header is None:
            raise JournalDamagedError(segment.path, offset, "its header is incomplete or damaged")
        data = self._files.read_at(segment.path, offset, header.size_bytes)
        try:
            _, record = decode(data, 0, key=segment.key, offset=offset, cipher=segment.cipher)
        except BadRecordError as bad:
            raise JournalDamagedError(segment.path, offset, str(bad)) from bad
        if not isinstance(record, Entry):
            raise JournalDamagedError(segment.path, offset, "an entry is missing here")
        return record


class Flush(Struct, frozen=True):
    """Data to write, without gaps between the entries."""

    entries: tuple[Entry, ...]
    hard_state: HardState
    hard_state_changed: bool
    term_before: int
    """Term of the entry before the first of `entries`."""
    restart: ResetRecord | None = None
    """Set if the journal is reset; `entries` follow it."""
    new_segment: BaseRecord | None = None
    """Set if a new segment was requested; `entries` follow it."""


class _Written(Struct, frozen=True):
    """The segment that a flush was written to, and the offset of each entry."""

    segment: SegmentInfo
    offsets: tuple[int, ...]


class _JournalWriter:
    """Writes flushes, and creates and removes segments.

    It works on the worker thread; the event loop calls `schedule_removal`, and looks at `scheduled_removals`.
    """

    def __init__(
        self, files: FileSystem, folder: Path, active: ActiveSegment, segment_bytes: int, data_key: DataKey | None
    ) -> None:
        self._files = files
        self._folder = folder
        self._active = active
        self._segment_bytes = segment_bytes
        self._data_key = data_key
        cipher = active.info.cipher
        self._has_other_key = data_key is not None and (cipher is None or cipher.data_key_id != data_key.stored.key_id)
        self._begun_for: Flush | None = None  # the flush that began the active segment
        self.scheduled_removals: deque[Path] = deque()  # one thread appends, the other removes: safe with a deque

    def schedule_removal(self, path: Path) -> None:
        """Let the next `write` remove a segment. Call it for the oldest segment first, on any thread."""
        self.scheduled_removals.append(path)

    def write(self, flush: Flush) -> _Written:
        """Write a flush to one segment, and sync it.

        Raises:
            DiskFullError: nothing was written; the same flush can be tried again.
            JournalFailedError: the journal can no longer be used.
        """
        self._remove_scheduled()
        # The hard state comes first, so that no entry has a higher term than the hard state before it.
        records: list[Record] = [flush.hard_state] if flush.hard_state_changed else []
        if flush is self._begun_for:  # retry after a full disk: its new segment exists already
            records = []
        elif (base := flush.restart or flush.new_segment) is not None:
            self._start_segment(base, flush)
            records = []
        elif flush.entries and self._needs_segment(flush.entries[0].index):
            self._start_segment(BaseRecord(flush.entries[0].index - 1, flush.term_before), flush)
            records = []
        skip = len(records)
        records.extend(flush.entries)
        offsets = self._active.append(records) if records else []
        return _Written(self._active.info, tuple(offsets[skip:]))

    def close(self) -> None:
        """Close the file."""
        self._active.close()

    def _needs_segment(self, index: int) -> bool:
        """Return whether the active segment is full, begins after this index, or lacks the newest data key."""
        active = self._active.info
        return active.size_bytes >= self._segment_bytes or index <= active.base_index or self._has_other_key

    def _start_segment(self, base: BaseRecord | ResetRecord, flush: Flush) -> None:
        sequence = self._active.info.sequence + 1
        new = ActiveSegment.create(self._files, self._folder, sequence, base, flush.hard_state, self._data_key)
        self._active.close()
        self._active = new
        self._has_other_key = False
        self._begun_for = flush

    def _remove_scheduled(self) -> None:
        """Remove segments oldest first, and sync each removal, so that the rest is always a valid journal."""
        while self.scheduled_removals:
            path = self.scheduled_removals[0]
            try:
                self._files.remove(path)
                self._files.sync_folder(self._folder)
            except OSError as error:
                raise JournalFailedError(f"removing {path} failed: {error}") from error
            self.scheduled_removals.popleft()
