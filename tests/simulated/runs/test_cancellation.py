"""A task that is cancelled at any point leaves nothing taken, even if its client is closed right afterwards."""

from __future__ import annotations

import asyncio
import itertools
import types
from collections.abc import Awaitable, Callable, Container, Coroutine, Generator
from contextlib import suppress
from typing import Any

import pytest

from tallystick import Agent, Client, StepStatus, Unavailable, ops
from tallystick._common.cancellation import END_S
from tallystick.testing import SimCluster
from tests.simulated.runs.harness import simulated

TTL_S = 600.0
SOON_S = 1.0

type Mark = Callable[[], None]
type Use = Callable[[Client, str, Mark], Coroutine[Any, Any, object]]
"""Uses the agent of this name, and marks the point from which it is cancelled."""
type Check = Callable[[Client, str], Awaitable[None]]


def run(scenario: Callable[[SimCluster], Awaitable[None]], *, contexts: bool = False) -> None:
    with SimCluster(nodes=1, seed=1, contexts=contexts) as cluster:
        cluster.run(scenario)


async def cancel_after(turns: int, use: Use, client: Client, name: str, *, times: int = 1) -> asyncio.Task[object]:
    """Start a task, and cancel it this many turns of the event loop after its mark."""
    marked = asyncio.Event()

    def cancel(turns: int, times: int) -> None:
        if turns <= 0:
            task.cancel()
            times -= 1
        if times:
            asyncio.get_running_loop().call_soon(cancel, turns - 1, times)
        else:
            marked.set()

    task = asyncio.create_task(use(client, name, lambda: cancel(turns, times)))
    await marked.wait()
    return task


def at_each_point(use: Use, check: Check, *, times: int = 1, turns: int = 4) -> None:
    """Cancel at each of the first turns after the mark, close the client at once, and check with another one.

    After these turns the task waits for the network, whose time passes only when the event loop is idle.
    """

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(actor="other") as other:
            for turn in range(turns):
                async with cluster.connect(actor="one") as one:
                    task = await cancel_after(turn, use, one, f"a{turn}", times=times)
                await asyncio.wait((task,))
                assert task.cancelled()
                await check(other, f"a{turn}")

    run(scenario)


async def is_free(client: Client, name: str) -> None:
    assert not (await client.agent(name).describe_lease()).is_held


async def in_lease(client: Client, name: str, mark: Mark) -> None:
    async with client.agent(name).lease(ttl_s=TTL_S):
        mark()


async def in_timeout_and_group(client: Client, name: str, mark: Mark) -> None:
    async with asyncio.timeout(TTL_S), asyncio.TaskGroup() as group:
        group.create_task(in_lease(client, name, mark))


async def in_run(client: Client, name: str, mark: Mark) -> None:
    async def fails(_: Agent) -> None:
        mark()
        raise ZeroDivisionError

    await client.agent(name).run(fails, ttl_s=TTL_S)


@pytest.mark.long(keep=4)
@pytest.mark.slow(keep=2)
@pytest.mark.parametrize("times", [1, 4])
@pytest.mark.parametrize("use", [in_lease, in_timeout_and_group, in_run])
def test_the_lease_is_released(use: Use, times: int) -> None:
    at_each_point(use, is_free, times=times)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("times", [1, 4])
def test_a_pause_ends(times: int) -> None:
    async def use(client: Client, name: str, mark: Mark) -> None:
        async with client.agent(name).pause():
            mark()

    async def check(client: Client, name: str) -> None:
        await is_free(client, name)
        async with client.agent(name).pause(wait_s=0):
            pass

    at_each_point(use, check, times=times)


@types.coroutine
def cancelled_at(points: Container[int], work: Coroutine[Any, Any, object]) -> Generator[object]:
    """Run a coroutine, and cancel its task where it waits for the n-th time."""
    task, error = asyncio.current_task(), None
    assert task is not None
    for point in itertools.count():
        try:
            waits_for = work.send(None) if error is None else work.throw(error)
        except StopIteration:
            return
        if point in points:
            task.cancel()
        try:
            error = yield waits_for
        except BaseException as thrown:  # noqa: BLE001 - the coroutine gets it
            error = thrown


@pytest.mark.long(keep=2)
@pytest.mark.slow
@pytest.mark.parametrize("times", [1, 2, 9])
@pytest.mark.parametrize("block", ["lease", "run", "pause"])
@simulated()
async def test_nothing_stays_taken_wherever_a_block_with_a_step_is_cancelled(
    cluster: SimCluster, block: str, times: int
) -> None:
    async def work(agent: Agent) -> None:
        await agent.step("send", lambda: 1)

    async def use(agent: Agent, first: int) -> None:
        await cancelled_at(range(first, first + times), agent.run(work) if block == "run" else within(agent))

    async def within(agent: Agent) -> None:
        async with agent.lease(ttl_s=TTL_S) if block == "lease" else agent.pause():
            await work(agent)

    async with cluster.connect() as other:
        for point in itertools.count():
            async with cluster.connect() as one:
                task = asyncio.create_task(use(one.agent(f"a{point}"), point))
                await asyncio.wait((task,))
            agent = other.agent(f"a{point}")
            await is_free(other, agent.name)
            async with agent.pause(wait_s=0):
                if times == 1:  # a second cancellation lets the release overtake the end of the step
                    await work(agent)
            if not task.cancelled():
                task.result()
                assert point > 3
                assert not task.cancelling()
                return


