"""Replays verify what they read, and few of them are kept."""

from __future__ import annotations

import contextlib

import pytest

from tallystick_node.storage import limits
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.queries import AtSeq
from tallystick_node.storage.state.replays import Wanted
from tests.unit.storage.state.helpers import append, apply_each, set_op, target


@pytest.fixture
def database(tmp_path):
    with contextlib.closing(Database.open(tmp_path / "state.db")) as opened:
        apply_each(opened, *(append([set_op("/n", str(number))]) for number in range(1, 10)))
        yield opened


def wanted(database, seq, agent="a"):
    log = database.reads.log(target(agent))
    point = database.reads.point(log, AtSeq(seq))
    return Wanted(log, seq, point.hash, point.oldest_seq)


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE events SET body = zeroblob(10) WHERE seq = 3",
        "DELETE FROM events WHERE seq = 3",
        "DELETE FROM events WHERE seq = 1",
        "DELETE FROM events WHERE seq = 5",
    ],
)
async def test_damaged_mutations_give_no_state(database, damage):
    point = wanted(database, 5)
    database._sql.execute(damage)
    with database.reads.replays.reader() as reader, pytest.raises(DatabaseDamagedError):
        await reader.document(point)


async def test_a_state_must_have_the_hash_of_its_point(database):
    with database.reads.replays.reader() as reader, pytest.raises(DatabaseDamagedError, match="does not match"):
        await reader.document(wanted(database, 5)._replace(hash=bytes(32)))


async def test_a_reader_changes_its_replay_with_the_log(database):
    apply_each(database, *(append([set_op("/n", '"b"')], agent="b") for _ in range(3)))
    with database.reads.replays.reader() as reader:
        assert (await reader.document(wanted(database, 5))).root == {"n": 5}
        assert (await reader.document(wanted(database, 2, "b"))).root == {"n": "b"}


async def test_few_replays_of_one_log_are_kept(database):
    replays = database.reads.replays
    with contextlib.ExitStack() as stack:
        readers = [stack.enter_context(replays.reader()) for _ in range(8)]
        documents = [await reader.document(wanted(database, seq)) for seq, reader in enumerate(readers, start=1)]
        assert [each.root["n"] for each in documents] == list(range(1, 9))
    (kept,) = replays._kept.values()
    assert len(kept) == limits.REPLAYS_OF_A_LOG
    assert replays.kept_bytes == sum(each.memory_bytes for each in kept)
