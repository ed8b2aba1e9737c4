"""Log positions that members acknowledged. A member that comes back with less is refused.

Such a member has forgotten acknowledged entries and votes, so it could help to elect a leader without acknowledged
writes.

- Only committed entries count, since a healthy member may lose others.
- A record says that a data folder once had the log up to some entry. That stays true, so records can come from any node
  in any order. Of two folders of one member, the one with more of the log counts.
- Replaced members are marked in the log (`Member.replaced_data_id`). The next data folder of such a member is accepted.
- In a cluster of two, a member may come back with any log: the other one has every committed entry, since both are
  needed to commit, and no leader is elected without its vote.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping
from copy import replace
from typing import Final

from msgspec import Struct

from tallystick._generated import peer_pb2
from tallystick_node.consensus.members import Members
from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.identity import LogEnd, PeerIdentity
from tallystick_node.peers.limits import REMOVED_KEPT
from tallystick_node.peers.refusals import PeerRefusedError

FORMAT_VERSION: Final = 1

_log: Final = logging.getLogger(__name__)


def replace_command(node_id: str) -> str:
    """Return the command with which an operator replaces a member that lost data."""
    return f"tallystick member replace {node_id}"


class MemberLog(Struct, frozen=True):
    """Last known log of a member.

    Attributes:
        data_id: id of the data folder.
        end: term and index of the last committed entry that it is known to have had.
    """

    data_id: str
    end: LogEnd = (0, 0)


class MemberLogs:
    """Last known log of each member.

    Attributes:
        lost: refused members that lost data, each with the reason, until they are replaced or come back with
            everything.
        is_changed: the records have changes that are not on disk.

    Args:
        node_id, data_id: this node and its data folder.
        acknowledged: on a leader, returns the last committed entry that each member has on disk.
        on_new_folder: called with a member's id when its earlier acknowledgements are void.
    """

    def __init__(
        self,
        node_id: str,
        data_id: str,
        acknowledged: Callable[[], Mapping[str, LogEnd]] = dict,
        on_new_folder: Callable[[str], None] = lambda _node_id: None,
    ) -> None:
        self.lost: dict[str, str] = {}
        self.is_changed = False
        self._node_id = node_id
        self._acknowledged = acknowledged
        self._on_new_folder = on_new_folder
        self._own = MemberLog(data_id)
        self._logs: dict[str, MemberLog] = {node_id: self._own}
        self._removed: dict[str, str] = {}  # data ids by node id, oldest first
        self._replaced: dict[str, str] | None = None
        self._is_pair = False
        self._returned: dict[str, tuple[str, LogEnd | None]] = {}
        """Data folder and log end of callers at their last refusal.

        A call may have started before its node's log grew, so a log that is too short counts only the second time.
        """

    # Checks of callers.

    def check_replaced(self, caller: PeerIdentity) -> PeerRefusedError | None:
        """Return the reason for refusing a data folder that was replaced, or None."""
        if (self._replaced or {}).get(caller.node_id) != caller.data_id:
            return None
        return PeerRefusedError(
            Refusal.REPLACED,
            f"Node {caller.node_id} was replaced, and must start again with an empty data folder. If it "
            "does not do so by itself: stop it, move its data folder away, and start it.",
        )

    def check(self, caller: PeerIdentity) -> PeerRefusedError | None:
        """Return the reason for refusing a node with its data folder, or None."""
        refused, why, node_id = self.check_replaced(caller), self._describe_loss(caller), caller.node_id
        if refused is not None or not why or self._is_pair:
            return refused
        returned, before = (caller.data_id, caller.log_end), self._returned.get(node_id)
        if node_id not in self.lost and not self._is_other_folder(caller) and before != returned:
            self._returned[node_id] = returned
            return PeerRefusedError(
                Refusal.SUPERSEDED, f"Node {node_id} had more of the log than it reports. Connect again."
            )
        if node_id not in self.lost:
            extra = {"event": "member_lost_data", "peer_id": node_id, "why": why, "command": replace_command(node_id)}
            _log.error("a member returned without data that it had acknowledged", extra=extra)
            self._on_new_folder(node_id)
        self.lost[node_id] = why
        return PeerRefusedError(
            Refusal.OTHER_DATA_FOLDER if self._is_other_folder(caller) else Refusal.LOST_DATA,
            f"Node {node_id} {why}. Its votes do not count. Run: {replace_command(node_id)}",
        )

    def accept(self, caller: PeerIdentity) -> None:
        """Record that a node connected."""
        node_id = caller.node_id
        self.lost.pop(node_id, None)
        if caller.log_end is not None:
            self._returned.pop(node_id, None)
        known = self._logs.get(node_id)
        if known is None:
            self._put(node_id, MemberLog(caller.data_id))
        elif self.is_less(caller):
            self._put(node_id, MemberLog(caller.data_id))
            self._on_new_folder(node_id)

    def is_less(self, caller: PeerIdentity) -> bool:
        """Return whether a node came back with less than it had acknowledged."""
        return bool(self._describe_loss(caller))

    def _describe_loss(self, caller: PeerIdentity) -> str:
        self._update_own_logs()
        known = self._logs.get(caller.node_id)
        if known is None:
            return ""
        if known.data_id != caller.data_id:
            return "returned with another data folder, without a record of what it had acknowledged"
        if caller.log_end is not None and caller.log_end < known.end:
            ends, had = caller.log_end[1], known.end[1]
            return (
                f"returned with an older copy of its data folder: it had log entries up to {had}, and now up to {ends}"
            )
        if caller.log_end is None and self._returned.get(caller.node_id, ("",))[0] == caller.data_id:
            return self.lost.get(caller.node_id, "")
        return ""

    def _is_other_folder(self, caller: PeerIdentity) -> bool:
        return self._logs[caller.node_id].data_id != caller.data_id

    # For consensus.

    def data_id(self, node_id: str) -> str:
        """Return the newest data folder id of a node; see `consensus.member_changes.Folders`."""
        known = self._logs.get(node_id)
        return known.data_id if known is not None else self._removed.get(node_id, "")

    def end(self, node_id: str) -> LogEnd | None:
        """Return the last committed entry that a member is known to have had, or None."""
        known = self._logs.get(node_id)
        return known.end if known is not None else None

    def has_lost_data(self, node_id: str) -> bool:
        """Return whether a node came back with less than it had acknowledged."""
        return node_id in self.lost

    def follow(self, members: Members, decided: Members) -> None:
        """Update the members, given as the newest ones in the log and the newest committed ones."""
        ours = self._node_id in members.voter_ids
        self._is_pair = ours and len(members.all) == 2 and members.voter_ids == decided.voter_ids == decided.node_ids
        replaced = {member.node_id: member.replaced_data_id for member in decided.all}
        before, self._replaced = self._replaced, replaced
        for node_id in set(self._logs) - {*replaced, self._node_id}:
            self._removed[node_id] = self._logs[node_id].data_id
            while len(self._removed) > REMOVED_KEPT:
                del self._removed[next(iter(self._removed))]
            self._remove(node_id)
        for node_id, data_id in replaced.items():
            known = self._logs.get(node_id)
            is_new = before is not None and before.get(node_id, data_id) != data_id
            if node_id != self._node_id and (is_new or (known is not None and known.data_id == data_id)):
                self._remove(node_id)

    # Exchange with other nodes.

    def forget_replaced(self, decided: Members) -> None:
        """Forget folders of members that a peer knows as replaced, since this node may have missed that."""
        for member in decided.all:
            known = self._logs.get(member.node_id)
            if member.node_id != self._node_id and known and known.data_id == member.replaced_data_id:
                self._remove(member.node_id)

    def learn(self, message: peer_pb2.MemberLogs) -> None:
        """Merge a peer's records."""
        for log in message.logs:
            reported = MemberLog(log.data_id, (log.term, log.index))
            known, replaced = self._logs.get(log.node_id), self._replaced or {}
            if log.node_id not in replaced or log.node_id == self._node_id or replaced[log.node_id] == reported.data_id:
                continue
            if reported.data_id and (known is None or reported.end > known.end):
                self._put(log.node_id, reported)

    def to_proto(self) -> peer_pb2.MemberLogs:
        """Return this node's records as a message."""
        self._update_own_logs()
        return peer_pb2.MemberLogs(
            logs=[
                peer_pb2.MemberLog(node_id=node_id, data_id=log.data_id, term=log.end[0], index=log.end[1])
                for node_id, log in sorted(self._logs.items())
            ]
        )

    # File format.

    def encode(self) -> bytes:
        """Return the content of the file."""
        self._update_own_logs()
        logs = {
            node_id: {"data_id": log.data_id, "term": log.end[0], "index": log.end[1]}
            for node_id, log in sorted(self._logs.items())
        }
        return json.dumps({"format": FORMAT_VERSION, "logs": logs, "removed": self._removed}, indent=2).encode() + b"\n"

    def load(self, data: bytes) -> None:
        """Load the content of a file.

        Raises:
            ValueError: the content is invalid. The records do not change.
        """
        try:
            logs, removed = _decode(data)
        except (KeyError, TypeError, AttributeError, ValueError) as error:
            raise ValueError(f"its content is not valid: {error!r}") from error
        if logs.get(self._node_id, self._own).data_id != self._own.data_id:
            return  # a copied folder with a new id: its records belong to another cluster
        self._logs, self._removed = {**logs, self._node_id: self._own}, removed

    # Internals.

    def _update_own_logs(self) -> None:
        for node_id, end in self._acknowledged().items():
            known = self._logs.get(node_id)
            if known is not None and end > known.end:
                self._put(node_id, replace(known, end=end))

    def _put(self, node_id: str, log: MemberLog) -> None:
        self._logs[node_id] = log
        self.is_changed = True

    def _remove(self, node_id: str) -> None:
        self.lost.pop(node_id, None)
        self._returned.pop(node_id, None)
        if self._logs.pop(node_id, None) is not None:
            self.is_changed = True
            self._on_new_folder(node_id)


def _decode(data: bytes) -> tuple[dict[str, MemberLog], dict[str, str]]:
    found = json.loads(data)
    if found["format"] != FORMAT_VERSION:
        raise ValueError(f"format {found['format']!r}")
    logs = {
        str(node_id): MemberLog(str(log["data_id"]), (int(log["term"]), int(log["index"])))
        for node_id, log in found["logs"].items()
    }
    return logs, {str(node_id): str(data_id) for node_id, data_id in found["removed"].items()}
