"""Open streams of peers for one service.

- A peer has one stream, and a newer one replaces it. The stream of a removed or replaced node is ended.
- Only the newest process of each peer is accepted, on a data folder with everything that the peer acknowledged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import grpc

from tallystick_node.consensus.members import Members
from tallystick_node.peers.admission import PeerAdmission
from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.identity import PeerIdentity
from tallystick_node.peers.member_logs import MemberLogs
from tallystick_node.peers.refusals import PeerRefusedError, stopping


class Incarnations:
    """Newest known process of each member.

    Attributes:
        logs: log positions that the members acknowledged.
    """

    def __init__(self, logs: MemberLogs) -> None:
        self.logs = logs
        self._incarnations: dict[str, tuple[str, int]] = {}

    def admit(self, caller: PeerIdentity) -> PeerRefusedError | None:
        """Record this process as the newest of its node, or return the reason why it is refused."""
        refused = self.logs.check(caller)
        if refused is not None:
            return refused
        data_id, newest = self._incarnations.get(caller.node_id, ("", 0))
        is_other = data_id and caller.data_id != data_id
        if caller.incarnation < newest and not is_other and not self.logs.is_less(caller):
            return PeerRefusedError(
                Refusal.OLD_INCARNATION,
                f"Incarnation {caller.incarnation} of node {caller.node_id} is outdated: {newest} has "
                "connected since. If its data folder was restored from a copy, run: tallystick member "
                f"replace {caller.node_id}",
            )
        self.logs.accept(caller)
        self._incarnations[caller.node_id] = (caller.data_id, caller.incarnation)
        return None

    def follow(self, members: Members, decided: Members) -> None:
        """Update the members, given as the newest ones in the log and the newest committed ones."""
        self.logs.follow(members, decided)
        self._incarnations = {
            node_id: newest for node_id, newest in self._incarnations.items() if node_id in decided.node_ids
        }


class Stream:
    """An accepted stream. `ended` is set once, when this node ends the stream."""

    def __init__(self, caller: PeerIdentity) -> None:
        self.caller = caller
        self.ended: asyncio.Future[PeerRefusedError | None] = asyncio.get_running_loop().create_future()

    def end(self, why: PeerRefusedError) -> None:
        """End the stream. Only the first reason counts."""
        if not self.ended.done():
            self.ended.set_result(why)


class Streams[StreamT: Stream]:
    """Open streams by node id."""

    def __init__(self, admission: PeerAdmission, processes: Incarnations) -> None:
        self._admission = admission
        self._processes = processes
        self._streams: dict[str, StreamT] = {}
        self._closed = False

    def __iter__(self) -> Iterator[StreamT]:
        return iter(list(self._streams.values()))

    def check[QuestionT, AnswerT](
        self, context: grpc.aio.ServicerContext[QuestionT, AnswerT]
    ) -> PeerIdentity | PeerRefusedError:
        """Return the caller's identity and record its process as the newest, or return the reason for refusing it."""
        checked = self._admission.check(context)
        if isinstance(checked, PeerRefusedError):
            return checked
        return stopping() if self._closed else (self._processes.admit(checked) or checked)

    def of(self, peer_id: str) -> StreamT | None:
        """Return the stream of a peer, or None."""
        return self._streams.get(peer_id)

    def add(self, stream: StreamT) -> None:
        """Set the stream of its node, and end an older one."""
        node_id = stream.caller.node_id
        older = self._streams.get(node_id)
        if older is not None:
            older.end(PeerRefusedError(Refusal.SUPERSEDED, f"Node {node_id} opened a newer stream."))
        self._streams[node_id] = stream

    def remove(self, stream: StreamT) -> None:
        """Remove an ended stream, unless a newer one has replaced it."""
        if self._streams.get(stream.caller.node_id) is stream:
            del self._streams[stream.caller.node_id]

    def update(self) -> None:
        """End the streams that are no longer allowed, after a change of the members or the version."""
        for stream in self:
            refused = self._admission.check_caller(stream.caller)
            refused = refused or self._processes.logs.check_replaced(stream.caller)
            if refused is not None:
                stream.end(refused)

    def close(self) -> None:
        """End all streams, and refuse new ones."""
        self._closed = True
        for stream in self:
            stream.end(stopping())
