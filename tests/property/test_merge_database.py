"""Merges in the database, against tables in memory: one by one and batched, through deletions and removals."""

from __future__ import annotations

import random
import tempfile
from pathlib import Path

import pytest

from tallystick.v1 import state_pb2
from tallystick_node.core.branches import DeleteBranch, Fork
from tallystick_node.core.logs import Append
from tallystick_node.core.retention import CompactLog
from tallystick_node.core.state_machine import Command, apply
from tallystick_node.core.types import Applied, LogRecord
from tallystick_node.encoding.commands import decode_commands, encode_command
from tallystick_node.encoding.mutations import admit_mutations
from tallystick_node.storage.state.database import Database
from tests.unit.core.memory_tables import MemoryTables
from tests.unit.storage.state.helpers import START_MS, apply_each, rows_digest, target

BRANCHES = ("main", "b1", "b2", "b3")
COMMANDS = 60


class History:
    """Random commands on the branches of one agent."""

    def __init__(self, seed: int, tables: MemoryTables) -> None:
        self._dice = random.Random(seed)
        self._tables = tables

    def draw(self) -> Command | None:
        log = self._tables.log(target("a", self._dice.choice(BRANCHES)))
        if log is None:
            return Fork(START_MS, target("a"), self._dice.choice(BRANCHES[1:]), self._dice.choice((None, 1, 2)))
        match self._dice.choices(("append", "fork", "delete", "compact"), (12, 1, 0.5, 1.5))[0]:
            case "append":
                return Append(START_MS, log.target, admit_mutations([self._mutation(log)]))
            case "fork":
                return Fork(START_MS, log.target, self._dice.choice(BRANCHES[1:]), self._dice.randint(0, log.seq))
            case "delete":
                return DeleteBranch(START_MS, log.target) if log.parent else None
            case _:
                below = self._dice.randint(2, log.seq) if log.seq > 1 else 2
                return CompactLog(START_MS, log.target, below, self._tables.branches.hash_at(log, below - 1))

    def _mutation(self, log: LogRecord) -> state_pb2.Mutation:
        mutation = state_pb2.Mutation(kind="note")
        other = self._tables.log(target("a", self._dice.choice(BRANCHES)))
        match self._dice.choice(("none", "merge", "merge", "revert", "range")):
            case "merge" if other is not None:
                mutation.merged.branch, mutation.merged.seq = other.target.branch, self._dice.randint(0, other.seq + 1)
            case "revert" if log.seq:
                mutation.reverts = self._dice.randint(1, log.seq)
            case "range" if log.seq:
                first = self._dice.randint(1, log.seq)
                mutation.takes_back.first, mutation.takes_back.last = first, self._dice.randint(first, log.seq)
        return mutation


@pytest.mark.long(keep=2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_records_are_the_same_in_memory(seed: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "state.db"
        database, tables = Database.open(path), MemoryTables()
        history = History(seed, tables)
        start = Append(START_MS, target("a"), admit_mutations([state_pb2.Mutation(kind="note")] * 2))
        commands: list[Command] = []
        for number in range(COMMANDS):
            drawn = history.draw() if number else start
            if drawn is None:
                continue
            (command,) = decode_commands(encode_command(drawn))
            commands.append(command)
            (applied,) = apply_each(database, command)
            assert applied == apply(tables, command)
            check_merges(database, tables)
        database.close()
        Database.open(path).close()  # verifies all of it
        check_batched(Path(folder) / "batched.db", path, commands)


def check_merges(database: Database, tables: MemoryTables) -> None:
    for log in tables.logs.values():
        oldest = tables.retention.oldest(log)
        for seq in range(oldest.point.seq if oldest is not None else 0, log.seq + 1):
            found = database._tables.merges.merged(log, seq)
            assert found == tables.merges.merged(log, seq)
            assert all(record.seq <= seq for record in found.values())


def check_batched(path: Path, each: Path, commands: list[Command]) -> None:
    """All commands in one transaction lead to the same rows."""
    database = Database.open(path)
    applied: list[list[Applied]] = database.apply([(at + 1, 1, [each], None) for at, each in enumerate(commands)])
    assert len(applied) == len(commands)
    database.close()
    assert rows_digest(path)["observations"] == rows_digest(each)["observations"]
    assert rows_digest(path)["kept_states"] == rows_digest(each)["kept_states"]
