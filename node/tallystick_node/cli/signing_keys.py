"""Ed25519 keys in PEM files, for signed exports. Create one with `openssl genpkey -algorithm ed25519`."""

from __future__ import annotations

import hashlib
from pathlib import Path

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_pem_private_key,
    load_pem_public_key,
)

from tallystick._common.encryption.pem import read_pem
from tallystick.errors import Corrupt
from tallystick.history.export_format import ExportEnd, Sign, Signature
from tallystick_node.cli.errors import CliError, ExitCode


def load_sign(path: Path) -> Sign:
    """Return a function that signs with the private key in a file.

    Raises:
        CliError: the file has no Ed25519 private key.
    """
    try:
        key = load_pem_private_key(read_pem(path), password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise _no_key(path, "private") from error
    if not isinstance(key, Ed25519PrivateKey):
        raise _no_key(path, "private")
    public = _raw(key.public_key())
    return lambda message: Signature(public, key.sign(message))


def load_public(path: Path) -> bytes:
    """Return the public key in a file, 32 bytes.

    Raises:
        CliError: the file has no Ed25519 public key.
    """
    try:
        key = load_pem_public_key(read_pem(path))
    except (ValueError, UnsupportedAlgorithm) as error:
        raise _no_key(path, "public") from error
    if not isinstance(key, Ed25519PublicKey):
        raise _no_key(path, "public")
    return _raw(key)


def signer(end: ExportEnd) -> bytes | None:
    """Return the public key that signed an export, or None if it is not signed.

    Raises:
        Corrupt: the signature is invalid.
    """
    signature = end.signature
    if signature is None:
        return None
    try:
        Ed25519PublicKey.from_public_bytes(signature.public_key).verify(signature.signature, end.message)
    except (ValueError, InvalidSignature) as error:
        raise Corrupt("the signature does not match the content") from error
    return signature.public_key


def fingerprint(public_key: bytes) -> str:
    """Return a short name of a key: the first 16 bytes of its SHA-256, in hex."""
    return hashlib.sha256(public_key).hexdigest()[:32]


def _raw(key: Ed25519PublicKey) -> bytes:
    return key.public_bytes(Encoding.Raw, PublicFormat.Raw)


def _no_key(path: Path, kind: str) -> CliError:
    return CliError(f"{path} is not an Ed25519 {kind} key in PEM format without a password", ExitCode.USAGE)