@pytest.mark.slow
@simulated(contexts=True)
async def test_a_claim_is_released(cluster: SimCluster) -> None:
    async with cluster.connect() as one, one.context("work") as mine:
        board = mine.board("tasks")

        async def use(_: Client, name: str, mark: Mark) -> None:
            async with await board.claim(name, ttl_s=TTL_S):
                mark()

        for turn in range(4):
            await asyncio.wait((await cancel_after(turn, use, one, f"t{turn}"),))
            await cluster.sleep(0.1)
            assert await board.claims() == {}


def test_a_turn_whose_block_has_ended_is_ended() -> None:
    async def use(client: Client, name: str, mark: Mark) -> None:
        agent = client.agent(name)
        async with agent.lease(ttl_s=TTL_S), agent.turn():
            mark()

    async def check(client: Client, name: str) -> None:
        async with client.agent(name).turn():
            pass

    at_each_point(use, check)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("outcome", ["result", "change", "error"])
def test_the_outcome_of_an_effect_is_recorded(outcome: str) -> None:
    async def use(client: Client, name: str, mark: Mark) -> None:
        async def effect() -> int:
            mark()
            if outcome == "error":
                raise ZeroDivisionError
            return 7

        await client.agent(name).step("send", effect, change=[ops.set("/n", 1)] if outcome == "change" else None)

    async def check(client: Client, name: str) -> None:
        step = await client.agent(name).steps.get("send")
        assert step.status is (StepStatus.FAILED if outcome == "error" else StepStatus.COMPLETED)

    at_each_point(use, check)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("block", ["lease", "run", "pause"])
@simulated()
async def test_a_step_that_did_not_start_is_recorded_before_a_waiting_client_gets_the_lease(
    cluster: SimCluster, block: str
) -> None:
    async with cluster.connect() as one, cluster.connect() as other:

        async def take_over() -> None:
            agent = other.agent("a")
            async with agent.lease(wait_s=5 * SOON_S):
                assert await agent.step("send", lambda: 2) == 2

        async def work(agent: Agent) -> None:
            group.create_task(take_over())
            await cluster.sleep(0.1)
            await cluster.fail_next(after_effect=True)  # the step begins, and the answer takes a retry
            limit.reschedule(asyncio.get_running_loop().time())
            await agent.step("send", lambda: 1)

        async with asyncio.TaskGroup() as group:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as limit:
                    agent = one.agent("a")
                    if block == "run":
                        await agent.run(work)
                    async with agent.lease() if block == "lease" else agent.pause():
                        await work(agent)
            assert limit.expired()


@pytest.mark.slow
@simulated()
async def test_a_late_release_does_not_end_the_next_lease_of_the_same_holder(cluster: SimCluster) -> None:
    async def use(client: Client, name: str, mark: Mark) -> None:
        async with client.agent(name).lease(holder="me"):
            await cluster.fail_next()  # the release takes a retry
            mark()

    async with cluster.connect() as one:
        await asyncio.wait((await cancel_after(0, use, one, "a"),))
        await cluster.sleep(0.0001)
        async with one.agent("a").lease(holder="me", wait_s=0) as lease:
            await cluster.sleep(SOON_S)
            await lease.renew()
            assert lease.epoch == 2


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("turns", [0, 8])
@simulated()
async def test_a_write_that_outlasts_its_run_does_not_acquire_the_lease_again(cluster: SimCluster, turns: int) -> None:
    async with cluster.connect() as one:
        again: list[asyncio.Future[None]] = []

        async def work(agent: Agent) -> None:
            acquire_again = agent._fence._upkeep.acquire_again
            assert acquire_again is not None
            again.append(asyncio.ensure_future(acquire_again(agent.epoch)))  # as after a refusal
            for _ in range(turns):
                await asyncio.sleep(0)
            raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            await one.agent("a").run(work)
        await asyncio.gather(*again, return_exceptions=True)
        await is_free(one, "a")


@simulated()
async def test_without_a_node_the_cancellation_arrives_at_once_and_the_release_gives_up(cluster: SimCluster) -> None:
    async with cluster.connect() as one:
        lease = await one.agent("a").lease(ttl_s=TTL_S).__aenter__()
        await cluster.kill("a")
        began_s = cluster.now_s
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.1):
                await lease.release(timeout_s=TTL_S)
        assert cluster.now_s - began_s == pytest.approx(0.1, abs=0.01)
        assert one._calls.background._giving_back
        await cluster.sleep(END_S + SOON_S)
        assert not one._calls.background._giving_back


@simulated()
async def test_closing_finishes_although_it_is_cancelled(cluster: SimCluster) -> None:
    async with cluster.connect() as other:
        one = cluster.connect()
        await asyncio.wait((await cancel_after(0, in_lease, one, "a"),))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await one.close()
        await cluster.sleep(SOON_S)
        await is_free(other, "a")
        with pytest.raises(Unavailable, match="closed"):
            await is_free(one, "a")
