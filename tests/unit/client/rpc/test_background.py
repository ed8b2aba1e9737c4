"""Requests of a cancelled caller finish in the background, and release whatever they acquired."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

import pytest

from tallystick import Conflict
from tallystick._common import cancellation
from tallystick._common.cancellation import Background


class Lock:
    """What is taken by a request that is answered when it may be."""

    def __init__(self) -> None:
        self.taken: set[int] = set()
        self.answers = asyncio.Event()

    async def take(self, number: int) -> int:
        await self.answers.wait()
        self.taken.add(number)
        return number

    async def give_back(self, number: int) -> None:
        self.taken.remove(number)


async def cancelled(task: asyncio.Task[int]) -> None:
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_what_was_taken_for_nobody_is_given_back() -> None:
    lock, ending = Lock(), Background()
    task = asyncio.create_task(ending.finish(lock.take(1), lock.give_back))
    await cancelled(task)
    lock.answers.set()
    await ending.close()
    assert not lock.taken and lock.answers.is_set()
    assert await ending.finish(lock.take(2), lock.give_back) == 2
    assert lock.taken == {2}


async def test_a_caller_that_is_cancelled_as_the_answer_comes_gives_back_too() -> None:
    lock, ending = Lock(), Background()
    lock.answers.set()

    async def take() -> int:
        taken = await lock.take(1)
        task.cancel()
        return taken

    task = asyncio.create_task(ending.finish(take(), lock.give_back))
    with pytest.raises(asyncio.CancelledError):
        await task
    await ending.close()
    assert not lock.taken


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_closing_waits_for_a_request_that_is_sent_again_after_a_cancel(*, is_cancelled: bool) -> None:
    lock, ending = Lock(), Background()
    task = asyncio.create_task(ending.insist(lambda: lock.take(1)))
    await (cancelled(task) if is_cancelled else asyncio.sleep(0))
    asyncio.get_running_loop().call_later(0.01, lock.answers.set)
    await ending.close()
    assert lock.taken == {1}


async def test_a_refusal_is_the_callers_and_nothing_is_given_back() -> None:
    async def refused() -> int:
        raise Conflict("another has it")

    async def give_back(_: int) -> None:
        raise AssertionError("there is nothing to give back")

    with pytest.raises(Conflict):
        await Background().finish(refused(), give_back)


async def test_so_many_end_in_the_background_and_the_caller_of_a_further_one_waits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cancellation, "MOST", 2)
    lock, ending = Lock(), Background()
    tasks = [asyncio.create_task(ending.finish(lock.take(number), lock.give_back)) for number in range(3)]
    await asyncio.sleep(0)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks[:2])
    assert not tasks[2].done()
    lock.answers.set()
    await asyncio.wait(tasks)
    await ending.close()
    assert not lock.taken and all(task.cancelled() for task in tasks)


@pytest.mark.parametrize("limit", ["END_S", "CLOSE_S"])
async def test_one_that_does_not_end_is_cut_off(monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    monkeypatch.setattr(cancellation, limit, 0.01)
    was_cut = asyncio.Event()

    async def never() -> int:
        try:
            await asyncio.Event().wait()
        finally:
            was_cut.set()
        return 0

    def give_back(_: int) -> Awaitable[None]:
        raise AssertionError("it was never answered")

    ending = Background()
    await cancelled(asyncio.create_task(ending.finish(never(), give_back)))
    if limit == "CLOSE_S":
        await ending.close()
    async with asyncio.timeout(10):
        await was_cut.wait()
