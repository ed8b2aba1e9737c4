"""Lists of blobs in a state, and the operations that change one list into another.

An item of a stored list is a blob, or a reference to a payload with blobs that did not fit into a mutation.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import ormsgpack

from tallystick import ops
from tallystick._client import Client
from tallystick._model.json import PAYLOAD, PayloadRef
from tallystick._model.log import Operation

_TRANSFERS: Final = 16
"""Payloads that one call uploads or downloads at a time."""

_BLOB_BYTES: Final = 16
"""JSON text around a blob."""


@dataclass(frozen=True, slots=True, eq=False)
class Block:
    """Blobs that are stored together as a payload."""

    ref: PayloadRef
    blobs: list[bytes]


type Item = bytes | Block


@dataclass(slots=True)
class Added:
    """New blobs next to each other. They are stored as they are, unless `move_to_payloads` gives them a block."""

    blobs: list[bytes]
    block: Block | None = None

    @property
    def items(self) -> Sequence[Item]:
        """The items that hold the blobs."""
        return self.blobs if self.block is None else [self.block]


@dataclass(slots=True)
class Edit:
    """A change of a list. After the items of `start`, each step keeps an item, adds blobs, or deletes an item (None).

    Attributes:
        is_whole: the list is sent completely, and not as operations on the old one.
    """

    start: list[Item] = field(default_factory=list)
    steps: list[Item | Added | None] = field(default_factory=list)
    is_whole: bool = False

    @property
    def added(self) -> list[Added]:
        """The new blobs."""
        return [step for step in self.steps if isinstance(step, Added)]

    @property
    def count(self) -> int:
        """The number of operations, at most."""
        return 1 if self.is_whole else sum(len(added.blobs) for added in self.added) + self.steps.count(None)

    def items(self) -> list[Item]:
        """Return the new list."""
        items = self.start.copy()
        for step in self.steps:
            if step is not None:
                items += step.items if isinstance(step, Added) else [step]
        return items

    def operations(self, path: str) -> list[Operation]:
        """Return the operations on the list at a path."""
        if self.is_whole:
            return [ops.set(path, to_json(self.items()))]
        found, at = [], len(self.start)
        for step in self.steps:
            if step is None:
                found.append(ops.delete(f"{path}/{at}"))
            elif isinstance(step, Added):
                found += [ops.insert(f"{path}/{at + n}", item) for n, item in enumerate(to_json(step.items))]
                at += len(step.items)
            else:
                at += 1
        return found


def edit(old: list[Item], old_blobs: list[bytes], new: list[bytes]) -> Edit:
    """Return a change that keeps the items which the new list still has."""
    count = len(old_blobs)
    if new[:count] == old_blobs:
        return Edit(old, [Added(new[count:])] if len(new) > count else [])
    return Edit(steps=_steps(old, new))


def replacement(old: Iterable[Item], new: list[bytes]) -> Edit:
    """Return a change that sends the whole list. Blocks that it still has are not uploaded again."""
    return Edit(steps=_steps([item for item in old if isinstance(item, Block)], new), is_whole=True)


def _steps(old: list[Item], new: list[bytes]) -> list[Item | Added | None]:
    positions: dict[bytes, list[int]] = {}
    for position, blob in enumerate(new if old else ()):
        positions.setdefault(blob, []).append(position)
    steps: list[Item | Added | None] = []
    done = 0
    for item in old:
        blobs = item.blobs if isinstance(item, Block) else [item]
        candidates = positions.get(blobs[0], ())
        index = bisect_left(candidates, done)
        at = candidates[index] if index < len(candidates) else len(new)
        if new[at : at + len(blobs)] != blobs:
            steps.append(None)
            continue
        steps += [Added(new[done:at]), item] if at > done else [item]
        done = at + len(blobs)
    return [*steps, Added(new[done:])] if done < len(new) else steps


def json_bytes(items: Sequence[Item]) -> int:
    """Return the size of the blobs that are not in blocks, as JSON text, at most."""
    return sum([len(item) for item in items if type(item) is bytes]) * 4 // 3 + _BLOB_BYTES * len(items)


async def move_to_payloads(client: Client, added: Iterable[Added], limit_bytes: int) -> None:
    """Upload the largest of these as payloads, until the others fit into the limit."""
    sized = [(json_bytes(each.items), each) for each in added]
    left_bytes = sum(size_bytes for size_bytes, _ in sized)
    largest = []
    for size_bytes, each in sorted(sized, key=lambda pair: -pair[0]):
        if left_bytes <= limit_bytes:
            break
        largest.append(each)
        left_bytes -= size_bytes

    async def upload(each: Added) -> None:
        packed = ormsgpack.packb(await client.secrets.redact(each.blobs))
        each.block = Block(await client.payloads.put(packed), each.blobs)

    await _for_each(largest, upload)


def to_json(items: Iterable[Item]) -> list[bytes | PayloadRef]:
    """Return a list as it is stored."""
    return [item.ref if isinstance(item, Block) else item for item in items]


async def fetch(client: Client, lists: Sequence[list[Any]], known: dict[str, Block]) -> list[list[Item]]:
    """Return the items of stored lists. Blocks that are not in `known` are downloaded, and added to it."""

    async def download(ref: PayloadRef) -> None:
        known[ref.id] = Block(ref, ormsgpack.unpackb(await client.payloads.get(ref)))

    refs = {PayloadRef.of(item) for stored in lists for item in stored if type(item) is not bytes}
    await _for_each([ref for ref in refs if ref.id not in known], download)
    return [[item if type(item) is bytes else known[item[PAYLOAD]] for item in stored] for stored in lists]


async def fetch_blobs(client: Client, stored: list[Any]) -> list[bytes]:
    """Return the blobs of a stored list."""
    return blobs_of((await fetch(client, [stored], {}))[0])


async def _for_each[T](things: Sequence[T], work: Callable[[T], Awaitable[None]]) -> None:
    for start in range(0, len(things), _TRANSFERS):
        await asyncio.gather(*map(work, things[start : start + _TRANSFERS]))


def blobs_of(items: Iterable[Item]) -> list[bytes]:
    """Return the blobs of a list."""
    blobs: list[bytes] = []
    for item in items:
        if isinstance(item, Block):
            blobs += item.blobs
        else:
            blobs.append(item)
    return blobs
