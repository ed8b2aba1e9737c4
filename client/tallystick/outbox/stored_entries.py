"""The entries of an outbox and the state that they lead to, in memory and in the file.

- The file is used only on one thread (`run`), never on the event loop.
- Changes are not interrupted by a cancellation (`run_uncancelled`), so file and memory always agree.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from copy import replace
from typing import Final, NamedTuple

from tallystick import ops
from tallystick._common.cancellation import run_uncancelled
from tallystick._model.json import JSON, decode, encode
from tallystick._model.log import Mutation, Snapshot
from tallystick.errors import Overloaded, Refused, Undecided
from tallystick.history.diff import diff
from tallystick.history.diff_operations import MUTATION_OPERATIONS, noop_operation, operations
from tallystick.outbox.apply_operations import apply
from tallystick.outbox.entries import Base, Entry, Fate, Round
from tallystick.outbox.log_client import LogClient
from tallystick.outbox.storage import OutboxStorage
from tallystick.schemas.upcasters import BEFORE_SCHEMAS, UpcasterChain
from tallystick.schemas.version_cache import has_no_state, newer

KEPT_BYTES: Final = 64 * 1024
"""Size of committed entries above which the base is rewritten, unless the base is larger than they are."""

KEPT_ENTRIES: Final = 10_000
"""Maximum number of committed entries in the file, since small ones beside a large state would become many."""


class Opened(NamedTuple):
    """Content of the file besides the entries.

    Attributes:
        has_base: the file has a state of the log.
        is_offline: the agent was offline by choice.
        report: the last reconciliation, encoded.
    """

    has_base: bool
    is_offline: bool
    report: bytes


class StoredEntries:
    """The entries of an outbox, and the agent's local state.

    Attributes:
        id: identifies the file permanently.
        round: entries that build on the base in the file.
        state: the state with all entries that were not refused.
        refusals: errors of entries that were refused since the last reconciliation, by number.
        may_be_restored: entries were queued when the file was opened. If it was restored from a copy, they may be
            committed already.
    """

    def __init__(self, file: OutboxStorage) -> None:
        self.file = file
        self.id = b""
        self.round = Round(Base(0, b"{}"))
        self.state: JSON = {}
        self.refusals: dict[int, Refused] = {}
        self.may_be_restored = False
        self.is_closed = False
        self._is_migrated = False
        self._kept: dict[int, Entry] = {}  # refused entries of earlier reconciliations
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="tallystick-outbox")

    def run[T](self, work: Callable[[], T]) -> Awaitable[T]:
        """Run a function that uses the file on its thread."""
        if self.is_closed:
            raise Undecided("the outbox was closed during this call; its file has the unsent entries")
        return asyncio.get_running_loop().run_in_executor(self._thread, work)

    async def open(self, new_id: bytes) -> Opened:
        """Open the file and load the entries. A new file gets `new_id`."""
        file = self.file
        self.id = await self.run(lambda: file.open(new_id))
        has_base = await self._load()
        self.may_be_restored = bool(self.round.queued)
        return Opened(has_base, *await self.run(lambda: (file.is_offline(), file.report())))

    @property
    def branch_prefix(self) -> str:
        """How the names of the branches begin that this outbox creates."""
        return f"offline-{self.id.hex()[:8]}-"

    async def migrate(self, log: LogClient, timeout_s: float | None) -> None:
        """Migrate the entries to the schema version of this program, which may have been updated while they waited.

        Raises:
            Conflict: `STATE_VERSION`, a newer program made them.
            Invalid: an upcaster is missing.
            Unavailable, Undecided: an older client wrote the file without the version, and no node returns it.
        """
        chain = log.chain
        if chain is None or self._is_migrated:
            return
        if self.round.lacks_version:
            version = await log.version_at(self.round.seq, timeout_s)
            if version is not None:
                await run_uncancelled(self._replace(*with_version(self.round.base, list(self.round.entries), version)))
        if not self.round.lacks_version:  # else retention removed it, and a rebase refuses the entries
            base, entries = self.round.base, list(self.round.entries)
            migrated = await self.run(lambda: migrate_entries(base, entries, chain))
            if migrated is not None:
                await run_uncancelled(self._replace(*migrated))
        self._is_migrated = True

    async def _replace(self, base: Base, entries: Sequence[Entry]) -> None:
        await self.run(lambda: self.file.migrate(base, entries))
        await self._load()

    async def _load(self) -> bool:
        """Load base and entries from the file. Return False if it has no base yet."""
        file = self.file
        entries, base, after = await self.run(lambda: (file.entries(), file.base(), file.round_after()))
        self.round = Round(base or self.round.base, (entry for entry in entries if entry.number > after))
        self._kept = {entry.number: entry for entry in entries if entry.number <= after}
        if base is not None:
            self.state = self.round.state()
        return base is not None

    async def close(self) -> None:
        """Close the file, after the running changes."""
        if not self.is_closed:
            self.is_closed = True
            await asyncio.get_running_loop().run_in_executor(self._thread, self.file.close)
            self._thread.shutdown()

    @property
    def refused(self) -> tuple[Entry, ...]:
        """The refused entries."""
        return (*self._kept.values(), *(each for each in self.round.entries if each.fate is Fate.REFUSED))

    async def add(self, made: tuple[Mutation, ...], key: str, *, made_offline: bool) -> int:
        """Store mutations as an entry, and return its number."""
        before = self.state
        state = apply(before, made)
        entry = await self.run(lambda: self.file.add(made, key, made_offline=made_offline))
        self.round.put(entry)
        self.state = state if self.state is before else self.round.state()  # else an entry was refused meanwhile
        return entry.number

    async def mark_offline(self, number: int) -> None:
        """Record that an entry was made offline."""
        entry = replace(self.round.get(number), made_offline=True)
        with contextlib.suppress(Overloaded):  # disk full: the entry is stored, marked as made online
            await self.run(lambda: self.file.update(entry))
        self.round.put(entry)

    async def remove(self, numbers: Sequence[int]) -> None:
        """Remove entries."""
        await self.run(lambda: self.file.remove(numbers))
        self.round.remove(numbers)
        for number in numbers:
            self._kept.pop(number, None)
            self.refusals.pop(number, None)

    async def withdraw(self, number: int) -> None:
        """Remove an entry, since its caller gets an error.

        Raises:
            Undecided: the disk is full, so the entry stays.
        """
        try:
            await run_uncancelled(self.remove([number]))
        except Overloaded as full:
            raise Undecided(f"the entry is kept, since it cannot be removed from the file: {full.message}") from full
        finally:
            self.state = self.round.state()

    def add_refusals(self, refusals: dict[int, Refused]) -> None:
        """Update the state after entries were refused."""
        if refusals:
            self.refusals |= refusals
            self.state = self.round.state()

    def update_state(self) -> None:
        """Compute the state again, after the entries got another base."""
        self.state = self.round.state()

    async def start_empty(self) -> None:
        """Give a new file the base of an agent without a log."""
        await self.run(lambda: self.file.start_reconciliation(Base(0, b"{}", None), []))
        await self._load()

    async def restart(self, head: Snapshot, report: bytes = b"") -> None:
        """Start again from the current state of the log. Refused entries are kept."""
        base = Base(head.seq, encode(head.state), None if has_no_state(head) else head.given_version)
        refused = {entry.number: entry for entry in self.round.entries if entry.fate is Fate.REFUSED}
        gone = [entry.number for entry in self.round.entries if entry.number not in refused]
        await self.run(lambda: self.file.start_reconciliation(base, gone, report))
        self._kept |= refused
        self.round, self.state = Round(base), head.state

    async def shorten(self) -> None:
        """Rewrite the base and remove committed entries, if there are many."""
        held = self.round
        is_long = held.appended_bytes > max(KEPT_BYTES, len(held.base.state_json))
        if is_long or len(held.appended) > KEPT_ENTRIES:
            with contextlib.suppress(Overloaded):  # retried when there is space
                await run_uncancelled(self._rewrite_base())

    async def _rewrite_base(self) -> None:
        """Rewrite the base. Entries that are not committed stay, as do those that are added meanwhile."""
        held = self.round
        state = held.appended_state() if held.queued else self.state
        base = Base(held.seq, encode(state), held.version)
        gone = [entry.number for entry in held.appended]
        await self.run(lambda: self.file.start_reconciliation(base, gone, after=gone[-1]))
        held.remove(gone)
        self._kept |= {entry.number: entry for entry in held.entries if entry.number < gone[-1]}
        self.round = Round(base, (entry for entry in held.entries if entry.number > gone[-1]))


def with_version(base: Base, entries: Iterable[Entry], version: int) -> tuple[Base, list[Entry]]:
    """Return the base and the changed entries with their schema version, which was unknown."""
    if not base.is_unwritten:
        return replace(base, version=version), []
    return base, [replace(entry, mutations=tuple(_versioned(entry.mutations, version))) for entry in entries]


def _versioned(mutations: Iterable[Mutation], version: int) -> Iterator[Mutation]:
    for mutation in mutations:
        is_named = mutation.schema_version or not mutation.operations
        yield mutation if is_named else replace(mutation, schema_version=version)


def migrate_entries(base: Base, entries: Iterable[Entry], chain: UpcasterChain) -> tuple[Base, list[Entry]] | None:
    """Return the base and the changed entries in the program's schema version; None if they have it.

    The base and each entry have the schema version of the program that made them. An entry is applied in that version,
    and its effect is expressed in the new one. Ids and the number of mutations stay, since attempts with unknown
    outcome are found by them.

    Entries that do not fit the state, since they depend on a refused one, are left as they are.

    Raises:
        Conflict: `STATE_VERSION`, a newer program wrote the file.
        Invalid: an upcaster is missing.
    """
    held = [entry for entry in entries if entry.fate is not Fate.REFUSED]
    versions = {mutation.schema_version for entry in held for mutation in entry.mutations if mutation.operations}
    versions = {version or base.version or BEFORE_SCHEMAS for version in versions}
    if not base.is_unwritten:
        versions.add(base.version or BEFORE_SCHEMAS)
    if max(versions, default=0) > chain.version:
        raise newer(chain, max(versions))
    if versions <= {chain.version}:
        return None
    walk = _EntryMigrator(base, chain)
    migrated = Base(base.seq, encode(walk.migrated), None if base.is_unwritten else chain.version)
    return migrated, [replace(entry, mutations=tuple(map(walk.migrate, entry.mutations))) for entry in held]


class _EntryMigrator:
    """The state after each mutation, in its own version and in that of the program (`migrated`)."""

    def __init__(self, base: Base, chain: UpcasterChain) -> None:
        self._chain = chain
        self._state: JSON = decode(base.state_json)
        self._version = base.version or BEFORE_SCHEMAS
        self.migrated = self._state if base.is_unwritten else chain.bring(self._state, self._version)

    def migrate(self, mutation: Mutation) -> Mutation:
        """Return the mutation in the program's version."""
        if not mutation.operations:
            return mutation
        chain = self._chain
        if mutation.schema_version > self._version:
            if self._state != {} or self._version:
                self._state = chain.bring(self._state, self._version, mutation.schema_version)
            self._version = mutation.schema_version
        try:
            self._state = apply(self._state, (mutation,))
        except Refused:
            return mutation
        before, self.migrated = self.migrated, chain.bring(self._state, self._version)
        if chain.is_unchanged(self._version):
            return replace(mutation, schema_version=chain.version)
        made = operations(before, diff(before, self.migrated)) or [noop_operation(before)]
        if len(made) > MUTATION_OPERATIONS:
            made = [ops.replace(self.migrated)]
        return replace(mutation, operations=tuple(made), schema_version=chain.version)
