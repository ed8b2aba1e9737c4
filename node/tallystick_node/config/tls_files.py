"""Checks a node's certificates before it starts. gRPC would only report that it cannot listen, or refuse all peers."""

from __future__ import annotations

import hashlib
from dataclasses import astuple
from pathlib import Path
from typing import TYPE_CHECKING

from tallystick._common.encryption.pem import is_encrypted, read_pem
from tallystick_node.config.values import ConfigError, TLSConfig

if TYPE_CHECKING:
    from cryptography import x509


def check_tls_files(tls: TLSConfig) -> None:
    """Check that the files have certificates, their keys, and a CA.

    Raises:
        ConfigError: one of them is not usable; the message names the setting, the file and the problem.
    """
    _check_authority("tls_ca", tls.ca)
    _check_pair("tls_cert", tls.cert, "tls_key", tls.key)
    if tls.peer_ca != tls.ca:
        _check_authority("tls_peer_ca", tls.peer_ca)
    if (tls.peer_cert, tls.peer_key) != (tls.cert, tls.key):
        _check_pair("tls_peer_cert", tls.peer_cert, "tls_peer_key", tls.peer_key)


def digests_of(tls: TLSConfig) -> list[bytes]:
    """Return a digest of each file, or b"" if it can't be read. Times would miss a swapped symlink or a copied file."""
    return [_digest_of(path) for path in dict.fromkeys(astuple(tls))]


def _digest_of(path: Path) -> bytes:
    try:
        return hashlib.sha256(path.read_bytes()).digest()
    except OSError:
        return b""


def _check_authority(setting: str, path: Path) -> None:
    if not any(map(_is_authority, _certificates(setting, path))):
        raise ConfigError(setting, f"{path} has the certificate of a node or client; use that of the CA that signed it")


def _is_authority(certificate: x509.Certificate) -> bool:
    from cryptography import x509

    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:
        return certificate.issuer == certificate.subject


def _check_pair(cert_setting: str, cert_path: Path, key_setting: str, key_path: Path) -> None:
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    certificate = _certificates(cert_setting, cert_path)[0]
    pem = _pem(key_setting, key_path)
    if is_encrypted(pem):
        raise ConfigError(key_setting, f"{key_path} is encrypted; store the key without a passphrase")
    try:
        key = load_pem_private_key(pem, password=None)
    except ValueError as error:
        raise ConfigError(key_setting, f"{key_path} has no private key") from error
    if key.public_key() != certificate.public_key():
        raise ConfigError(key_setting, f"{key_path} is not the key of {cert_setting}, {cert_path}")


def _certificates(setting: str, path: Path) -> list[x509.Certificate]:
    from cryptography import x509

    try:
        return x509.load_pem_x509_certificates(_pem(setting, path))
    except ValueError as error:
        raise ConfigError(setting, f"{path} has no certificate that can be read") from error


def _pem(setting: str, path: Path) -> bytes:
    try:
        data = path.read_bytes()
    except OSError as error:
        raise ConfigError(setting, f"cannot read {path}: {error.strerror}") from error
    if not data.strip():
        raise ConfigError(setting, f"{path} is empty")
    pem = read_pem(data)
    if not pem:
        raise ConfigError(setting, f"{path} is not a PEM file: it needs lines from -----BEGIN to -----END")
    return pem
