"""Reads a context without a replica, so that the console needs only the right to read and is no editor.

Update numbers belong to one node's log of one generation. Each read by number names that `Numbering`, and fails with
`Renumbered` if another one applies before or after the read.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections import deque
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, field

from msgspec import Struct

from tallystick import JSON, Consistency, Unavailable
from tallystick.contexts import ContextMeasure, Edit, Overlap, RootContent, StoredContext
from tallystick_node.console import limits
from tallystick_node.console.clients import first_items


class Renumbered(Unavailable):
    """The numbers that a read used are no longer those of the answering node."""

    advice = "Choose from the history again."


class Numbering(Struct, frozen=True):
    """The update log that numbers refer to."""

    guid: bytes
    epoch: int
    node_id: str
    log: bytes

    @property
    def id(self) -> str:
        """A short name for an address."""
        return hashlib.blake2b(repr(self).encode(), digest_size=6).hexdigest()


@dataclass(frozen=True, slots=True)
class Head:
    """The present state of a context on one node. It has the updates from `first` to `last`."""

    numbering: Numbering
    first: int
    last: int
    measure: ContextMeasure = field(compare=False)


@dataclass(frozen=True, slots=True)
class Root:
    """A root. Two are equal if their JSON texts are, since Python takes 1 and True as equal."""

    name: str
    kind: str
    digest: bytes
    value: JSON = field(compare=False)


async def read_head(stored: StoredContext) -> Head:
    """Return the present state. It needs no leader, as edits need none."""
    measure = await stored.measure(consistency=Consistency.LOCAL)
    cursor = measure.cursor
    if cursor is None:
        raise Unavailable(f"node {measure.node_id} can't read the document now")
    numbering = Numbering(cursor.guid, cursor.epoch, measure.node_id, cursor.log)
    return Head(numbering, cursor.number - measure.updates + 1, cursor.number, measure)


@asynccontextmanager
async def numbered(stored: StoredContext, numbering: Numbering) -> AsyncIterator[None]:
    """Raise `Renumbered` unless the numbering applies before and after the block, also in place of its error."""

    async def check() -> None:
        if (await read_head(stored)).numbering != numbering:
            raise Renumbered("the update numbers have changed")

    await check()
    try:
        yield
    except Exception:
        await check()
        raise
    await check()


async def read_roots(stored: StoredContext, at: int | str | None = None) -> dict[str, Root]:
    """Return the roots now, after an update, or in a named version. There are none before the first update."""
    return {} if at == 0 else await asyncio.to_thread(_with_digests, await stored.roots(at))


def _with_digests(roots: Mapping[str, RootContent]) -> dict[str, Root]:
    return {
        name: Root(name, root.kind, hashlib.blake2b(json.dumps(root.value).encode()).digest(), root.value)
        for name, root in roots.items()
    }


async def read_updates(stored: StoredContext, head: Head, newest: int) -> list[Edit]:
    """Return a page of updates that ends with the number `newest`, newest first."""
    async with numbered(stored, head.numbering):
        edits, _ = await first_items(stored.history(after_number=max(newest - limits.UPDATES, 0)), limits.UPDATES)
    return [edit for edit in reversed(edits) if edit.number <= newest]


async def read_overlaps(stored: StoredContext, head: Head) -> tuple[list[Overlap], bool]:
    """Return the newest overlaps, newest first, and whether there are older ones.

    Nodes list them oldest first, so this reads ranges of numbers that go back in growing steps.
    """
    found: list[Overlap] = []
    newest, span = head.last, limits.OVERLAPS_READ * 2
    async with numbered(stored, head.numbering):
        while newest > 0 and len(found) <= limits.OVERLAPS_READ:
            after = max(newest - span, 0)
            found += reversed(await _last_overlaps(stored, after, newest))
            newest, span = after, span * 8
    return found[: limits.OVERLAPS_READ], len(found) > limits.OVERLAPS_READ


async def _last_overlaps(stored: StoredContext, after: int, newest: int) -> deque[Overlap]:
    last: deque[Overlap] = deque(maxlen=limits.OVERLAPS_READ + 1)
    async with aclosing(stored.overlaps(after_number=after)) as overlaps:
        async for overlap in overlaps:
            if overlap.number > newest:
                break
            if not _is_same_declaration(overlap):
                last.append(overlap)
    return last


def _is_same_declaration(overlap: Overlap) -> bool:
    """Two clients that use a new root at once both record its kind. That is no conflict if the kinds are equal."""
    return overlap.path.startswith("/tallystick/roots~1") and overlap.first_value == overlap.second_value
