"""Helpers for tests of `ReadService`: one node, and the calls that a node gets."""

from __future__ import annotations

from collections import Counter

from tallystick import Mutation, RetentionPolicy, TallystickError, ops
from tallystick._connection.call_stream import _Method
from tallystick.testing import SimCluster


def run(scenario, *, nodes=1):
    async def with_client(cluster):
        async with cluster.connect() as client:
            await scenario(cluster, client)

    with SimCluster(nodes=nodes, seed=1, retention_every_s=1e6) as cluster:
        cluster.run(with_client)


def counted_calls(monkeypatch):
    """Counts the calls of clients by the name of their method."""
    calls, inner = Counter(), _Method.__call__

    def call(method, request, **options):
        if "/tallystick.v1.Cluster" not in method._path:
            calls[method._path.rpartition("/")[2]] += 1
        return inner(method, request, **options)

    monkeypatch.setattr(_Method, "__call__", call)
    return calls


async def listed(items):
    return [each async for each in items]


async def until_error(items):
    """The items, and the reason of the error that ended them, or None."""
    found = []
    try:
        async for each in items:
            found.append(each)  # noqa: PERF401 - those before the error count
    except TallystickError as error:
        return found, error.reason
    return found, None


async def conversation(agent, turns, size=100):
    """Appends a message for each turn; the state at seq n has n messages."""
    for first in range(0, turns, 200):
        numbers = range(first, min(first + 200, turns))
        await agent.append_many([Mutation.of(ops.append("/messages", [n, "x" * size])) for n in numbers])


async def keep_only(client, mutations):
    await client.retention.set(RetentionPolicy(max_mutations=mutations))
    assert not any([done.failure async for done in client.retention.run()])


async def restart(cluster):
    cluster.kill("a")
    await cluster.start("a")
