"""`deploy/access.json` gives each identity in `deploy/` the rights that it needs, and no others."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.oid import NameOID

from tallystick_node.access.identity import Identity, certificate_name
from tallystick_node.access.permissions import Policy
from tallystick_node.access.rules import CLUSTER_RIGHTS, Mode, Right, parse_rules
from tests.cluster.harness.access import AccessCluster
from tests.cluster.harness.backup import tallystick
from tests.cluster.harness.docs import Reader
from tests.deploy.kubernetes import MANIFESTS, pod_template, render

DEPLOY = MANIFESTS.parent
RULES = parse_rules((DEPLOY / "access.json").read_bytes())


def rights(name: str) -> set[Right]:
    permissions = Policy(RULES).permissions(Identity(name))
    return {right for right in CLUSTER_RIGHTS if permissions.in_cluster(right)}


def test_the_rules_are_enforced_and_open_no_namespace() -> None:
    assert RULES.mode is Mode.ENFORCE
    assert all(grant.namespace is None for grant in RULES.grants)
    assert (rights("operator"), rights("anyone")) == (CLUSTER_RIGHTS, set())


@pytest.mark.parametrize(
    ("workload", "needed"),
    [
        (("StatefulSet", "tallystick"), {Right.OPERATE, Right.STATUS}),
        (("CronJob", "tallystick-backup"), {Right.BACKUP}),
    ],
)
def test_pods_have_the_rights_of_their_certificates(workload: tuple[str, str], needed: set[Right]) -> None:
    manifests = render(MANIFESTS / "base")
    volumes = pod_template(manifests[workload])["spec"]["volumes"]
    (secret,) = (volume["secret"]["secretName"] for volume in volumes if "secret" in volume)
    (spec,) = (each["spec"] for each in manifests.values() if each.get("spec", {}).get("secretName") == secret)
    assert rights(certificate_name(spec["dnsNames"], [spec["commonName"]])) == needed


@pytest.mark.parametrize(
    ("file", "needed"), [("systemd/backup.env", Right.BACKUP), ("prometheus/prometheus.yml", Right.STATUS)]
)
async def test_services_have_the_rights_of_their_certificates(file: str, needed: Right, tmp_path: Path) -> None:
    (client,) = re.findall(r"client-(\w+)\.pem", (DEPLOY / file).read_text())
    await tallystick("certs", tmp_path, f"--client={client}")
    certificate = x509.load_pem_x509_certificate((tmp_path / f"client-{client}.pem").read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    common = [each.value for each in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
    assert rights(certificate_name(names.get_values_for_type(x509.DNSName), common)) == {needed}


async def test_the_commands_of_pods_and_backups_work_under_the_rules(tmp_path: Path) -> None:
    async with AccessCluster(tmp_path / "cluster") as cluster:
        endpoints = ",".join(map(cluster.endpoint, cluster.node_ids))

        async def run(identity: str, *words: str) -> str:
            cert, key = cluster.certificate(identity)
            files = {"CA": cluster.certs / "ca.pem", "CERT": cert, "KEY": key}
            reader = Reader(endpoints, tmp_path, {f"TALLYSTICK_TLS_{name}": str(path) for name, path in files.items()})
            return await reader.command(sys.executable, "-m", "tallystick_node.cli", *words, within_s=90)

        await cluster.set_rules(*RULES.to_json()["grants"])
        await run("operator", "access", "apply", str(DEPLOY / "access.json"))
        leader = await cluster.wait_for_leader()
        await run("tallystick-nodes", "member", "transfer-leadership", "--from", leader)
        assert await cluster.wait_for_leader() != leader
        await run("backup", "backup", "backup.tar")
        assert (tmp_path / "backup.tar").stat().st_size
        with pytest.raises(AssertionError, match="lacks the right `backup`"):
            await run("tallystick-nodes", "backup", "other.tar")
