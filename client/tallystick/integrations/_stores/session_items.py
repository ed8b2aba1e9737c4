"""The items of a session of the OpenAI Agents SDK, in the state of one agent. This module does not need the SDK.

    items       [{TAG: item}, ...], oldest first. If there are blocks, their number comes before the items
    count       the length of that list
    blocks      [{TAG: {"count": n, "items": a payload with a list of items, "payloads": those that they refer to}}]
    run_state   {TAG: state}
    id          the session's id, if the agent's name has only a hash of it

The oldest items move to blocks only when the state is full.

Each tag is random. A write that removes a value first deletes its tag, and so is refused unless the value is still the
one that was read. `expected_seq` alone is not enough: a session that is cleared and filled again repeats its seqs.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, cast

from tallystick import ops
from tallystick._model.json import JSON, dumps, pointer
from tallystick._model.log import Operation
from tallystick.errors import NotFound, QuotaExceeded, Reason, Refused
from tallystick.integrations._stores.attempts import read_and_write
from tallystick.integrations._stores.values import pack, pack_all, payloads_of, redacted_for_run, unpack, unpack_all

if TYPE_CHECKING:
    from tallystick._client import Client

BLOCK_BYTES: Final = 1024 * 1024
"""A block takes no further items once it has this size."""
BLOCK_ITEMS: Final = 2000
"""Items of a block, at most. Each is an operation of the mutation that moves them."""

_MAX_LIMIT: Final = 2**31 - 1  # more items than a state can hold
_TOTAL_BYTES: Final = 640 * 1024  # leaves 38 bytes for the tag and path of each of 10,000 items


def tagged(value: JSON) -> JSON:
    """Return a value under a new tag."""
    return {secrets.token_hex(6): value}


async def read_parts(client: Client, name: str, *paths: str, last: int | None = None) -> tuple[dict[str, Any], int]:
    """Return those parts of the state that exist, by path, and the seq."""
    try:
        snapshot = await client.agent(name).read(paths=paths, last=last)
    except NotFound:
        return {}, 0
    return cast("dict[str, Any]", snapshot.state), snapshot.seq


async def get(client: Client, name: str, limit: int | None) -> list[JSON]:
    """Return the newest items, oldest first; with None, all."""
    parts, _ = await read_parts(client, name, "/items", last=limit and min(limit, _MAX_LIMIT))
    if _has_blocks(parts.get("/items", ())):  # both again, since items may have moved in between
        parts, _ = await read_parts(client, name, "/items", "/blocks", last=limit and min(limit, _MAX_LIMIT))
    return await newest(client, parts.get("/items", ()), parts.get("/blocks", ()), limit)


async def newest(client: Client, entries: Sequence[Any], blocks: Sequence[Any], limit: int | None) -> list[JSON]:
    """Return the newest items for the members `items` and `blocks` of a state, or for their ends."""
    stored = [_untagged(each) for each in entries if isinstance(each, dict)]
    for block in map(_untagged, reversed(blocks)):
        if limit is not None and len(stored) >= limit:
            break
        stored[:0] = await _items_of(client, block)
    return await unpack_all(client, stored[-limit:] if limit else stored)


async def add(
    client: Client, name: str, items: Sequence[object], more: Sequence[Operation], key: str | None = None
) -> None:
    """Append items in one mutation, with further operations."""
    packed = await pack_all(client, redacted_for_run([*items]), total_bytes=_TOTAL_BYTES)
    appends = [ops.append("/items", tagged(item)) for item in packed]
    try:
        await append(client, name, [*appends, ops.increment("/count", len(appends)), *more], key)
    except Refused as error:
        if error.reason is not Reason.KEY_REUSED:  # The earlier write had other tags.
            raise


async def append(client: Client, name: str, operations: Sequence[Operation], key: str | None = None) -> None:
    """Append a mutation. If the state is full, move items to blocks first.

    Raises:
        QuotaExceeded: the state is full although all items are in blocks.
    """

    async def attempt() -> bool:
        try:
            await client.agent(name).append(*operations, idempotency_key=key)
        except QuotaExceeded as error:
            if error.reason is not Reason.STATE_QUOTA or not await _make_room(client, name):
                raise
            return False
        return True

    while not await read_and_write(name, attempt):  # each round moves items, and ends when there are none
        pass


async def pop(client: Client, name: str, key: str | None = None) -> JSON:
    """Remove and return the newest item, or None. The write is refused if another writer came first."""
    parts, seq = await read_parts(client, name, "/items", "/count", "/blocks", last=1)
    if not parts.get("/items"):
        return None
    if _has_blocks(parts["/items"]):
        stored, removal = await _last_of_blocks(client, parts["/items"][0], parts["/blocks"][0])
    else:
        ((tag, stored),) = parts["/items"][0].items()
        path = pointer("items", parts["/count"] - 1)
        removal = [ops.delete(path + pointer(tag)), ops.delete(path), ops.increment("/count", -1)]
    item = await unpack(client, stored)  # before the removal, so that a failure loses nothing
    try:
        await client.agent(name).append(*removal, expected_seq=seq, idempotency_key=key)
    except Refused as error:
        if error.reason is not Reason.KEY_REUSED:
            raise
        return None
    return item


async def _last_of_blocks(client: Client, count: int, last: dict[str, Any]) -> tuple[JSON, list[Operation]]:
    """Return the last item of the last of `count` blocks, and the operations that remove it."""
    ((tag, block),) = last.items()
    path = pointer("blocks", count - 1)
    removal = [ops.delete(path + pointer(tag))]
    if block["count"] > 1:
        removal.append(ops.set(path, tagged({**block, "count": block["count"] - 1})))
    elif count > 1:
        removal += [ops.delete(path), ops.increment("/items/0", -1)]
    else:
        removal += [ops.delete("/blocks"), ops.delete("/items/0"), ops.increment("/count", -1)]
    return (await _items_of(client, block))[-1], removal


async def _make_room(client: Client, name: str) -> bool:
    """Move the older half of the items to blocks. Return False if there is none."""
    entries = (await read_parts(client, name, "/items"))[0].get("/items", [])
    first = int(_has_blocks(entries))
    older = entries[first : first + (len(entries) - first + 1) // 2]
    block: list[Any] = []
    size_bytes = 0
    for entry in older:
        block.append(entry)
        size_bytes += len(dumps(entry))
        if size_bytes >= BLOCK_BYTES or len(block) == BLOCK_ITEMS or entry is older[-1]:
            await _move(client, name, block, first)
            block, size_bytes, first = [], 0, 1
    return bool(older)


async def _move(client: Client, name: str, entries: list[Any], first: int) -> None:
    """Replace the oldest items, which begin at index `first`, by a block. Items may be added meanwhile."""
    stored = [_untagged(each) for each in entries]
    # Nodes do not look into payloads, and would delete those to which only the block's items refer.
    payloads: list[Any] = payloads_of(stored)
    block = {"count": len(stored), "items": await pack(client, stored, inline_bytes=0), "payloads": payloads}
    await client.agent(name).append(
        ops.delete(pointer("items", first + len(entries) - 1, *entries[-1])),
        *[ops.delete(pointer("items", first))] * len(entries),
        ops.increment("/items/0") if first else ops.insert("/items/0", 1),
        ops.increment("/count", 1 - first - len(entries)),
        ops.append("/blocks", tagged(cast("JSON", block))),
    )


async def _items_of(client: Client, block: dict[str, Any]) -> list[JSON]:
    return cast("list[JSON]", await unpack(client, block["items"]))[: block["count"]]


def _has_blocks(entries: Sequence[Any]) -> bool:
    return bool(entries) and isinstance(entries[0], int)


def _untagged(entry: dict[str, Any]) -> Any:
    (value,) = entry.values()
    return value
