"""Log replication: flow control, which pysyncobj lacks, read rounds, and notices that a peer needs a snapshot."""

from __future__ import annotations

from pysyncobj.node import Node

from tallystick.peer.v1.peer_pb2 import AppendEntries, AppendReply, RaftMessage
from tallystick_node.consensus.linearizable_reads import ReadRounds
from tallystick_node.consensus.raft.membership import Membership
from tallystick_node.consensus.send_window import SendWindow


class LogReplication(Membership):
    """Controls which append_entries pysyncobj sends, and handles their answers."""

    @property
    def log_begins_at(self) -> int:
        """Index of the entry before the first that can be sent."""
        return self._raft_log.first_index

    def peer_connected(self, peer_id: str) -> None:
        """Record that messages can reach this peer."""
        peer = self._peer(peer_id)
        self._windows[peer] = SendWindow(probing=True)
        self._SyncObj__connectedNodes.add(peer)

    def peer_disconnected(self, peer_id: str) -> None:
        """Record that messages to this peer are lost."""
        self._SyncObj__connectedNodes.discard(self._peer(peer_id))

    # Flow control.

    def on_entries_sent(self, node: Node, message: RaftMessage) -> None:
        """Record a sent append_entries, and block the peer until the next step if its window is full.

        A peer that needs a snapshot is blocked too: pysyncobj would repeat that notice for as long as a heartbeat.
        """
        window = self._windows.setdefault(node, SendWindow(probing=True))
        window.last_sent_s = self._clock()
        if message.append_entries.needs_snapshot:
            self._block_peer(node)
        if message.append_entries.entries:
            window.sent(message.append_entries.entries[-1].index, message.ByteSize(), self._clock())
            if window.is_full(self._clock()):
                self._block_peer(node)

    def _block_full_windows(self) -> None:
        if self.is_leader:
            for node, window in self._windows.items():
                if window.is_full(self._clock()):
                    self._block_peer(node)
        else:
            self._windows.clear()  # messages of an earlier leadership must not block the next one

    def _block_peer(self, node: Node) -> None:
        """Mark a peer as disconnected until the step ends, so that pysyncobj stops sending to it."""
        if node in self._SyncObj__connectedNodes:
            self._SyncObj__connectedNodes.discard(node)
            self._blocked_peers.add(node)

    def _send_heartbeats_to_blocked(self) -> None:
        """Send heartbeats to blocked peers, which would start an election otherwise."""
        for node in self._blocked_peers if self.is_leader else ():
            window = self._windows[node]
            if self._clock() - window.last_sent_s >= self._tuning.heartbeat_s:
                beat = AppendEntries(
                    prev_index=self._heartbeat_index(node), slowest_index=self.slowest_index, round=self.round
                )
                window.heartbeat_sent(beat.prev_index, self._clock())
                beat.prev_term = self._raft_log.term_at(beat.prev_index)
                beat.commit_index = min(self.commit_index, beat.prev_index)
                self._outbox.messages.append((node.id, RaftMessage(term=self.term, append_entries=beat)))

    def _heartbeat_index(self, node: Node) -> int:
        """Return the last index that a peer is known to have: its newest acknowledged one, or the start of this log."""
        return max(self._SyncObj__raftMatchIndex.get(node, 0), self._raft_log[0][1])

    # Answers.

    def _update_send_window(self, peer: Node, reply: AppendReply, next_index: int, known_index: int) -> None:
        """Update the send window after an answer.

        `next_index` and `known_index` are from before pysyncobj handled the answer: the next index to send, and the
        last one that the peer was known to have.
        """
        window = self._windows.setdefault(peer, SendWindow(probing=True))
        if not reply.success and not reply.reset:
            return  # it downloads a snapshot
        if not reply.success:
            self._windows[peer] = SendWindow(probing=True, last_sent_s=window.last_sent_s)
            log_end = self._raft_log[-1][1] + 1
            self._SyncObj__raftNextIndex[peer] = min(self._SyncObj__raftNextIndex[peer], log_end)
            self._send_by(0.0)  # find the first conflicting entry without waiting
            return
        # Answers that confirm no new entry, such as those to heartbeats, do not end the probing of a peer.
        if not window.probing or reply.next_index >= next_index or reply.next_index > known_index + 1:
            window.acknowledged(reply.next_index - 1, self._clock())
        else:
            window.drop_lost(reply.next_index - 1)
        if self._SyncObj__raftNextIndex[peer] < next_index:
            # later entries were sent already: do not send them again
            self._SyncObj__raftNextIndex[peer] = next_index

    def _answer(self, peer: Node, *, next_index: int, reset: bool) -> None:
        """Refuse an append_entries that does not fit. With `reset`, the leader continues at `next_index`."""
        answer = {"type": "next_node_idx", "next_node_idx": next_index, "reset": reset, "success": False}
        self._outbox.send(peer, answer)

    def _answer_needs_snapshot(self, peer: Node, reach_index: int) -> None:
        """Handle the notice that the leader can only send entries after `reach_index`.

        If the entries up to there are committed here, the leader can continue after them; otherwise a snapshot is
        needed.
        """
        is_here = self.commit_index >= reach_index
        self.wanted_index = 0 if is_here else reach_index
        # without an answer the leader might count too few living members, and step down
        self._answer(peer, next_index=self.commit_index + 1 if is_here else 0, reset=is_here)

    def first_index_of_term(self, index: int) -> int:
        """Return the first uncommitted index with the same term as this one.

        The sender has a different term at `index`, so it can skip this whole term (Raft, end of 5.3).
        """
        if index > self._raft_log[-1][1]:
            return index
        return self._raft_log.first_index_of_term(index, self.slowest_index + 1)

    # Read rounds.

    @property
    def round(self) -> int:
        """Number of the current read round, which each append_entries carries."""
        return self._rounds_of_term().round

    def _start_round(self) -> None:
        """Start a round for waiting reads, whose append_entries confirm that this member still leads."""
        if not (self.is_leader and self._rounds_of_term().is_asked and self.has_committed_in_term):
            return
        if self._rounds_of_term().begin(self.commit_index):
            self._send_by(0.0)

    def _rounds_of_term(self) -> ReadRounds:
        if self._rounds_term != self.term:
            self._rounds, self._rounds_term = ReadRounds(), self.term
        return self._rounds
