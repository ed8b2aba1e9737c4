"""Long-lived tasks end only when their owner wants them to."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from tallystick._common.long_lived import LongLivedTasks, StrayCancelError
from tallystick_node.sim.loop import SimLoop


@pytest.fixture
def run():
    loop = SimLoop()
    yield loop.run_until_complete
    loop.end()
    assert loop.failures == []


async def forever():
    await asyncio.Event().wait()


async def raises_cancel():
    raise asyncio.CancelledError


async def is_cancelled():
    asyncio.current_task().cancel()
    await forever()


async def swallows_cancel():
    with suppress(asyncio.CancelledError):
        await is_cancelled()


STRAY = pytest.mark.parametrize("work", [raises_cancel, is_cancelled, swallows_cancel])


@STRAY
def test_a_stray_cancel_fails_the_block(run, work):
    tasks = LongLivedTasks()
    tasks.start("other", forever)
    tasks.start("link", work)
    with pytest.raises(ExceptionGroup) as raised:
        run(tasks.run())
    (error,) = raised.value.exceptions
    assert isinstance(error, StrayCancelError)
    assert "'link'" in str(error)


@STRAY
def test_a_task_is_restarted_with_a_warning_and_a_pause(run, work, caplog):
    async def main():
        async with LongLivedTasks() as tasks:
            tasks.start("link", work, restarts=True)
            await asyncio.sleep(1.2)

    run(main())
    assert caplog.messages == ["task 'link' was cancelled unexpectedly; restarting it [TASK_RESTARTED]"] * 3


def test_a_stray_cancel_is_noticed_while_a_timeout_cancels_the_owner(run, caplog):
    async def main():
        async with LongLivedTasks() as tasks:
            tasks.start("link", raises_cancel, restarts=True)
            with suppress(TimeoutError):
                async with asyncio.timeout(0):
                    try:
                        await forever()
                    finally:
                        await asyncio.sleep(0.1)
            await asyncio.sleep(0.6)

    run(main())
    assert len(caplog.messages) == 1


def test_a_replaced_task_cleans_up_before_the_next_one_begins(run, caplog):
    seen = []

    async def work():
        seen.append("open")
        try:
            await forever()
        finally:
            await asyncio.sleep(1)
            seen.append("closed")

    async def main():
        async with LongLivedTasks() as tasks:
            tasks.start("finite", lambda: asyncio.sleep(0))
            for pause_s in (0.1, 0.1, 5):
                tasks.start("link", work)
                await asyncio.sleep(pause_s)

    run(main())
    assert (seen, caplog.messages) == (["open", "closed"] * 2, [])


@pytest.mark.parametrize("turns", range(4))
def test_a_loop_closes_without_a_fault(turns, caplog):
    async def main():
        inner, outer = LongLivedTasks(), LongLivedTasks()
        inner.start("restarted", forever, restarts=True)
        inner.start("needed", forever)
        outer.start("inner", inner.run, restarts=True)
        owner = asyncio.create_task(outer.run())
        for _ in range(turns):
            await asyncio.sleep(0)
        return owner

    assert asyncio.run(main()).cancelled()
    assert caplog.messages == []
