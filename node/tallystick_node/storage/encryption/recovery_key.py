"""The recovery key, an RSA pair. Nodes have the public half, and wrap each data key with it too (OAEP, SHA-256)."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from tallystick._common.encryption.pem import is_encrypted, read_pem
from tallystick_node.storage.encryption.errors import KeyUnavailableError, NoKeyError, WrongKeyError
from tallystick_node.storage.encryption.limits import RECOVERY_KEY_MIN_BITS
from tallystick_node.storage.encryption.master_keys import read_key_file

_NEW_BITS: Final = 3072
_OAEP: Final = padding.OAEP(padding.MGF1(hashes.SHA256()), hashes.SHA256(), None)
_PUBLIC: Final = serialization.PublicFormat.SubjectPublicKeyInfo


class RecoveryKey:
    """A `MasterKey` that can unwrap only if it has the private half."""

    def __init__(self, key: rsa.RSAPublicKey | rsa.RSAPrivateKey) -> None:
        self._private = key if isinstance(key, rsa.RSAPrivateKey) else None
        self._public = key.public_key() if isinstance(key, rsa.RSAPrivateKey) else key
        self.name = f"rsa:{hashlib.sha256(self._public.public_bytes(serialization.Encoding.DER, _PUBLIC)).hexdigest()}"

    def wrap(self, key: bytes) -> bytes:
        return self._public.encrypt(key, _OAEP)

    def unwrap(self, wrapped: bytes) -> bytes:
        if self._private is None:
            raise NoKeyError("this is the public half of the recovery key; recovery needs the private one")
        try:
            return self._private.decrypt(wrapped, _OAEP)
        except ValueError:
            raise WrongKeyError(f"{self.name} is another key") from None


def new_recovery_key() -> tuple[bytes, bytes]:
    """Return the private and the public half of a new key, in PEM."""
    key, pem = rsa.generate_private_key(65537, _NEW_BITS), serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return private, key.public_key().public_bytes(pem, _PUBLIC)


def read_public_half(path: Path) -> RecoveryKey:
    """Read the key for a node. Raises `KeyUnavailableError`, also for a private key, which no node may have."""
    pem = read_pem(read_key_file(path))
    if b"PRIVATE KEY" in pem:
        raise KeyUnavailableError(
            f"{path} is the private half of the recovery key: keep it offline, name the public one"
        )
    try:
        key = serialization.load_pem_public_key(pem)
    except ValueError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, rsa.RSAPublicKey) or key.key_size < RECOVERY_KEY_MIN_BITS:
        raise KeyUnavailableError(
            f"{path} is not a public RSA key of {RECOVERY_KEY_MIN_BITS} bits or more in PEM: `tallystick keys new` "
            "makes one"
        )
    return RecoveryKey(key)


def read_private_half(path: Path, passphrase: bytes | None = None) -> RecoveryKey:
    """Read the key for a recovery. Raises `KeyUnavailableError`."""
    pem = read_pem(read_key_file(path))
    try:
        key = serialization.load_pem_private_key(pem, passphrase if is_encrypted(pem) else None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, rsa.RSAPrivateKey):
        problem = "needs its passphrase" if is_encrypted(pem) else "is not the private half of an RSA key in PEM"
        raise KeyUnavailableError(f"{path} {problem}")
    return RecoveryKey(key)
