"""Make pysyncobj 0.3.17 use the node's clock, randomness, log and messages, and never sockets, files or pickle.

Importing this module patches pysyncobj for the entire process, since it has no other way to replace these parts. The
rules that pysyncobj lacks or gets wrong are in `raft.py`. Only these two modules use its private names.
"""

from __future__ import annotations

import _socket
import contextlib
import logging
import queue
import random
import socket
from collections.abc import Callable
from typing import Any, Final, NoReturn, Self

import pysyncobj.pickle as engine_pickle
import pysyncobj.syncobj as engine
from pysyncobj.config import SyncObjConf
from pysyncobj.node import Node
from pysyncobj.version import VERSION

from tallystick._generated.peer_pb2 import AppendEntries, RaftMessage, VoteReply, VoteRequest
from tallystick_node.consensus.log import RaftLog
from tallystick_node.consensus.tuning import Tuning

PINNED_VERSION: Final = "0.3.17"
if VERSION != PINNED_VERSION:
    raise ImportError(
        f"pysyncobj {PINNED_VERSION} is required, but {VERSION} is installed: this version of "
        "Tallystick depends on its internals"
    )

# pysyncobj replaces this function on every system by one that works only on Windows, which breaks other libraries.
socket.inet_ntop = _socket.inet_ntop

LEADER: Final = engine._RAFT_STATE.LEADER  # noqa: SLF001
CANDIDATE: Final = engine._RAFT_STATE.CANDIDATE  # noqa: SLF001
FOLLOWER: Final = engine._RAFT_STATE.FOLLOWER  # noqa: SLF001


Message = dict[str, Any]
"""A message of pysyncobj. Values are ints, bools, strings and lists of (command, index, term)."""


class PatchedSyncObj(engine.SyncObj):  # type: ignore[misc]
    """pysyncobj without I/O. It applies no entries, and only reports their indexes.

    Args:
        durable_index: returns the last index of the log that is synced.
        send: gets each message of pysyncobj, with its receiver.

    Attributes:
        term: current term.
        is_leader: whether this member leads, as far as it knows.
        role_changes: number of changes of the term or the role so far.
    """

    _SyncObj__otherNodes: set[Peer]
    _SyncObj__readonlyNodes: set[Peer]
    _SyncObj__raftElectionDeadline: float
    _SyncObj__raftLeader: Peer | None
    _SyncObj__raftNextIndex: dict[Node, int]
    _SyncObj__lastResponseTime: dict[Node, float]
    _SyncObj__newAppendEntriesTime: float
    _SyncObj__transferInProgress: bool
    _SyncObj__noopIDx: int
    _SyncObj__raftLastApplied: int
    _SyncObj__raftCommitIndex: int

    def __init__(
        self,
        node_id: str,
        raft_log: RaftLog,
        durable_index: Callable[[], int],
        send: Callable[[Peer, Message], None],
        *,
        tuning: Tuning,
        clock: Callable[[], float],
        rng: random.Random,
    ) -> None:
        self._clock = clock
        self._rng = rng
        self._raft_log = raft_log
        self.committed: list[int] = []
        """Indexes of newly committed entries, in order, until the replica takes them."""
        self.refused = 0
        """Number of proposals that did not get into the log, until the replica resets it."""
        self.term = self.role_changes = 0
        self.is_leader = False
        self._bind()
        engine.createJournal = lambda _file: raft_log
        super().__init__(Peer(node_id), [], self._conf(tuning), transport=_Transport(send))
        self.term = self._SyncObj__raftCurrentTerm
        self._SyncObj__raftLastApplied = raft_log.committed_index
        self._SyncObj__raftMatchIndex = DurableMatchIndex(durable_index)
        self._SyncObj__serializer = _NoSerializer()
        raft_log.restore_hidden_entries()

    @property
    def is_candidate(self) -> bool:
        """Whether this member is standing for election."""
        return bool(self._SyncObj__raftState == CANDIDATE)

    @property
    def leader_id(self) -> str | None:
        """Id of the leader, or None if unknown."""
        leader = self._SyncObj__raftLeader
        return None if leader is None else leader.node_id

    def _conf(self, tuning: Tuning) -> SyncObjConf:
        return SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=False,  # a commit would wait for the next heartbeat (fault 11 of pysyncobj)
            appendEntriesPeriod=tuning.heartbeat_s,
            appendEntriesBatchSizeBytes=tuning.append_batch_bytes,
            raftMinTimeout=tuning.election_min_s,
            raftMaxTimeout=tuning.election_max_s,
            leaderFallbackTimeout=tuning.election_max_s,
            connectionTimeout=max(3.5, tuning.election_max_s),
            commandsQueueSize=16,
            commandsWaitLeader=False,
            dynamicMembershipChange=False,
            useFork=False,
            onStateChanged=self._on_role_changed,
        )

    def _bind(self) -> None:
        """Set pysyncobj's clock and randomness, which are global, before each call: a simulation has many members."""
        engine.monotonicTime = self._clock
        engine.random = self._rng

    def _drop_late_command(self) -> None:
        """Discard a command left in pysyncobj's queue by a tick that lasted too long: it could be proposed twice."""
        with contextlib.suppress(queue.Empty):
            self._SyncObj__commandsQueue.get_nowait()

    def _on_role_changed(self, _before: int, role: int) -> None:
        self.is_leader = role == LEADER
        self.role_changes += 1

    # Overrides of pysyncobj's methods.

    def _SyncObj__setCurrentTerm(self, term: int, voted_for: str | None) -> None:  # noqa: N802
        super()._SyncObj__setCurrentTerm(term, voted_for)
        self.term = term
        self.role_changes += 1

    def _SyncObj__doApplyCommand(self, _command: bytes) -> None:  # noqa: N802
        self.committed.append(self._SyncObj__raftLastApplied + 1)

    def _SyncObj__getCurrentLogIndex(self) -> int:  # noqa: N802
        return self._raft_log.last_index

    def _SyncObj__getEntries(  # noqa: N802
        self, first: int | None, count: int | None = None, max_bytes: int | None = None
    ) -> list[tuple[bytes, int, int]]:
        return self._raft_log.window(first, count, max_bytes)

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        """Do nothing: compaction is done by `Replica.compact`."""

    def _SyncObj__parseChangeClusterRequest(self, _command: bytes) -> Any:  # noqa: N802
        return None


