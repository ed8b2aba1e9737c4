"""Checks whether an update may be applied to a document.

- Every update is validated here before it is applied, stored or forwarded, including those of other nodes.
- A refusal (`Invalid`, `QuotaExceeded`) is final. A valid update whose dependencies are missing is not refused: it
  `lacks` something and must wait, since pycrdt diverges if updates are applied out of order.
- Clocks must follow the known ones without a gap. References and deletions must be known or in the update, and
  references between writers must not form a circle. Then pycrdt applies all of the update.
- Only its owner may add edits of a writer id. Everyone may repeat known edits.
- It cannot be checked whether a repeated id has the known content: the known one is kept.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable
from enum import Enum
from typing import Final, NamedTuple

from tallystick.errors import Invalid, QuotaExceeded, Reason
from tallystick_node.contexts import limits
from tallystick_node.contexts.updates.decode import Update, decode
from tallystick_node.contexts.updates.delete_sets import Ranges
from tallystick_node.contexts.updates.lib0 import Id, malformed
from tallystick_node.contexts.updates.state_vectors import StateVector


class UpdateSender(Enum):
    """Sender of an update."""

    CLIENT = "client"
    """May add edits of the writer id it names."""
    WEB = "web"
    """A Yjs client. It brings edits of any ids that Yjs clients draw: its own, and those of other tabs or of earlier
    times. Ids of agents must be named in `web_writers`, since the agent's own node knows the author."""
    PEER = "peer"
    """Another node: may add edits of any writer."""
    SEED = "seed"
    """Content from the replicated log: has edits of `BASE_WRITER` only."""


class UpdateLimits(NamedTuple):
    """Limits of an update."""

    update_bytes: int = limits.UPDATE_BYTES
    depth: int = limits.UPDATE_DEPTH
    writers: int = limits.DOCUMENT_WRITERS


_BOUNDS: Final = UpdateLimits()


class ValidatedUpdate(NamedTuple):
    """A valid update."""

    update: Update
    lacks: bool
    """The update needs edits that are missing here. It must not be applied, and the fields below mean nothing."""
    is_novel: bool
    """Whether applying it changes the document. If the known deletions were not given, every deletion counts as a
    change."""
    written: dict[int, tuple[int, int]]
    """By writer: the new clocks, as start and end; the end is excluded."""
    deleted: dict[int, Ranges]
    """The deletions; only the new ones if the known deletions were given."""
    after: dict[int, int]
    """The state vector after the update. If pycrdt returns another, the update was not fully applied."""
    claims: frozenset[int]
    """For WEB: the given `web_writers`."""
    repeats: bool
    """Whether it contains known clocks, which may be forged. Then only what pycrdt accepted may be forwarded, not
    these bytes: a receiver that lacks those clocks would accept them."""


def validate_update(
    data: bytes,
    known: StateVector,
    *,
    origin: UpdateSender,
    writer: int = 0,
    web_writers: Collection[int] = (),
    bounds: UpdateLimits = _BOUNDS,
    with_structs: bool = False,
    takes_subdocuments: bool = True,
) -> ValidatedUpdate:
    """Parse an update and check it against the state vector of a document.

    Args:
        data: an update in format v1.
        known: state vector of the document.
        origin: sender of the update.
        writer: for CLIENT: the writer id it owns.
        web_writers: for WEB: ids of agents whose edits are accepted from it.
        bounds: limits.
        with_structs: whether `ValidatedUpdate.update` contains the structs.
        takes_subdocuments: False for a seed and for a late update.

    Raises:
        Invalid: MALFORMED_UPDATE, TOO_LARGE, TOO_DEEP, FOREIGN_WRITER.
        QuotaExceeded: WRITERS_QUOTA.
    """
    if len(data) > bounds.update_bytes:
        raise Invalid(
            f"the update has {len(data)} bytes; the maximum is {bounds.update_bytes}",
            reason=Reason.TOO_LARGE,
            metadata={"size_bytes": str(len(data)), "limit": str(bounds.update_bytes)},
        )
    update = decode(data, depth_limit=bounds.depth, with_structs=with_structs)
    if update.has_subdocuments and not takes_subdocuments:
        raise malformed("subdocuments can't be in a seed, or in an edit of an earlier epoch")
    written, after, lacks = _follow(update, known)
    claims = _check_writers(written, origin, writer, frozenset(web_writers))
    if len(after) > bounds.writers and len(after) > len(known):
        raise QuotaExceeded(
            f"the document already has {bounds.writers} writer ids, the maximum",
            reason=Reason.WRITERS_QUOTA,
            metadata={"limit": str(bounds.writers)},
        )
    if update.links and not lacks:
        _check_no_circle(update.links, known, after)
    repeats = any(ranges[0][0] < known.get(writer, 0) for writer, ranges in update.ranges.items())
    return ValidatedUpdate(
        update, lacks, bool(written or update.deletes), written, update.deletes, after, claims, repeats
    )


