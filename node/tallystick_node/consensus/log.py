"""The Raft log: stores entries in the journal, with the interface that pysyncobj expects.

For each append_entries, pysyncobj deletes all entries after `prevLogIdx` and adds those of the message again, so that a
short message erases acknowledged entries (fault 1 of pysyncobj). Raft deletes only from the first conflicting entry on
(figure 2, AppendEntries receiver, steps 3 and 4). Therefore a deletion is tentative here: adding an entry with the same
index and term changes nothing, one with a different term replaces the tail, and `restore_hidden_entries` restores an
untouched tail after each message. Until then pysyncobj sees the tail as deleted, and its reply and commit index end at
Raft's "index of last new entry", as they should.

The newest members entry counts, committed or not. If a conflict replaces it, the one before counts again.

Positions are pysyncobj's, where 0 is the first retained entry; indexes are Raft's. Entries are pysyncobj's tuples
(command, index, term).
"""

from __future__ import annotations

from tallystick_node.consensus.entries import decode_entry, is_members_entry, is_no_op
from tallystick_node.consensus.limits import APPLY_BATCH_BYTES, APPLY_BATCH_ENTRIES
from tallystick_node.consensus.members import Members
from tallystick_node.storage.journal.journal import HardState, Journal

LogTuple = tuple[bytes, int, int]


class CommittedEntryLostError(Exception):
    """A leader's entry conflicts with a committed one. Replacing it would lose an acknowledged write."""

    def __init__(self, index: int, term: int) -> None:
        super().__init__(f"entry {index} is committed, term {term} would replace it")
        self.index = index


