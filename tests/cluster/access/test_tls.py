"""TLS on all connections, with `tallystick certs`: missing or foreign certificates are rejected."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Final

import grpc
import pytest
import pytest_asyncio

import tallystick
from tallystick import TLS, Consistency, Unavailable, ops
from tallystick._common.encryption.pem import read_pem
from tallystick._generated import peer_pb2
from tallystick.testing.ports import FreeAddresses
from tallystick.testing.wait import eventually
from tallystick_node.peers.identity import PEER_VERSION
from tests.cluster.harness.cluster import Cluster, client_tls
from tests.cluster.harness.raw_grpc import DEADLINE_S, raw_channel, refusal

pytestmark = pytest.mark.asyncio(loop_scope="module")

LINK: Final = "/tallystick.peer.v1.PeerService/Link"


def _make_certs(folder: Path) -> Path:
    command = [
        sys.executable,
        "-m",
        "tallystick_node.cli",
        "certs",
        str(folder),
        "--client",
        "client",
        "--client",
        "ann",
    ]
    subprocess.run(command, check=True, capture_output=True, timeout=60)
    return folder


@pytest.fixture(scope="module")
def certs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Of the cluster. Those of node c are saved as PowerShell and Notepad do."""
    folder = _make_certs(tmp_path_factory.mktemp("certs") / "ours")
    for name, encoding in (("node-c.pem", "utf-16"), ("node-c-key.pem", "utf-8-sig")):
        (folder / name).write_text((folder / name).read_text(), encoding, newline="\r\n")
    return folder


