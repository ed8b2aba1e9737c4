"""A stream over HTTP that waits for its turn has not lost the store."""

from __future__ import annotations

import asyncio

import pytest

from tallystick.http import limits
from tallystick.http.event_stream import EventStream, frame
from tallystick.http.sharing import ReadQueue
from tallystick.http.store import Store
from tests.simulated.workflows.harness import simulated

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_up", [True, False])
@simulated()
async def test_queued_streams_end_only_if_no_node_answers(cluster, client, monkeypatch, is_up):
    monkeypatch.setattr(limits, "RUN_READS", 1)
    await client.agent("a").start("job", id="r")
    store, bodies = Store(client), []

    async def produce(put):
        await put(frame(None, "value", (await store.run("a", "r")).id.encode()))

    async def send(message):
        bodies.append(message.get("body", b""))

    await (cluster.delay("a", "clients", 1, least_s=1) if is_up else cluster.kill("a"))
    streams = [EventStream(produce, lambda: asyncio.sleep(0), store.run_reads) for _ in range(15)]
    async with asyncio.timeout(20):
        await asyncio.gather(*(each({}, asyncio.Event().wait, send) for each in streams))
    assert b"".join(bodies).count(b"event: value" if is_up else b"event: problem") == 15


@simulated()
async def test_a_read_that_times_out_while_another_is_answered_is_repeated(cluster, client):
    run, reads, attempts = await client.agent("a").start("job", id="r"), ReadQueue(), []

    async def read_once_without_a_node():
        attempts.append(await reads.run(run.status))
        await (cluster.cut("a", "reader") if len(attempts) == 1 else cluster.heal())
        return await reader.agent("a").get_run("r").status()

    async with cluster.connect(name="reader") as reader:
        assert await reads.run(read_once_without_a_node) == "queued"
    assert len(attempts) == 2
