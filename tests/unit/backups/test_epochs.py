"""Epochs of leases after a restore: above all that the old cluster, or an earlier restore, can have given out."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from tallystick_node.backups import file
from tallystick_node.backups.file import write_backup
from tallystick_node.backups.restore import RestoreId
from tallystick_node.consensus.members import Member, Members, decode_members
from tallystick_node.core.leases import AcquireLease, ReleaseLease
from tallystick_node.storage.errors import DatabaseDamagedError, WrongDataFolderError
from tallystick_node.storage.state.database import Database
from tallystick_node.versions import NEWEST_VERSION
from tests.unit.backups.test_backups import INFO, restored
from tests.unit.storage.state.helpers import apply_each, target

NOW_MS = 1_800_000_000_000


def next_epoch(folder, agent="known"):
    with closing(Database.open(folder / "state.db")) as database:  # which verifies it
        epoch = apply_each(database, AcquireLease(1, target(agent), "ann", 1000))[0].outcome.record.epoch
        apply_each(database, ReleaseLease(1, target(agent), epoch))
        database.checkpoint()
    return epoch


def backup_of(folder):
    path = folder.with_suffix(".tar")
    path.write_bytes(b"".join(write_backup(INFO, {file.STATE_NAME: folder / "state.db"})))
    return path


@pytest.fixture
def backup(tmp_path):
    (tmp_path / "old").mkdir()
    with closing(Database.open(tmp_path / "old" / "state.db")) as database:
        database.apply([(1, 1, [], Members.of([Member("a")]).encode())])
    assert next_epoch(tmp_path / "old") == 1
    return backup_of(tmp_path / "old")


@pytest.mark.slow
def test_epochs_continue_from_the_time_of_the_restore_on_all_nodes(backup, tmp_path):
    first = restored(backup, tmp_path / "x", RestoreId(7, time_unix_ms=NOW_MS))
    restored(backup, tmp_path / "y", RestoreId.parse(str(first.id)), node_id="y")
    for name in "xy":
        epochs = [next_epoch(tmp_path / name, agent) for agent in ("known", "known", "first leased after the backup")]
        assert [epoch - NOW_MS * 1000 for epoch in epochs] == [1, 2, 1]
    with closing(Database.open(tmp_path / "x" / "state.db")) as database:
        members = decode_members(database.members)
    assert (members.version, len(members.effects_id)) == (NEWEST_VERSION, 16)
    with pytest.raises(WrongDataFolderError):  # a mistyped time
        restored(backup, tmp_path / "z", RestoreId(7, first.id.digest, NOW_MS + 1))


@pytest.mark.slow
def test_epochs_grow_and_stay_exact_as_floats_whatever_the_clock_says(backup, tmp_path):
    restored(backup, tmp_path / "x", RestoreId(7, time_unix_ms=2**48 - 1))
    before = next_epoch(tmp_path / "x")
    restored(backup_of(tmp_path / "x"), tmp_path / "y", RestoreId(8, time_unix_ms=1))
    assert before + 10**7 < next_epoch(tmp_path / "y") < 2**53


def test_the_id_of_an_older_version_gives_the_state_of_that_version(backup, tmp_path):
    first = restored(backup, tmp_path / "x", RestoreId(7))
    assert len(str(first.id)) == len("7-00112233")
    assert next_epoch(tmp_path / "x") == 2


@pytest.mark.parametrize("damage", ["DELETE FROM leases", "DELETE FROM keys WHERE key = 'epoch_floor'"])
def test_a_missing_lease_or_floor_is_damage(backup, tmp_path, damage):
    restored(backup, tmp_path / "x", RestoreId(7, time_unix_ms=NOW_MS))
    next_epoch(tmp_path / "x")
    with closing(sqlite3.connect(tmp_path / "x" / "state.db")) as sql, sql:
        sql.execute(damage)
    with pytest.raises(DatabaseDamagedError, match="lease that was acquired is missing"):
        Database.open(tmp_path / "x" / "state.db")
