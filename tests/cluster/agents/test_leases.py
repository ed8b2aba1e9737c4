"""Leases held by real processes on real nodes: a paused holder, the blocking client, and the command line.

Tests that need no processes are in `tests/simulated/runs/test_leases.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import sys
import threading
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import pytest
import pytest_asyncio
from click.testing import CliRunner

import tallystick
from tallystick import Conflict, StaleOwner, ops
from tallystick_node.cli import main
from tests.cluster.harness.cluster import Cluster

WAIT_S: Final = 60.0
TTL_S: Final = 4.0
"""Of the one that is to be lost: long enough that a busy machine does not lose it before."""
LINES_BEFORE: Final = 20

WORKER: Final = """
import asyncio, sys
import tallystick
from tallystick import StaleOwner, ops

class Believed:  # a writer that knows of no loss
    is_held = True
    epoch = 1
    def lose(self): pass

async def main():
    async with tallystick.connect(sys.argv[1], namespace=sys.argv[2], actor="frozen") as client:
        agent = client.agent("worker")
        async with agent.lease(ttl_s=float(sys.argv[3])) as lease:
            assert lease.epoch == 1
            try:
                while True:
                    await agent.append(ops.increment("/frozen"))
                    print("wrote", flush=True)
            except StaleOwner:
                print("lost", lease.is_lost, flush=True)
            agent._fence._held = Believed()
            try:
                await agent.append(ops.increment("/frozen"))
            except StaleOwner as error:
                print("refused", error.metadata["epoch"], flush=True)
            agent._fence._held = lease

