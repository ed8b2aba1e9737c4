"""Tracking of members' log positions, and refusal of members that return with lost entries."""

from __future__ import annotations

import pytest

from tallystick._generated.peer_pb2 import MemberLog
from tallystick._generated.peer_pb2 import MemberLogs as Message
from tallystick_node.consensus.members import Member, Members
from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.identity import LogEnd, PeerIdentity
from tallystick_node.peers.member_logs import MemberLogs


class Node:
    """Node a of a cluster, and what it knows of the others."""

    def __init__(self, *names: str) -> None:
        self.acknowledged: dict[str, LogEnd] = {}
        self.void: list[str] = []
        self.logs = MemberLogs("a", "folder of a", lambda: self.acknowledged, self.void.append)
        self.follow(members(*names))

    def follow(self, found: Members, decided: Members | None = None) -> None:
        self.logs.follow(found, decided or found)

    def links(self, node_id: str, data_id: str, log_end: LogEnd | None = None) -> Refusal | None:
        caller = PeerIdentity("cluster", node_id, 1, "1.1", data_id, log_end)
        refused = self.logs.check(caller)
        if refused is not None and refused.refusal is Refusal.SUPERSEDED:
            assert node_id not in self.logs.lost, "the call may have been on its way for long"
            refused = self.logs.check(caller)
        if refused is None:
            self.logs.accept(caller)
        return refused.refusal if refused else None

    def restarted(self) -> Node:
        again = Node()
        again.logs.load(self.logs.encode())
        return again


def members(*names: str, learners: str = "", replaced: str = "") -> Members:
    return Members.of(
        Member(name, is_learner=name in learners, replaced_data_id=f"folder of {name}" if name in replaced else "")
        for name in names
    )


def said(node_id: str, data_id: str, end: LogEnd) -> Message:
    return Message(logs=[MemberLog(node_id=node_id, data_id=data_id, term=end[0], index=end[1])])


def test_who_returns_on_another_folder_is_refused_after_a_restart_too() -> None:
    node = Node("a", "b", "c")
    assert node.links("c", "folder of c", (1, 5)) is None
    assert node.links("c", "another", (0, 0)) is Refusal.OTHER_DATA_FOLDER
    again = node.restarted()
    again.follow(members("a", "b", "c"))
    assert again.links("c", "another", (9, 9)) is Refusal.OTHER_DATA_FOLDER
    assert again.logs.lost.keys() == {"c"}
    assert again.links("c", "folder of c", (1, 5)) is None
    assert not again.logs.lost


def test_who_returns_with_an_older_copy_is_refused() -> None:
    node = Node("a", "b", "c")
    assert node.links("c", "folder of c", (3, 10)) is None
    node.acknowledged = {"c": (3, 20)}
    assert node.links("c", "folder of c", (3, 19)) is Refusal.LOST_DATA
    assert node.links("c", "folder of c", (2, 30)) is Refusal.LOST_DATA, (
        "entries of an older term that were not decided"
    )
    assert node.links("c", "folder of c", (3, 20)) is None
    assert node.links("c", "folder of c", (4, 15)) is None, (
        "it lost what was never decided; a newer leader has the rest"
    )
    assert node.links("c", "folder of c") is None, "a node of an older version does not say where its log ends"
    assert node.links("c", "folder of c", (3, 19)) is Refusal.LOST_DATA
    assert node.links("c", "folder of c") is Refusal.LOST_DATA, "nor does another kind of link of the same process"


def test_what_the_leader_says_counts_and_stays() -> None:
    node = Node("a", "b", "c")
    node.logs.learn(said("c", "folder of c", (3, 20)))
    again = node.restarted()
    again.follow(members("a", "b", "c"))
    assert again.links("c", "folder of c", (3, 19)) is Refusal.LOST_DATA
    again.logs.learn(said("c", "folder of c", (3, 5)))
    again.logs.learn(said("stranger", "x", (9, 9)))
    assert again.links("c", "folder of c", (3, 19)) is Refusal.LOST_DATA, "what was once known stays true"
    assert again.logs.end("stranger") is None


