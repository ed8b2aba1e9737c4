"""A large uncached state is loaded in the background before commands are applied to it."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tallystick_node.consensus.interfaces import CommittedEntry, StateNotLoadedError
from tallystick_node.core.branches import Fork
from tallystick_node.core.logs import AppendResult
from tallystick_node.core.state_machine import Command
from tallystick_node.encoding.commands import encode_command
from tallystick_node.feed.feed import Feed
from tallystick_node.services.applier import EntryApplier
from tallystick_node.storage.state import past_states
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.queries import Head
from tests.unit.storage.state.helpers import START_MS, append, apply_each, checkpoint, set_op, target

STEPS = 12


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    """With a large and a small agent, and no state in memory."""
    opened = Database.open(tmp_path / "state.db")
    for number in range(STEPS):
        apply_each(opened, append([set_op(f"/k{number}", f'"{"x" * 40_000}"')]))
    apply_each(opened, append([set_op("/n", "1")], agent="small"))
    opened._tables.reset()
    yield opened
    opened.close()


def entry(database: Database, *commands: Command) -> list[CommittedEntry]:
    return [CommittedEntry(database.applied_index + 1, 1, tuple(encode_command(command) for command in commands))]


async def applied(machine: EntryApplier, entries: list[CommittedEntry]) -> list[Any]:
    """The outcomes, once the machine was ready."""
    with pytest.raises(StateNotLoadedError) as waiting:
        machine.apply(entries)
    await waiting.value.ready
    (outcomes,) = machine.apply(entries)
    return [outcome for (outcome,) in outcomes]


async def test_a_large_state_is_read_on_a_thread_before_it_is_changed(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads: list[int] = []
    inner = past_states.rebuild

    def rebuild(*arguments: Any) -> Any:
        threads.append(threading.get_ident())
        return inner(*arguments)

    monkeypatch.setattr(past_states, "rebuild", rebuild)
    machine = EntryApplier(database, Feed(database.reads))
    replayed = database.replayed_mutations
    outcome, _ = await applied(machine, entry(database, append([set_op("/n", "1")]), checkpoint("c")))
    assert isinstance(outcome, AppendResult) and outcome.last_seq == STEPS + 1
    assert len(threads) == 1 and threads[0] != threading.get_ident()
    assert database.replayed_mutations == replayed + STEPS, "it was rebuilt once"
    machine.apply(entry(database, append([set_op("/n", "2")])))  # it is in memory now
    assert database.reads.read_state(target(), Head()).seq == STEPS + 2


async def test_small_states_and_new_agents_wait_for_nothing(database: Database) -> None:
    machine = EntryApplier(database, Feed(database.reads))
    machine.apply(entry(database, append([set_op("/n", "2")], agent="small"), append([set_op("/n", "2")], agent="new")))
    assert database.reads.read_state(target("small"), Head()).state == b'{"n":2}'


async def test_a_branch_of_a_large_agent_is_read_so_too(database: Database) -> None:
    machine = EntryApplier(database, Feed(database.reads))
    machine.apply(entry(database, Fork(START_MS, target(), "side", None)))
    await applied(machine, entry(database, append([set_op("/n", "1")], branch="side")))
    assert database.reads.read_state(target(branch="side"), Head()).seq == STEPS + 1


async def test_what_cannot_be_kept_in_memory_is_applied_all_the_same(database: Database) -> None:
    """As two states that are larger than the cache together."""
    machine = EntryApplier(database, Feed(database.reads))
    entries = entry(database, append([set_op("/n", "1")]))
    with pytest.raises(StateNotLoadedError) as waiting:
        machine.apply(entries)
    await waiting.value.ready
    database._tables.reset()
    machine.apply(entries)
    assert database.reads.read_state(target(), Head()).seq == STEPS + 1


async def test_a_state_that_comes_too_late_is_not_kept(database: Database) -> None:
    """A copy of a peer's may have taken the place of what it was read from."""
    log = database.reads.log(target())
    rebuilt = database.rebuild(log.number, log.seq, log.hash)
    assert rebuilt is not None
    apply_each(database, append([set_op("/n", "1")]))
    database._tables.reset()
    database.keep_state(log, rebuilt)
    assert b'"n":1' in database.reads.read_state(target(), Head()).state
