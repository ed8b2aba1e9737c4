"""Idempotency keys of restores. Nodes recognize a repeated restore by its writer id, so each key stands for one.

A key that the client makes names an id that the cluster assigned, which nodes of every version accept. Any other key
is hashed to an id in the range that replicas draw from.
"""

from __future__ import annotations

import hashlib
import re

from tallystick._model.json import check_text
from tallystick.contexts.writer_ids import WriterIdClient, draw
from tallystick.errors import Unavailable, Undecided
from tallystick.v1 import context_pb2


class RestoreNotReceived(Undecided, Unavailable):
    """A restore was made, but has not reached the replica. Programs catch it as either of its bases."""


async def new_restore_key(writers: WriterIdClient, at: context_pb2.At, timeout_s: float | None) -> str:
    """Return a key for a new restore. Raises `Unavailable` if no majority answers."""
    try:
        writer = await writers.take(timeout_s=timeout_s)
    except Undecided as error:  # it concerns only the ids
        raise Unavailable(f"nothing was restored, since no writer id was assigned: {error.message}") from error
    return f"restore-{writer}-{_digest('', at)[:8]}"


def writer_of(key: str, at: context_pb2.At) -> int:
    """Return the writer id of a restore. The same key has another one for another `at`."""
    check_text(idempotency_key=key)
    made = re.fullmatch(rf"restore-([0-9]{{1,16}})-{_digest('', at)[:8]}", key)
    return int(made[1]) if made else draw(lambda: _digest(key, at))


def _digest(key: str, at: context_pb2.At) -> str:
    return hashlib.sha256(f"{at.SerializeToString().hex()}/{key}".encode()).hexdigest()[:32]
