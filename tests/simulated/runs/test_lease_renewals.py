"""Leases of one client are renewed together: few requests, and each lease has an outcome of its own."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest

from tallystick import Client, Invalid, Lease, Reason, StaleOwner
from tallystick.leases import renewals
from tallystick.testing import SimCluster
from tallystick.v1 import common_pb2, lease_pb2
from tallystick_node.api.leases import LeaseServicer
from tallystick_node.core import limits
from tests.simulated.runs.harness import simulated

TTL_S = 3.0


def run(scenario: Callable[[SimCluster], Awaitable[None]], *, seed: int = 1) -> None:
    with SimCluster(nodes=3, seed=seed) as cluster:
        cluster.run(scenario)


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[list[str]]:
    """The agents of each request that renewed several leases."""
    asked: list[list[str]] = []
    renew_many = LeaseServicer.RenewLeases

    async def noted(servicer: LeaseServicer, request: lease_pb2.RenewLeasesRequest, context: Any) -> Any:
        asked.append([each.agent.agent for each in request.leases])
        return await renew_many(servicer, request, context)

    monkeypatch.setattr(LeaseServicer, "RenewLeases", noted)
    return asked


async def hold(stack: AsyncExitStack, client: Client, count: int, ttl_s: float = TTL_S) -> list[Lease]:
    leases = [client.agent(f"worker-{number}").lease(ttl_s=ttl_s) for number in range(count)]
    for lease in leases:
        await stack.enter_async_context(lease)
    return leases


@pytest.mark.slow
@simulated()
async def test_leases_that_are_due_share_requests(
    cluster: SimCluster, client: Client, requests: list[list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(renewals, "REQUEST_LEASES", 8)
    async with AsyncExitStack() as stack:
        leases = await hold(stack, client, 20)
        await cluster.sleep(2 * TTL_S)
        requests.clear()
        await cluster.sleep(2 * TTL_S)
        assert all(lease.is_held for lease in leases)
        assert min(lease.remaining_s for lease in leases) > TTL_S / 2
        renewed = [agent for each in requests for agent in each]
        assert {renewed.count(f"worker-{number}") for number in range(20)} <= {5, 6, 7}
        assert len(requests) <= 3 * 7
        assert max(map(len, requests)) == 8


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_lease_that_was_taken_away_fails_alone(
    cluster: SimCluster, client: Client, requests: list[list[str]]
) -> None:
    async with cluster.connect() as other, AsyncExitStack() as stack:
        leases = await hold(stack, client, 5)
        await other.agent("worker-2").release_lease(leases[2].epoch)
        async with other.agent("worker-2").lease(ttl_s=TTL_S) as taken:
            assert await leases[2].wait_lost()
            await cluster.sleep(3 * TTL_S)
            assert [lease.is_lost for lease in leases] == [False, False, True, False, False]
            assert taken.is_held
            requests.clear()
            await cluster.sleep(TTL_S)
            assert requests
            assert sum(each.count("worker-2") for each in requests) <= 4  # the other client's alone


@pytest.mark.slow
def test_a_lease_released_during_its_renewal_does_not_affect_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    in_flight = asyncio.Event()
    renew_many = LeaseServicer.RenewLeases

    async def slow(*args: Any) -> Any:
        in_flight.set()
        await asyncio.sleep(0.5)
        return await renew_many(*args)

    monkeypatch.setattr(LeaseServicer, "RenewLeases", slow)

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client, AsyncExitStack() as stack:
            leases = await hold(stack, client, 3)
            await in_flight.wait()
            await leases[1].release()
            assert not (await client.agent("worker-1").describe_lease()).is_held
            await cluster.sleep(3 * TTL_S)
            assert [lease.is_lost for lease in leases] == [False, False, False]
            assert [lease.is_held for lease in leases] == [True, False, True]

    run(scenario)


@simulated()
async def test_each_lease_of_a_request_has_its_outcome(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async with AsyncExitStack() as stack:
        (lease,) = await hold(stack, client, 1)

        async def ask(*leases: tuple[str, int]) -> list[str]:
            asked = [
                lease_pb2.RenewLeaseRequest(
                    agent=common_pb2.AgentRef(namespace=client.namespace, agent=agent), epoch=epoch
                )
                for agent, epoch in leases
            ]
            request = lease_pb2.RenewLeasesRequest(leases=asked)
            answer = await client._calls.write(lambda node: node.leases.RenewLeases, request, key="", timeout_s=None)
            return [each.reason for each in answer.renewals]

        held = ("worker-0", lease.epoch)
        assert await ask() == []
        assert await ask(held, ("", 1), ("worker-0", 7), ("nobody", 1), held) == [
            "", Reason.INVALID_NAME, Reason.STALE_OWNER, Reason.STALE_OWNER, "",
        ]  # fmt: skip
        assert len(await ask(*[held] * limits.LEASES_RENEWED)) == renewals.REQUEST_LEASES
        with pytest.raises(Invalid) as refused:
            await ask(*[held] * (limits.LEASES_RENEWED + 1))
        assert refused.value.reason is Reason.TOO_LARGE


@pytest.mark.slow
@simulated(nodes=3)
async def test_renewals_without_a_majority_end_the_leases_in_time_and_not_before(
    cluster: SimCluster, client: Client
) -> None:
    async with AsyncExitStack() as stack:
        short = await hold(stack, client, 3)
        long = await stack.enter_async_context(client.agent("long").lease(ttl_s=5 * TTL_S))
        await cluster.sleep(TTL_S)
        for node_id in cluster.node_ids[1:]:
            cluster.kill(node_id)
        await cluster.sleep(TTL_S / 2)
        assert all(lease.is_held for lease in short)
        await cluster.sleep(TTL_S)
        assert all(lease.is_lost for lease in short)
        await cluster.start(*cluster.node_ids[1:])
        await cluster.sleep(5 * TTL_S)
        assert long.is_held
        with pytest.raises(StaleOwner):
            await short[0].renew()


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("period_s", [1 / 3, 10 / 3, 1200.0])
@simulated()
async def test_leases_are_due_at_common_times(client: Client, period_s: float) -> None:
    times = client._calls.leases.renewals
    renewed_s = [1e6 + period_s * number / 97 for number in range(500)]
    due_s = [times.next_time_s(each, period_s) for each in renewed_s]
    waits = [(due - renewed) / period_s for due, renewed in zip(due_s, renewed_s, strict=True)]
    assert min(waits) > 0.09
    assert max(waits) < 1.11
    assert len({round(due / period_s - due_s[0] / period_s, 3) for due in due_s}) <= 7
    for early_s in (0.0, -1e-6, 0.001 * period_s):  # a timer that is not exact skips no time, nor doubles one
        again_s = times.next_time_s(due_s[0] + early_s, period_s)
        assert math.isclose(again_s, due_s[0] + period_s)