asyncio.run(main())
"""

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def three(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path_factory.mktemp("leases"), contexts=False) as cluster:
        await cluster.wait_for_leader()
        yield cluster


@contextlib.asynccontextmanager
async def worker(cluster: Cluster) -> AsyncIterator[asyncio.subprocess.Process]:
    """A process that writes under a lease until it is lost; it has written some."""
    endpoints = ",".join(cluster.endpoint(node_id) for node_id in cluster.node_ids)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", WORKER, endpoints, cluster.namespace, str(TTL_S),
        stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        assert process.stdout is not None
        for _ in range(LINES_BEFORE):
            assert await asyncio.wait_for(process.stdout.readline(), WAIT_S) == b"wrote\n"
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def test_a_frozen_worker_that_thaws_writes_nothing(three: Cluster) -> None:
    cluster = await three.begin()
    async with worker(cluster) as frozen, cluster.connect(actor="next") as client:
        agent = client.agent("worker")
        frozen.send_signal(signal.SIGSTOP)
        async with agent.lease(ttl_s=WAIT_S, wait_s=WAIT_S) as lease:
            assert lease.epoch == 2
            taken_over = await agent.append(ops.set("/by", "next"))
            frozen.send_signal(signal.SIGCONT)
            assert frozen.stdout is not None
            said = (await asyncio.wait_for(frozen.stdout.read(), WAIT_S)).decode().splitlines()
            assert said[-2:] == ["lost True", "refused 2"]
            assert await asyncio.wait_for(frozen.wait(), WAIT_S) == 0
            done = await agent.append(ops.set("/by", "next again"))
            assert done.seq == taken_over.seq + 1
            written = [each.revision async for each in agent.log() if each.actor == "frozen"]
            assert len(written) >= LINES_BEFORE
            assert max(revision.position for revision in written) < lease.revision.position


async def test_leases_renewed_together_outlive_the_leader(three: Cluster) -> None:
    cluster = await three.begin()
    async with cluster.connect() as client, contextlib.AsyncExitStack() as stack:
        leases = [client.agent(f"worker-{number}").lease(ttl_s=10) for number in range(20)]
        for lease in leases:
            await stack.enter_async_context(lease)
        killed_s = client.runtime.clock()
        cluster.kill(await cluster.wait_for_leader())
        async with asyncio.timeout(WAIT_S):
            while min(lease._confirmed_s for lease in leases) < killed_s:
                assert all(lease.is_held for lease in leases)
                await asyncio.sleep(0.05)


async def test_a_plain_function_keeps_the_lease_while_it_blocks_the_event_loop(three: Cluster) -> None:
    cluster = await three.begin()
    ttl_s = 2.0

    def train() -> str:
        time.sleep(3 * ttl_s)
        return "trained"

    async with cluster.connect() as client:
        agent = client.agent("trainer")
        async with agent.lease(ttl_s=ttl_s) as lease:
            assert await agent.step("train", train) == "trained"
            assert lease.is_held and lease.epoch == 1
        assert "tallystick lease" not in {thread.name for thread in threading.enumerate()}


async def test_a_blocking_step_that_calls_itself_is_refused(three: Cluster) -> None:
    cluster = await three.begin()
    endpoints = [cluster.endpoint(node_id) for node_id in cluster.node_ids]

    def work() -> None:
        with tallystick.sync.connect(endpoints, namespace=cluster.namespace, timeout_s=WAIT_S) as client:
            agent = client.agent("caller")

            def effect() -> str:
                with pytest.raises(Conflict) as refused:
                    agent.step("s", effect)
                return refused.value.reason.value

            assert agent.step("s", effect) == "STEP_AMBIGUOUS"
            assert agent.step("s", effect) == "STEP_AMBIGUOUS"

    await asyncio.wait_for(asyncio.to_thread(work), WAIT_S)


async def test_blocking_code_holds_a_lease(three: Cluster) -> None:
    cluster = await three.begin()
    endpoints = [cluster.endpoint(node_id) for node_id in cluster.node_ids]

    def work() -> None:
        with tallystick.sync.connect(endpoints, namespace=cluster.namespace, timeout_s=WAIT_S) as client:
            agent = client.agent("worker")
            with agent.lease(ttl_s=WAIT_S) as lease:
                agent.append(ops.set("/n", 1))
                assert lease.is_held
                with pytest.raises(Conflict), client.agent("worker").lease(wait_s=0):
                    pass
                with pytest.raises(StaleOwner):
                    client.agent("worker").append(ops.set("/n", 2))
                client.agent("worker").release_lease(lease.epoch)
                with pytest.raises(StaleOwner):
                    agent.append(ops.set("/n", 3))
                assert lease.wait_lost()
            assert not agent.describe_lease().is_held
            agent.append(ops.increment("/n"))
            assert agent.rehydrate().state == {"n": 2}

    await asyncio.wait_for(asyncio.to_thread(work), WAIT_S)


async def test_a_shell_shows_and_ends_leases(three: Cluster, tmp_path: Path) -> None:
    cluster = await three.begin()
    environment = {
        **{name: value for name, value in os.environ.items() if not name.startswith("TALLYSTICK_")},
        "TALLYSTICK_ENDPOINTS": cluster.endpoint("a"),
        "TALLYSTICK_NAMESPACE": cluster.namespace,
        "TALLYSTICK_TIMEOUT": str(WAIT_S),
    }

    async def shell(*args: str) -> tuple[int, str]:
        result = await asyncio.to_thread(CliRunner(env=environment).invoke, main, [*args])
        assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
        return result.exit_code, result.output

    async with cluster.connect(actor="ann") as client:
        agent = client.agent("worker")
        assert (await shell("lease", "show", "worker")) == (0, "nobody has ever acquired the lease of worker\n")
        async with agent.lease(ttl_s=WAIT_S) as lease:
            await agent.append(ops.set("/n", 1))
            _, shown = await shell("lease", "list", "--held", "--json")
            assert [json.loads(line)["holder"] for line in shown.splitlines()] == [lease.holder]
            _, shown = await shell("agent", "list")
            assert f"held by {lease.holder}" in shown
            with pytest.raises(TimeoutError):
                await client.agent("asker").ask("?", id="q", timeout_s=0)
            _, shown = await shell("agent", "list", "--state", "working")
            assert shown.splitlines()[1].startswith("worker")
            assert shown.splitlines()[-1] == "1 working, 1 waiting, 0 idle, 0 stopped"
            _, shown = await shell("agent", "list", "--state", "waiting", "--json")
            nothing = dict.fromkeys(("time", "holder", "stop_reason", "error"))
            assert json.loads(shown) == {"agent": "asker", "state": "waiting", "seq": 0, "questions": 1, **nothing}
            assert (await shell("agent", "list", "--state", "idle", "--states"))[0] == 2
            code, shown = await shell("lease", "release", "worker", "--epoch", "2")
            assert code == 1
            assert "STALE_OWNER" in shown
            code, shown = await shell("lease", "release", "worker", "--epoch", "1", "--json")
            assert (code, json.loads(shown)["change"]) == (0, "released")
            with pytest.raises(StaleOwner):
                await agent.append(ops.set("/n", 2))
        _, shown = await shell("lease", "list", "--held", "--json")
        assert shown == ""
        _, shown = await shell("lease", "list")
        assert "released" in shown
        _, shown = await shell("agent", "log", "worker", "--after", "0")
        assert "set /n" in shown
