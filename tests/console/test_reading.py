"""The reads of the overview, and its clients, without a browser."""

import asyncio

import pytest

from tallystick import TallystickError
from tallystick_node.console import limits
from tallystick_node.console.clients import Clients
from tests.console.harness import simulate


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
