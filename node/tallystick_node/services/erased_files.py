"""After an erasure, remove what is left of deleted rows from this node's files, while the node serves.

1. The journal starts a new segment.
2. The state is written into a new file, which applies the entries that came meanwhile, and then replaces the database
   and its WAL as a peer's copy would.
3. The older segments are removed, and copies of the state that were in use have ended.

Each node does this by itself when the state has more erasures than its files: the database records its own number
(`storage/state/erasures.py`), and `erased` has that of the rest. So a node finishes after any restart, and does it
again if it gets a copy from a peer that had not finished.

A delayed write of an erased agent changes nothing, but its entry brings data into the journal, so the node cleans that
again. A wrong suspicion costs only the older segments, so a write counts as late when the node can't know.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from tallystick_node.consensus.entries import decode_entry
from tallystick_node.consensus.limits import APPLY_BATCH_ENTRIES
from tallystick_node.consensus.replica import Replica
from tallystick_node.consensus.runner import Runner
from tallystick_node.core.access import Checked
from tallystick_node.core.limits import ERASED_KEYS_MS
from tallystick_node.core.state_machine import Command, Event
from tallystick_node.encoding.commands import decode_commands
from tallystick_node.feed.feed import Feed
from tallystick_node.services.applier import Outcomes, apply_journal
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFailedError, DiskFullError, StorageError
from tallystick_node.storage.files import FileSystem, RealFiles, write_whole
from tallystick_node.storage.journal.journal import Journal
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.export import ExportStoppedError
from tallystick_node.storage.state.install import EXPORT_PREFIX, INCOMING_PREFIX, NEXT_NAME, finish_install
from tallystick_node.storage.state.past_states import changed_logs
from tallystick_node.storage.state.queries import StateQueries

log = logging.getLogger(__name__)

MARK_NAME: Final = "erased"
_COPY_NAME: Final = f"{EXPORT_PREFIX}erase"
_RECEIVED: Final = (INCOMING_PREFIX, NEXT_NAME)

RETRY_S: Final = 5.0
SLOW_MEMBERS_S: Final = 5.0
"""Time for which entries are kept for members that lack them. Those then need a snapshot."""
LATE_WRITES_PAUSE_S: Final = 30.0
"""Time for which further late writes are collected, so that members that are behind can catch up from the journal."""
_POLL_S: Final = 0.1


class ErasedFiles:
    """Background task that cleans the files of a node after erasures.

    Args:
        reserve_bytes: disk space to leave free.
    """

    def __init__(
        self,
        database: Database,
        journal: Journal,
        replica: Replica[Outcomes],
        runner: Runner[Outcomes],
        feed: Feed,
        files: FileSystem,
        reserve_bytes: int,
    ) -> None:
        self._database = database
        self._journal = journal
        self._replica = replica
        self._runner = runner
        self._feed = feed
        self._files = files
        self._reserve_bytes = reserve_bytes
        self._folder = database.path.parent
        self._erasures = database.reads.erasures
        self._marked = self._cleaned = self._read_mark()
        self._cleaned_twice = 0
        """The newest erasure after which the journal was cleaned twice. Late writes no longer hold it up."""
        self._seen_count = self._erasures.count
        self._due = asyncio.Event()
        self._has_late_write = may_have_late_writes(database, journal)  # A crash may have come before the mark.
        self._failure = ""
        self._step = ""
        self._segment_for = self._segment_index = 0
        """The erasure for which the last segment was started, and the applied index then."""

    @property
    def finished(self) -> int:
        """Number of the newest erasure of which the files have nothing any more, apart from repeated late writes."""
        return min(self._erasures.rewritten, max(self._cleaned_twice, 0 if self._has_late_write else self._marked))

    @property
    def waits(self) -> str:
        """Why the last attempt failed, or else the present step; empty if there is nothing to do."""
        return self._failure or self._step

    def on_events(self, events: Sequence[Event], /) -> None:
        """If the state has a new erasure, start to clean the files, and drop what is kept in memory."""
        count = self._erasures.count
        if not events:  # A snapshot has skipped entries, and the journal may still have them.
            self._has_late_write |= may_have_late_writes(self._database, self._journal)
        if self._has_work:
            self._due.set()
        if count != self._seen_count:
            self._seen_count = count
            self._feed.drop_events()
            self._database.reads.drop_states()

    def on_no_change(self, command: Command) -> None:
        """Clean the journal again if the command is a delayed write of an erased agent."""
        if not self._has_late_write and is_late_write(self._database.reads, command):
            self._has_late_write = True
            self._due.set()

    async def run(self) -> None:
        """Clean the files whenever it is necessary, until cancelled."""
        while True:
            await self._until(lambda: self._has_work)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LATE_WRITES_PAUSE_S):
                    await self._until(lambda: self.finished < self._erasures.count)
            try:
                await self._clean(self._erasures.count)
            except (StorageError, OSError) as error:
                if isinstance(error, DatabaseDamagedError) and error.path == self._database.path:
                    raise
                if str(error) != self._failure:
                    extra = {"event": "erasure_waits", "why": str(error)}
                    log.warning("could not remove erased data from the files; retrying", extra=extra)
                self._failure = str(error)
                await asyncio.sleep(RETRY_S)

    @property
    def _has_work(self) -> bool:
        return self._has_late_write or min(self._erasures.rewritten, self._marked) < self._erasures.count

    async def _until(self, is_met: Callable[[], bool]) -> None:
        while not is_met():
            self._due.clear()
            await self._due.wait()

    async def _clean(self, number: int) -> None:
        if self._has_late_write:
            await self._mark(0)  # A restart must not forget it.
            self._has_late_write, self._segment_for = False, 0
        index = self._database.applied_index
        if max(self._marked, self._segment_for) < number:
            await self._between_cycles(self._journal.start_segment)
            self._segment_for, self._segment_index = number, index
        if self._erasures.rewritten < number:
            self._step = "it is rewriting its database"
            await self._rewrite()
        self._failure = ""
        copies = self._names(EXPORT_PREFIX, *_RECEIVED)
        if self._marked < number:
            self._step = "it is removing old segments of its journal"
            await self._remove_segments(self._segment_index)
        self._step = "a backup or a snapshot uses an older copy of its database"
        while copies := copies & self._names(EXPORT_PREFIX, *_RECEIVED):  # noqa: ASYNC110 - files have no event
            await asyncio.sleep(_POLL_S)
        await self._mark(number)
        self._cleaned_twice, self._cleaned = self._cleaned, number
        self._step = ""
        log.info("removed erased data from the files", extra={"event": "erasure_finished", "number": number})

    async def _rewrite(self) -> None:
        database, path = self._database, self._folder / _COPY_NAME
        database.commit()
        if self._files.free_bytes(self._folder) - self._reserve_bytes < database.used_bytes:
            raise DiskFullError(errno.ENOSPC, "no space for a copy of the database", str(database.path))
        database.kept_index = database.applied_index
        try:
            await asyncio.to_thread(database.rewrite, path)
            with contextlib.closing(Database.open(path, checked_bytes=0)) as copy:
                while (is_behind := self._catch_up(copy, APPLY_BATCH_ENTRIES)) or database.is_exporting:  # noqa: ASYNC110
                    await asyncio.sleep(0 if is_behind else _POLL_S)  # the replacement would stop a backup's copy
                await asyncio.to_thread(copy.checkpoint)
                await self._install(copy)
        finally:
            database.kept_index = None
            for name in self._names(_COPY_NAME):
                (self._folder / name).unlink(missing_ok=True)

    def _catch_up(self, copy: Database, most_entries: int) -> bool:
        """Apply entries that the copy lacks, and return whether it lacks more."""
        if copy.applied_index < self._journal.base_index:
            raise ExportStoppedError("a peer's copy has replaced the state")
        apply_journal(copy, self._journal, min(self._database.applied_index, copy.applied_index + most_entries))
        return copy.applied_index < self._database.applied_index

    async def _install(self, copy: Database) -> None:
        """Replace the database by the copy. As for a snapshot, an error from its renaming on stops the node."""
        database, failures = self._database, list[Exception]()

        def exchange() -> None:
            try:
                self._stage(copy)
            except (StorageError, OSError) as error:
                failures.append(error)
                database.resume()
            else:
                RealFiles().sync_folder(self._folder)
                database.adopt(lambda: _finish_install(self._folder, self._journal))

        await asyncio.to_thread(database.pause_and_wait)
        await self._between_cycles(exchange)
        if failures:
            raise failures[0]

    def _stage(self, copy: Database) -> None:
        if self._names(*_RECEIVED):
            raise ExportStoppedError("a peer's copy is about to replace the state")
        self._catch_up(copy, self._database.applied_index)
        if (copy.applied_index, copy.digest) != (self._database.applied_index, self._database.digest):
            raise StorageError(f"the copy of {self._database.path} differs from it")
        copy.close()
        if self._names(f"{_COPY_NAME}-wal"):
            raise StorageError(f"the WAL of {copy.path} could not be moved into it")
        RealFiles().replace(copy.path, self._folder / NEXT_NAME)

    async def _remove_segments(self, index: int) -> None:
        """Remove the segments that have entries up to `index`."""
        journal, clock = self._journal, asyncio.get_running_loop().time
        patient_until_s, is_done = clock() + SLOW_MEMBERS_S, False

        def compact() -> None:
            nonlocal is_done
            is_done = journal.base_index >= index and not journal.has_pending
            upto = min(self._database.durable_index, journal.last_index)
            if clock() < patient_until_s:
                upto = min(upto, self._replica.raft.slowest_index)
            if journal.base_index < index <= upto:
                journal.compact_to(upto)

        await self._between_cycles(compact)
        while not is_done:
            await asyncio.sleep(_POLL_S)
            await self._between_cycles(compact)

    async def _between_cycles(self, work: Callable[[], None]) -> None:
        def exchange() -> bool:
            work()
            return False  # the applied index stays, so the replica continues as it is

        await self._runner.replace_state(exchange)

    def _names(self, *prefixes: str) -> set[str]:
        return {name for name in RealFiles().list_names(self._folder) if name.startswith(prefixes)}

    async def _mark(self, number: int) -> None:
        await asyncio.to_thread(write_whole, self._files, self._folder / MARK_NAME, b"%d\n" % number)
        self._marked = number

    def _read_mark(self) -> int:
        try:
            return int(self._files.read(self._folder / MARK_NAME))
        except FileNotFoundError, ValueError:
            return 0


def _finish_install(folder: Path, journal: Journal) -> None:
    finish_install(folder, journal)


def is_late_write(reads: StateQueries, command: Command) -> bool:
    """Return whether a command that changed nothing names a recently erased agent, or a run that is gone."""
    write = command.command if isinstance(command, Checked) else command
    named = {getattr(write, "target", None), getattr(write, "source", None), *changed_logs(write)}
    token, since_unix_ms = getattr(write, "for_run", ""), write.time_unix_ms - ERASED_KEYS_MS
    try:
        if token and reads.workflows.run_with_token(token) is None:
            return True
        return any(reads.erasures.is_erased_since(target, since_unix_ms) for target in named if target)
    except DiskFailedError:  # The entry has been applied, so this must not look like a failure to apply it.
        return True


def may_have_late_writes(database: Database, journal: Journal) -> bool:
    """Return whether the applied entries of the journal reach back to a time at which late writes were expected."""
    erasures = database.reads.erasures
    try:
        oldest = _oldest_command(journal, database.applied_index) if erasures.count else None
        return oldest is not None and erasures.is_any_erased_since(oldest.time_unix_ms - ERASED_KEYS_MS)
    except DiskFailedError, OSError:
        return True


def _oldest_command(journal: Journal, last_index: int) -> Command | None:
    for index in range(journal.first_index, last_index + 1):
        for _, data in decode_entry(journal.entry(index).data).proposals:
            if data and (commands := decode_commands(data)):
                return commands[0]
    return None
