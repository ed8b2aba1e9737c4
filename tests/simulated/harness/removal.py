"""Helpers for tests of deletions, compactions and copies: they end with a check of each node's whole database."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import aclosing, closing, contextmanager, suppress

import pytest

from tallystick import NotFound, Reason, Revision, TallystickError
from tallystick.testing import SimCluster
from tallystick_node.storage.state.database import Database

GRACE_S = 4.0
START = Revision(1, 0)


def play(scenario, *, nodes=1, seed=1, **settings):
    """Run `scenario(cluster, client)`, then verify the databases."""

    async def whole(cluster):
        async with cluster.connect(timeout_s=30.0, actor="tester") as client:
            result = await scenario(cluster, client)
        await verify_all(cluster)
        return result

    with SimCluster(nodes=nodes, seed=seed, retention_every_s=1e6, payload_grace_s=GRACE_S, **settings) as cluster:
        return cluster.run(whole)


def database_path(cluster, node_id):
    return cluster.nodes[node_id].config.data_folder / "state.db"


async def verify_all(cluster):
    """Stop the nodes, and verify each database as a start does."""
    await cluster.wait_equal(within_s=60)
    for node_id in cluster.node_ids:
        await cluster.stop(node_id)
        Database.open(database_path(cluster, node_id), checked_bytes=2**40).close()


async def tables_with(cluster, text):
    """The tables of any node's database in which a row has the text. The nodes are restarted, which commits all."""
    await cluster.wait_equal()
    await cluster.restart(*cluster.node_ids)
    await cluster.wait_for_leader()
    found = set()
    for node_id in cluster.node_ids:
        with closing(sqlite3.connect(database_path(cluster, node_id))) as sql:
            for (table,) in sql.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall():
                if any(text in repr(row) for row in sql.execute(f"SELECT * FROM {table}")):  # noqa: S608
                    found.add(table)
    return found


@contextmanager
def refused(reason: Reason, **metadata):
    with pytest.raises(TallystickError) as raised:
        yield
    assert raised.value.reason is reason, raised.value
    assert metadata.items() <= raised.value.metadata.items()


async def names(client, prefix=""):
    return [info.name async for info in client.agents(prefix=prefix)]


async def checkpoint_names(agent):
    return [taken.name async for taken in agent.checkpoints()]


async def seqs(agent):
    return [mutation.seq async for mutation in agent.log()]


async def events(client, after=START, **watched):
    """The events after a revision, up to now."""
    found = []
    with suppress(TimeoutError):
        async with asyncio.timeout(2.0), aclosing(client.watch(after=after, **watched)) as watch:
            async for event in watch:
                found.append(event)  # noqa: PERF401 - the timeout ends the loop
    return found


def kinds(found):
    return [type(event).__name__.removesuffix("Event") for event in found]


async def stored(cluster, client, *refs):
    """Whether each payload exists after those without references were collected."""
    await cluster.sleep(2 * GRACE_S)
    found = []
    for ref in refs:
        try:
            await client.payloads.describe(ref)
        except NotFound:
            found.append(False)
        else:
            found.append(True)
    return found
