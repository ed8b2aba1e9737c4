"""The version that a cluster uses: raised through the log, once every member reads it."""

from __future__ import annotations

import random

import pytest

from tallystick_node.consensus.members import FIRST_GROUP, FIRST_VERSION, Members, decode_members
from tallystick_node.consensus.members import Member as ClusterMember
from tallystick_node.consensus.proposals import Applied
from tallystick_node.consensus.replica import Replica
from tallystick_node.consensus.runner import Runner
from tallystick_node.consensus.version_upgrade import VersionView, raised_members
from tallystick_node.storage.journal.journal import Journal
from tallystick_node.versions import NEWEST_VERSION, OLDEST_VERSION
from tests.unit.consensus.helpers import FOLDER, TUNING, Group, Member, RecordingMachine, accepted, voters
from tests.unit.consensus.test_members import ADD, PROMOTE, REMOVE, change, decide, learner

OLD = OLDEST_VERSION


def used(group: Group) -> dict[str, tuple[int, int]]:
    """Version and group of the cluster, by what each member has applied."""
    return {name: (member.replica.version, member.replica.group) for name, member in group.members.items()}


def write(group: Group, command: bytes = b"x") -> None:
    """Has a command decided, by whoever leads."""
    leader = group.elect()
    leader.replica.propose(command.ljust(16, b"."), command)
    group.wait(0.2)
    assert command in leader.machine.commands


def old_cluster(names: str = "abc") -> Group:
    """A cluster of the released version, in use; its members read no newer one."""
    group = Group(names, versions=dict.fromkeys(names, OLD))
    write(group)
    assert set(used(group).values()) == {(OLD, FIRST_GROUP)}
    return group


def test_a_new_cluster_begins_with_the_newest_version() -> None:
    group = Group("abc", versions=dict.fromkeys("ab", NEWEST_VERSION))  # nobody waits to learn the version of c
    write(group)
    leader = group.elect()
    no_op, first, second = leader.machine.entries[:3]
    assert (no_op.commands, no_op.members) == ((), None)
    assert first.members is not None
    assert second.commands == (b"x",)
    group.wait(4.0)
    assert set(used(group).values()) == {(NEWEST_VERSION, FIRST_GROUP)}


def test_a_cluster_in_use_is_raised_when_the_last_member_is_new_and_keeps_its_group() -> None:
    group = old_cluster()
    assert group.versions is not None
    for name in sorted("abc", key=lambda name: name not in group.leaders()):
        assert {version for version, _ in used(group).values()} == {OLD}
        group.versions[name] = NEWEST_VERSION
        group.wait(0.5)
    assert set(used(group).values()) == {(NEWEST_VERSION, FIRST_GROUP)}


def test_a_cluster_uses_the_version_of_its_oldest_member_and_keeps_its_id_for_effects() -> None:
    group = old_cluster()
    (oldest, *_) = sorted("abc", key=lambda name: name in group.leaders())
    effects_ids = set()
    for version in range(OLD + 1, NEWEST_VERSION + 1):
        group.versions = {**dict.fromkeys("abc", NEWEST_VERSION), oldest: version}
        group.wait(1.0)
        assert set(used(group).values()) == {(version, FIRST_GROUP)}
        effects_ids |= {member.replica.effects_id for member in group.members.values()}
    assert len(effects_ids) == 1


def test_the_cluster_gets_one_id_for_the_effects_of_steps_and_keeps_it() -> None:
    group = Group("abc", versions=dict.fromkeys("abc", OLD))
    assert {member.replica.effects_id for member in group.members.values()} == {b""}
    leader = group.elect()
    group.wait(1.0)
    drawn = {member.replica.effects_id for member in group.members.values()}
    assert drawn == {b"of " + leader.replica.node_id.encode()}
    group.cut.add(leader.replica.node_id)
    group.wait(3.0)
    assert isinstance(decide(group, group.elect(), REMOVE, leader.replica.node_id), Applied)
    group.wait(1.0)
    names = set(group.members) - group.cut
    assert {group.members[name].replica.effects_id for name in names} == drawn


def test_a_member_that_is_away_delays_it_until_it_returns_or_is_removed() -> None:
    for returns in (True, False):
        group = old_cluster()
        gone = next(name for name in "abc" if name not in group.leaders())
        group.cut.add(gone)
        group.versions = dict.fromkeys("abc", NEWEST_VERSION)
        group.wait(2.0)
        assert {version for version, _ in used(group).values()} == {OLD}
        if returns:
            group.cut.clear()
        else:
            assert isinstance(decide(group, group.elect(), REMOVE, gone), Applied)
        group.wait(1.0)
        there = {name: version for name, (version, _) in used(group).items() if name not in group.cut}
        assert set(there.values()) == {NEWEST_VERSION}


def test_a_learner_of_an_older_version_delays_it() -> None:
    group = old_cluster()
    assert isinstance(decide(group, group.elect(), ADD, "d"), Applied)
    group.join("d")
    group.versions = {**dict.fromkeys("abc", NEWEST_VERSION), "d": OLD}
    group.wait(1.0)
    assert {version for version, _ in used(group).values()} == {OLD}
    group.versions["d"] = NEWEST_VERSION
    group.wait(1.0)
    assert set(used(group).values()) == {(NEWEST_VERSION, FIRST_GROUP)}


def test_the_next_leader_raises_what_the_last_one_did_not_get_decided() -> None:
    group = old_cluster()
    first = group.elect()
    group.versions = dict.fromkeys("abc", NEWEST_VERSION)
    first.settle()  # it writes the entry, which reaches nobody
    assert first.replica.members.version == NEWEST_VERSION
    assert first.replica.version == OLD
    group.cut = set(group.leaders())
    group.wait(3.0)
    group.cut.clear()
    group.wait(2.0)
    assert set(used(group).values()) == {(NEWEST_VERSION, FIRST_GROUP)}


