"""What tools around a server expect of it: SIGHUP, limits of open files, health checks, and bursts of calls."""

from __future__ import annotations

import asyncio
import contextlib
import resource
import signal
import socket
import subprocess
import sys

import grpc
import pytest
import pytest_asyncio
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

import tallystick
from tallystick import Invalid, Overloaded, Reason, ops
from tallystick._connection.retry import failure_of
from tallystick.testing import LocalCluster
from tallystick.testing.ports import FreeAddresses
from tallystick.v1 import common_pb2, state_pb2, state_pb2_grpc
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.raw_grpc import DEADLINE_S, raw_channel

pytestmark = pytest.mark.asyncio(loop_scope="module")

MOST_CALLS = 20
WITH_FEW_FILES = """
import resource
resource.setrlimit(resource.RLIMIT_NOFILE, (128, 256))
from tallystick_node.cli import main
main()
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    flags = [f"--max-concurrent-calls={MOST_CALLS}"]
    async with Cluster(tmp_path_factory.mktemp("habits"), node_ids="a", contexts=False, flags=flags) as running:
        yield running


async def test_a_node_without_tls_survives_sighup(cluster) -> None:
    cluster.nodes["a"].signal(signal.SIGHUP)
    async with cluster.connect() as client:
        assert (await client.agent("after-sighup").append(ops.set("/n", 1))).seq == 1


async def test_health_checks_know_each_service_that_reflection_lists(cluster) -> None:
    async with raw_channel(cluster.endpoint("a")) as channel:
        asked = [reflection_pb2.ServerReflectionRequest(list_services="")]
        answers = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo(iter(asked))
        (listed,) = [each.list_services_response.service async for each in answers]
        assert "tallystick.v1.CallService" in [each.name for each in listed]
        for service in listed:  # an unknown one raises NOT_FOUND
            await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(service=service.name))


async def test_a_request_that_grpc_cannot_send_names_the_limits(cluster) -> None:
    async with cluster.connect() as client:
        with pytest.raises(Invalid, match=r"8\.0 MiB for a request, and 1 MiB for each mutation") as refused:
            await client.agent("large").append(ops.set("/text", "x" * 10_000_000))
    assert refused.value.reason is Reason.TOO_LARGE


async def test_calls_beyond_the_limit_get_a_time_to_retry_and_are_logged_once(cluster) -> None:
    async with raw_channel(cluster.endpoint("a")) as channel:
        state = state_pb2_grpc.StateServiceStub(channel)
        watch = state_pb2.WatchRequest(namespace="demo", after=common_pb2.Revision(group=1))
        watches = [state.Watch(watch) for _ in range(MOST_CALLS)]
        await asyncio.gather(*(each.read() for each in watches))
        calls = [state.ListNamespaces(state_pb2.ListNamespacesRequest(), timeout=DEADLINE_S) for _ in range(3000)]
        errors = await asyncio.gather(*calls, return_exceptions=True)
        for each in watches:
            each.cancel()
    for error in errors:
        assert isinstance(error, grpc.aio.AioRpcError)
        failure = failure_of(error, writes=True, endpoint="a")
        assert isinstance(failure.error, Overloaded) and failure.retry_after_s > 0
        assert "watch" in failure.error.advice and not failure.error.metadata
    assert cluster.nodes["a"].log_text().count("calls_refused") == 1


@pytest.mark.skipif(sys.platform != "linux", reason="reads the limit of another process")
async def test_a_node_raises_its_limit_of_open_files_and_keeps_some_for_itself(tmp_path) -> None:
    addresses = FreeAddresses()
    endpoint = next(addresses)
    flags = [f"--data-folder={tmp_path / 'data'}", f"--client-address={endpoint}", f"--peer-address={next(addresses)}"]
    flags += ["--node-id=a", "--no-contexts", "--journal-segment-bytes=4194304"]
    node = await asyncio.create_subprocess_exec(
        sys.executable, "-c", WITH_FEW_FILES, "serve", *flags, stderr=subprocess.DEVNULL
    )
    try:
        async with tallystick.connect(endpoint, timeout_s=60) as client:
            await client.agent("a").record("before")
            assert resource.prlimit(node.pid, resource.RLIMIT_NOFILE) == (256, 256)
            with contextlib.ExitStack() as idle:
                for _ in range(300):
                    idle.enter_context(socket.create_connection(("127.0.0.1", int(endpoint.rpartition(":")[2]))))
                for _ in range(12):  # the journal needs a new file
                    await client.agent("a").record("meanwhile", "x" * 800_000, timeout_s=20)
        node.terminate()
        assert await node.wait() == 0
    finally:
        if node.returncode is None:
            node.kill()
            await node.wait()
        addresses.close()


async def test_the_kit_starts_the_nodes_that_are_down_if_none_is_named(tmp_path) -> None:
    async with LocalCluster(1, folder=tmp_path, flags=["--no-contexts"]) as local:
        await local.start()
        await local.kill("a")
        await local.start()
        assert len(await local.statuses()) == 1
