"""The three ways in which the HTTP API admits requests."""

import re
import ssl
import subprocess
import sys

import pytest
from fastapi import HTTPException

import tallystick
import tallystick.sync
from tallystick import TLS, ops
from tallystick.http import Need, create_app, limits
from tallystick.http.app import application
from tallystick.http.auth import ForwardedTokenAuth
from tests.cluster.harness.access import AccessCluster, grant, make_certs
from tests.cluster.harness.tokens import entries, new_token
from tests.support.http_api import HttpCommand, events, http_client, refusal, served
from tests.wait import until

NOTE = {"kind": "note"}
NEEDS = {
    "GET agents?prefix=p": (None, Need("read", prefix="p")),
    "GET agents/a%2Fb/state": (None, Need("read", "a/b")),
    "GET agents/a/log": (None, Need("read", "a")),
    "POST agents/a/log": (NOTE, Need("write", "a")),
    "GET agents/a/checkpoints": (None, Need("read", "a")),
    "POST agents/a/checkpoints": ({"name": "c"}, Need("write", "a")),
    "GET events?agent=a": (None, Need("read", "a")),
    "GET contexts/c": (None, Need("read", context="c")),
    "POST agents/a/runs": ({"workflow": "w"}, Need("start", "a", workflow="w")),
    "GET runs": (None, Need("read")),
    "GET agents/a/runs/r": (None, Need("read", "a")),
    "POST agents/a/runs/r/cancel": (None, Need("cancel", "a")),
    "POST agents/a/runs/r/retry": (None, Need("retry", "a")),
    "GET agents/a/runs/r/output": (None, Need("read", "a")),
    "POST agents/a/messages": ({"message": 1}, Need("send", "a")),
    "GET questions?prefix=p": (None, Need("read", prefix="p")),
    "POST agents/a/questions/q/answer": ({"value": True}, Need("answer", "a")),
}


async def test_the_host_decides_on_every_route(http, rules):
    asked = []
    rules.append(lambda request, need: asked.append(need) or "a text is not True")

    for route, (body, _) in NEEDS.items():
        assert refusal(await http.request(*route.split(), json=body)) == (403, "DENIED")

    assert asked == [need for _, need in NEEDS.values()]
    document = (await http.get(http.base_url.join("../openapi.json"))).json()
    assert sum(map(len, document["paths"].values())) == len(NEEDS)
    assert document["servers"] == [{"url": "/store"}]


async def test_a_user_sees_nothing_of_others_and_loses_a_stream_at_logout(http, client, rules, monkeypatch):
    monkeypatch.setattr(limits, "START_S", 2.0)
    monkeypatch.setattr(limits, "KEEPALIVE_S", 0.05)
    sessions = {"ann"}

    async def allow(request, need):
        if request.cookies.get("user") not in sessions:
            raise HTTPException(401, "log in first")
        return need.is_within(f"{request.cookies['user']}/")

    rules.append(allow)
    await client.agent("bob/secret").append(ops.set("/n", 1))
    await client.agent("bob/secret").read()  # This client records its reads in its next writes.
    http.cookies = {"user": "ann"}

    assert (await http.post("agents/ann%2F1/log", json=NOTE)).status_code == 200
    assert "bob" not in (await http.get("agents/ann%2F1/log")).text
    for path in ("agents", "agents?prefix=ann", "events", "runs?agent=bob/secret", "agents/bob%2Fsecret/state"):
        assert refusal(await http.get(path)) == (403, "DENIED")
    async with events(http, "events", prefix="ann/") as stream:
        sessions.clear()
        assert [(each["event"], each["status"]) for each in await stream.take()] == [("problem", 401)]


async def test_a_form_of_another_site_changes_nothing(http):
    form = {"Origin": "https://other.example", "Sec-Fetch-Site": "cross-site", "Content-Type": "text/plain"}

    assert refusal(await http.post("agents/a/log", content=b'{"kind": "note"}', headers=form))[0] == 415
    assert refusal(await http.post("agents/a/runs/r/cancel", headers=form))[0] == 415


def test_mounting_needs_an_asyncio_client_and_a_function(folder):
    with tallystick.sync.connect(folder) as blocking, pytest.raises(TypeError, match="not a blocking one"):
        create_app(blocking, allow=lambda *_: True)


async def test_the_command_needs_its_secret_its_host_and_an_allowed_origin(folder):
    with HttpCommand(folder, "--allow-origin", "HTTP://localhost:5173/", "--allow-host", "api.example") as server:
        async with server.client() as http, http_client(server.url) as stranger:
            assert (await http.post("/v1/agents/a/log", json=NOTE)).status_code == 200
            for path in ("/v1/agents", "/v1/events", "/openapi.json"):
                assert refusal(await stranger.get(path)) == (401, "UNAUTHENTICATED")
            assert refusal(await http.get("/v1/agents", headers={"Authorization": "Bearer guess"}))[0] == 401

            for header, allowed, other in (
                ("Host", "api.example", "other.example"),
                ("Origin", "http://localhost:5173", "http://localhost:5174"),
            ):
                assert (await http.get("/v1/agents", headers={header: allowed})).status_code == 200
                assert refusal(await http.get("/v1/agents", headers={header: other})) == (403, "DENIED")

            stranger.cookies = (await http.post("/v1/session")).cookies
            (cookie,) = stranger.cookies.values()
            assert refusal(await stranger.get("/v1/agents"))[0] == 401
            assert refusal(await stranger.get("/v1/agents", headers={"Authorization": f"Bearer {cookie}"}))[0] == 401
            async with events(stranger, "/v1/events") as stream:
                server.process.terminate()  # An open stream does not keep it running.
                await until(lambda: server.process.poll() is not None, "the server has stopped")
                assert stream.response.headers["cache-control"] == "no-store"


