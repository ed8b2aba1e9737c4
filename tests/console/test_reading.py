"""The reads of the overview, and its clients, without a browser."""

import asyncio

import grpc
import pytest

from tallystick import Activity, TallystickError, ops
from tallystick_node.api.reads import ReadServicer
from tallystick_node.console import limits
from tallystick_node.console.clients import Clients
from tallystick_node.console.overview import read_agents
from tests.console.harness import simulate


def test_older_nodes_give_pages_without_states(monkeypatch):
    async def unknown(_servicer, _request, context):
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")

    async def scenario(cluster):
        names = [f"a{number:02}" for number in range(limits.AGENTS + 1)]
        async with cluster.connect() as client:
            for name in (*names, "other"):
                await client.agent(name).append(ops.set("/n", 1))
            first = await read_agents(client, Activity.WORKING, "a", "")
            last = await read_agents(client, None, "a", first.next_after)
        assert [(row["name"], row["state"]) for row in first.rows + last.rows] == [(name, "") for name in names]
        assert (first.counts, last.next_after) == (None, "")

    monkeypatch.setattr(ReadServicer, "GetOverview", unknown)
    simulate(scenario)


def test_clients_are_shared_and_only_unused_ones_are_closed():
    async def scenario(cluster):
        async with Clients(cluster.connect, "first") as clients:
            used, unused = clients.acquire("first"), clients.acquire("left")
            assert clients.acquire("first") is used
            for namespace in ("first", "left"):
                clients.release(namespace)
            for number in range(limits.IDLE_CLIENTS):
                clients.acquire(f"n{number}")
                clients.release(f"n{number}")
            await asyncio.sleep(2)
            await used.status()
            with pytest.raises(TallystickError, match="closed"):
                await unused.status()
        with pytest.raises(TallystickError, match="closed"):
            await used.status()

    simulate(scenario)
