"""Access rules on the HTTP port of real nodes: /metrics, and stock Yjs clients with tokens."""

import asyncio
import base64
import contextlib
import http.client
import ssl

import pytest
import pytest_asyncio
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidStatus

from tallystick.testing import eventually
from tallystick.testing.ports import FreeAddresses
from tests.cluster.harness.access import AccessCluster, grant
from tests.cluster.harness.tokens import entries, new_token
from tests.support.yjs.client import YjsClient, install_yjs
from tests.unit.access.audit.helpers import lines

pytestmark = pytest.mark.asyncio(loop_scope="module")

ANN, BOB, PROMETHEUS = new_token("ann"), new_token("bob"), new_token("prometheus")
TOKENS = entries(ANN, BOB, PROMETHEUS)
GRANTS = (
    grant("ann", ["read", "write"], "*", contexts=["plan"]),
    grant("bob", "read", "*", contexts=["plan"]),
    grant("prometheus", "status"),
)
NOTES = {"notes": "text"}


class WebCluster(AccessCluster):
    def __init__(self, folder, **options):
        self.http_addresses = FreeAddresses()
        self.http = {node_id: next(self.http_addresses) for node_id in options.get("node_ids", "abc")}
        flags = {name: [f"--http-address={at}", "--audit"] for name, at in self.http.items()}
        super().__init__(folder, node_flags=flags, **options)

    def tls(self, name=None):
        context = ssl.create_default_context(cafile=self.certs / "ca.pem")
        if name is not None:
            context.load_cert_chain(*self.certificate(name))
        return context

    async def get(self, path, token=None, name=None):
        def ask():
            host, port = self.http["a"].split(":")
            connection = http.client.HTTPSConnection(host, int(port), context=self.tls(name), timeout=30)
            try:
                connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
                response = connection.getresponse()
                return response.status, response.read().decode()
            finally:
                connection.close()

        return await asyncio.to_thread(ask)

    def socket(self, *protocols, name=None, context="plan"):
        url = f"wss://{self.http['a']}/yjs/{self.namespace}/{context}"
        return connect(url, ssl=self.tls(name), subprotocols=list(protocols) or None, proxy=None)

    def yjs(self):
        return YjsClient(ca=self.certs / "ca.pem")

    async def open(self, client, token, node_id="a"):
        url, protocols = f"wss://{self.http[node_id]}/yjs/{self.namespace}", ["yjs", f"bearer.{token.text}"]
        return await client.ask("open", url=url, room="plan", protocols=protocols, params={"actor": "boss"})

    async def notes(self):
        async with self.connect(nodes=["a"]) as client:
            return (await client.stored_context("plan").show()).get("notes")

    async def audited(self, **members):
        async def find():
            return [line for line in lines(self.folder / "a" / "audit") if members.items() <= line.items()] or None

        return (await eventually(find, within_s=30, what=f"an audit line with {members}"))[-1]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def running(tmp_path_factory):
    async with WebCluster(tmp_path_factory.mktemp("web"), token_ports=True) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(running):
    await running.begin()
    async with running.connect() as client:
        await client.create_context("plan")
    await running.set_rules(*GRANTS, tokens=TOKENS)
    return running


@pytest.fixture
def yjs():
    install_yjs()


async def close_code(socket):
    with contextlib.suppress(ConnectionClosed):
        async with asyncio.timeout(30):
            while True:
                await socket.recv()
    return socket.close_code


async def test_metrics_need_the_right_status(cluster):
    assert (await cluster.get("/healthz"))[0] == 200
    for path in ("/metrics", "/other", f"/yjs/{cluster.namespace}/plan"):
        assert (await cluster.get(path))[0] == 401
    assert (await cluster.get("/metrics", ANN.text))[0] == 403
    assert (await cluster.get("/metrics", name="ann"))[0] == 403
    assert (await cluster.get("/metrics", new_token("prometheus").text, name="prometheus"))[0] == 401
    assert (await cluster.get("/metrics", name="prometheus"))[0] == 200
    status, text = await cluster.get("/metrics", PROMETHEUS.text)
    assert status == 200
    values = dict(line.rsplit(" ", 1) for line in text.splitlines() if line.startswith("tallystick_access_"))
    assert float(values['tallystick_access_refusals_total{dry_run="false",reason="DENIED"}']) >= 2
    await cluster.audited(call="/metrics", who="prometheus", by=f"token:{PROMETHEUS.token_id}", result="OK")
    await cluster.audited(call="/metrics", who="ann", by="certificate", result="DENIED", right="status")
    await cluster.audited(call="Yjs", who=None, result="UNAUTHENTICATED", ns=cluster.namespace)


async def test_without_token_address_a_certificate_is_needed_and_does_not_excuse_a_bad_token(tmp_path):
    async with WebCluster(tmp_path, node_ids=["a"]) as cluster:
        with pytest.raises((OSError, http.client.HTTPException)):
            await cluster.get("/metrics", PROMETHEUS.text)
        await cluster.set_rules(*GRANTS)
        assert (await cluster.get("/metrics", name="prometheus"))[0] == 200
        assert (await cluster.get("/metrics", "of-a-proxy", name="prometheus"))[0] == 401
        assert (await cluster.get("/metrics", name="ann"))[0] == 403


