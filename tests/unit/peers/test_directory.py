"""A node connects to the members in its log, and to non-members only while it has no leader."""

from __future__ import annotations

from collections.abc import Mapping

from tallystick_node.consensus.members import Member, Members
from tallystick_node.peers.links import STALLED_CHECKS, PeerDirectory


class Told:
    """Stands for links and servicer: remembers what it was told."""

    def __init__(self) -> None:
        self.linked: dict[str, str] = {}
        self.heard: set[str] = set()


class _Links:
    def __init__(self, told: Told) -> None:
        self._told = told

    def update(self, members: Mapping[str, str]) -> None:
        self._told.linked = dict(members)


class _Servicer:
    def __init__(self, told: Told) -> None:
        self._told = told

    def update(self, member_ids: list[str]) -> None:
        self._told.heard = set(member_ids)


def members(*names: str) -> Members:
    return Members.of(Member(name, f"{name}:1", f"{name}:2") for name in names)


def make(first: Members, *, has_leader: bool = False) -> tuple[PeerDirectory, Told]:
    told = Told()
    return PeerDirectory(first, _Links(told), _Servicer(told), lambda: has_leader), told


def test_the_members_of_the_log_are_linked_to_and_heard() -> None:
    roster, told = make(members("a", "b"))
    roster.update(members("a", "b", "c"))
    assert told.linked == roster.endpoints == {"a": "a:2", "b": "b:2", "c": "c:2"}
    assert told.heard == {"a", "b", "c"}


def test_strangers_are_heard_while_nobody_leads_and_until_the_log_speaks() -> None:
    roster, told = make(members("a", "b"))
    roster.add_reported_members(members("a", "b", "d"))
    assert told.heard == {"a", "b", "d"}
    roster.update(members("a", "b", "c"))
    assert told.heard == {"a", "b", "c"}


def test_who_has_a_leader_needs_no_strangers() -> None:
    roster, told = make(members("a", "b"), has_leader=True)
    roster.add_reported_members(members("a", "b", "d"))
    assert told.heard == set()


def test_the_same_members_once_more_keep_the_strangers() -> None:
    """A node that starts is told its first members again when its links stand: one of the strangers may lead."""
    roster, told = make(members("a", "b"))
    roster.update(members("a", "b"))
    roster.add_reported_members(members("a", "b", "d"))
    roster.update(members("a", "b"))
    assert told.heard == {"a", "b", "d"}


def test_a_node_whose_removal_stays_uncommitted_is_linked_again_until_it_is_committed() -> None:
    directory, told = make(members("a", "b"), has_leader=True)
    directory.update(members("b"))
    for _ in range(STALLED_CHECKS):
        assert told.heard == {"b"}
        directory.check_removals(members("a", "b"))
    assert told.heard == set(told.linked) == {"a", "b"}
    directory.check_removals(members("b"))
    assert told.heard == set(told.linked) == {"b"}
