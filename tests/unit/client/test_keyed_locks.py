"""One task at a time holds a key, in the order in which they have asked."""

from __future__ import annotations

import asyncio

import pytest

from tallystick._common.keyed_locks import KeyedLocks


@pytest.mark.parametrize("cancel", ["never", "while it waits", "just before the release", "just after the release"])
async def test_a_cancelled_task_passes_its_turn_on(cancel: str) -> None:
    locks, held = KeyedLocks(), list[int]()

    async def hold(number: int) -> None:
        async with locks.hold("key"), locks.hold("key"):
            assert not locks.take("key")
            held.append(number)
            await asyncio.sleep(0)

    assert locks.take("key") and locks.take("other")
    tasks = [asyncio.create_task(hold(number)) for number in range(3)]
    await asyncio.sleep(0)
    if cancel in {"while it waits", "just before the release"}:
        tasks[0].cancel()
    if cancel == "while it waits":
        await asyncio.wait(tasks[:1])
    assert held == []
    locks.release("key")
    if cancel == "just after the release":
        tasks[0].cancel()
    await asyncio.wait(tasks)
    assert held == ([0, 1, 2] if cancel == "never" else [1, 2])
    assert locks.take("key")
