"""Missing logs are cached, so a new agent is looked up once. A log is still found however it is created."""

from __future__ import annotations

from pathlib import Path

import pytest

from tallystick.errors import NotFound
from tallystick_node.core.branches import Fork
from tallystick_node.core.state_machine import Command
from tallystick_node.storage import limits
from tallystick_node.storage.state.caches import LogCache
from tallystick_node.storage.state.database import Database, Entry
from tests.unit.storage.state.helpers import START_MS, append, apply_each, checkpoint, delete_agent, set_op, target


def exists(database: Database, agent: str = "a", branch: str = "main") -> bool:
    """Asked twice, for the second answer may come from memory."""
    answers = []
    for _ in range(2):
        try:
            answers.append(database.reads.log(target(agent, branch)).target == target(agent, branch))
        except NotFound:
            answers.append(False)
    assert answers[0] == answers[1]
    return answers[0]


def write(agent: str = "a") -> Command:
    return append([set_op("/x", "1")], agent=agent, key="k")


def test_first_append_looks_its_name_up_once(tmp_path: Path) -> None:
    database = Database.open(tmp_path / "state.db", waiting_commands=100)
    statements: list[str] = []
    database._sql._connection.set_trace_callback(statements.append)
    assert database.missing_states([write()]) == []
    apply_each(database, write())
    assert len([each for each in statements if "FROM logs" in each]) == 1
    database.close()


@pytest.mark.parametrize("waiting_commands", [1, 100])
def test_log_is_found_once_it_is_there(tmp_path: Path, waiting_commands: int) -> None:
    database = Database.open(tmp_path / "state.db", waiting_commands=waiting_commands)
    for _ in range(2):
        assert not exists(database)
        apply_each(database, write())
        assert exists(database)
        assert not exists(database, branch="b")
        apply_each(database, Fork(START_MS, target(), "b"))
        assert exists(database, branch="b")
        apply_each(database, delete_agent())
    assert not exists(database)
    database.close()


def test_log_is_found_whose_record_was_dropped_from_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LOGS_IN_MEMORY", 2)
    database = Database.open(tmp_path / "state.db")
    apply_each(database, *[write(agent) for agent in "cab"])
    assert exists(database, "c")  # takes the place of a's record; a was among the last names without a log
    assert exists(database, "a")
    database.close()


def test_deletion_that_is_undone_leaves_the_log(tmp_path: Path) -> None:
    database = Database.open(tmp_path / "state.db")
    apply_each(database, write())
    # The checkpoint looks the name up between the deletion and the failure.
    failing: list[Entry] = [(2, 1, [delete_agent(), checkpoint("c")], None), (0, 1, [], None)]
    with pytest.raises(ValueError, match="comes after"):
        database.apply(failing)
    assert exists(database)
    database.close()


def test_log_is_found_that_came_with_a_copy(tmp_path: Path) -> None:
    peer = Database.open(tmp_path / "peer.db")
    apply_each(peer, write())
    peer.export(tmp_path / "copy.db")
    peer.close()
    database = Database.open(tmp_path / "state.db")
    assert not exists(database)
    database.adopt(lambda: (tmp_path / "copy.db").replace(database.path))
    assert exists(database)
    database.close()


def test_names_asked_for_longest_ago_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LOGS_IN_MEMORY", 2)
    logs = LogCache(0)
    for name in "abc":
        logs.put_absent(target(name))
    assert [logs.is_absent(target(name)) for name in "abc"] == [False, True, True]
