"""Write flushes to the journal, on a worker thread.

`schedule_removal` and `has_scheduled_removals` are called on the event loop.

- A flush is written to one segment, with the hard state before the entries, so no entry has a higher term than the hard
  state before it.
- A new segment starts if the active one is full, if the entries start at or before its base, for a reset, or on
  request. Entries are written only with the newest data key, so one also starts if the active one has another or none.
- Segments are removed oldest first, each removal synced before the next, so the remaining ones are always a valid
  journal.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from pathlib import Path

from tallystick_node.storage.encryption.data_keys import DataKey
from tallystick_node.storage.errors import JournalFailedError
from tallystick_node.storage.files import FileSystem
from tallystick_node.storage.journal.records import BaseRecord, Entry, HardState, Record, ResetRecord
from tallystick_node.storage.journal.segment import ActiveSegment, SegmentInfo


@dataclass(frozen=True, slots=True)
class Flush:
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


@dataclass(frozen=True, slots=True)
class Written:
    """The segment that a flush was written to, and the offset of each entry."""

    segment: SegmentInfo
    offsets: tuple[int, ...]


class JournalWriter:
    """Writes flushes, and creates and removes segments."""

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
        self._scheduled_removals: deque[Path] = deque()  # one thread appends, the other removes: safe with a deque

    @property
    def has_scheduled_removals(self) -> bool:
        """Whether there are segments to remove."""
        return bool(self._scheduled_removals)

    def schedule_removal(self, path: Path) -> None:
        """Let the next `write` remove a segment. Call it for the oldest segment first, on any thread."""
        self._scheduled_removals.append(path)

    def write(self, flush: Flush) -> Written:
        """Write and sync a flush.

        Raises:
            DiskFullError: nothing was written; the same flush can be tried again.
            JournalFailedError: the journal can no longer be used.
        """
        self._remove_scheduled()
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
        return Written(self._active.info, tuple(offsets[skip:]))

    def close(self) -> None:
        """Close the file."""
        self._active.close()

    def _needs_segment(self, index: int) -> bool:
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
        while self._scheduled_removals:
            path = self._scheduled_removals[0]
            try:
                self._files.remove(path)
                self._files.sync_folder(self._folder)
            except OSError as error:
                raise JournalFailedError(f"removing {path} failed: {error}") from error
            self._scheduled_removals.popleft()
