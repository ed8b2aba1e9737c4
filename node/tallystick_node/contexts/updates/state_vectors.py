"""State vectors: for each writer, how many of its clocks a replica has. Also digests of documents.

- A vector is a dict without writers of 0 clocks. No function changes its arguments.
- The encoding is that of Yjs, here with writers in rising order: equal vectors have equal bytes.
- Replicas are identical if they have the same ids and deletions. Digests cover both, since state vectors do not show
  deletions, and encoded documents are not canonical.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Final

from tallystick_node.contexts.updates import delete_sets as deletions
from tallystick_node.contexts.updates.delete_sets import Deletes
from tallystick_node.contexts.updates.lib0 import check_end, check_writer, malformed, read_number, write_number

type StateVector = Mapping[int, int]


def encode(vector: StateVector) -> bytes:
    """Encode a vector; equal vectors have equal bytes."""
    out = bytearray()
    write_number(out, len(vector))
    for writer in sorted(vector):
        write_number(out, writer)
        write_number(out, vector[writer])
    return bytes(out)


def decode(data: bytes) -> dict[int, int]:
    """Decode a vector that `encode` or Yjs wrote; no bytes are an empty vector.

    Raises:
        Invalid: MALFORMED_UPDATE.
    """
    if not data:
        return {}
    vector: dict[int, int] = {}
    try:
        writers, at = read_number(data, 0)
        for _ in range(writers):
            writer, at = read_number(data, at)
            check_writer(writer)
            clock, at = read_number(data, at)
            check_end(clock)
            if writer in vector:
                raise malformed("the state vector names a writer twice")
            vector[writer] = clock
    except IndexError:
        raise malformed("the state vector ends early") from None
    if at != len(data):
        raise malformed("data follows the state vector")
    return {writer: clock for writer, clock in vector.items() if clock}


def merge(first: StateVector, second: StateVector) -> dict[int, int]:
    """Return the union of two vectors."""
    merged = dict(first)
    for writer, clock in second.items():
        if clock > merged.get(writer, 0):
            merged[writer] = clock
    return merged


def includes(vector: StateVector, other: StateVector) -> bool:
    """Whether `vector` contains all clocks of `other`."""
    return all(vector.get(writer, 0) >= clock for writer, clock in other.items())


def equal(first: StateVector, second: StateVector) -> bool:
    """Whether two vectors are equal, ignoring writers of 0 clocks."""
    return includes(first, second) and includes(second, first)


DIGEST_BYTES: Final = 16


def digest(guid: bytes, epoch: int, vector: StateVector, deletes: Deletes) -> bytes:
    """Return a 16-byte digest that is equal for identical replicas of a document in one epoch."""
    made = hashlib.blake2b(digest_size=DIGEST_BYTES, person=b"context")
    made.update(len(guid).to_bytes(8, "big") + guid + epoch.to_bytes(8, "big"))
    made.update(encode(vector))
    made.update(deletions.encode(deletes))
    return made.digest()


def deletes_digest(deletes: Deletes) -> bytes:
    """Return a 16-byte digest of a set of deletions."""
    return hashlib.blake2b(deletions.encode(deletes), digest_size=DIGEST_BYTES, person=b"deletes").digest()
