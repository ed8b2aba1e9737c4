"""JWTs on a real node, with keys from an https server and from a file."""

import asyncio
import time

import pytest

from tallystick import Denied, Unavailable, ops
from tallystick.testing import eventually
from tallystick_node.access.limits import JWT_LEEWAY_S
from tests.cluster.harness.access import AccessCluster, grant, make_certs
from tests.cluster.harness.issuer import AUDIENCE, ISSUER, SigningKey, key_set, serve_keys

pytestmark = pytest.mark.asyncio


def node(folder, keys):
    return AccessCluster(
        folder,
        node_ids=["a"],
        token_ports=True,
        contexts=False,
        flags=[f"--jwt-issuer={ISSUER}", f"--jwt-audience={AUDIENCE}", f"--jwt-keys={keys}"],
        environment={"SSL_CERT_FILE": str(folder / "certs" / "ca.pem"), "no_proxy": "127.0.0.1"},
    )


async def name_of(cluster, token, **options):
    async with cluster.connect_with(token, **options) as client:
        return (await client.access.whoami()).name


@pytest.mark.long
async def test_a_node_starts_while_the_issuer_is_down_and_then_accepts_its_tokens(tmp_path):
    key = SigningKey("one", "RS256")
    with serve_keys(make_certs(tmp_path / "certs", node_ids=["a"])) as issuer:
        issuer.status, issuer.body = 503, key_set(key)
        async with node(tmp_path, issuer.url) as cluster:
            await cluster.set_rules(grant("group:crew", ["read", "write"], "*", agents=["a"]), blocked=["oidc:eve"])
            with pytest.raises(Unavailable, match="jwt_keys"):
                await name_of(cluster, key.sign(), timeout_s=3)
            issuer.status = 200
            async with cluster.connect_with(key.sign(groups=["crew"])) as client:
                await client.agent("a").append(ops.set("/n", 1))
                assert [each.actor async for each in client.agent("a").log()] == ["oidc:ann"]
            for token in (key.sign(), key.sign(sub="eve", groups=["crew"]), key.sign(aud="other", groups=["crew"])):
                async with cluster.connect_with(token) as client:
                    with pytest.raises(Denied):
                        await client.agent("a").read()


async def test_a_new_key_works_at_once_and_unknown_ones_cause_no_more_requests(tmp_path):
    old, new = SigningKey("old"), SigningKey("new", "EdDSA")
    with serve_keys(make_certs(tmp_path / "certs", node_ids=["a"])) as issuer:
        issuer.body = key_set(old)
        async with node(tmp_path, issuer.url) as cluster:
            token = old.sign()
            assert await name_of(cluster, token) == "oidc:ann"
            issuer.body = key_set(new)
            assert await name_of(cluster, new.sign()) == "oidc:ann"
            for refused in (token, *(SigningKey(str(number)).sign() for number in range(5))):
                with pytest.raises(Denied, match="not in jwt_keys"):
                    await name_of(cluster, refused)
            assert issuer.requests == 2


@pytest.mark.long
async def test_a_removed_key_ends_the_open_connections_of_its_tokens(tmp_path):
    key, file = SigningKey("one"), tmp_path / "keys.json"
    file.write_bytes(key_set(key))
    async with node(tmp_path, file) as cluster, cluster.connect_with(key.sign()) as client:
        await cluster.set_rules(grant("oidc:ann", ["read", "write"], "*"))
        start = await client.agent("a").append(ops.set("/n", 1))
        await client.agent("a").append(ops.set("/n", 2))
        events = client.watch(after=start.revision)
        await anext(events)
        file.write_bytes(key_set())
        with pytest.raises(Denied, match="not in jwt_keys"):
            await asyncio.wait_for(anext(events), 30)
        with pytest.raises(Denied, match="not in jwt_keys"):
            await client.agent("a").read()


@pytest.mark.long
async def test_a_watch_outlives_its_short_lived_tokens(tmp_path):
    key, made = SigningKey("one"), []
    (tmp_path / "keys.json").write_bytes(key_set(key))

    def mint():
        made.append(key.sign(exp=time.time() + 3 - JWT_LEEWAY_S))
        return made[-1]

    async def has_rotated():
        return len(made) >= 3

    async with node(tmp_path, tmp_path / "keys.json") as cluster, cluster.connect_with(mint) as client:
        await cluster.set_rules(grant("oidc:ann", ["read", "write"], "*"))
        start = await client.agent("a").append(ops.set("/n", 1))
        events = client.watch(after=start.revision)
        waiting = asyncio.ensure_future(anext(events))
        await eventually(has_rotated, within_s=60, what="three tokens")
        await client.agent("a").append(ops.set("/n", 2))
        assert (await asyncio.wait_for(waiting, 30)).mutation.seq == 2
        await events.aclose()
