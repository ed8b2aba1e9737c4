"""Commit the entries of an outbox, each once, whatever interrupts it.

    append without changes, in order ── others changed the state ──> branch | rebase | refuse

- An attempt is on disk before it is sent. Before anything else, the outcome of an unfinished attempt is found out.
- The base and the entries stay in the file until all entries have an outcome, so an interrupted run can continue.
- No entry is dropped: one that cannot be committed is refused with a reason, and stays in the outbox.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from copy import replace
from functools import partial
from itertools import count
from typing import Final, Literal, NamedTuple, Protocol

from tallystick._common.cancellation import run_uncancelled
from tallystick._model.json import JSON, decode, encode
from tallystick._model.log import Mutation
from tallystick.errors import (
    Compacted,
    Conflict,
    Denied,
    NotFound,
    Overloaded,
    Reason,
    Refused,
    StaleOwner,
    Unavailable,
)
from tallystick.history.diff import diff, same
from tallystick.history.diff_operations import cost_bytes, noop_operation, operations
from tallystick.history.diff_operations import mutations as as_mutations
from tallystick.history.merge import MergeConflict, MergeResolver, Resolving, merge
from tallystick.outbox.apply_operations import apply
from tallystick.outbox.entries import (
    BATCH_BYTES,
    BATCH_ENTRIES,
    BATCH_MUTATIONS,
    Base,
    Entry,
    EntryResult,
    Fate,
    Round,
    committed_entries,
    last_attempt,
    next_batch,
)
from tallystick.outbox.log_client import LogClient
from tallystick.outbox.storage import OutboxStorage

ATTEMPTS: Final = 8
"""Maximum number of attempts to rebase an entry while other clients append. Then it is refused."""

BRANCH: Final = "branch:"
"""In the file, this and a name say to which branch a reconciliation appends."""

type OnInterference = Literal["branch", "refuse", "rebase"] | MergeResolver
"""What to do with entries that no longer fit, since other clients wrote to the log.