class Peer(int, Node):  # type: ignore[misc]
    """A node, which is hashed and compared as the number that its id spells.

    That hash is the same in every process, so sets of nodes have a reproducible order. It also needs no Python code,
    and pysyncobj looks a node up dozens of times for each entry.
    """

    def __new__(cls, node_id: str) -> Self:
        return super().__new__(cls, int.from_bytes(node_id.encode() + b"\x01"))

    def __init__(self, node_id: str) -> None:
        Node.__init__(self, node_id)
        self.node_id = node_id


class DurableMatchIndex(dict[Node, int]):
    """Last index on each follower's disk, limited to the last index on this leader's disk.

    pysyncobj counts the leader for every entry that it has written, synced or not. With the limit, no entry that is not
    synced here is committed (fault 3 of pysyncobj). Within a term the values never decrease.
    """

    def __init__(self, durable_index: Callable[[], int]) -> None:
        super().__init__()
        self._durable_index = durable_index

    def __getitem__(self, node: Node) -> int:
        return min(super().__getitem__(node), self._durable_index())

    def __setitem__(self, node: Node, index: int) -> None:
        super().__setitem__(node, max(index, self.get(node, 0)) if index else 0)


# Messages. Pickled data, dumps and commands have no protobuf field, so they can be neither sent nor received.


class UnknownMessageError(Exception):
    """pysyncobj tried to send a message that is not supported."""


def _encode_append_entries(message: Message, body: AppendEntries) -> None:
    """Fill in the body of a message. One that was built apart would be copied, with all its entries."""
    if "prevLogIdx" not in message:
        body.needs_snapshot = True
        return
    if "transmission" in message:
        raise UnknownMessageError("an entry was cut in pieces: it is larger than admitted")
    if message["prevLogIdx"] is None:
        raise UnknownMessageError("a peer is to be sent what comes behind the end of the log")
    body.prev_index, body.prev_term = message["prevLogIdx"], message["prevLogTerm"]
    body.commit_index = message["commit_index"]
    for data, index, term in message["entries"]:
        body.entries.add(index=index, term=term, data=data)


