"""The workers of Compose, Kubernetes and systemd, run as processes with the commands and probes of their files."""

from __future__ import annotations

import asyncio
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

import tallystick
from tallystick_node.access.identity import certificate_name
from tests.cluster.harness.cluster import Cluster
from tests.deploy import test_compose as compose
from tests.deploy import test_systemd as systemd
from tests.deploy.containers import ROOT, WITHIN_S, Container, Network, connect
from tests.deploy.kubernetes import Kubernetes, Manifests, pod_template, render, render_own
from tests.deploy.test_manifests import is_valid
from tests.wait import until_sync

DEPLOYMENT = "Deployment", "tallystick-worker"
FLOWS = """
import tempfile, tallystick

@tallystick.step
async def use_a_file():
    with tempfile.NamedTemporaryFile():
        return "done"

@tallystick.workflow
async def job(agent):
    return await use_a_file()
"""


def compose_worker() -> dict[str, Any]:
    files = [f"--file={ROOT / 'deploy' / name}" for name in ("compose.yaml", "compose.worker.yaml")]
    return yaml.safe_load(subprocess.check_output(["docker-compose", *files, "config"]))["services"]["worker"]


def with_workers(folder: Path, *, has_tls: bool = False) -> Manifests:
    """Render the reader's kustomization with the entries that the page adds."""
    render_own(folder)
    file, page = folder / "prod" / "kustomization.yaml", (ROOT / "docs" / "operations" / "workers.md").read_text()
    own = yaml.safe_load(file.read_text())
    for key, entries in yaml.safe_load(re.findall(r"```yaml\n(.*?)```", page, re.DOTALL)[0]).items():
        own[key] = own.get(key, []) + entries
    own["components"] += ["../deploy/kubernetes/components/open"] * (not has_tls)
    file.write_text(yaml.safe_dump(own))
    return render(file.parent)


def test_the_image_gets_the_project_without_its_secrets_and_stores(tmp_path: Path) -> None:
    kept = ["flows.py", "requirements.txt", "env.py", "id_maker.py", "tls/ca.pem", "data/prices.json", "journal/a.py"]
    by_name = [".env", "app/.env.local", "prod.env", "keys/master.key", "tls/client-a-key.pem", ".git/config"]
    stores = ["any name/clients.lock", "any name/data/state.db", "dev/a/journal/1", "dev/a/state.db"]
    by_content = ["tls/private.pem", "account.json", "id_ed25519"]
    for name in (*kept, *by_name, *stores, *by_content):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"-----BEGIN {'EC PRIVATE KEY' if name in by_content else 'CERTIFICATE'}-----")
    _, first, last = (ROOT / "deploy" / "worker.Dockerfile").read_text().replace("\\\n", "").split("\nFROM ")
    (command,) = re.findall(r"^RUN (.*)", first, re.MULTILINE)
    subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
    assert {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()} == set(kept)
    assert re.findall(r"^COPY (\S+)", last, re.MULTILINE) == ["--from=project"]


def test_each_supervisor_waits_30_seconds_longer_than_its_worker(tmp_path: Path) -> None:
    service, unit = compose_worker(), systemd.settings(systemd.WORKER, tmp_path)
    pod = pod_template(with_workers(tmp_path)[DEPLOYMENT])["spec"]
    minutes, seconds = re.findall(r"\d+", service["stop_grace_period"])
    for words, limit_s in (
        (service["command"], 60 * int(minutes) + int(seconds)),
        (pod["containers"][0]["args"], pod["terminationGracePeriodSeconds"]),
        (unit["ExecStart"].split(), int(unit["TimeoutStopSec"])),
    ):
        assert f"--grace={limit_s - 30}" in words


def test_the_deployment_fits_its_schema_and_has_the_readers_image_and_a_certificate(tmp_path: Path) -> None:
    manifests = with_workers(tmp_path, has_tls=True)
    assert is_valid([manifests[DEPLOYMENT]], tmp_path)
    pod, certificate = pod_template(manifests[DEPLOYMENT]), manifests["Certificate", "tallystick-worker"]["spec"]
    (container,) = pod["spec"]["containers"]
    assert container["image"] == "registry.example.com/agents:1"
    assert {"name": "tls", "secret": {"secretName": certificate["secretName"]}} in pod["spec"]["volumes"]
    assert certificate_name(certificate["dnsNames"], [certificate["commonName"]]) == "worker"
    assert not manifests["Service", "tallystick"]["spec"]["selector"].items() <= pod["metadata"]["labels"].items()


@pytest.mark.long
@pytest.mark.root
@pytest.mark.timeout(400)
def test_the_worker_of_compose_becomes_healthy_and_executes_a_run(network: Network) -> None:
    (network.folder / "flows.py").write_text(FLOWS)
    nodes, service = compose.up(network, compose.read_services()), compose_worker()
    worker = Container(network, "worker", service["environment"], {})
    worker.main = worker.start("tallystick", *service["command"])
    until_sync(lambda: compose.is_healthy(worker, service), "the worker is healthy", within_s=WITHIN_S)
    with connect(list(nodes.values())) as client:
        assert client.agent("a").start("job").result(timeout_s=WITHIN_S) == "done"
    worker.stop()


@pytest.mark.long
@pytest.mark.root
@pytest.mark.timeout(400)
def test_a_pod_is_alive_without_nodes_and_ready_with_them(network: Network) -> None:
    (network.folder / "shop.py").write_text(FLOWS)
    cluster = Kubernetes(network, with_workers(network.folder))
    worker = cluster._start(cluster.manifests[DEPLOYMENT], "worker")
    (container,) = pod_template(cluster.manifests[DEPLOYMENT])["spec"]["containers"]
    ports = {each["name"]: each["containerPort"] for each in container["ports"]}

    def passes(kind: str) -> bool:
        request = container[f"{kind}Probe"]["httpGet"]
        return worker.answers(ports[request["port"]], request["path"])

    until_sync(lambda: passes("startup"), "the worker has started", within_s=WITHIN_S)
    assert passes("liveness") and not passes("readiness")
    cluster.start(0, 1, 2)
    cluster.wait_ready()
    until_sync(lambda: passes("readiness"), "the worker is ready", within_s=WITHIN_S)
    with connect(list(cluster.pods.values())) as client:
        assert client.agent("a").start("job").result(timeout_s=WITHIN_S) == "done"
    worker.stop()


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_the_worker_of_systemd_stays_in_its_sandbox(tmp_path: Path) -> None:
    (tmp_path / "flows.py").write_text(FLOWS)
    async with Cluster(tmp_path / "nodes", node_ids=["a"], contexts=False) as cluster:
        variables = {"WORKFLOWS": str(tmp_path / "flows.py"), "TALLYSTICK_ENDPOINTS": cluster.endpoint("a")}
        assert variables.keys() < systemd.settings("worker.env", tmp_path).keys()
        with systemd.traced(systemd.WORKER, tmp_path, variables) as worker:
            async with tallystick.connect(cluster.endpoint("a"), timeout_s=WITHIN_S) as client:
                assert await (await client.agent("a").start("job")).result(timeout_s=WITHIN_S) == "done"
            worker.terminate()
            assert await asyncio.to_thread(worker.wait, WITHIN_S) == 0
