"""The format of exported logs: JSON Lines with a hash chain and an optional signature.

    {"format": "tallystick-export", "version": 1, "namespace": .., "agent": .., "branch": .., "head_seq": ..}
    {"state": base64 of a piece of the state at the base, as canonical JSON}           as many as the head says, or none
    {"seq": 1, "time_unix_ms": .., "actor": .., "hash": hex, "mutation": base64 of the bytes that were hashed}
    {"checkpoint": {"name": .., "seq": .., "step": .., "state_digest": hex, "hash": hex, ...}}    after its mutation
    {"end": {"mutations": N, "checkpoints": M, "hash": hex of the head, "sha256": hex of all bytes before this line,
             "public_key": base64, "signature": base64}}                                  the last two if it is signed

If the oldest mutations were removed, or are in another archive file, the export begins after a base. Then the version
is 2, the head has `"base": {"seq": N, "hash": hex, "state_digest": hex, "state_pieces": P}`, and the first mutation has
seq N + 1.

The signature (Ed25519, RFC 8032) is over `SIGNED` followed by the 32 bytes of `sha256`. Each value has exactly one
valid encoding, so a reader finds every changed byte.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from msgspec import Struct

FORMAT: Final = "tallystick-export"
VERSION: Final = 1
BASED_VERSION: Final = 2
"""Version of an export that begins after a base."""

STATE_PIECE_BYTES: Final = 1024 * 1024
"""Size of the pieces of the base state; the last piece may be smaller."""

STATE_PIECES: Final = 64
"""Maximum number of pieces of a state."""

SIGNED: Final = b"tallystick-export-1\n"
"""Prefix of signed messages, so that the signature is valid for nothing else."""

LINE_BYTES: Final = 4 * 1024 * 1024
"""Maximum length of a line. A mutation has at most 1 MiB, and base64 adds a third."""


@dataclass(frozen=True, slots=True)
class Signature:
    """A public key (32 bytes) and a signature made with it (64 bytes)."""

    public_key: bytes
    signature: bytes


type Sign = Callable[[bytes], Signature]
"""A function that signs a message with Ed25519."""


class ExportedCheckpoint(Struct, frozen=True):
    """A checkpoint in an export, with the SHA-256 of the state's canonical JSON."""

    name: str
    seq: int
    state_digest: bytes
    hash: bytes


class ExportedBase(Struct, frozen=True):
    """The point and state after which an export begins, if it does not begin with the first mutation."""

    seq: int
    hash: bytes
    state: bytes


class ExportEnd(Struct, frozen=True):
    """The end of an export: number of records, hash of the head, and the signed message with its signature."""

    mutations: int
    checkpoints: int
    hash: bytes
    message: bytes
    signature: Signature | None
