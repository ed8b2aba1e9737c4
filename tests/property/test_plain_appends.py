"""Most appends are stored by a function with fewer calls. It must do the same as the one for all appends."""

from __future__ import annotations

import random
import tempfile
from collections.abc import Iterator, Sequence
from copy import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tallystick_node.core import logs
from tallystick_node.core.branches import Fork
from tallystick_node.core.causality import ObservedLog
from tallystick_node.core.logs import Append
from tallystick_node.core.state_machine import Command
from tallystick_node.core.types import MAIN, Applied, LogRecord
from tallystick_node.storage.state.database import Database, Entry
from tests.property.examples import share_of
from tests.property.test_whole_database import entries_of, thrown
from tests.unit.storage.state.helpers import START_MS, append, checkpoint, rows_digest, set_op, target


@pytest.fixture(autouse=True, scope="module")
def few_keys_are_remembered() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("tallystick_node.core.limits.KEYS_REMEMBERED", 4)
        patched.setattr("tallystick_node.core.limits.KEYS_PRUNE_STEP", 2)
        yield


def with_reads(command: Command, dice: random.Random) -> Command:
    """The command; the writer of some appends had read another agent."""
    if not isinstance(command, Append) or dice.random() < 0.7:
        return command
    return having_read(dice.choice(["a", "ab"]), command, dice.randint(1, 5))


def having_read(agent: str, command: Append, seq: int) -> Append:
    seen = (ObservedLog(agent, MAIN, seq),)
    return replace(command, mutations=tuple([each._replace(observed=seen) for each in command.mutations]))


def applied(
    entries: Sequence[Entry], *, has_short_path: bool
) -> tuple[list[list[Applied]], bytes, dict[str, str], int]:
    """Results with their events, digest, a digest of each table, and how many appends went the short way."""
    taken: list[Command] = []
    is_plain = logs._is_plain

    def decide(log: LogRecord, command: Append, rising: Sequence[object]) -> bool:
        is_short = has_short_path and is_plain(log, command, rising)
        if is_short:
            taken.append(command)
        return is_short

    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patched:
        patched.setattr(logs, "_is_plain", decide)
        database = Database.open(Path(folder) / "state.db")
        results = database.apply(entries)
        digest = database.digest
        database.close()
        return results, digest, rows_digest(Path(folder) / "state.db"), len(taken)


@pytest.mark.slow
@given(st.integers(0, 2**32))
@settings(max_examples=share_of(25), deadline=None)
def test_both_ways_store_the_same(seed: int) -> None:
    dice = random.Random(seed)
    commands = [append([set_op(f"/{number}", "1")], agent="first", key=f"k-{number}") for number in range(9)]
    commands += [
        having_read("first", append([set_op("/n", "1")], agent="second", key=f"k-{seq}"), seq) for seq in (3, 5)
    ]
    commands += [checkpoint("c1", agent="first"), Fork(START_MS, target("first"), "side", None)]
    commands += [
        append([set_op("/n", "1")], agent="first", branch="side", key="k"),
        checkpoint("c1", agent="first", branch="side"),
    ]
    commands += [with_reads(command, dice) for command in thrown(dice)[0]]
    entries = entries_of(commands, dice)
    *short, taken = applied(entries, has_short_path=True)
    *general, none = applied(entries, has_short_path=False)
    assert short == general
    assert taken > none == 0


def test_only_plain_appends_go_the_short_way() -> None:
    plain, log = append([set_op("/n", "1")], key="k"), LogRecord(1, target())
    (mutation,) = plain.mutations
    assert logs._is_plain(log, plain, [])
    assert not logs._is_plain(log, replace(plain, mutations=(mutation, mutation)), [])
    assert not logs._is_plain(log, replace(plain, mutations=(mutation._replace(payloads=(b"id",)),)), [])
    assert not logs._is_plain(
        log, replace(plain, mutations=(mutation._replace(observed=(ObservedLog("b", MAIN, 1),)),)), []
    )
    assert not logs._is_plain(log, replace(plain, keeps_key=True), [])
    assert not logs._is_plain(log._replace(next_key=5), plain, [])
    assert not logs._is_plain(log, plain, [(1, None)])