async def test_the_command_serves_https_with_the_secret_of_a_file(folder, tmp_path):
    certs, secret = make_certs(tmp_path / "certs"), "0123456789abcdef"
    (tmp_path / "secret").write_text(f"{secret}\r\n", encoding="utf-16")
    https = ("--https-cert", certs / "node-a.pem", "--https-key", certs / "node-a-key.pem")
    with HttpCommand(folder, "--secret-file", tmp_path / "secret", *https, secret=secret) as server:
        async with server.client(verify=ssl.create_default_context(cafile=certs / "ca.pem")) as http:
            assert "Secure" in (await http.post("/v1/session")).headers["set-cookie"]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--host", "0.0.0.0"], "--allow-remote"),  # noqa: S104 - it is refused before it listens
        (["--forward-tokens"], "needs a cluster with TLS"),
        (["--allow-origin", "*"], "needs a scheme and a host"),
        (["--secret-file", __file__], "must have one line"),
    ],
)
def test_unsafe_options_are_refused(folder, options, said):
    command = [sys.executable, "-m", "tallystick_node.cli", "http", "-e", str(folder), "--port", "0", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    assert done.returncode == 2 and said in re.sub(r"\s+", " ", done.stderr)


async def test_forwarded_tokens_have_the_rights_that_the_nodes_give_them(tmp_path, monkeypatch):
    ann, bob = new_token("ann"), new_token("bob")
    async with AccessCluster(tmp_path, node_ids=["a"], token_ports=True, contexts=False) as cluster:
        grants = [grant(name, ["read", "write"], "default", agents=[f"{name}/*"]) for name in ("ann", "bob")]
        await cluster.set_rules(*grants, tokens=entries(ann, bob))
        endpoint, ca = cluster.token_endpoint("a"), cluster.certs / "ca.pem"

        with HttpCommand(endpoint, "--forward-tokens", "--tls-ca", ca, secret="none") as server:
            async with server.client(ann.text) as anns, server.client(bob.text) as bobs, server.client() as nobodys:
                assert refusal(await nobodys.get("/v1/agents")) == (401, "UNAUTHENTICATED")
                large = {"operations": [{}] * limits.SMALL_BODY_BYTES}
                assert refusal(await nobodys.post("/v1/agents/a/log", json=large)) == (401, "UNAUTHENTICATED")
                assert refusal(await anns.post("/v1/agents/a/log", json=large)) == (413, "TOO_LARGE")
                assert refusal(await anns.get("/v1/events?agent=bob/1")) == (403, "DENIED")
                del nobodys.headers["Authorization"]
                nobodys.cookies = (await anns.post("/v1/session")).cookies
                assert refusal(await nobodys.get("/v1/events?agent=bob/1")) == (403, "DENIED")
                assert refusal(await nobodys.post("/v1/agents/ann%2F1/log", json=NOTE)) == (401, "UNAUTHENTICATED")
                async with events(anns, "/v1/events") as stream:
                    assert refusal(await anns.post("/v1/agents/bob%2F1/log", json=NOTE)) == (403, "DENIED")
                    await bobs.post("/v1/agents/bob%2F1/log", json=NOTE)
                    await anns.post("/v1/agents/ann%2F1/log", json=NOTE)
                    assert [(each["agent"], each["actor"]) for each in await stream.take(1)] == [("ann/1", "ann")]
                    newest = (await anns.get("/v1/agents?order=newest")).json()["items"]
                    assert [each["agent"] for each in newest] == ["ann/1"]
                    await cluster.set_rules(*grants, tokens=entries(bob))
                    assert [each["status"] for each in await stream.take()] == [401]
        assert ann.text not in server.log

        monkeypatch.setattr(limits, "FORWARDED_TOKENS", 1)
        opened = []
        auth = ForwardedTokenAuth(
            lambda token: opened.append(tallystick.connect(endpoint, tls=TLS(ca=ca), token=token)) or opened[-1],
            None,
            (),
        )
        async with (
            served(application(auth)) as url,
            http_client(url, headers={"Authorization": f"Bearer {bob.text}"}) as http,
        ):
            other = {"Authorization": f"Bearer {ann.text}"}

            async def is_admitted():
                return (await http.get("/v1/agents", headers=other)).status_code == 401

            async with events(http, "/v1/events"):
                assert refusal(await http.get("/v1/agents", headers=other)) == (503, "OVERLOADED")
            await until(is_admitted, "the stream has given up its client")
            await until(lambda: opened[0]._calls.closed, "that client is closed")
        await auth.close()
