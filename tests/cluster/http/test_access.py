"""The three ways in which the HTTP API admits requests."""

import re
import socket
import ssl
import subprocess
import sys

import pytest
from fastapi import HTTPException

import tallystick
import tallystick.sync
from tallystick import TLS, ops
from tallystick.http import create_app, limits
from tallystick.http.app import application
from tallystick.http.auth import ForwardedTokenAuth
from tests.cluster.harness.access import AccessCluster, grant, make_certs
from tests.cluster.harness.tokens import entries, new_token
from tests.cluster.http.routes import NEEDS, NOTE
from tests.support.http_api import HttpCommand, events, greet, http_client, refusal, served
from tests.wait import until


async def test_the_host_decides_on_every_route(http, rules):
    asked = []
    rules.append(lambda request, need: asked.append(need) or "a text is not True")

    for route, (body, _) in NEEDS.items():
        assert refusal(await http.request(*route.split(), json=body)) == (403, "DENIED")

    assert asked == [need for _, need in NEEDS.values()]
    reads = "agents state log checkpoints events context runs run output questions"
    assert " ".join(need.reads for need in asked if need.action == "read") == reads
    document = (await http.get(http.base_url.join("../openapi.json"))).json()
    assert sum(map(len, document["paths"].values())) == len(NEEDS)
    assert document["servers"] == [{"url": "/store"}]


async def open_question(client, text):
    with pytest.raises(TimeoutError):
        await client.agent("a").ask(text, id="q", timeout_s=0)


async def test_a_start_that_replaces_runs_needs_the_right_to_cancel_them(http, rules):
    rules.append(lambda request, need: need.action == "start" or (need.action, need.run_workflow) == ("cancel", "w"))
    for name, status in (("w", 202), ("other", 403)):
        assert (await http.post("agents/a/runs", json={"workflow": name, "if_busy": "replace"})).status_code == status


async def test_a_need_has_the_facts_of_its_request(http, client, rules):
    asked = []
    rules.append(lambda request, need: asked.append(need))
    await client.agent("a").start("w", id="r")
    await open_question(client, "Sure?")

    await http.post("agents/a/runs", json={"workflow": "w", "args": 1, "kwargs": {"k": "text"}, "if_busy": "interrupt"})
    await http.post("agents/a/questions/q/answer", json={})
    await http.get("agents/a/state?seq=0&branch=b")
    await http.post("agents/a/log?branch=b", json={})
    for method, path in (("POST", "/cancel?force=true"), ("POST", "/retry"), ("GET", ""), ("GET", "/output")):
        await http.request(method, f"agents/a/runs/r{path}")

    start, answer, read, write, *of_run = asked
    assert (start.arguments, start.if_busy) == ({"args": 1, "kwargs": {"k": "text"}}, "interrupt")
    assert (answer.question.value, answer.is_asked_by_tallystick) == ("Sure?", False)
    assert (read.reads, read.branch, write.branch) == ("history", "b", "b")
    assert {(need.run, need.run_workflow, need.workflow) for need in of_run} == {("r", "w", "")}
    assert [need.force for need in of_run] == [True, False, False, False]


async def test_a_request_reaches_only_the_run_or_question_for_which_it_was_admitted(http, client, rules):
    async def allow(request, need):
        await client.agent("a").start("w", id="r")
        await client.withdraw("q", agent="a")
        await open_question(client, f"Another one, after {need.action}?")
        return True

    rules.append(allow)
    await open_question(client, "Sure?")
    assert refusal(await http.post("agents/a/runs/r/cancel")) == (404, "RUN_NOT_FOUND")
    assert refusal(await http.post("agents/a/questions/q/answer", json={"value": True})) == (404, "QUESTION_NOT_FOUND")


async def test_a_stream_is_not_refused_while_its_run_cannot_be_looked_up():
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        async with (
            tallystick.connect(f"127.0.0.1:{silent.getsockname()[1]}", timeout_s=0.1) as client,
            served(create_app(client, allow=lambda request, need: need.run_workflow == "w")) as url,
            http_client(url) as http,
            events(http, "/v1/agents/a/runs/r/output") as stream,
        ):
            assert [(each["event"], each["status"]) for each in await stream.take()] == [("problem", 503)]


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

            assert (await stranger.get("/healthz", headers={"Host": "other.example"})).json() == {"status": "ok"}
            assert refusal(await http.delete("/v1/session", headers={"If-Match": '"1"'}))[0] == 400

            stranger.cookies = (await http.post("/v1/session")).cookies
            (cookie,) = stranger.cookies.values()
            assert refusal(await stranger.get("/v1/agents"))[0] == 401
            assert refusal(await stranger.get("/v1/agents", headers={"Authorization": f"Bearer {cookie}"}))[0] == 401
            async with events(stranger, "/v1/events") as stream:
                server.process.terminate()  # An open stream does not keep it running.
                await until(lambda: server.process.poll() is not None, "the server has stopped")
                assert stream.response.headers["cache-control"] == "no-store"


@pytest.mark.long
async def test_the_command_serves_https_with_the_secret_of_a_file(folder, tmp_path):
    certs, secret = make_certs(tmp_path / "certs"), "0123456789abcdef"
    (tmp_path / "secret").write_text(f"{secret}\r\n", encoding="utf-16")
    https = ("--https-cert", certs / "node-a.pem", "--https-key", certs / "node-a-key.pem")
    with HttpCommand(folder, "--secret-file", tmp_path / "secret", *https, secret=secret) as server:
        async with server.client(verify=ssl.create_default_context(cafile=certs / "ca.pem")) as http:
            assert "Secure" in (await http.post("/v1/session")).headers["set-cookie"]


@pytest.mark.long(keep=2)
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
                async with tallystick.connect(endpoint, tls=TLS(ca=ca), token=bob.text, timeout_s=60) as worker:
                    await worker.agent("bob/2").start(greet, "", ask=True, id="1")
                    async with events(bobs, "/v1/agents/bob%2F2/runs/1/output", include="questions") as stream:
                        assert (await stream.take(1))[0]["items"] == []
                        async with worker.worker(greet, prefix="bob/"):
                            assert (await stream.take(1))[0]["items"][0]["value"] == "Greet ?"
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
