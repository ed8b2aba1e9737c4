"""The access document in the database."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from tallystick_node.consensus.limits import MAX_COMMAND_BYTES
from tallystick_node.core import limits
from tallystick_node.core.access import Checked, OlderRules, SetAccess
from tallystick_node.encoding.commands import access_field, batch_commands, decode_commands, encode_command
from tallystick_node.encoding.fingerprints import with_key
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.past_states import changed_logs
from tests.unit.storage.state.helpers import START_MS, append, apply_each, rows_digest, set_op

WRITE = append([set_op("/n", "1")])


def change(document, expected, key=""):
    return with_key(SetAccess(START_MS, document, expected, "ann"), key)


@pytest.fixture
def path(tmp_path):
    with closing(Database.open(tmp_path / "state.db")) as database:
        apply_each(database, change(b"first", 0), change(b"second", 1), WRITE)
    return tmp_path / "state.db"


def test_only_the_newest_document_is_kept_and_is_there_after_a_restart(path):
    with closing(Database.open(path)) as database:
        found = database.reads.access.current()
        assert (found.position, found.document, found.actor) == (2, b"second", "ann")
        assert apply_each(database, Checked(WRITE, 1))[0].outcome == OlderRules(2)
    with closing(sqlite3.connect(path)) as sql:
        assert sql.execute("SELECT body FROM events WHERE kind = 20").fetchall() == [(b"second",)]


def test_the_rows_do_not_depend_on_which_commands_were_applied_together(path):
    other = path.with_name("other.db")
    with closing(Database.open(other, waiting_commands=100)) as database:
        commands = (change(b"first", 0), change(b"second", 1), WRITE)
        database.apply([(index, 1, [command], None) for index, command in enumerate(commands, 1)])
    assert rows_digest(other) == rows_digest(path)


def test_a_change_that_is_rolled_back_leaves_the_position(path):
    with closing(Database.open(path)) as database:
        with pytest.raises(ValueError, match="comes after"):
            database.apply([(9, 1, [change(b"third", 2)], None), (9, 1, [], None)])
        assert database.reads.access.current().document == b"second"


def test_the_document_is_not_removed_with_old_receipts(path, monkeypatch):
    monkeypatch.setattr(limits, "RECEIPTS_REMEMBERED", 1)
    monkeypatch.setattr(limits, "RECEIPTS_PRUNE_STEP", 1)
    with closing(Database.open(path)) as database:
        for number in range(4):
            apply_each(database, change(b"%d" % number, database.reads.access.position, f"key-{number}"))
    with closing(Database.open(path)) as database:
        assert database.reads.access.current().document == b"3"


@pytest.mark.parametrize(
    "damage",
    [
        "DELETE FROM keys WHERE key = 'access'",
        "UPDATE keys SET position = 1 WHERE key = 'access'",
        "DELETE FROM events WHERE kind = 20",
        "UPDATE events SET body = x'' WHERE kind = 20",
    ],
)
def test_damage_is_not_taken_for_a_cluster_without_rules(path, damage):
    with closing(sqlite3.connect(path)) as sql, sql:
        sql.execute(damage)
    with pytest.raises(DatabaseDamagedError):
        Database.open(path)


@pytest.mark.parametrize("position", [0, 1, 2**63 - 1])
@pytest.mark.parametrize("count", [1, 3])
def test_the_appended_position_is_that_of_each_command_of_a_batch(position, count):
    (data,) = batch_commands([encode_command(WRITE)] * count)
    assert decode_commands(data + access_field(position)) == [Checked(WRITE, position)] * count
    assert changed_logs(Checked(WRITE, position)) == (WRITE.target,)


def test_the_largest_command_can_be_proposed_with_any_position():
    assert limits.COMMAND_BYTES + len(access_field(2**64 - 1)) <= MAX_COMMAND_BYTES