`"branch"` appends them to a new branch, `"refuse"` refuses them, and `"rebase"` rebases them and refuses conflicts. A
resolver rebases them and resolves conflicts: `"ours"` keeps the committed value, `"theirs"` the offline one.
"""


class RunInThread(Protocol):
    """Runs functions that use the file on its thread."""

    def __call__[T](self, work: Callable[[], T], /) -> Awaitable[T]:
        """Run a function and return its result."""


class Head(NamedTuple):
    """The end of the log, and the state there with its schema version."""

    seq: int
    state: JSON
    version: int


class Reconciler:
    """One pass over the entries of an outbox.

    Args:
        entries: the entries, which are updated here and in the file.

    Attributes:
        refusals: the errors of refused entries, by number.
        has_new_base: the entries build on another state than before.
    """

    def __init__(
        self, log: LogClient, file: OutboxStorage, run: RunInThread, entries: Round, timeout_s: float | None
    ) -> None:
        self._log, self._file, self._run = log, file, run
        self._round = entries
        self._timeout_s = timeout_s
        self._tentative = 0
        self._conflicts: dict[int, tuple[MergeConflict, ...]] = {}
        self.refusals: dict[int, Refused] = {}
        self.has_new_base = False

    @property
    def settled(self) -> tuple[EntryResult, ...]:
        """The outcomes of the entries that were made offline."""
        conflicts = self._conflicts
        return tuple(
            EntryResult(each.number, each.fate, each.seq, each.branch, each.reason, conflicts.get(each.number, ()))
            for each in self._round.entries
            if each.made_offline
        )

    @property
    def left_seq(self) -> int:
        """The end of the log when the first offline entry was made."""
        seq = self._round.base.seq
        for entry in self._round.entries:
            if entry.made_offline:
                break
            seq = max(seq, entry.seq)
        return seq

    async def append(self, is_over: Callable[[], bool] = lambda: False, *, tentative: int = 0) -> Refused | None:
        """Append the queued entries without changes. Return the refusal if other clients wrote to the log, else None.

        Args:
            is_over: returns True when no more entries should be sent.
            tentative: number of an entry that its caller removes if no node received it. Its attempt is then removed
                too.

        Raises:
            Unavailable, Undecided: not all entries were sent; call it again.
        """
        self._tentative = tentative
        if self._round.branch and self._round.queued:
            return Conflict(f"the entries before these are on the branch {self._round.branch}: call reconcile")
        return await self._append_queued(self._log, self._round.seq, Fate.APPENDED, is_over)

    async def branch(self, name: str, prefix: str) -> None:
        """Append the queued entries to a new branch, forked where they were made.

        If the branch has other entries by now, as from an earlier reconciliation at the same seq, another one is made.

        Args:
            prefix: how the names of this outbox's branches begin.
        """
        for _ in range(ATTEMPTS):
            try:
                log, seq = await self._open_branch(name, prefix)
            except (NotFound, Compacted) as gone:  # the log has no point to fork from any more
                refused: Refused | None = gone
                break
            refused = await self._append_queued(log, seq, Fate.BRANCHED, lambda: False)
            if refused is None:
                return
            taken = {each.name for each in await self._log.branches(prefix, 0, self._timeout_s)}
            name = next(new for number in count(2) if (new := f"{prefix}{self._round.seq}-{number}") not in taken)
            await self._run(partial(self._file.store_reconciliation, BRANCH + name))
        if refused is not None:
            await self.refuse(refused)

    async def rebase(self, resolve: MergeResolver | None) -> None:
        """Apply the changes of each queued entry to the current state."""
        found = await self._log.head(self._timeout_s)
        if self._round.seq:  # else the agent was new, and its state had no version
            version = self._round.version
            if version is None:
                version = await self._log.version_at(self._round.seq, self._timeout_s)
            try:
                await self._log.check_compatible(version, found, self._timeout_s)
            except Conflict as gap:
                await self.refuse(gap)
                return
        resolving = Resolving(resolve)
        state: JSON = decode(self._round.base.state_json)
        head: Head | None = Head(found.seq, found.state, found.given_version)
        singly_until = 0  # after a batch was refused, its entries go one by one
        for number in [each.number for each in self._round.entries]:
            entry = self._round.get(number)
            try:
                after = apply(state, entry.mutations)
            except Refused as misfit:  # it depends on a refused entry
                await self._refuse([entry], misfit)
                continue
            if entry.fate is Fate.QUEUED and number > singly_until:
                head, singly_until = await self._rebase_together(state, resolve, head)
            if (entry := self._round.get(number)).fate is Fate.QUEUED:
                head = await self._rebase(entry, state, after, resolving, head)
            if self._round.get(number).fate is not Fate.REFUSED:
                state = after

    async def refuse(self, why: Refused) -> None:
        """Refuse all queued entries."""
        await self._refuse(list(self._round.queued), why)

    async def record_committed(self) -> None:
        """Record entries that are in the log already, since the file was restored from a copy."""
        ids = self._queued_by_id()
        if ids and (seqs := await self._log.seqs_of(ids.keys(), self._round.seq, self._timeout_s)):
            found = [(ids[id_], at) for id_, at in seqs.items()]
            await self._record_found(self._log, self._round.seq, Fate.APPENDED, found)

    async def record_branched(self, prefix: str) -> None:
        """Record entries that are on a branch already, since the file was restored from a copy.

        Args:
            prefix: how the names of this outbox's branches begin.
        """
        for branch in await self._log.branches(prefix, self._round.seq, self._timeout_s):
            ids = self._queued_by_id()
            log = self._log.on_branch(branch.name)
            if seqs := await log.seqs_of(ids.keys(), branch.fork_seq, self._timeout_s):
                found = [(ids[id_], at + len(ids[id_].mutations) - 1) for id_, at in seqs.items()]
                await self._store_entries(
                    [done for each, seq in found for done in committed_entries([each], seq, Fate.BRANCHED, branch.name)]
                )
        if self._round.branch:
            await self.record_committed()  # entries before these may be in the log

    async def write_outcomes(self) -> None:
        """Write outcomes to the file that did not fit on the full disk before.

        Raises:
            Overloaded: the disk is still full.
        """
        unwritten = self._round.unwritten
        if unwritten:
            await self._store_entries([self._round.get(number) for number in unwritten])
            unwritten.clear()

    async def _open_branch(self, name: str, prefix: str) -> tuple[LogClient, int]:
        """Return the branch for the queued entries, and its last seq before them. It continues the earlier entries."""
        branched = [entry for entry in self._round.entries if entry.fate is Fate.BRANCHED]
        if not branched:
            return await self._log.fork(name, self._round.seq, self._timeout_s), self._round.seq
        parent, seq = self._log.on_branch(branched[-1].branch), branched[-1].seq
        if name == branched[-1].branch:
            return parent, seq
        for each in await self._log.branches(prefix, 0, self._timeout_s):
            if each.name == name and (each.parent, each.fork_seq) != (branched[-1].branch, seq):
                return parent, seq  # the file is from a copy, and its entries had gone on to another branch
        return await parent.fork(name, seq, self._timeout_s), seq

    async def _append_queued(self, log: LogClient, seq: int, fate: Fate, is_over: Callable[[], bool]) -> Refused | None:
        """Append the queued entries, as many at once as possible. A refused entry is found by halving the batch."""
        last = max((entry.number for entry in self._round.queued), default=0)
        suspects = 0  # a refused entry is among this many of the next ones
        moves = 0
        while not is_over():
            most = max(1, suspects // 2) if suspects else BATCH_ENTRIES
            batch = last_attempt(self._round.queued) or next_batch(self._round.queued, most)
            if not batch or batch[0].number > last:
                break
            was_begun = bool(batch[0].attempt)
            refused = await self._append(batch, log, seq, fate)
            if refused is None:
                seq = self._round.get(batch[-1].number).seq
                suspects = max(0, suspects - len(batch))
                continue
            if was_begun and isinstance(refused, StaleOwner):
                continue  # not committed under an earlier lease: make the attempt again under the present one
            moved_seq = 0
            if refused.reason in {Reason.SEQ_CONFLICT, Reason.KEY_REUSED} and moves < ATTEMPTS:
                moves += 1
                moved_seq = await self._find_end(log, seq, fate)
            if moved_seq:
                seq = moved_seq
            elif _is_interference(refused) if fate is Fate.APPENDED else refused.reason is Reason.SEQ_CONFLICT:
                return refused
            elif len(batch) == 1 or isinstance(refused, Compacted):
                await self._refuse(batch, refused)
                suspects = 0
            else:
                suspects = len(batch)
        return None

    async def _find_end(self, log: LogClient, seq: int, fate: Fate) -> int:
        """Return the end of the log if what follows a seq does not interfere with the queued entries, else 0.

        That are entries which were committed before the file was restored from a copy, mutations that left the state as
        it was, and those that this program wrote under its lease at other places of the state.
        """
        queued = self._queued_by_id()
        changes = await log.changes_since(seq, queued.keys(), self._timeout_s)
        if changes is None:
            return 0
        if changes.found:
            return await self._record_found(log, seq, fate, [(queued[id_], at) for id_, at in changes.found.items()])
        if not changes.changes_state:
            return changes.seq
        try:
            head = await log.head(self._timeout_s)
        except Denied:
            raise
        except Refused:  # it cannot be compared, for example since a newer program migrated it
            return 0
        made_for = self._round.state_with({Fate.APPENDED, fate})
        if same(head.state, made_for):
            return head.seq
        if fate is not Fate.APPENDED or not await log.is_own(changes, self._timeout_s):
            return 0
        if merge(made_for, head.state, self._round.state()).conflicts:
            return 0
        await self._move_base(Base(head.seq, encode(head.state), head.given_version))
        return head.seq

    def _queued_by_id(self) -> dict[bytes, Entry]:
        return {entry.mutations[0].id: entry for entry in self._round.queued if entry.mutations[0].id}

    async def _record_found(self, log: LogClient, seq: int, fate: Fate, found: Sequence[tuple[Entry, int]]) -> int:
        """Record entries that are in the log already, and return the end of those that follow each other from `seq`."""
        done = []
        for entry, at in found:
            if at == seq + 1:
                seq = at + len(entry.mutations) - 1
                branch = log.agent.branch if fate is Fate.BRANCHED else ""
                done.append(replace(entry, attempt=b"", fate=fate, seq=seq, branch=branch))
            else:
                done.append(replace(entry, attempt=b"", fate=Fate.REBASED, seq=at))
        await self._store_entries(done)
        return seq

    async def _move_base(self, base: Base) -> None:
        """Let the queued entries build on another state of the log, which has the committed ones."""
        gone = [entry.number for entry in self._round.appended]

        async def move() -> None:
            await self._run(lambda: self._file.start_reconciliation(base, gone, after=self._file.round_after()))
            self._round.move_base(base)

        await run_uncancelled(move())
        self.has_new_base = True

    async def _rebase_together(
        self, before: JSON, resolve: MergeResolver | None, head: Head | None
    ) -> tuple[Head | None, int]:
        """Rebase the first queued entries in one append, if they allow it.

        Returns:
            The new head, or None if it is unknown; and the number of the last entry that was tried, or 0.
        """
        batch, made, value = last_attempt(self._round.queued), list[Mutation](), before
        if not batch:
            head = head or await self._head()
            batch, made, value = _rebased_batch(self._round.queued, before, head, resolve)
        if len(batch) <= 1:
            return head, 0
        refused = await self._append(batch, self._log, head.seq if head else 0, Fate.REBASED, made)
        if isinstance(refused, Compacted):  # they may be in the log
            await self._refuse(batch, refused)
        last = self._round.get(batch[-1].number)
        return Head(last.seq, value, head.version) if head and made and refused is None else None, last.number

    async def _head(self) -> Head:
        found = await self._log.head(self._timeout_s)
        return Head(found.seq, found.state, found.given_version)

    async def _rebase(
        self, entry: Entry, before: JSON, after: JSON, resolving: Resolving, head: Head | None
    ) -> Head | None:
        """Append one entry, changed to fit the head, read if it is None. Return the new head, or None if unknown."""
        refused: Refused | None = None
        for _ in range(ATTEMPTS):
            head = head or await self._head()
            made: list[Mutation] = []
            value = head.state
            if not entry.attempt:  # a sent attempt is completed first, without changes
                merged = await resolving.merge(before, head.state, after)
                if merged.conflicts:
                    self._conflicts[entry.number] = merged.conflicts
                    refused = _in_conflict(merged.conflicts)
                    break
                value = merged.value
                made = rebase_mutations(entry.mutations, head, value)
            refused = await self._append([entry], self._log, head.seq, Fate.REBASED, made)
            if refused is None:
                return Head(self._round.get(entry.number).seq, value, head.version) if made else None
            was_stale = bool(entry.attempt) and refused.reason is Reason.STALE_OWNER  # made under an earlier lease
            entry = self._round.get(entry.number)
            if not was_stale and refused.reason not in {Reason.SEQ_CONFLICT, Reason.KEY_REUSED}:
                break
            head = None
        if refused is not None:
            await self._refuse([entry], refused)
        return head

    async def _append(
        self, batch: Sequence[Entry], log: LogClient, expected_seq: int, fate: Fate, made: Sequence[Mutation] = ()
    ) -> Refused | None:
        """Append entries together. Return None, or the refusal; then no attempt is left."""
        first = batch[0]
        was_begun = bool(first.attempt)
        if not was_begun:
            expected_seq = await log.migrated_end(expected_seq, self._timeout_s)
        try:
            if not was_begun:
                mutations = made or [mutation for entry in batch for mutation in entry.mutations]
                first = replace(first, attempt=log.message(mutations, first.key, expected_seq))
                await self._store_entries([first])
            seq = await log.send(first.attempt, self._timeout_s)
        except Unavailable:
            if not was_begun and self._tentative in (entry.number for entry in batch):
                await self._store_entries([replace(first, attempt=b"")])
            raise
        except Denied:  # says nothing about the entries, which stay queued until access is back
            if not was_begun:
                await self._store_entries([replace(first, attempt=b"")])
            raise
        except Refused as why:
            seq, refused = 0, why
            if "erased" in why.metadata:  # it was applied, so it must not be sent again under a new key
                refused = Compacted(why.message)
            try:
                seq = await log.find(first.attempt, self._timeout_s) if was_begun else 0
            except Compacted as gone:  # it may have been applied, so it must not be sent again
                refused = gone
            if not seq:
                await self._store_entries([replace(first, attempt=b"", key=log.runtime.new_key())])
                return refused
        done = committed_entries(batch, seq, fate, log.agent.branch if fate is Fate.BRANCHED else "")
        try:
            await self._store_entries(done)
        except Overloaded:  # disk full: the file keeps the attempt, and the next process finds it in the log
            for entry in done:
                self._round.put(entry)
            self._round.unwritten.update(entry.number for entry in done)
        return None

    async def _refuse(self, entries: Sequence[Entry], why: Refused) -> None:
        self.refusals.update((entry.number, why) for entry in entries)
        present = (self._round.get(entry.number) for entry in entries)
        await self._store_entries([replace(entry, fate=Fate.REFUSED, reason=str(why.reason)) for entry in present])

    async def _store_entries(self, entries: Sequence[Entry]) -> None:
        async def keep() -> None:
            await self._run(lambda: self._file.update(*entries))
            for entry in entries:
                self._round.put(entry)

        await run_uncancelled(keep())


def _rebased_batch(
    queued: Iterable[Entry], before: JSON, head: Head, resolve: MergeResolver | None
) -> tuple[list[Entry], list[Mutation], JSON]:
    """Return the first entries that can be rebased in one append, their new mutations, and the state after them.

    The batch ends before an entry with a conflict that no fixed rule resolves, and before one whose number of mutations
    would change, since `batches.py` finds the entries of an attempt by those numbers.
    """
    batch, mutations, size_bytes = list[Entry](), list[Mutation](), 0
    for entry in queued:
        if len(batch) == BATCH_ENTRIES or entry.attempt or (batch and entry.number != batch[-1].number + 1):
            break
        try:
            after = apply(before, entry.mutations)
            merged = merge(before, head.state, after, resolve=None if callable(resolve) else resolve)
            made = [] if merged.conflicts else rebase_mutations(entry.mutations, head, merged.value)
        except Refused:
            break
        size_bytes += sum(cost_bytes(each.operations) + len(each.payload_json) for each in made)
        is_full = len(mutations) + len(made) > BATCH_MUTATIONS or size_bytes > BATCH_BYTES
        if is_full or len(made) != len(entry.mutations) or not made[0].id:
            break
        batch.append(entry)
        mutations += made
        before, head = after, head._replace(state=merged.value)
    return batch, mutations, head.state


def rebase_mutations(made: Sequence[Mutation], head: Head, after: JSON) -> list[Mutation]:
    """Return mutations that turn the state at the head into another, followed by the custom events of the given ones.

    The first has the id of the first given one, by which the append is found in the log.
    """
    first = made[0]
    version = max((each.schema_version for each in made if each.operations), default=0)
    changes = as_mutations(operations(head.state, diff(head.state, after)), cause=first.cause)
    events = [mutation for mutation in made if not mutation.operations]
    if not changes and not events:
        changes = [replace(first, operations=(noop_operation(head.state),))]
    changes = [replace(each, schema_version=version if version > head.version else 0) for each in changes]
    result = changes + events
    result[0] = replace(result[0], id=first.id, trace_id=first.trace_id)
    return result


def _is_interference(refused: Refused) -> bool:
    """Return whether others wrote to the log, not whether an entry has an older schema version than the state."""
    return isinstance(refused, Conflict | StaleOwner) and refused.reason is not Reason.STATE_VERSION


def _in_conflict(conflicts: Sequence[MergeConflict]) -> Conflict:
    return Conflict(f"{len(conflicts)} places were also changed by other clients", reason=Reason.MERGE_CONFLICT)
