"""compose.yaml as Compose reads it, with its services run as processes."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
from typing import Any

import pytest
import yaml

from tallystick import ops
from tests.deploy.containers import ROOT, WITHIN_S, Container, Network, connect, documented
from tests.wait import until_sync


def read_services(cluster_id: str = "") -> dict[str, Any]:
    command = ["docker-compose", "--file", ROOT / "deploy" / "compose.yaml", "config"]
    return yaml.safe_load(subprocess.check_output(command, env=os.environ | {"CLUSTER_ID": cluster_id}))["services"]


def create(network: Network, name: str, service: dict[str, Any]) -> Container:
    mounts = {volume["target"]: network.folder / volume["source"] for volume in service["volumes"]}
    return Container(network, name, service["environment"], mounts)


def is_healthy(container: Container, service: dict[str, Any]) -> bool:
    return container.start(*service["healthcheck"]["test"][1:]).popen.wait(WITHIN_S) == 0


def up(network: Network, services: dict[str, Any]) -> dict[str, Container]:
    nodes = {name: create(network, name, service) for name, service in services.items()}
    for name, node in nodes.items():
        assert not is_healthy(node, services[name])
        network.names[name] = [node.address]
        node.main = node.start("tallystick", "serve")
    until_sync(
        lambda: all(node.answers(7423, "/readyz") for node in nodes.values()), "all nodes are ready", within_s=WITHIN_S
    )
    until_sync(
        lambda: all(is_healthy(node, services[name]) for name, node in nodes.items()),
        "all nodes are healthy",
        within_s=WITHIN_S,
    )
    return nodes


def arguments(part: str) -> list[str]:
    return shlex.split(documented("containers", part).partition(" node-a ")[2])


def test_ports_without_tls_are_published_on_loopback_only() -> None:
    published = [
        f"{port['host_ip']}:{port['published']}" for each in read_services().values() for port in each["ports"]
    ]
    assert published == ["127.0.0.1:7420", "127.0.0.1:7430", "127.0.0.1:7440"]


@pytest.mark.long
@pytest.mark.root
@pytest.mark.timeout(400)
def test_start_replace_back_up_and_restore_as_the_page_says(network: Network) -> None:
    services = read_services()
    nodes = up(network, services)
    assert "leader" in nodes["node-a"].run(*arguments("tallystick status"))
    with connect([nodes["node-a"]]) as client:
        client.agent("kept").append(ops.set("/n", 1))

    nodes["node-b"].stop()
    shutil.rmtree(network.folder / "data-b")
    nodes |= up(network, {"node-b": services["node-b"]})

    nodes["node-a"].run(*arguments("tallystick backup"))
    for node in nodes.values():
        node.stop()
    services = read_services("restored")
    create(network, "restore", services["node-a"]).run("tallystick", *arguments(" restore "))
    with connect([up(network, services)["node-c"]]) as client:
        assert client.status().cluster_id == "restored"
        assert client.agent("kept").read().state == {"n": 1}


def test_nodes_admit_only_listed_members_and_may_open_many_files() -> None:
    for service in read_services().values():
        assert service["environment"]["TALLYSTICK_AUTO_JOIN_LISTED_ONLY"] == "true"
        assert service["ulimits"]["nofile"] == {"soft": 65536, "hard": 65536}
