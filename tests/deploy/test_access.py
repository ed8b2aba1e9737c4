"""`deploy/access.json` gives each identity in `deploy/` the rights that it needs, and no others."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.oid import NameOID

from tallystick_node.access.identity import Identity, certificate_name
from tallystick_node.access.permissions import Policy
from tallystick_node.access.rules import CLUSTER_RIGHTS, Mode, Right, parse_rules
from tests.cluster.harness_backup import tallystick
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
    manifests = render(MANIFESTS / "overlays" / "tls")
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