def test_of_two_folders_the_one_that_had_more_is_believed() -> None:
    node = Node("a", "b", "c")
    assert node.links("c", "empty", (0, 1)) is None
    node.logs.learn(said("c", "folder of c", (3, 20)))
    assert node.links("c", "empty", (0, 1)) is Refusal.OTHER_DATA_FOLDER
    node.logs.learn(said("c", "newest", (4, 21)))
    assert node.links("c", "newest", (4, 21)) is None


def test_a_replaced_member_returns_on_any_folder_but_the_old_one() -> None:
    node = Node("a", "b", "c")
    assert node.links("c", "folder of c", (3, 20)) is None
    now = members("a", "b", "c", learners="c", replaced="c")
    node.follow(now, members("a", "b", "c"))
    assert node.links("c", "new", (0, 1)) is Refusal.OTHER_DATA_FOLDER, "it is not decided yet"
    node.void.clear()
    node.follow(now)
    assert node.void == ["c"], "what it acknowledged is void"
    assert node.links("c", "folder of c", (3, 20)) is Refusal.REPLACED
    assert node.links("c", "new", (0, 1)) is None
    node.logs.learn(said("c", "folder of c", (3, 20)))
    assert node.links("c", "new", (0, 1)) is None, "a stale statement about the old folder"


def test_a_node_that_was_away_hears_from_any_peer_who_was_replaced() -> None:
    node = Node("a", "b", "c")
    assert node.links("c", "folder of c", (3, 20)) is None
    assert node.links("c", "new", (5, 40)) is Refusal.OTHER_DATA_FOLDER
    node.logs.forget_replaced(members("a", "b", "c", replaced="c"))
    assert node.links("c", "new", (5, 40)) is None


def test_a_removed_member_is_remembered_until_it_is_added_again() -> None:
    node = Node("a", "b", "c")
    assert node.links("c", "folder of c", (3, 20)) is None
    node.follow(members("a", "b"))
    again = node.restarted()
    assert again.logs.data_id("c") == "folder of c"
    again.follow(members("a", "b", "c", learners="c", replaced="c"))
    assert again.links("c", "folder of c", (3, 20)) is Refusal.REPLACED
    assert again.links("c", "new", (0, 1)) is None


def test_of_two_members_one_returns_with_anything() -> None:
    """The other one has all that was decided, and nobody leads without its vote."""
    node = Node("a", "b")
    assert node.links("b", "folder of b", (3, 20)) is None
    assert node.links("b", "new", (0, 1)) is None
    assert node.void == ["b"]
    node.follow(members("a", "b", "c", learners="c"), members("a", "b"))
    assert node.links("b", "another", (0, 1)) is Refusal.OTHER_DATA_FOLDER
    node.follow(members("a", "b"), members("a", "b", "c"))
    assert node.links("b", "another", (0, 1)) is Refusal.OTHER_DATA_FOLDER, "two of three decided without this node"


@pytest.mark.parametrize(
    "data", [b"", b"{", b"[]", b'{"format": 2}', b'{"format": 1, "logs": {"b": {}}, "removed": {}}']
)
def test_a_damaged_file_is_none(data: bytes) -> None:
    node = Node("a", "b")
    with pytest.raises(ValueError, match="is not valid"):
        node.logs.load(data)
    assert node.links("b", "folder", (0, 1)) is None


def test_a_copied_folder_with_a_new_id_knows_nobody() -> None:
    """As after a restore by hand: all nodes begin on copies of one folder, each with an id of its own."""
    node = Node("a", "b")
    assert node.links("b", "folder", (1, 9)) is None
    copy = MemberLogs("a", "folder of its own")
    copy.load(node.logs.encode())
    assert copy.end("b") is None