@pytest.mark.long
@pytest.mark.usefixtures("yjs")
async def test_a_reader_follows_also_after_reconnecting_and_cannot_edit(cluster):
    async with cluster.yjs() as ann, cluster.yjs() as bob:
        assert (await cluster.open(ann, ANN))["synced"]
        assert (await cluster.open(bob, BOB, "b"))["synced"]
        await ann.edit("notes", "text", at=0, insert="hello")
        await ann.edit("notes", "text", at=0, delete=1)
        await bob.until(NOTES, {"notes": "ello"})
        await bob.ask("go", online=False)
        await ann.edit("notes", "text", at=0, insert="y")
        await bob.ask("go", online=True)  # it sends the deletion back
        await bob.until(NOTES, {"notes": "yello"})
        await bob.ask("presence", state={"name": "bob"})
        assert (await ann.ask("others", count=1))["others"] == [{"name": "bob"}]
        assert (await bob.ask("closed", timeout_ms=5000))["closed"] is None
        await bob.edit("notes", "text", at=0, delete=2)
        assert (await bob.ask("closed"))["closed"]["code"] == 4403
    assert await cluster.notes() == "yello"
    async with cluster.connect(nodes=["a"]) as client, client.context("plan") as plan:
        assert {edit.actor async for edit in plan.history()} == {"ann"}
    assert (await cluster.audited(call="Yjs", who="ann", ns=cluster.namespace, stream="ended"))["received"] == 3


@pytest.mark.long
@pytest.mark.usefixtures("yjs")
async def test_a_reader_may_repeat_known_edits_but_adds_none(cluster):
    async with cluster.yjs() as ann, cluster.yjs() as bob:
        await cluster.open(ann, ANN)
        await ann.edit("notes", "text", at=0, insert="hello")
        update = base64.b64decode((await ann.ask("update"))["update"])
        async with cluster.socket("yjs", f"bearer.{BOB.text}") as socket:
            await socket.send(bytes((0, 2, len(update))) + update)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(asyncio.shield(socket.wait_closed()), 5)
        await bob.edit("notes", "text", at=0, insert="made offline")
        await cluster.open(bob, BOB)
        assert (await bob.ask("closed"))["closed"]["code"] == 4403
    assert await cluster.notes() == "hello"
    await cluster.audited(call="Yjs", who="bob", ns=cluster.namespace, result="DENIED", right="write")


@pytest.mark.usefixtures("yjs")
async def test_a_dry_run_merges_a_readers_edit_and_audits_it(cluster):
    await cluster.set_rules(*GRANTS, tokens=TOKENS, mode="log")
    assert (await cluster.get("/metrics", ANN.text))[0] == 200
    assert (await cluster.get("/metrics"))[0] == 401
    async with cluster.yjs() as bob:
        await cluster.open(bob, BOB)
        await bob.edit("notes", "text", at=0, insert="mine")
        await eventually(cluster.notes, within_s=30, what="the edit")
    await cluster.audited(call="Yjs", who="bob", ns=cluster.namespace, would_refuse="DENIED", right="write")


async def test_revoked_and_expired_clients_are_closed_and_valid_ones_come_back(cluster):
    short = new_token("ann", 8)
    await cluster.set_rules(*GRANTS, tokens=entries(ANN, BOB, short))
    async with (
        cluster.socket("yjs", f"bearer.{BOB.text}") as bob,
        cluster.socket(name="bob") as certified,
        cluster.socket(f"bearer.{short.text}", "yjs") as expiring,
    ):
        assert (bob.subprotocol, certified.subprotocol, expiring.subprotocol) == ("yjs", None, "yjs")
        for socket in (bob, certified):
            await socket.recv()
        await cluster.set_rules(GRANTS[0], tokens=entries(ANN, BOB, short))
        assert [await close_code(socket) for socket in (bob, certified, expiring)] == [4403] * 3
    with pytest.raises(InvalidStatus, match="401"):
        await cluster.socket("yjs", f"bearer.{short.text}")
    async with cluster.socket("yjs", f"bearer.{ANN.text}") as ann:
        assert await ann.recv()
    async with cluster.socket("yjs", f"bearer.{ANN.text}", context="other") as ann:
        assert await close_code(ann) == 4403  # not 4404
    with pytest.raises(InvalidStatus, match="403"):
        await cluster.socket("yjs", f"bearer.{ANN.text}", context="other")
    async with cluster.connect() as client:
        await client.create_context("other")
    await cluster.set_rules(grant("ann", "read", "*"), tokens=TOKENS)
    async with cluster.socket("yjs", f"bearer.{ANN.text}", context="other") as ann:
        assert await ann.recv()


@pytest.mark.parametrize("header", ["Sec-WebSocket-Protocol: yjs bearer.{}", "Authorization Bearer {}"])
async def test_a_mistyped_header_does_not_put_its_token_in_a_log(cluster, header):
    host, port = cluster.http["a"].split(":")
    reader, writer = await asyncio.open_connection(host, int(port), ssl=cluster.tls("ann"))
    upgrade = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13"
    key = "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ=="
    writer.write(
        f"GET /yjs/a/b HTTP/1.1\r\nHost: a\r\n{upgrade}\r\n{key}\r\n{header.format(ANN.text)}\r\n\r\n".encode()
    )
    assert b" 101 " not in await reader.read()
    writer.close()
    await writer.wait_closed()
    await cluster.get("/healthz")
    assert ANN.text not in cluster.nodes["a"].plan.log_file.read_text()