def test_a_log_in_use_is_known_after_a_restart() -> None:
    """Then members that have no link yet count as old."""
    before = Member("bc", peer_versions=lambda: {"b": OLD})
    before.lead()
    before.replica.propose(b"." * 16, b"x")
    before.settle()
    again = Member("bc", files=before.files, peer_versions=lambda: {"b": NEWEST_VERSION})
    again.lead()
    assert again.replica.members.version == OLD


def test_the_transport_hears_of_a_version_when_it_is_logged_and_when_it_is_applied() -> None:
    """From then on it refuses older peers."""
    member, told = Member("b", peer_versions=lambda: {"b": NEWEST_VERSION}), []

    class Told:
        def update_members(self, members: Members) -> None:
            told.append((members.version, member.replica.version))

    runner = Runner(member.replica, member.journal, member.clock)
    runner._transport = Told()
    runner._report_members()
    member.lead()
    runner._report_members()
    member.receive("b", accepted(member.raft.term, member.journal.last_index))
    member.settle()
    for _ in range(2):
        runner._report_members()
    assert told == [(FIRST_VERSION, FIRST_VERSION), (NEWEST_VERSION, FIRST_VERSION), (NEWEST_VERSION, NEWEST_VERSION)]


def test_members_change_beside_it() -> None:
    """A change does not wait for a version that is not decided yet, and carries it on."""
    leader = Member("bc", peer_versions=lambda: dict.fromkeys("bc", NEWEST_VERSION))
    leader.lead()
    assert leader.replica.members.version == NEWEST_VERSION
    assert leader.replica.version == FIRST_VERSION
    assert leader.raft.members_index == 0
    group = Group("abc", versions=dict.fromkeys("abc", NEWEST_VERSION))
    leader = group.elect()
    assert isinstance(decide(group, leader, ADD, "d"), Applied)
    group.join("d")
    group.wait(1.0)
    assert isinstance(decide(group, leader, PROMOTE, "d"), Applied)
    assert set(used(group).values()) == {(NEWEST_VERSION, FIRST_GROUP)}


def test_addresses_in_the_settings_count_until_members_change() -> None:
    """Also while the entry with the version is not applied yet."""

    def restarted(before: Member, *, is_applied: bool) -> Members:
        machine = before.machine if is_applied else RecordingMachine()
        settings = Members.of([ClusterMember("a", "new:1", "new:2")])
        journal = Journal.open(before.files, FOLDER)
        replica = Replica("a", settings, journal, machine, tuning=TUNING, clock=before.clock, rng=random.Random(1))
        return replica.members

    member = Member("", peer_versions=dict)
    member.lead("")
    assert member.replica.version == NEWEST_VERSION
    for is_applied in (True, False):
        members = restarted(member, is_applied=is_applied)
        assert members.all == (ClusterMember("a", "new:1", "new:2"),)
        assert (members.version, members.group) == (NEWEST_VERSION, member.replica.group)
    member.replica.propose_change(b"." * 16, change(ADD, "b"))
    member.settle()
    for is_applied in (True, False):
        assert restarted(member, is_applied=is_applied) == member.replica.members


def known(**changed: object) -> VersionView:
    """Three members, all of which read the newest version."""
    linked = dict.fromkeys("bc", NEWEST_VERSION)
    values = {
        "members": voters("abc").numbered(OLD, FIRST_GROUP),
        "peer_versions": linked,
        "informed": frozenset("bc"),
        "is_settled": True,
    }
    return VersionView(**{**values, "is_unused": False, **changed})


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({}, (NEWEST_VERSION, FIRST_GROUP)),
        ({"members": voters("abc").numbered(OLD, 9)}, (NEWEST_VERSION, 9)),
        ({"members": voters("abc").numbered(NEWEST_VERSION, 9)}, None),
        ({"peer_versions": {"b": NEWEST_VERSION}}, None),
        ({"peer_versions": {"b": NEWEST_VERSION, "c": OLD}}, None),
        ({"peer_versions": {"b": NEWEST_VERSION, "c": NEWEST_VERSION + 1}}, (NEWEST_VERSION, FIRST_GROUP)),
        ({"informed": frozenset("b")}, None),
        ({"is_settled": False}, None),
        ({"members": voters("abc"), "peer_versions": {"b": NEWEST_VERSION}}, (OLD, FIRST_GROUP)),
        ({"members": voters("abc"), "informed": frozenset("b")}, (OLD, FIRST_GROUP)),
        ({"members": voters("abc"), "is_settled": False}, None),
        ({"is_unused": True, "peer_versions": {}, "is_settled": False}, (NEWEST_VERSION, FIRST_GROUP)),
        ({"is_unused": True, "peer_versions": {"c": OLD}}, None),
    ],
)
def test_when_the_version_rises(changed: dict[str, object], expected: tuple[int, int] | None) -> None:
    raised = raised_members("a", known(**changed))
    assert (None if raised is None else (raised.version, raised.group)) == expected


def test_a_later_version_keeps_the_id_for_the_effects_of_steps() -> None:
    for held, expected in ((b"", b"drawn"), (b"held", b"held")):
        raised = raised_members("a", known(members=voters("abc").numbered(OLD, 9, held), effects_id=b"drawn"))
        assert raised is not None and raised.effects_id == expected


def test_changes_keep_version_and_group() -> None:
    members = voters("abc").numbered(2, 77, b"drawn once")
    for changed in (
        members.with_member(learner("d")),
        members.without("c"),
        members.with_member(learner("d")).with_promoted("d"),
    ):
        assert (changed.version, changed.group, changed.effects_id) == (2, 77, b"drawn once")
        assert decode_members(changed.encode()) == changed
