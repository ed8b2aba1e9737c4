"""Check and encode commands on payloads."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tallystick.errors import Invalid, Reason
from tallystick.log.v1 import log_pb2
from tallystick_node.core import limits
from tallystick_node.core.checks import check_bytes, check_name, check_number
from tallystick_node.core.payloads import CHUNK_ENTRY_BYTES, CollectPayloads, PayloadCommand, PutChunks, chunks_of
from tallystick_node.encoding.bodies import encode_fields

HASH_BYTES: Final = 32
"""Size of a payload id, and of the hash of a chunk."""


def encode_payload_command(command: PayloadCommand) -> log_pb2.Command:
    """Encode a command on payloads.

    Raises:
        Invalid: a name, a length or a manifest breaks a rule.
    """
    check_name("namespace", command.namespace)
    if isinstance(command, CollectPayloads):
        check_number("limit", command.limit, limits.COLLECTED_AT_ONCE)
        return encode_fields(command)
    check_bytes("actor", command.actor.encode(), limits.ACTOR_BYTES)
    if isinstance(command, PutChunks):
        _check_chunks(command.chunks)
    else:
        _check_manifest(command.manifest)
    return encode_fields(command)


def check_hashes(field: str, hashes: Sequence[bytes], limit: int) -> None:
    """Raise `Invalid` unless there are at most `limit` hashes, each with 32 bytes."""
    _check_count(field, len(hashes), limit)
    if any(len(each) != HASH_BYTES for each in hashes):
        raise Invalid(f"{field}: a hash must have {HASH_BYTES} bytes", metadata={"field": field})


def _check_chunks(chunks: Sequence[bytes]) -> None:
    if not chunks:
        raise Invalid("at least one chunk is required", metadata={"field": "chunks"})
    _check_count("chunks", len(chunks), limits.PUT_CHUNKS)
    for chunk in chunks:
        check_bytes("chunks", chunk, limits.CHUNK_BYTES)
        if not chunk:
            raise Invalid("a chunk is empty", metadata={"field": "chunks"})
    total = sum(map(len, chunks))
    if total > limits.PUT_CHUNKS_BYTES:
        raise Invalid(
            f"the chunks have {total} bytes; the limit of one request is {limits.PUT_CHUNKS_BYTES}",
            reason=Reason.TOO_LARGE,
            metadata={"field": "chunks", "limit": str(limits.PUT_CHUNKS_BYTES), "unit": "bytes"},
        )


def _check_manifest(manifest: bytes) -> None:
    _check_count("manifest", len(manifest) // CHUNK_ENTRY_BYTES, limits.PAYLOAD_CHUNKS)
    if len(manifest) % CHUNK_ENTRY_BYTES:
        raise Invalid(
            f"the manifest has {len(manifest)} bytes; it must have {CHUNK_ENTRY_BYTES} for each chunk",
            metadata={"field": "manifest"},
        )
    if any(not 0 < chunk.size_bytes <= limits.CHUNK_BYTES for chunk in chunks_of(manifest)):
        raise Invalid(
            f"the manifest: a chunk must have 1 to {limits.CHUNK_BYTES} bytes",
            metadata={"field": "manifest", "limit": str(limits.CHUNK_BYTES)},
        )


def _check_count(field: str, count: int, limit: int) -> None:
    if count > limit:
        raise Invalid(
            f"{field}: {count}, the limit is {limit}",
            reason=Reason.TOO_LARGE,
            metadata={"field": field, "limit": str(limit), "unit": "items"},
        )
