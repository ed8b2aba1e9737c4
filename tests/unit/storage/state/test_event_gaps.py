"""Each kind of event is found in a part of the history where it is the only one, and nowhere else."""

from __future__ import annotations

from pathlib import Path

import pytest

from tallystick_node.core.branches import DeleteBranch, Fork
from tallystick_node.core.contexts import CreateContext
from tallystick_node.core.leases import AcquireLease
from tallystick_node.core.retention import CompactLog, PinCheckpoint, RetentionPolicy, SetRetention
from tallystick_node.core.schemas import RegisterSchema, Subject, SubjectKind
from tallystick_node.core.state_machine import Command
from tallystick_node.core.teams import DeleteTeamCheckpoint, TakeTeamCheckpoint
from tallystick_node.storage.state.database import Database
from tests.unit.storage.state.helpers import START_MS, append, apply_each, checkpoint, delete_agent, set_op, target

OF_AGENT: dict[str, Command] = {
    "mutation": append([set_op("/n", "1")]),
    "checkpoint": checkpoint("second"),
    "pin": PinCheckpoint(START_MS, target(), "first", is_pinned=True),
    "fork": Fork(START_MS, target(), "c"),
    "mutation of a branch": append([set_op("/n", "1")], branch="b"),
    "deletion of a branch": DeleteBranch(START_MS, target(branch="b")),
    "lease": AcquireLease(START_MS, target(), "me", 1000),
    "deletion": delete_agent(),
    "deletion with a key": delete_agent(key="k"),
}
OF_NAMESPACE: dict[str, Command] = {
    "context": CreateContext(START_MS, "demo", "plan", bytes(16)),
    "team checkpoint": TakeTeamCheckpoint(START_MS, "demo", "cut-2", b"f"),
    "deletion of a team checkpoint": DeleteTeamCheckpoint(START_MS, "demo", "cut"),
    "policy": SetRetention(START_MS, "demo", RetentionPolicy(max_mutations=7)),
    "schema": RegisterSchema(START_MS, "demo", Subject(SubjectKind.EVENT, "note"), 1, b"{}"),
}


def opened(path: Path, command: Command) -> tuple[Database, int, int]:
    """A database where the command made the only events of "a" and of no agent between two positions."""
    database = Database.open(path / "state.db")
    apply_each(database, append([set_op("/n", "0")]), checkpoint("first"), Fork(START_MS, target(), "b"))
    apply_each(database, TakeTeamCheckpoint(START_MS, "demo", "cut", b"f"), append([set_op("/n", "0")], agent="other"))
    before = database.position
    apply_each(database, append([set_op("/n", "1")], agent="ab"), command, append([set_op("/n", "2")], agent="ab"))
    return database, before, database.position


@pytest.mark.slow(keep=3)
@pytest.mark.parametrize("kind", OF_AGENT)
def test_an_event_of_an_agent_is_found_by_its_name_and_prefix(tmp_path: Path, kind: str) -> None:
    database, before, after = opened(tmp_path, OF_AGENT[kind])
    find = database.reads.may_have_events
    for agent, prefix in (("a", None), (None, "a"), (None, None)):
        assert find("demo", agent, prefix, before, after)
    for agent, prefix in (("other", None), ("b", None), (None, "o")):
        assert not find("demo", agent, prefix, before, after)
    assert not find("another", None, None, before, after)
    if kind != "lease":  # of which only the newest change is known
        assert not find("demo", "a", None, before, before + 1) and not find("demo", "a", None, after - 1, after)
    database.close()


@pytest.mark.parametrize("kind", OF_NAMESPACE)
def test_other_events_are_found_for_the_whole_namespace_alone(tmp_path: Path, kind: str) -> None:
    database = Database.open(tmp_path / "state.db")
    apply_each(database, append([set_op("/n", "0")]), TakeTeamCheckpoint(START_MS, "demo", "cut", b"f"))
    before = database.position
    assert not database.reads.may_have_events("demo", None, None, before, before)
    apply_each(database, OF_NAMESPACE[kind])
    assert database.reads.may_have_events("demo", None, None, before, database.position)
    assert not database.reads.may_have_events("demo", None, "", before, database.position)
    assert not database.reads.may_have_events("demo", "a", None, before, database.position)
    database.close()


def test_a_removal_by_retention_is_no_event_and_does_not_hide_others(tmp_path: Path) -> None:
    database = Database.open(tmp_path / "state.db")
    apply_each(database, append(*[[set_op("/n", str(n))] for n in range(9)]))
    before = database.position
    hash_ = database.reads.mutations(target(), 0, 100).items[4].hash
    apply_each(database, CompactLog(START_MS, target(), 6, hash_, "me"))
    removed = database.position
    apply_each(database, append([set_op("/n", "9")]))
    assert removed > before and database.reads.retention.oldest_seq(database.reads.log(target())) == 5
    assert not database.reads.may_have_events("demo", "a", None, before, removed)
    assert database.reads.may_have_events("demo", "a", None, removed, database.position)
    database.close()


def test_where_it_would_take_too_long_there_may_be_events(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    database = Database.open(tmp_path / "state.db")
    apply_each(database, *[append([set_op("/n", "0")], agent=f"a{n}") for n in range(5)])
    before = database.position
    assert not database.reads.may_have_events("demo", None, "a", before, before)
    monkeypatch.setattr("tallystick_node.storage.limits.GAP_BRANCHES", 5)
    assert database.reads.may_have_events("demo", None, "a", before, before)
    assert not database.reads.may_have_events("demo", "a1", None, before, before)
    database.close()
