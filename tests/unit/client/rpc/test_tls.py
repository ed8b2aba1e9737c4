"""The client accepts only server certificates signed by its CA."""

from __future__ import annotations

import asyncio
import datetime
import ipaddress
from pathlib import Path

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

import tallystick
from tallystick import ops
from tallystick._common.encryption.pem import read_pem
from tallystick._connection.tls import Certificates, ssl_context
from tests.unit.client.fake_nodes import History, Node


def self_signed(age_hours: int = 0, *names: str) -> tuple[bytes, bytes]:
    """A certificate for 127.0.0.1 that vouches for itself, and its key; both PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "test")])
    now = datetime.datetime.now(datetime.UTC) - datetime.timedelta(hours=age_hours)
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
    builder = builder.not_valid_before(now - datetime.timedelta(hours=1))
    builder = builder.not_valid_after(now + datetime.timedelta(hours=1))
    address = x509.IPAddress(ipaddress.ip_address("127.0.0.1"))
    builder = builder.add_extension(x509.SubjectAlternativeName([address, *map(x509.DNSName, names)]), critical=False)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    certificate = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    text = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return certificate, text


async def test_the_client_and_the_node_know_each_other(tmp_path: Path) -> None:
    (node_cert, node_key), (client_cert, client_key), (other_cert, _) = (self_signed() for _ in range(3))
    ca_path = tmp_path / "ca.pem"
    ca_path.write_bytes(node_cert)
    node = Node(History(), "n1")
    await node.start(
        credentials=grpc.ssl_server_credentials([(node_key, node_cert)], client_cert, require_client_auth=True)
    )
    known = tallystick.TLS(ca=ca_path, cert=client_cert, key=client_key)
    strangers = [
        tallystick.TLS(ca=other_cert, cert=client_cert, key=client_key),
        tallystick.TLS(ca=node_cert),
        None,
    ]
    try:
        async with tallystick.connect(node.endpoint, namespace="demo", tls=known) as client:
            assert (await client.agent("migrator").append(ops.set("/a", 1))).seq == 1
        for stranger in strangers:
            async with tallystick.connect(node.endpoint, namespace="demo", tls=stranger, timeout_s=0.5) as client:
                with pytest.raises(tallystick.TallystickError):
                    await client.agent("migrator").append(ops.set("/a", 1))
        assert len(node.history.events) == 1
    finally:
        await node.stop()


def test_files_without_certificates_are_refused_before_grpc_sees_them(tmp_path: Path) -> None:
    """gRPC ends the whole process at an empty certificate."""
    cert, key = self_signed()
    file = tmp_path / "renewed.pem"
    for data in (b"", cert[:200], key):
        file.write_bytes(data)
        with pytest.raises(tallystick.Invalid, match=r"renewed\.pem has no certificate"):
            tallystick.TLS(ca=file).credentials()
    with pytest.raises(tallystick.Invalid, match=r"TLS\.key has no private key"):
        tallystick.TLS(ca=cert, cert=cert, key=b"").credentials()
    assert tallystick.TLS(ca=cert, cert=cert, key=key).credentials() is not None


async def test_a_running_client_uses_renewed_files(tmp_path: Path) -> None:
    (node_cert, node_key), old, new = self_signed(), self_signed(age_hours=5), self_signed()
    cert, key = tmp_path / "client.pem", tmp_path / "client-key.pem"
    cert.write_bytes(old[0])
    key.write_bytes(old[1])
    node = Node(History(), "n1")
    await node.start(credentials=grpc.ssl_server_credentials([(node_key, node_cert)], new[0], require_client_auth=True))
    try:
        async with tallystick.connect(node.endpoint, tls=tallystick.TLS(node_cert, cert, key)) as client:
            for content, why in (
                (old[0], r"client\.pem expired on 2"),
                (b"", r"client\.pem expired on 2"),
                (new[0].decode().encode("utf-16"), r"client-key\.pem is not the key of"),
            ):
                cert.write_bytes(content)
                with pytest.raises(tallystick.Unavailable, match=why):
                    await client.agent("a").append(ops.set("/a", 1), timeout_s=0.3)
            key.write_bytes(new[1])
            done = await asyncio.gather(*(client.agent("a").append(ops.set("/a", 1), timeout_s=60) for _ in range(3)))
            assert sorted(each.seq for each in done) == [1, 2, 3]
        assert not [task for task in asyncio.all_tasks() if "_close_later" in repr(task)]
    finally:
        await node.stop()


def test_the_problem_of_certificates_is_named() -> None:
    now, (cert, key) = datetime.datetime.now(datetime.UTC), self_signed()
    assert Certificates(tallystick.TLS(cert, cert, key)).problem(now) == ""
    assert "CA in TLS.ca expired" in Certificates(tallystick.TLS(self_signed(5)[0])).problem(now)
    assert Certificates(tallystick.TLS(self_signed(5)[0] + cert)).problem(now) == ""
    assert "not valid before" in Certificates(tallystick.TLS(cert, *self_signed(-5))).problem(now)
    for form in (serialization.PrivateFormat.PKCS8, serialization.PrivateFormat.TraditionalOpenSSL):
        locked = serialization.load_pem_private_key(key, None).private_bytes(
            serialization.Encoding.PEM, form, serialization.BestAvailableEncryption(b"secret")
        )
        with pytest.raises(tallystick.Invalid, match="without a passphrase"):
            tallystick.TLS(cert, cert, locked).credentials()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r", " ", " \n\n  "])
def test_pem_is_read_as_people_save_and_join_it(encoding: str, line_end: str) -> None:
    parts = self_signed()
    saved = b"".join(f"Zoë's\n{part.decode().strip()}".replace("\n", line_end).encode(encoding) for part in parts)
    assert read_pem(saved) == b"".join(parts)
    assert ssl_context(tallystick.TLS(saved, saved, saved)) is not None


def test_a_certificate_that_is_commented_out_is_not_trusted() -> None:
    old, new = self_signed()[0], self_signed()[0]
    assert read_pem(b"#" + old + new) == new
    assert read_pem(b"".join(b"# " + line for line in old.splitlines(keepends=True)) + new) == new