@pytest.fixture(scope="module")
def foreign_certs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The same names, signed by another CA."""
    return _make_certs(tmp_path_factory.mktemp("certs") / "theirs")


@pytest.fixture(scope="module")
def health() -> Iterator[dict[str, str]]:
    """Addresses for health checks."""
    addresses = FreeAddresses()  # its block of ports is held as long as this is
    yield {node_id: next(addresses) for node_id in ("a", "b", "c")}
    addresses.close()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(
    tmp_path_factory: pytest.TempPathFactory, certs: Path, health: dict[str, str]
) -> AsyncIterator[Cluster]:
    flags = {node_id: [f"--health-address={address}"] for node_id, address in health.items()}
    async with Cluster(
        tmp_path_factory.mktemp("tls"), certs=certs, admins=("client", "ann"), node_flags=flags
    ) as running:
        yield running


def _credentials(ca: Path, certs: Path, stem: str) -> grpc.ChannelCredentials:
    key, cert = certs / f"{stem}-key.pem", certs / f"{stem}.pem"
    return grpc.ssl_channel_credentials((ca / "ca.pem").read_bytes(), read_pem(key), read_pem(cert))


async def test_every_node_takes_writes_and_the_actor_is_who_the_certificate_says(cluster: Cluster) -> None:
    for node_id in cluster.node_ids:
        async with cluster.connect(nodes=[node_id], client_cert="ann", actor="somebody else") as client:
            agent = client.agent(f"by-{node_id}")
            await agent.append(ops.set("/n", 1))
            taken = await agent.checkpoint("c")
            assert [mutation.actor async for mutation in agent.log()] == ["ann"]
            assert taken.actor == "ann"
    await cluster.wait_equal()


async def test_clients_without_our_certificate_are_refused(cluster: Cluster, certs: Path, foreign_certs: Path) -> None:
    no_tls = None
    no_certificate = TLS(certs / "ca.pem")
    foreign = TLS(certs / "ca.pem", foreign_certs / "client-client.pem", foreign_certs / "client-client-key.pem")
    wrong_ca = client_tls(foreign_certs, "client")
    for tls in (no_tls, no_certificate, foreign, wrong_ca):
        client = tallystick.connect(cluster.endpoint("a"), namespace="demo", tls=tls, timeout_s=1.0)
        async with client:
            with pytest.raises(Unavailable):
                await client.agent("x").append(ops.set("/n", 1))
            with pytest.raises(Unavailable):
                await client.agent("x").read(consistency=Consistency.LOCAL)
    async with cluster.connect() as client:
        assert [info.name async for info in client.agents(prefix="x")] == []
    text = cluster.nodes["a"].log_text()
    lines = [json.loads(line) for line in text.splitlines()]  # what gRPC writes to stderr is not among them
    reasons = {line["why"] for line in lines if line["event"] == "tls_handshake_failed"}
    assert {"PEER_DID_NOT_RETURN_A_CERTIFICATE", "WRONG_VERSION_NUMBER"} <= reasons, text
    assert any(reason.startswith("CERTIFICATE_VERIFY_FAILED") for reason in reasons), text


@pytest.mark.long
async def test_status_names_what_of_tls_does_not_match(cluster: Cluster, certs: Path, foreign_certs: Path) -> None:
    def of(folder: Path, stem: str) -> list[str]:
        return ["--tls-cert", str(folder / f"{stem}.pem"), "--tls-key", str(folder / f"{stem}-key.pem")]

    ca, endpoint = ["--tls-ca", str(certs / "ca.pem")], cluster.endpoint("a")
    for options, says in (
        ([], "uses TLS: give --tls-ca"),
        (ca, "requires a client certificate"),
        ([*ca, *of(foreign_certs, "client-ann")], "rejects the certificate"),
        (["--tls-ca", str(foreign_certs / "ca.pem"), *of(certs, "client-ann")], "--tls-ca does not verify"),
    ):
        command = [sys.executable, "-m", "tallystick_node.cli", "status", "-e", endpoint, *options]
        ended = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60)
        assert ended.returncode == 3, ended
        assert f"{endpoint} " in ended.stderr and says in ended.stderr, (options, ended.stderr)


async def test_nobody_but_a_node_speaks_to_a_node(cluster: Cluster, certs: Path, foreign_certs: Path) -> None:
    leader = await cluster.wait_for_leader()
    other, third = cluster.others(leader)
    before = await cluster.wait_equal()
    denied = (grpc.StatusCode.PERMISSION_DENIED, "DENIED")
    unreached = (grpc.StatusCode.UNAVAILABLE, "")
    metadata = (
        ("tallystick-cluster-id", "test"),
        ("tallystick-node-id", leader),
        ("tallystick-incarnation", "1000"),
        ("tallystick-data-id", "folder"),
        ("tallystick-peer-version", PEER_VERSION),
    )
    strangers = (
        (_credentials(certs, certs, "client-ann"), denied),
        (_credentials(certs, certs, f"node-{third}"), denied),  # a node's, but not that node's
        (_credentials(certs, foreign_certs, f"node-{leader}"), unreached),
        (grpc.ssl_channel_credentials((certs / "ca.pem").read_bytes()), unreached),
        (None, unreached),
    )
    for credentials, expected in strangers:
        async with raw_channel(cluster.nodes[other].plan.peer_address, credentials) as channel:
            link: grpc.aio.StreamStreamMultiCallable[bytes, bytes] = channel.stream_stream(LINK, None, None)
            # Nothing is written yet: gRPC reports a write that meets the refusal as INTERNAL.
            call = link(metadata=metadata, timeout=DEADLINE_S)
            assert await refusal(anext(aiter(call))) == expected
            if expected == denied:
                status = channel.unary_unary("/tallystick.v1.ClusterService/Status", None, None)
                assert await refusal(status(b"", timeout=DEADLINE_S)) == (grpc.StatusCode.UNIMPLEMENTED, "")
    lines = [json.loads(line) for line in cluster.nodes[other].log_text().splitlines()]
    refused = [
        line for line in lines if line["event"] == "peer_refused" and "ann.client.tallystick" in line["certificate"]
    ]
    assert [line["refusal"] for line in refused] == ["wrong_certificate", "unknown_method"]
    assert all(line["address"].startswith("127.0.0.1:") for line in refused)
    forged = peer_pb2.Frame(
        messages=[peer_pb2.RaftMessage(term=10**6, append_entries=peer_pb2.AppendEntries(commit_index=10**6))]
    ).SerializeToString()
    for credentials, expected in strangers:
        async with raw_channel(cluster.nodes[other].plan.peer_address, credentials) as channel:
            call = channel.stream_stream(LINK, None, None)(iter([forged]), metadata=metadata, timeout=DEADLINE_S)
            assert await refusal(anext(aiter(call))) in (expected, (grpc.StatusCode.INTERNAL, ""))
    after = await cluster.wait_equal()
    assert (after.term, after.leader_id, after.state_digest) == (before.term, before.leader_id, before.state_digest)


def _answer(address: str, path: str) -> int:
    try:
        with urllib.request.urlopen(f"http://{address}/{path}", timeout=DEADLINE_S) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code


async def test_health_checks_need_no_certificate_and_a_node_without_a_leader_lives(
    cluster: Cluster, health: dict[str, str]
) -> None:
    async def answers(expected: int, *node_ids: str) -> bool:
        return {await asyncio.to_thread(_answer, health[node_id], "readyz") for node_id in node_ids} == {expected}

    await eventually(lambda: answers(200, "a", "b", "c"), within_s=DEADLINE_S, what="all nodes are ready")
    cluster.kill("b", "c")
    await eventually(lambda: answers(503, "a"), within_s=DEADLINE_S, what="a is not ready without a leader")
    assert await asyncio.to_thread(_answer, health["a"], "livez") == 200
    assert await asyncio.to_thread(_answer, health["a"], "metrics") == 404
    await cluster.start("b", "c")
    await eventually(lambda: answers(200, "a", "b", "c"), within_s=DEADLINE_S, what="all nodes are ready again")
