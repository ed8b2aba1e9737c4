"""Past states of large agents are rebuilt once, off the event loop, and cached."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tallystick.errors import NotFound, Overloaded, Reason, Unavailable
from tallystick_node.core.json_values import load_json
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.state import past_states
from tallystick_node.storage.state.database import Database
from tallystick_node.storage.state.queries import AtSeq, Head
from tests.unit.storage.state.helpers import append, apply_each, delete_agent, set_op, target
from tests.wait import until

DEADLINE_S = 60
STEPS = 12


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    """With one agent whose states take more than is rebuilt on the event loop."""
    opened = Database.open(tmp_path / "state.db")
    for number in range(STEPS):
        apply_each(opened, append([set_op(f"/k{number}", f'"{"x" * 40_000}"')]))
    yield opened
    opened.close()


class Gate:
    """Holds each rebuilding until it is let go; if that ran on the event loop, nobody could."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.let_go = threading.Event()
        self.begun = 0
        inner: Callable[..., Any] = past_states.rebuild

        def rebuild(*arguments: Any) -> Any:
            self.begun += 1
            assert self.let_go.wait(DEADLINE_S)
            return inner(*arguments)

        monkeypatch.setattr(past_states, "rebuild", rebuild)

    async def until_begun(self) -> None:
        await until(lambda: self.begun > 0)


@pytest.fixture
def gate(database: Database, monkeypatch: pytest.MonkeyPatch) -> Iterator[Gate]:
    held = Gate(monkeypatch)
    yield held
    held.let_go.set()


async def test_others_are_served_while_a_state_is_rebuilt(database: Database, gate: Gate) -> None:
    reading = asyncio.create_task(database.reads.state(target(), AtSeq(5)))
    await gate.until_begun()
    apply_each(database, append([set_op("/n", "1")], agent="small"))
    assert (await database.reads.state(target("small"), Head())).state == b'{"n":1}'
    assert not reading.done()
    gate.let_go.set()
    read = await reading
    assert read == database.reads.read_state(target(), AtSeq(5))
    assert sorted(load_json(read.state)) == [f"k{number}" for number in range(5)]  # type: ignore[arg-type]


async def test_who_gives_up_and_asks_again_finds_the_work_done(database: Database, gate: Gate) -> None:
    for _ in range(2):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await database.reads.state(target(), AtSeq(5))
    together = [asyncio.create_task(database.reads.state(target(), AtSeq(5))) for _ in range(3)]
    await gate.until_begun()
    gate.let_go.set()
    first, *others = await asyncio.gather(*together)
    assert others == [first, first] and await database.reads.state(target(), AtSeq(5)) == first
    assert gate.begun == 1


async def test_what_is_kept_and_what_waits_is_bounded(
    database: Database, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tallystick_node.storage.limits.PAST_STATES_BYTES", 300_000)
    monkeypatch.setattr("tallystick_node.storage.limits.PAST_STATES_RUNNING", 3)
    reading = [asyncio.create_task(database.reads.state(target(), AtSeq(seq))) for seq in (3, 4, 5)]
    await gate.until_begun()
    with pytest.raises(Overloaded):
        await database.reads.state(target(), AtSeq(6))
    assert gate.begun == 1, "one at a time"
    gate.let_go.set()
    await asyncio.gather(*reading)
    assert gate.begun == 3
    kept = database.reads._past_states
    assert 200_000 < kept.kept_bytes <= 300_000
    await database.reads.state(target(), AtSeq(3))
    assert gate.begun == 4, "the one not used for longest went"
    await database.reads.state(target(), AtSeq(10))
    assert kept.kept_bytes > 300_000, "the newest stays, whatever its size"
    await database.reads.state(target(), AtSeq(10))
    assert gate.begun == 5


async def test_an_agent_that_is_deleted_meanwhile_is_not_found(database: Database, gate: Gate) -> None:
    reading = asyncio.create_task(database.reads.state(target(), AtSeq(5)))
    again = asyncio.create_task(database.reads.state(target(), AtSeq(6)))
    await gate.until_begun()
    apply_each(database, delete_agent())
    gate.let_go.set()
    assert (await reading).seq == 5, "it had begun, and sees what was there"
    with pytest.raises(NotFound):
        await again


async def test_a_state_that_is_about_to_be_replaced_is_not_read(database: Database, gate: Gate) -> None:
    """No connection may be open when the file is replaced; rebuilding ends at its next mutation."""
    reading = asyncio.create_task(database.reads.state(target(), AtSeq(5)))
    await gate.until_begun()
    holding = asyncio.create_task(asyncio.to_thread(database.pause_and_wait))
    await until(lambda: database._background.is_paused)
    gate.let_go.set()
    with pytest.raises(Unavailable) as refused:
        await reading
    assert refused.value.reason is Reason.BEHIND
    await holding
    database.resume()
    assert (await database.reads.state(target(), AtSeq(5))).seq == 5


async def test_the_newest_state_of_a_large_agent_is_rebuilt_beside_the_loop_too(database: Database, gate: Gate) -> None:
    wanted = database.reads.read_state(target(), Head())
    database._tables.reset()  # as after a start
    reading = asyncio.create_task(database.reads.state(target(), Head()))
    await gate.until_begun()
    gate.let_go.set()
    assert await reading == wanted


async def test_damage_comes_out(database: Database) -> None:
    database._sql.execute("UPDATE events SET body = zeroblob(10) WHERE seq = 3")
    with pytest.raises(DatabaseDamagedError, match="hash chain"):
        await database.reads.state(target(), AtSeq(5))
