"""`tallystick certs`: creates a CA and certificates.

- Existing files are never overwritten. An existing CA is used again.
- Private keys are created with mode 0600.
- Certificates of nodes are valid for servers and clients, those of clients only for clients. The subject's OU also
  contains the role, so that a client's certificate is never accepted as a node's.
"""

from __future__ import annotations

import ipaddress
import os
import re
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import click
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from msgspec import Struct

from tallystick._common.encryption.pem import read_pem
from tallystick._common.private_files import make_ignored_folder
from tallystick_node.cli.errors import CliError, ExitCode
from tallystick_node.config.parsers import read_node_id

NODE_ROLE: Final = "tallystick node"
CLIENT_ROLE: Final = "tallystick client"
_HOST_NAME: Final = re.compile(r"(\*\.)?[\w-]{1,63}(\.[\w-]{1,63})*\.?", re.ASCII)
_CA_DAYS: Final = 3650
_CLOCK_SKEW: Final = timedelta(minutes=5)


class Authority(Struct, frozen=True):
    """A CA: its certificate and private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


class Subject(Struct, frozen=True):
    """Subject of a certificate: its name, role and alternative names, and whether it is a server."""

    name: str
    role: str
    alternatives: tuple[x509.GeneralName, ...]
    listens: bool


@click.command()
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--node", "nodes", multiple=True, metavar="ID", help="Name of a node that gets a certificate.  [default: a, b, c]"
)
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="Host name or IP address of the nodes.  [default: this machine]",
)
@click.option(
    "--admin",
    "admins",
    multiple=True,
    metavar="NAME",
    help="Name of a client that gets a certificate, to administer a new cluster.  [default with a new CA: admin]",
)
@click.option(
    "--client",
    "clients",
    multiple=True,
    metavar="NAME",
    help="Name of a client that gets a certificate.  [default: client]",
)
@click.option(
    "--days",
    type=click.IntRange(1, 3650),
    default=365,
    show_default=True,
    help="Validity of the certificates, in days.",
)
def certs(
    folder: Path,
    *,
    nodes: tuple[str, ...],
    hosts: tuple[str, ...],
    admins: tuple[str, ...],
    clients: tuple[str, ...],
    days: int,
) -> None:
    """Create a CA and certificates in FOLDER.

    A certificate has no rights until it is granted some. The command prints how to start the nodes with an
    administrator, and how that administrator grants rights to a client.

    Run it again to add certificates: the CA and existing files are kept. If your organization has a CA, use its
    certificates instead.
    """
    reached = tuple(general_name(host) for host in hosts or ("127.0.0.1", "::1", "localhost"))
    subjects = {f"node-{name}": node_subject(name, reached) for name in nodes or ("a", "b", "c")}
    clients = clients or ("client",)
    if not admins and not (folder / "ca.pem").exists():
        admins = ("admin",)
    subjects |= {f"client-{name}": client_subject(name) for name in (*admins, *clients)}
    make_ignored_folder(folder)
    authority = _authority(folder)
    for stem, subject in subjects.items():
        _issue_once(folder, stem, authority, subject, days)
    admin_flags = "".join(f" --access-admin {name}" for name in admins)
    as_admin = _tls_flags(folder, f"client-{admins[0]}") if admins else "...  # as an administrator"
    click.echo(f"\na node:    tallystick serve ... {_tls_flags(folder, next(iter(subjects)))}{admin_flags}")
    click.echo(f"a grant:   tallystick access grant {clients[0]} read,write default {as_admin}")
    click.echo(f"a client:  tallystick agent list {_tls_flags(folder, f'client-{clients[0]}')}")
    click.echo(f"Keep {folder}/ca-key.pem secret: whoever has it can pose as any node or client.")


def _tls_flags(folder: Path, stem: str) -> str:
    return f"--tls-ca {folder}/ca.pem --tls-cert {folder}/{stem}.pem --tls-key {folder}/{stem}-key.pem"


def general_name(host: str) -> x509.GeneralName:
    """Return the subject alternative name for an IP address or a host name.

    Raises:
        CliError: it is neither, or it is reserved for names of nodes and clients.
    """
    if host.lower().rstrip(".").endswith(".tallystick"):
        raise CliError(
            f'--host "{host}" is reserved for names in certificates: it would let a node pose as another',
            ExitCode.USAGE,
        )
    try:
        return x509.IPAddress(ipaddress.ip_address(host[1:-1] if host[:1] + host[-1:] == "[]" else host))
    except ValueError:
        pass
    if not _HOST_NAME.fullmatch(host) or re.fullmatch(r"[0-9.]+", host):
        raise CliError(
            f'--host "{host}" is neither an IP address nor a host name',
            ExitCode.USAGE,
            "Give the host alone, without a port or a scheme, and repeat --host for each one.",
        )
    return x509.DNSName(host)


def node_subject(node_id: str, reached: tuple[x509.GeneralName, ...]) -> Subject:
    """Return the subject of a node. The name `<id>.node.tallystick` binds the certificate to the node id."""
    own = x509.DNSName(f"{_checked(node_id)}.node.tallystick")
    return Subject(node_id, NODE_ROLE, (own, *reached), listens=True)


def client_subject(name: str) -> Subject:
    """Return the subject of a client. The name `<name>.client.tallystick` binds the certificate to it."""
    return Subject(name, CLIENT_ROLE, (x509.DNSName(f"{_checked(name)}.client.tallystick"),), listens=False)


def _checked(name: str) -> str:
    try:
        return read_node_id(name)
    except ValueError as error:
        raise CliError(str(error), ExitCode.USAGE) from error


def _authority(folder: Path) -> Authority:
    """Return the CA of the folder, after creating it if there is none."""
    cert_path, key_path = folder / "ca.pem", folder / "ca-key.pem"
    if cert_path.exists() or key_path.exists():
        return _load_authority(cert_path, key_path)
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Tallystick development CA")])
    usage = _key_usage(signs_certificates=True)
    certificate = (
        _builder(name, name, key.public_key(), _CA_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .sign(key, hashes.SHA256())
    )
    _write_key(key_path, key)
    _write_certificate(cert_path, certificate)
    return Authority(certificate, key)


def _load_authority(cert_path: Path, key_path: Path) -> Authority:
    try:
        certificate = x509.load_pem_x509_certificate(read_pem(cert_path))
        key = serialization.load_pem_private_key(read_pem(key_path), password=None)
    except FileNotFoundError as error:
        raise CliError(
            f"{error.filename} is missing, but the other file of the pair exists; restore it, or use another folder",
            ExitCode.REFUSED,
        ) from error
    except (ValueError, TypeError) as error:
        raise CliError(f"{cert_path} and {key_path} are not a usable CA: {error}", ExitCode.REFUSED) from error
    if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
        raise CliError(f"{key_path} is not the key of {cert_path}", ExitCode.REFUSED)
    click.echo(f"kept   {cert_path}")
    return Authority(certificate, key)


def _issue_once(folder: Path, stem: str, authority: Authority, subject: Subject, days: int) -> None:
    cert_path, key_path = folder / f"{stem}.pem", folder / f"{stem}-key.pem"
    if cert_path.exists():
        click.echo(f"exists   {cert_path}  (to replace it, delete it and its key)")
        return
    key = ec.generate_private_key(ec.SECP256R1())
    _write_key(key_path, key)
    _write_certificate(cert_path, issue(authority, subject, key.public_key(), days))


def issue(authority: Authority, subject: Subject, key: ec.EllipticCurvePublicKey, days: int) -> x509.Certificate:
    """Return a certificate signed by this CA, valid for that many days."""
    name = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, subject.role),
            x509.NameAttribute(NameOID.COMMON_NAME, subject.name),
        ]
    )
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH] + ([ExtendedKeyUsageOID.SERVER_AUTH] if subject.listens else [])
    signer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    return (
        _builder(name, authority.certificate.subject, key, days)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(x509.SubjectAlternativeName(subject.alternatives), critical=False)
        .add_extension(signer, critical=False)
        .sign(authority.key, hashes.SHA256())
    )


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, days: int
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _write_key(path: Path, key: ec.EllipticCurvePrivateKey) -> None:
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    _write_new(path, pem, mode=0o600)


def _write_certificate(path: Path, certificate: x509.Certificate) -> None:
    _write_new(path, certificate.public_bytes(serialization.Encoding.PEM), mode=0o644)


def _write_new(path: Path, content: bytes, *, mode: int) -> None:
    """Write a new file. Raises OSError if it exists."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(content)
    click.echo(f"wrote  {path}")
