"""Send several entries in one append, which is applied all or none.

The file stores an attempt with its first entry. The other entries are found by the random ids of their first mutations,
which follow in the attempt. So a new process knows which entries an attempt contains.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from tallystick.outbox.entries import Entry, Fate
from tallystick.v1 import state_pb2

# Several requests on one stream would be wrong: after a concurrent mutation the first one is refused, but the
# `expected_seq` of the second one fits, which then would be applied without the first.
BATCH_ENTRIES: Final = 256
"""Maximum number of entries in one append."""

BATCH_MUTATIONS: Final = 1000  # limit of a node for one append
BATCH_BYTES: Final = 1024 * 1024


def last_attempt(queued: Iterable[Entry]) -> list[Entry]:
    """Return the entries of the attempt with unknown outcome, if there is one.

    Args:
        queued: entries that are not committed, in order.
    """
    entries = iter(queued)
    first = next(entries, None)
    if first is None or not first.attempt:
        return []
    sent = state_pb2.AppendRequest.FromString(first.attempt).mutations
    batch, at = [first], len(first.mutations)
    for entry in entries:
        made = entry.mutations[0].id
        if at >= len(sent) or not made or sent[at].id != made:
            break
        batch.append(entry)
        at += len(entry.mutations)
    return batch


def next_batch(queued: Iterable[Entry], most: int) -> list[Entry]:
    """Return the first entries that fit into one append, at most `most`."""
    batch: list[Entry] = []
    mutations = size_bytes = 0
    for entry in queued:
        mutations += len(entry.mutations)
        size_bytes += entry.size_bytes
        is_full = len(batch) >= most or mutations > BATCH_MUTATIONS or size_bytes > BATCH_BYTES
        if batch and (is_full or entry.attempt):
            break
        batch.append(entry)
    return batch


def committed_entries(batch: Sequence[Entry], last_seq: int, fate: Fate, branch: str) -> list[Entry]:
    """Return the committed entries with their seqs, given the seq of the last mutation."""
    seq, done = last_seq, []
    for entry in reversed(batch):
        done.append(replace(entry, attempt=b"", fate=fate, seq=seq, branch=branch))
        seq -= len(entry.mutations)
    return done[::-1]