def _follow(update: Update, known: StateVector) -> tuple[dict[int, tuple[int, int]], dict[int, int], bool]:
    """Return the new clocks by writer, the state vector after the update, and whether dependencies are missing."""
    lacks = False
    written: dict[int, tuple[int, int]] = {}
    after = dict(known)
    for writer, ranges in update.ranges.items():
        have = first = known.get(writer, 0)
        for start, end in ranges:
            if start > have:
                lacks = True
            have = max(have, end)
        if have > first:
            written[writer] = (first, have)
            after[writer] = have
    for writer, end in update.refs.items():
        if end > after.get(writer, 0):
            lacks = True
    for writer, ranges in update.deletes.items():
        if ranges[-1][1] > after.get(writer, 0):
            lacks = True
    return written, after, lacks


def _check_writers(
    written: Iterable[int], origin: UpdateSender, writer: int, claimed: frozenset[int]
) -> frozenset[int]:
    """Check that the sender may add edits of these writer ids; return `claimed`."""
    if origin is UpdateSender.PEER:
        return claimed
    if origin is UpdateSender.WEB:
        for other in written:
            if other not in claimed and (other == limits.BASE_WRITER or is_agent_writer(other)):
                raise _foreign(other)
        return claimed
    mine = limits.BASE_WRITER if origin is UpdateSender.SEED else writer
    for other in written:
        if other != mine:
            raise _foreign(other)
    return claimed


def is_agent_writer(writer: int) -> bool:
    """Return whether an id is one that agents use. Of the ids that Yjs clients draw, 1 of 4,000 is such a one too."""
    return limits.FIRST_WRITER <= writer < limits.DRAWN_WRITERS_END


def _foreign(writer: int) -> Invalid:
    return Invalid(
        f"the update contains edits of writer id {writer}, which does not belong to its sender",
        reason=Reason.FOREIGN_WRITER,
        metadata={"writer": str(writer)},
    )


def _check_no_circle(links: Iterable[tuple[Id, Id]], known: StateVector, after: StateVector) -> None:
    """Raise Invalid if structs of several writers depend on each other."""
    waits: dict[int, list[tuple[int, Id]]] = {}  # by writer: its clocks that depend on other ids
    for (writer, clock), to in links:
        if to.clock >= known.get(to.writer, 0):
            waits.setdefault(writer, []).append((clock, to))
    if not waits:
        return
    for needs in waits.values():
        needs.reverse()  # read by rising clock; now `pop` returns the next one
    reached = {writer: known.get(writer, 0) if writer in waits else end for writer, end in after.items()}
    waiting: dict[int, list[tuple[int, int]]] = {}  # by writer: heap of needed clocks and the writer that needs each
    ready = list(waits)
    while ready:
        writer = ready.pop()
        needs = waits[writer]
        while needs and reached[needs[-1][1].writer] > needs[-1][1].clock:
            needs.pop()
        if needs:
            clock, to = needs[-1]
            reached[writer] = max(reached[writer], clock)
            heapq.heappush(waiting.setdefault(to.writer, []), (to.clock, writer))
        else:
            reached[writer] = after[writer]
        heap = waiting.get(writer, [])
        while heap and heap[0][0] < reached[writer]:
            ready.append(heapq.heappop(heap)[1])
    if any(waits.values()):
        raise malformed("its structs depend on each other in a circle")