def encode_message(message: Message, term: int) -> RaftMessage:
    """Convert a message of pysyncobj.

    Raises:
        UnknownMessageError: this kind of message is not supported.
    """
    kind = message["type"]
    if kind == "append_entries":
        encoded = RaftMessage(term=message["term"])
        _encode_append_entries(message, encoded.append_entries)
        return encoded
    if kind == "next_node_idx":
        encoded = RaftMessage(term=term)
        reply = encoded.append_reply
        reply.next_index, reply.reset, reply.success = message["next_node_idx"], message["reset"], message["success"]
        return encoded
    if kind == "request_vote":
        request = VoteRequest(last_index=message["last_log_index"], last_term=message["last_log_term"])
        return RaftMessage(term=message["term"], vote_request=request)
    if kind == "response_vote":
        return RaftMessage(term=message["term"], vote_reply=VoteReply())
    raise UnknownMessageError(str(kind))


def _decode_append_entries(message: RaftMessage) -> Message:
    body = message.append_entries
    decoded: Message = {"type": "append_entries", "term": message.term, "commit_index": body.commit_index}
    if body.needs_snapshot:
        return {**decoded, "commit_index": 0}  # this notice must commit nothing (fault 2 of pysyncobj)
    return {
        **decoded,
        "prevLogIdx": body.prev_index,
        "prevLogTerm": body.prev_term,
        "entries": [(entry.data, entry.index, entry.term) for entry in body.entries],
    }


def _decode_append_reply(message: RaftMessage) -> Message:
    body = message.append_reply
    return {"type": "next_node_idx", "next_node_idx": body.next_index, "reset": body.reset, "success": body.success}


def _decode_vote_request(message: RaftMessage) -> Message:
    body = message.vote_request
    return {
        "type": "request_vote",
        "term": message.term,
        "last_log_index": body.last_index,
        "last_log_term": body.last_term,
    }


def _decode_vote_reply(message: RaftMessage) -> Message:
    return {"type": "response_vote", "term": message.term}


_DECODERS: Final = {
    "append_entries": _decode_append_entries,
    "append_reply": _decode_append_reply,
    "vote_request": _decode_vote_request,
    "vote_reply": _decode_vote_reply,
}


def decode_message(message: RaftMessage) -> Message:
    """Convert a received message for pysyncobj. Its kind must be in `_DECODERS`."""
    return _DECODERS[message.WhichOneof("body") or ""](message)


# Parts of pysyncobj that are replaced.


class _Transport:
    """Replaces pysyncobj's transport."""

    ready = True

    def __init__(self, send: Callable[[Peer, Message], None]) -> None:
        self.send = send

    def __getattr__(self, name: str) -> Callable[..., None]:
        if name.startswith("setOn") or name == "destroy":  # callbacks are not needed: `RaftCore` is called directly
            return lambda *_: None
        raise AttributeError(name)


class _NoSerializer:
    """Replaces pysyncobj's serializer, since states are never pickled, sent or loaded by it."""

    def getTransmissionData(self, _node: Node) -> None:  # noqa: N802
        return None

    def setTransmissionData(self, _data: object) -> bool:  # noqa: N802
        return False

    def cancelTransmisstion(self, _node: Node) -> None:  # noqa: N802
        return None


class _NoPoller:
    """Replaces pysyncobj's poller, since the transport has its own sockets."""

    def poll(self, timeout_s: float) -> None:
        """Return at once."""


def _refuse_pickle(*_: object, **__: object) -> NoReturn:
    raise RuntimeError("pickle is never used")


class _TentativeDeletion(logging.Filter):
    """Suppresses pysyncobj's warning about truncated entries. Deletions are tentative here, see `log.py`."""

    def filter(self, record: logging.LogRecord) -> bool:
        return not str(record.msg).startswith("truncating already-applied")


engine.logger.addFilter(_TentativeDeletion())
engine.createPoller = lambda _kind: _NoPoller()
engine.PIPE_NOTIFIER_ENABLED = False
for _name in ("load", "loads", "dump", "dumps"):
    setattr(engine_pickle, _name, _refuse_pickle)
