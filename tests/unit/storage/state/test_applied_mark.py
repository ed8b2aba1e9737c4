"""A killed node applies again what it had applied and not committed to its database."""

from __future__ import annotations

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from tallystick_node.config.values import Member, NodeConfig
from tallystick_node.consensus.entries import encode_commands
from tallystick_node.encoding.commands import encode_command
from tallystick_node.runtime.data_folder import open_data
from tallystick_node.runtime.real_host import RealHost
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.identity import bind_folder
from tallystick_node.storage.journal.journal import Journal
from tallystick_node.storage.limits import WAITING_COMMANDS
from tallystick_node.storage.state.committing import SUFFIX, AppliedMark
from tallystick_node.storage.state.database import Database
from tests.unit.storage.journal.fake_disks import flush
from tests.unit.storage.state.helpers import append, set_op

MARK = "state.db" + SUFFIX
WRITES = 20


def write(journal: Journal, database: Database, count: int) -> None:
    """Set up a node's folder, append entries to the journal, and apply them."""
    bind_folder(database.path.parent, cluster_id="tallystick", node_id="a")
    for index in range(1, count + 1):
        command = append([set_op("/n", str(index))], key=f"k{index}")
        journal.append(index, 1, encode_commands([(b"0123456789abcdef", encode_command(command))]))
        flush(journal)
        database.apply([(index, 1, [command], None)])


@pytest.fixture
def killed(tmp_path: Path) -> Path:
    """A folder as a killed process leaves it. The journal has one entry more than was applied."""
    running, folder = tmp_path / "running", tmp_path / "killed"
    running.mkdir()
    with (
        closing(Journal.open(RealFiles(), running / "journal")) as journal,
        closing(RealHost().open_database(running / "state.db")) as database,
    ):
        write(journal, database, WRITES)
        journal.append(WRITES + 1, 1, encode_commands([]))
        flush(journal)
        shutil.copytree(running, folder)
    return folder


def applied_at_start(folder: Path) -> int:
    config = NodeConfig("a", folder, (Member("a", "127.0.0.1:1", "127.0.0.1:2"),))
    with open_data(config, RealHost()) as data:
        return data.database.applied_index


def test_a_killed_node_knows_all_that_it_had_applied(killed: Path) -> None:
    with closing(Database.open(killed / "state.db")) as database:
        assert database.applied_index == 0
    assert applied_at_start(killed) == WRITES
    assert applied_at_start(killed) == WRITES


def test_without_the_record_a_leader_must_confirm_the_entries(killed: Path) -> None:
    (killed / MARK).unlink()
    assert applied_at_start(killed) == 0


@pytest.mark.parametrize(("entry_index", "term"), [(WRITES + 2, 1), (WRITES, 2)])
def test_an_entry_that_the_journal_does_not_have_is_ignored(killed: Path, entry_index: int, term: int) -> None:
    with closing(AppliedMark(killed / "state.db")) as mark:
        mark.write(entry_index, term)
    assert applied_at_start(killed) == 0


@pytest.mark.parametrize("damage", [lambda data: data[:-1], lambda data: b"\1" + data[1:], lambda data: b""])
def test_a_damaged_record_is_ignored(killed: Path, damage: object) -> None:
    assert callable(damage)
    (killed / MARK).write_bytes(damage((killed / MARK).read_bytes()))
    assert applied_at_start(killed) == 0


@pytest.mark.slow
def test_an_entry_far_ahead_waits_for_a_leader(tmp_path: Path) -> None:
    with (
        closing(Journal.open(RealFiles(), tmp_path / "journal")) as journal,
        closing(Database.open(tmp_path / "other.db")) as database,
        closing(AppliedMark(tmp_path / "state.db")) as mark,
    ):
        write(journal, database, WAITING_COMMANDS + 1)
        mark.write(WAITING_COMMANDS + 1, 1)
    assert applied_at_start(tmp_path) == 0


def test_entries_are_committed_at_once_if_the_record_cannot_be_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(Database.open(tmp_path / "state.db", waiting_commands=8)) as database:
        monkeypatch.setattr(os, "pwrite", lambda *_: (_ for _ in ()).throw(OSError("no free space")))
        database.apply([(1, 1, [append([set_op("/n", "1")])], None)])
        shutil.copytree(tmp_path, tmp_path / "killed")
    with closing(Database.open(tmp_path / "killed" / "state.db")) as database:
        assert database.applied_index == 1
