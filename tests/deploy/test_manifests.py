"""The Kubernetes manifests fit the API's schemas, each other, and the settings of a node."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tallystick_node.config.settings import SETTINGS
from tests.deploy.kubernetes import MANIFESTS, Manifest, Manifests, pod_template, render, render_own

pytestmark = pytest.mark.xdist_group("manifests")


@pytest.fixture(scope="module")
def everything(tmp_path_factory: pytest.TempPathFactory) -> Manifests:
    return render_own(tmp_path_factory.mktemp("own"), "s3", "restore")


def pods(manifests: Manifests) -> dict[str, Manifest]:
    workloads = ("StatefulSet", "CronJob", "Job")
    return {kind: pod_template(each) for (kind, _), each in manifests.items() if kind in workloads}


def is_valid(objects: list[Manifest], folder: Path) -> bool:
    file = folder / "objects.yaml"
    file.write_text(yaml.safe_dump_all(objects))
    command = [Path(sys.executable).with_name("kubernetes-validate"), "--strict", file]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    print(result.stdout, result.stderr)
    # An unknown kind is only a warning.
    return result.returncode == 0 and result.stdout.count(" passed ") == len(objects)


def test_all_objects_fit_their_schemas(everything: Manifests, tmp_path: Path) -> None:
    rendered = [everything, *map(render, [MANIFESTS / "base", *MANIFESTS.glob("overlays/*")])]
    objects = {str(each): each for manifests in rendered for each in manifests.values()}.values()
    assert {each["metadata"]["namespace"] for each in objects} == {"tallystick"}
    assert is_valid([each for each in objects if each["kind"] != "Certificate"], tmp_path)


@pytest.mark.parametrize("mistake", [{"kind": "Servise"}, {"spec": {"clusterIp": "None"}}])
def test_an_unknown_kind_or_field_is_found(everything: Manifests, mistake: Manifest, tmp_path: Path) -> None:
    assert not is_valid([everything["Service", "tallystick"] | mistake], tmp_path)


def test_certificates_have_the_fields_of_cert_manager(everything: Manifests) -> None:
    for name in ("tallystick-nodes", "tallystick-backup", "tallystick-operator"):
        certificate = everything["Certificate", name]
        spec = certificate["spec"]
        assert certificate["apiVersion"] == "cert-manager.io/v1"
        assert set(spec) == {"secretName", "issuerRef", "commonName", "duration", "privateKey", "usages", "dnsNames"}
        assert spec["issuerRef"] == {"kind": "Issuer", "name": "tallystick"}
        assert re.fullmatch(r"\d+h", spec["duration"])
        assert {"client auth"} < set(spec["usages"]) <= {"digital signature", "server auth", "client auth"}
    names = everything["Certificate", "tallystick-nodes"]["spec"]["dnsNames"]
    assert {"tallystick.tallystick.svc", *(f"tallystick-{n}.node.tallystick" for n in range(7))} <= set(names)


@pytest.mark.parametrize("is_open", [False, True])
def test_all_pods_have_tls_unless_the_setup_is_open(is_open: bool, tmp_path: Path) -> None:
    manifests = render_own(tmp_path, "s3", "restore", "worker", *["open"] * is_open)
    made = {each["spec"]["secretName"] for (kind, _), each in manifests.items() if kind == "Certificate"}
    (settings,) = (each["data"] for each in manifests.values() if "TALLYSTICK_CLUSTER_ID" in each.get("data", ()))
    assert (bool(made), settings.get("TALLYSTICK_INSECURE")) == ((False, "true") if is_open else (True, None))
    for pod in (*pods(manifests).values(), pod_template(manifests["Deployment", "tallystick-worker"])):
        (container,) = pod["spec"]["containers"]
        secrets = {each["secret"]["secretName"] for each in pod["spec"]["volumes"] if "secret" in each}
        assert secrets <= made and len(secrets) == (not is_open)
        assert sum("_TLS_" in each["name"] for each in container["env"]) == (0 if is_open else 3)
        assert {each["name"] for each in pod["spec"]["volumes"]} <= {each["name"] for each in container["volumeMounts"]}
        assert any(each["name"] == "tls" for each in container["volumeMounts"]) != is_open


def test_each_port_of_a_node_is_fixed_and_open_and_peer_ports_only_to_nodes(everything: Manifests) -> None:
    node = pods(everything)["StatefulSet"]
    (container,) = node["spec"]["containers"]
    values = {each["name"]: each.get("value") for each in container["env"]}
    addresses = [each for each in SETTINGS if each.name.endswith("_address") and each.name != "token_address"]
    ports = {each.name: int(values[each.variable].split(":")[1]) for each in addresses}
    rules = everything["NetworkPolicy", "tallystick"]["spec"]["ingress"]
    callers = {each["port"]: rule.get("from") for rule in rules for each in rule["ports"]}
    assert set(ports.values()) == set(callers) == {each["containerPort"] for each in container["ports"]}
    nodes = [{"podSelector": {"matchLabels": node["metadata"]["labels"]}}]
    assert callers[ports["peer_address"]] == callers[ports["peer_frames_address"]] == nodes


def test_selectors_choose_the_nodes_and_no_job(everything: Manifests) -> None:
    affinity = pods(everything)["StatefulSet"]["spec"]["affinity"]["podAntiAffinity"]
    for selector in (
        everything["Service", "tallystick"]["spec"]["selector"],
        everything["Service", "tallystick-nodes"]["spec"]["selector"],
        everything["StatefulSet", "tallystick"]["spec"]["selector"]["matchLabels"],
        everything["PodDisruptionBudget", "tallystick"]["spec"]["selector"]["matchLabels"],
        everything["NetworkPolicy", "tallystick"]["spec"]["podSelector"]["matchLabels"],
        affinity["requiredDuringSchedulingIgnoredDuringExecution"][0]["labelSelector"]["matchLabels"],
    ):
        labels = {kind: pod["metadata"]["labels"] for kind, pod in pods(everything).items()}
        assert [kind for kind in labels if selector.items() <= labels[kind].items()] == ["StatefulSet"]


def test_pods_start_and_have_names_before_they_are_ready(everything: Manifests) -> None:
    nodes = everything["StatefulSet", "tallystick"]["spec"]
    service = everything["Service", nodes["serviceName"]]["spec"]
    assert nodes["podManagementPolicy"] == "Parallel"
    assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)


def test_all_pods_use_the_readers_image_without_privileges_or_service_links(everything: Manifests) -> None:
    for pod in pods(everything).values():
        (container,) = pod["spec"]["containers"]
        assert container["image"] == "registry.example.com/tallystick:1"
        assert container["securityContext"]["readOnlyRootFilesystem"]
        assert pod["spec"]["securityContext"]["runAsNonRoot"]
        assert pod["spec"]["enableServiceLinks"] is False