class RaftLog:
    """Implements the methods of `pysyncobj.journal.Journal`, and more for `RaftCore`.

    Attributes:
        last_index: index of the last entry that is not hidden.
        members: newest members, committed or not.
        decided_members: newest committed members.
    """

    def __init__(self, journal: Journal, applied_index: int, members: Members) -> None:
        self._journal = journal
        self.last_index = 0
        self._members: list[tuple[int, Members]] = []
        """Members by the index of their entry, ascending. The first ones are applied, or from the configuration."""
        self.committed_index = 0
        """No entry up to here may be replaced. `RaftCore` raises it with the commit index."""
        self.is_unused = False
        """Whether no command was ever added: the log has only the entries with which leaders start their terms."""
        self.restart(applied_index, members)

    def restart(self, applied_index: int, members: Members) -> None:
        """Continue after the applied entries with those in the journal."""
        self.last_index = self._journal.last_index
        self.committed_index = max(1, applied_index, self._journal.base_index)
        self._members = [(applied_index, members)]
        self.members = self.decided_members = members
        self._find_members(max(applied_index + 1, self._journal.first_index))
        self.is_unused = self._journal.base_index == 0 and self._has_only_no_ops()

    def _has_only_no_ops(self) -> bool:
        first = 1
        while first <= self.last_index:
            entries = self._journal.entries(first, self.last_index + 1, APPLY_BATCH_BYTES)
            if not all(is_no_op(entry.data) for entry in entries):
                return False
            first = entries[-1].index + 1
        return True

    def _find_members(self, first: int) -> None:
        """Find members entries among those that are not applied yet."""
        while first <= self.last_index:
            entries = self._journal.entries(first, self.last_index + 1, APPLY_BATCH_BYTES)
            for entry in entries:
                self._record_members(entry.index, entry.data)
            first = entries[-1].index + 1

    def _record_members(self, index: int, data: bytes) -> None:
        """Record the members of a new entry, and discard those from entries that it replaces."""
        while len(self._members) > 1 and self._members[-1][0] >= index:
            self._members.pop()
            self.members = self._members[-1][1]
        if is_members_entry(data):
            members = decode_entry(data).members
            if members is not None and members.as_configured:
                members = self.members.numbered(members.version, members.group, members.effects_id)
            if members is not None:
                self._members.append((index, members))
                self.members = members

    # The interface of `pysyncobj.journal.Journal`.

    def __len__(self) -> int:
        return self.last_index - self.first_index + 1

    def __getitem__(self, position: int) -> LogTuple:
        # pysyncobj reads only index and term of [0] and [-1]; payloads are read through `window`
        index = self.last_index if position == -1 else self.first_index + position
        return (b"", index, self._journal.term_at(index))

    def add(self, command: bytes, index: int, term: int) -> None:
        """Add an entry after the last one. An entry that was there before is kept as it is."""
        if index != self.last_index + 1:
            raise IndexError(f"entry {index} does not follow {self.last_index}")
        if not self._is_known(index, term):
            if index <= self.committed_index and index <= self._journal.last_index:
                raise CommittedEntryLostError(index, term)
            self._journal.append(index, term, command)
            self.is_unused = self.is_unused and is_no_op(command)
            self._record_members(index, command)
        self.last_index = index

    def _is_known(self, index: int, term: int) -> bool:
        return index <= self._journal.last_index and self._journal.term_at(index) == term

    def deleteEntriesFrom(self, position: int) -> None:  # noqa: N802 (pysyncobj's name)
        """Hide the entries from this position on, until they are added again or `restore_hidden_entries` is called."""
        self.last_index = self.first_index + position - 1

    def deleteEntriesTo(self, position: int) -> None:  # noqa: N802
        """Never called: compaction is done by `Replica.compact`."""
        raise NotImplementedError("pysyncobj compacts nothing here")

    def clear(self) -> None:
        """Never called, for the same reason as `deleteEntriesTo`."""
        raise NotImplementedError("pysyncobj clears nothing here")

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802
        """Store nothing: after a restart the applied index is known to be committed."""

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        """Return the index up to which entries are known to be committed at startup."""
        return self.committed_index

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:  # noqa: N802
        """Store term and vote with the next sync, before any message that depends on them leaves."""
        self._journal.set_hard_state(term, voted_for)

    def getCurrentTerm(self) -> int:  # noqa: N802
        return self._hard_state.term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        return self._hard_state.voted_for

    def onOneSecondTimer(self) -> None:  # noqa: N802
        """Do nothing."""

    def _destroy(self) -> None:
        """Do nothing: the journal is closed by its owner."""

    # Calls of `RaftCore`.

    def restore_hidden_entries(self) -> None:
        """Restore hidden entries that no new entry replaced. Called after each message."""
        self.last_index = self._journal.last_index

    def hide_own_removal(self, node_id: str) -> None:
        """Until `restore_hidden_entries`, hide an uncommitted entry that removes or demotes this node, and all entries
        after it.

        This is for votes. The node's vote may be needed until the entry is committed (Ongaro's thesis, 4.2.2), and no
        candidate may have the entry. The node itself does not stand for election, and its copy of the log counts for no
        majority. Committed entries are safe, since any majority of the old members and any majority of the new ones
        share a node other than this one.
        """
        index, members = self._members[-1]
        is_demoted = self._members[-2:][0][1].is_voter(node_id) and not members.is_voter(node_id)
        if index > self.committed_index and (is_demoted or members.get(node_id) is None):
            self.last_index = min(self.last_index, index - 1)

    def window(self, first: int | None, count: int | None, max_bytes: int | None) -> list[LogTuple]:
        """Return entries from index `first` on, at most `count` and about `max_bytes`; none if `first` is not in the
        log.

        Without `max_bytes` pysyncobj needs only index and term, and without `count` only whether there is more than one
        entry. So payloads are read from disk only for peers.
        """
        if first is None or not self.first_index <= first <= self.last_index:
            return []
        if max_bytes is None:
            end = min(self.last_index + 1, first + min(count or 2, APPLY_BATCH_ENTRIES))
            return [(b"", index, self._journal.term_at(index)) for index in range(first, end)]
        found = self._journal.entries(first, self.last_index + 1, max_bytes)
        return [(entry.data, entry.index, entry.term) for entry in found]

    @property
    def members_index(self) -> int:
        """Index of the entry since which these nodes are the members.

        Later entries that only raise the version do not count, so that changes of members need not wait for those.
        """
        since = self._members[-1][0]
        for index, members in reversed(self._members):
            if members.all != self.members.all:
                break
            since = index
        return since

    def contains_member(self, node_id: str) -> bool:
        """Whether a node is a member by the committed members, or by an uncommitted change."""
        return any(members.get(node_id) is not None for _, members in self._members)

    def discard_replaced_members(self, commit_index: int) -> None:
        """Discard members that were replaced by newer committed ones."""
        while len(self._members) > 1 and self._members[1][0] <= commit_index:
            self._members.pop(0)
            self.decided_members = self._members[0][1]

    def term_at(self, index: int) -> int:
        """Return the term of an entry in the log."""
        return self._journal.term_at(index)

    @property
    def first_index(self) -> int:
        """Index of the first entry for pysyncobj: the last one that compaction removed, if there is one.

        pysyncobj needs its index and term to check the next entry, but never its payload: a member that lacks it gets a
        snapshot.
        """
        return max(self._journal.base_index, 1)

    def first_index_of_term(self, index: int, lowest: int) -> int:
        """Return the first index with the same term as this one that is not committed and at least `lowest`."""
        lowest = max(self.committed_index + 1, lowest)
        term = self._journal.term_at(index)
        while index > lowest and self._journal.term_at(index - 1) == term:
            index -= 1
        return index

    @property
    def _hard_state(self) -> HardState:
        return self._journal.hard_state
