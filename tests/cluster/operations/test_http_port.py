"""The HTTP port of a real node: health checks and access control."""

from __future__ import annotations

import asyncio
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus
from websockets.typing import Origin

from tallystick import Agent, Limit
from tallystick.testing.ports import FreeAddresses
from tallystick.testing.wait import eventually
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.raw_grpc import DEADLINE_S


def _status(url: str) -> int:
    try:
        with urllib.request.urlopen(url, timeout=DEADLINE_S) as answer:  # noqa: S310 - our own node
            return int(answer.status)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


def _runs(url: str) -> dict[str, float]:
    with urllib.request.urlopen(url, timeout=DEADLINE_S) as answer:  # noqa: S310 - our own node
        families = {family.name: family for family in text_string_to_metric_families(answer.read().decode())}
    return {sample.labels["status"]: sample.value for sample in families["tallystick_runs"].samples}


def _figures(url: str) -> dict[str, float]:
    with urllib.request.urlopen(url, timeout=DEADLINE_S) as answer:  # noqa: S310 - our own node
        text = answer.read().decode()
    return {
        sample.name: sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if not sample.labels
    }


async def _check_limit_waiters(cluster: Cluster, url: str) -> None:
    may_leave = asyncio.Event()

    async def hold(agent: Agent) -> None:
        async with agent.limit(Limit("one", concurrency=1)):
            await may_leave.wait()

    async def waiters() -> float:
        return (await asyncio.to_thread(_figures, url))["tallystick_limit_waiters"]

    async def all_have_asked() -> bool:
        return len([each async for each in client.permits()]) == 3

    assert await waiters() == 0
    async with cluster.connect() as client, asyncio.TaskGroup() as runs:
        for name in "abc":
            runs.create_task(client.agent(name).run(hold))
        await eventually(all_have_asked, within_s=DEADLINE_S, what="one holder and two waiters")
        assert await waiters() == 2
        may_leave.set()
    assert await waiters() == 0


async def test_health_and_strangers(tmp_path: Path) -> None:
    addresses = FreeAddresses()  # its block of ports is held as long as this is
    address = next(addresses)
    flags = [f"--http-address={address}", "--web-origin=https://board.example"]
    async with Cluster(tmp_path, node_ids=("a",), flags=flags) as cluster:
        await cluster.wait_for_leader()

        async def serves() -> bool:
            return await asyncio.to_thread(_status, f"http://{address}/healthz") == 200

        await eventually(serves, within_s=DEADLINE_S, what="healthy with a leader")
        assert await asyncio.to_thread(_status, f"http://{address}/nothing") == 404

        async def leads_and_holds_contexts() -> bool:
            figures = await asyncio.to_thread(_figures, f"http://{address}/metrics")
            return figures["tallystick_is_leader"] == figures["tallystick_contexts_up"] == 1

        await eventually(leads_and_holds_contexts, within_s=DEADLINE_S, what="the figures of a node that leads")
        async with cluster.connect() as client:
            for name in ("one", "two"):
                await client.agent(name).start("unserved")
        assert await asyncio.to_thread(_runs, f"http://{address}/metrics") == {"queued": 2, "running": 0, "waiting": 0}
        await _check_limit_waiters(cluster, f"http://{address}/metrics")
        # Let in, and told that there is no such context. A repeated request would be refused before the handshake.
        for name, origin in (("one", None), ("two", "https://board.example")):
            async with connect(f"ws://{address}/yjs/demo/{name}", origin=_origin(origin)) as socket:
                await asyncio.wait_for(socket.wait_closed(), DEADLINE_S)
                assert socket.close_code == 4404
                assert "CONTEXT_NOT_FOUND" in (socket.close_reason or "")
        with pytest.raises(InvalidStatus) as refused:
            await connect(f"ws://{address}/yjs/demo/none", origin=_origin("https://evil.example"))
        assert refused.value.response.status_code == 403


def _origin(text: str | None) -> Origin | None:
    return None if text is None else Origin(text)
