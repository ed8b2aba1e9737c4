"""The command as a process, its list of tools, and its resources."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
from contextlib import contextmanager

import jsonschema_rs
import pytest
from mcp import MCPError

from tallystick import ops
from tallystick.testing.ports import FreeAddresses
from tests.cluster.harness.cluster import Cluster
from tests.cluster.harness.folder import Store
from tests.integrations.mcp.host import COMMAND, start

OPERATING = {"retry_run", "cancel_run"}
WRITING = {"append", "create_checkpoint", "fork", "undo", "edit_context", "answer_question", *OPERATING}


def test_tools_say_whether_they_write_and_have_plain_schemas(host):
    tools = host.request("list_tools").tools
    assert {each.name for each in tools if not each.annotations.read_only_hint} == WRITING
    assert {each.name for each in tools if each.annotations.destructive_hint} == WRITING - {"create_checkpoint", "fork"}
    assert {each.name for each in tools if not each.annotations.idempotent_hint} == {
        "append",
        "edit_context",
        "retry_run",
    }
    for tool in tools:
        assert tool.description and jsonschema_rs.meta.is_valid(tool.input_schema)
        assert "$ref" not in json.dumps(tool.input_schema)
        json.loads(json.dumps(tool.input_schema), object_hook=has_items_if_array)


def has_items_if_array(schema):
    """OpenAI's API refuses all tools if one schema allows arrays without `items`."""
    assert "array" not in schema.get("type", ()) or "items" in schema, schema
    return schema


def test_without_write_nothing_can_be_changed(cluster, endpoints, namespace):
    with cluster.connect(namespace) as client, start("-e", endpoints, "-n", namespace, mode="legacy") as host:
        client.agent("a").append(ops.set("/n", 1))
        tools = host.request("list_tools").tools
        assert len(tools) == 18 and not WRITING & {each.name for each in tools}
        for tool in WRITING:
            with pytest.raises(MCPError, match="--answer" if tool == "answer_question" else "read-only"):
                host.call(tool, agent="a", operations=[{"op": "set", "path": "/n", "value": 2}])
        assert host.call("read_state", agent="a") == {"seq": 1, "value": {"n": 1}}
        assert [each["agent"] for each in host.call("list_agents")["agents"]] == ["a"]
        assert host.error("read_context", context="none")["error"] == "CONTEXT_NOT_FOUND"
        assert list(client.contexts()) == []


@pytest.mark.parametrize(
    ("flag", "offered"),
    [
        ("--write", WRITING - {"answer_question", *OPERATING}),
        ("--answer", {"answer_question"}),
        ("--operate", OPERATING),
    ],
)
def test_writing_answering_and_operating_each_need_their_own_flag(endpoints, namespace, flag, offered):
    with start("-e", endpoints, "-n", namespace, flag) as host:
        assert WRITING & {each.name for each in host.request("list_tools").tools} == offered
        for tool in WRITING - offered:
            with pytest.raises(MCPError, match="there is no tool"):
                host.call(tool, id="q", answer=True)


def test_every_name_has_an_address(cluster, endpoints, namespace):
    namespace += "/agent/x@y:1"
    names = sorted(["a", "a/at/b", "a/at", "crew/ann@x:1", "a/at/b/at/c", *(f"n{n}" for n in range(100))])
    with cluster.connect(namespace) as client, start("-e", endpoints, "-n", namespace) as host:
        for part in (names[:50], names[50:]):
            with client.transaction() as team:
                for each in part:
                    team.agent(each).append(ops.set("/name", each))
        for agent, checkpoint in (("a", "b"), ("a/at/b", "c/at/d")):
            client.agent(agent).checkpoint(checkpoint)
            client.agent(agent).append(ops.set("/later", 1))
        first = host.request("list_resources")
        second = host.request("list_resources", cursor=first.next_cursor)
        assert ([each.name for each in first.resources + second.resources], second.next_cursor) == (names, None)
        assert [host.resource(each.uri)["value"]["name"] for each in first.resources[:6]] == names[:6]
        state, at = (each.uri_template for each in host.request("list_resource_templates").resource_templates)
        assert host.resource(at.format(name="a%2Fat%2Fb", checkpoint="c%2Fat%2Fd"))["value"] == {"name": "a/at/b"}
        assert host.resource(state.format(name="a/at/b")) == {"seq": 1, "value": {"name": "a"}}
        assert host.resource(f"tallystick://{namespace}/agent/crew/ann@x:1")["value"] == {"name": "crew/ann@x:1"}
        for uri, words in (
            (state.format(name="a/at/b/at/c"), "%2F"),
            (state.format(name="a/at/"), "checkpoint"),
            (state.format(name="none"), "none"),
            ("tallystick://other/agent/a", "begin with"),
        ):
            with pytest.raises(MCPError, match=words):
                host.resource(uri)


