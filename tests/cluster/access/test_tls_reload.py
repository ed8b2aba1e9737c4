"""Nodes use new TLS files on all ports and links without a restart, unless the files are bad."""

from __future__ import annotations

import asyncio
import shutil
import signal
import ssl
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest
from click.testing import CliRunner

from tallystick import ops
from tallystick.testing.ports import FreeAddresses
from tallystick.testing.wait import eventually
from tallystick_node.cli import main
from tests.cluster.harness.cluster import Cluster

WAIT_S = 40.0


def make_certs(folder: Path) -> Path:
    assert CliRunner().invoke(main, ["certs", str(folder)]).exit_code == 0
    return folder


async def hang_up(cluster: Cluster, node_id: str, event: str) -> None:
    await logged_after(cluster, node_id, event, lambda: cluster.nodes[node_id].signal(signal.SIGHUP))


async def logged_after(cluster: Cluster, node_id: str, event: str, change: Callable[[], object]) -> None:
    node = cluster.nodes[node_id]
    before = node.log_text().count(event)
    change()

    async def is_logged() -> bool:
        return node.log_text().count(event) > before

    await eventually(is_logged, within_s=WAIT_S, what=event)


async def presented(cluster: Cluster, node_id: str, certs: Path) -> list[str]:
    """Return the certificate that each port of a node presents."""
    sockets = psutil.Process(cluster.nodes[node_id].pid).net_connections("tcp")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(certs / "node-c.pem", certs / "node-c-key.pem")
    context.set_alpn_protocols(["h2", "http/1.1"])
    found = []
    for port in {each.laddr.port for each in sockets if each.status == psutil.CONN_LISTEN}:
        _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        found.append(ssl.DER_cert_to_PEM_cert(writer.get_extra_info("ssl_object").getpeercert(binary_form=True)))
        writer.transport.abort()
    return found


async def test_all_ports_and_links_use_the_new_files_and_bad_ones_change_nothing(tmp_path: Path) -> None:
    certs, new = make_certs(tmp_path / "certs"), make_certs(tmp_path / "new")
    old = Path(shutil.copytree(certs, tmp_path / "old"))
    addresses = FreeAddresses()
    flags = {"a": [f"--http-address={next(addresses)}"]}
    async with Cluster(tmp_path, node_ids="ab", certs=certs, node_flags=flags, token_ports=True) as cluster:
        # First a certificate without its key, then a pair that the CA has not signed.
        for name in ("node-a.pem", "node-a-key.pem"):
            shutil.copy(new / name, certs)
            await hang_up(cluster, "a", "tls_reload_failed")
            assert set(await presented(cluster, "a", old)) == {(old / "node-a.pem").read_text()}

        async with cluster.connect(nodes="a", timeout_s=WAIT_S) as client:
            agent = client.agent("x")
            await agent.append(ops.increment("/n"))
            shutil.copytree(new, certs, dirs_exist_ok=True)
            await asyncio.gather(*(hang_up(cluster, node_id, "tls_reloaded") for node_id in "ab"))
            await agent.append(ops.increment("/n"))
        ports = await presented(cluster, "a", new)
        assert len(ports) == 6 and set(ports) == {(new / "node-a.pem").read_text()}

        await cluster.stop("b")
        logged = {node: len(node.log_text()) for node in cluster.nodes.values()}
        await cluster.start("b")  # it trusts only the new CA, and a write needs both nodes
        async with cluster.connect(timeout_s=WAIT_S) as client:
            await client.agent("x").append(ops.increment("/n"))
            async with client.context("plan") as plan:
                plan.counter("n").add(1)
                await plan.flush()
        assert cluster.nodes["a"].log_text().count("node_started") == 1
        for node, before in logged.items():  # links would fall back to gRPC if TCP had the old files
            assert "CERTIFICATE_VERIFY_FAILED" not in node.log_text()[before:]
    addresses.close()


async def test_a_node_notices_renewed_files_without_a_signal(tmp_path: Path) -> None:
    first = make_certs(tmp_path / "first")
    second, third = (Path(shutil.copytree(first, tmp_path / name)) for name in ("second", "third"))
    for folder in (second, third):  # as the manual says
        (folder / "node-a.pem").unlink()
        (folder / "node-a-key.pem").unlink()
        make_certs(folder)
    mounted = tmp_path / "mounted"  # as Kubernetes mounts a Secret
    mounted.mkdir()
    (mounted / "..data").symlink_to(first)
    for each in first.iterdir():
        (mounted / each.name).symlink_to(f"..data/{each.name}")

    def swap() -> None:
        (mounted / "..new").symlink_to(second)
        (mounted / "..new").replace(mounted / "..data")

    expected = {folder: {(folder / "node-a.pem").read_text()} for folder in (second, third)}
    async with Cluster(tmp_path, node_ids="a", certs=mounted) as cluster:
        for change, event, in_use in (
            (swap, "tls_reloaded", second),
            ((second / "node-a-key.pem").unlink, "tls_reload_failed", second),
            (lambda: shutil.copy(third / "node-a-key.pem", second), "tls_reload_failed", second),
            (lambda: shutil.copy(third / "node-a.pem", second), "tls_reloaded", third),
        ):
            await logged_after(cluster, "a", event, change)
            assert set(await presented(cluster, "a", first)) == expected[in_use]
        async with cluster.connect(timeout_s=WAIT_S) as client:
            await client.agent("x").append(ops.increment("/n"))
        assert [cluster.nodes["a"].log_text().count(each) for each in ("node_started", "tls_reloaded")] == [1, 2]


@pytest.mark.long
async def test_edits_are_still_replicated_after_a_reload(tmp_path: Path) -> None:
    async with (
        Cluster(tmp_path, node_ids="ab", certs=make_certs(tmp_path / "certs")) as cluster,
        cluster.connect(timeout_s=WAIT_S) as client,
        client.context("plan") as plan,
    ):
        plan.counter("n").add(1)
        await plan.flush()
        await asyncio.gather(*(hang_up(cluster, node_id, "tls_reloaded") for node_id in "ab"))
        for node_id in "ab":  # A comparison is the first new call on the channel that the stream of edits uses.
            async with cluster.connect(nodes=node_id, timeout_s=WAIT_S) as checking:
                await checking.verify_contexts()
        plan.counter("n").add(1)
        await plan.flush()
