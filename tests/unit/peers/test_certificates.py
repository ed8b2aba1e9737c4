"""Alarms on certificates: which, when, and with what reason."""

from __future__ import annotations

import datetime
import logging
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tallystick_node.config.values import TLSConfig
from tallystick_node.peers.node_tls import Certificates

BEGINS = datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC)
DAY_MS = 86_400_000
BEGINS_MS = int(BEGINS.timestamp()) * 1000


def make(path: Path, days: int, *names: str) -> Path:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, path.stem)])
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(BEGINS)
        .not_valid_after(BEGINS + datetime.timedelta(days=days))
    )
    if names:
        names_extension = x509.SubjectAlternativeName([x509.DNSName(each) for each in names])
        builder = builder.add_extension(names_extension, critical=False)
    path.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    return path


class Clock:
    now_ms = BEGINS_MS + DAY_MS


def node(
    folder: Path, clock: Clock, *, days: int = 365, name: str = "a.node.tallystick", peers: bool = True
) -> Certificates:
    ca, cert = make(folder / "ca.pem", 3650), make(folder / "node.pem", days, name)
    tls = TLSConfig(ca, cert, cert, ca, cert, cert)
    return Certificates("a", tls, lambda: clock.now_ms, lambda: peers)


def test_a_certificate_is_told_before_its_end_and_after_it(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    clock = Clock()
    certificates = node(tmp_path, clock)
    told: list[list[str]] = []
    for day in (-1, 0, 350, 352, 364, 365, 400):
        clock.now_ms = BEGINS_MS + day * DAY_MS
        told.append(list(certificates.alarms()))
        certificates.log_new_alarms()
    soon, over = ["CERTIFICATE_EXPIRES:tls_cert"], ["CERTIFICATE_EXPIRED:tls_cert"]
    assert told[1:] == [[], [], soon, soon, over, over]
    assert told[0] == ["CERTIFICATE_EXPIRED:tls_ca", *over], "not valid yet"
    logged = [(record.levelno, record.getMessage()) for record in caplog.records]
    assert [level for level, _ in logged] == [logging.ERROR] * 2 + [logging.WARNING, logging.ERROR]
    assert "node.pem expires on 2031-01-01 00:00 UTC" in logged[2][1]
    assert "node.pem expired on 2031-01-01 00:00 UTC" in logged[3][1]


def test_one_that_lasts_a_day_is_told_hours_before(tmp_path: Path) -> None:
    clock = Clock()
    certificates = node(tmp_path, clock, days=1)
    clock.now_ms = BEGINS_MS + DAY_MS * 8 // 10
    assert not certificates.alarms()
    clock.now_ms = BEGINS_MS + DAY_MS * 95 // 100
    assert list(certificates.alarms()) == ["CERTIFICATE_EXPIRES:tls_cert"]


def test_the_name_of_the_node_matters_where_there_are_others(tmp_path: Path) -> None:
    (alarm, why), *others = node(tmp_path, Clock(), name="db2.example.com").alarms().items()
    assert alarm == "CERTIFICATE_UNNAMED:tls_cert" and "a.node.tallystick" in why and not others
    assert not node(tmp_path, Clock(), name="db2.example.com", peers=False).alarms()


def test_one_valid_authority_is_enough(tmp_path: Path) -> None:
    clock = Clock()
    certificates = node(tmp_path, clock, days=3650)
    old, new = make(tmp_path / "old.pem", 100), make(tmp_path / "new.pem", 3650)
    both = tmp_path / "both.pem"
    both.write_bytes(old.read_bytes() + new.read_bytes())
    cert = tmp_path / "node.pem"
    clock.now_ms = BEGINS_MS + 200 * DAY_MS
    assert not certificates.alarms()
    assert not Certificates(
        "a", TLSConfig(both, cert, cert, both, cert, cert), lambda: clock.now_ms, lambda: True
    ).alarms()
    alone = Certificates("a", TLSConfig(old, cert, cert, both, cert, cert), lambda: clock.now_ms, lambda: True)
    assert list(alone.alarms()) == ["CERTIFICATE_EXPIRED:tls_ca"]


def test_a_node_without_tls_has_none() -> None:
    assert not Certificates("a", None, lambda: 0, lambda: True).alarms()