def test_a_large_resource_is_limited(host, client, name):
    client.agent(name).append(ops.set("/text", "x" * 100_000))
    assert host.resource(f"tallystick://{client.namespace}/agent/{name}")["omitted"] == ["text"]


def run(*command):
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=90, check=False)


def test_a_folder_is_created_on_request_and_survives_its_node(tmp_path):
    store = Store(tmp_path / "agents")
    refused = run(*COMMAND, "-e", str(store.folder), "--write")
    assert (refused.returncode, refused.stdout, store.folder.exists()) == (1, "", False)
    assert "--create" in refused.stderr
    try:
        with start("-e", str(store.folder), "--write", "--create") as host:
            host.call("append", agent="a", operations=[{"op": "set", "path": "/n", "value": 1}])
            assert store.kill_node()
            assert host.call("read_state", agent="a")["value"] == {"n": 1}
    finally:
        store.close()


async def test_with_tls_the_certificate_names_the_author(tmp_path):
    certs = tmp_path / "certs"
    await asyncio.to_thread(run, *COMMAND[:-1], "certs", str(certs), "--client", "client", "--client", "desktop")
    files = {"ca": "ca.pem", "cert": "client-desktop.pem", "key": "client-desktop-key.pem"}

    def use(endpoint):
        with start(
            "-e", endpoint, "--write", *(f"--tls-{name}={certs / file}" for name, file in files.items())
        ) as host:
            host.call("append", agent="a", operations=[{"op": "set", "path": "/n", "value": 1}])
            return host.call("read_log", agent="a")["mutations"][0]["actor"]

    async with Cluster(tmp_path / "nodes", node_ids=("a",), certs=certs, admins=("client", "desktop")) as cluster:
        assert await asyncio.to_thread(use, cluster.endpoint("a")) == "desktop"


@contextmanager
def initialized(*options):
    """The process after the handshake, for tests that need its pipes."""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([*COMMAND, *options], text=True, **pipes) as process:
        try:
            hello = {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "t", "version": "1"}}
            send(process, id=1, method="initialize", params=hello)
            assert json.loads(process.stdout.readline())["result"]["serverInfo"]["name"] == "tallystick"
            send(process, method="notifications/initialized")
            yield process
        finally:
            process.kill()


def send(process, **message):
    print(json.dumps({"jsonrpc": "2.0", **message}), file=process.stdin, flush=True)


@pytest.fixture
def nobody():
    """An address that is reserved for this test, and where no node listens."""
    addresses = FreeAddresses()
    yield next(addresses)
    addresses.close()


def test_without_nodes_it_serves_and_writes_only_protocol_to_stdout(nobody):
    with initialized("-e", nobody, "--timeout", "0.5") as process:
        assert nobody in process.stderr.readline()
        print("not JSON", file=process.stdin)
        send(process, id=2, method="tools/call", params={"name": "list_agents"})
        while (answer := json.loads(process.stdout.readline()))["id"] != 2:
            assert "error" in answer
        assert "changed nothing" in answer["result"]["content"][0]["text"]
        out, errors = process.communicate(timeout=60)
        assert (process.returncode, out) == (0, "") and "Traceback" not in errors


def test_it_ends_with_its_input_also_during_a_call(nobody):
    with initialized("-e", nobody, "--timeout", "3600") as process:
        send(process, id=2, method="tools/call", params={"name": "list_agents"})
        out, errors = process.communicate(timeout=60)
        assert (process.returncode, errors) == (0, "")
        assert all(json.loads(line)["id"] == 2 for line in out.splitlines())


def test_it_ends_quietly_when_the_host_has_died(endpoints):
    with initialized("-e", endpoints) as process:
        process.stdout.close()
        send(process, id=2, method="tools/list")
        send(process, id=3, method="ping")
        process.stdin.close()
        assert (process.wait(60), process.stderr.read()) == (0, "")


def test_ctrl_c_ends_it_while_its_input_is_open(endpoints):
    with initialized("-e", endpoints) as process:
        process.send_signal(signal.SIGINT)
        assert (process.wait(60), process.stderr.read()) == (-signal.SIGINT, "")


def test_without_the_extra_the_command_says_what_to_install(nobody):
    program = "import sys; sys.modules['mcp'] = None; from tallystick_node.cli import main; main()"
    refused = run(sys.executable, "-c", program, "mcp", "-e", nobody)
    assert (refused.returncode, refused.stdout) == (1, "")
    assert "pip install '.[mcp]'" in refused.stderr and "Traceback" not in refused.stderr
    assert "--write" in run(sys.executable, "-c", program, "mcp", "--help").stdout


def test_the_page(run_page):
    run_page("docs/integrations/mcp.md")


def test_the_example(run_example):
    assert "the agent was answered: True" in run_example("integrations/mcp_host.py")
