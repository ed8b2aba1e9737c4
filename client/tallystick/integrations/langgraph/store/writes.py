"""The writes of a store: puts and deletions, refreshes of a time to live, and sweeps."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from langgraph.store.base import PutOp

from tallystick import ops
from tallystick._client import Client
from tallystick._model.json import JSON
from tallystick._model.log import Operation
from tallystick.errors import Conflict, Invalid, NotFound, Reason, TallystickError
from tallystick.integrations._stores.values import pack_all
from tallystick.integrations.langgraph.store.reads import heads
from tallystick.integrations.langgraph.store.records import (
    Expiry,
    Vectors,
    name_of,
    now_us,
    put_operations,
    stored_head,
    vector_operation,
)
from tallystick.teams.values import Transacted

ATOMIC_WRITES: Final = 100
"""Items that one batch writes or deletes atomically. A batch with more is written in parts of this size, in order."""
KEPT_WRITES: Final = 16
"""After this many puts and refreshes of an item, its older values are removed."""
TTL_MAX_MINUTES: Final = 1000 * 365 * 24 * 60
"""The longest time to live."""

_SWEPT_AT_ONCE: Final = ATOMIC_WRITES // 2  # each item has a claim
_VALUES_BYTES: Final = 1536 * 1024  # of the 2 MiB of a command; more goes to payloads
_US_PER_MINUTE: Final = 60_000_000
_CHANGED: Final = (Reason.SEQ_CONFLICT, Reason.AGENT_NOT_FOUND, Reason.PATH_NOT_FOUND, Reason.INVALID_OPERATION)


class Put(NamedTuple):
    """A put or a deletion.

    Attributes:
        times_us: when the item was created and updated, if it is moved from another store; None: now.
    """

    op: PutOp
    vectors: Vectors = Vectors()
    times_us: tuple[int, int] | None = None


async def write(client: Client, prefix: str, puts: Iterable[Put]) -> None:
    """Write and delete items. Of several writes to one item the last counts."""
    last = {name_of(prefix, put.op.namespace, put.op.key): put for put in puts}
    parts = _parts(list(last.items()), ATOMIC_WRITES)
    # All values first, so that nothing is written if one is not JSON.
    packed = [await pack_all(client, _contents(put for _, put in part), total_bytes=_VALUES_BYTES) for part in parts]
    time_us = now_us()
    for part, contents in zip(parts, map(iter, packed), strict=True):
        async with client.transaction() as team:
            for name, put in part:
                if put.op.value is None:
                    team.delete_prefix(name)  # with the claims of sweeps
                else:
                    team.agent(name).append(*_operations(put, contents, time_us))
        await _compact(client, team.result)


def _operations(put: Put, contents: Iterator[JSON], time_us: int) -> list[Operation]:
    """Return the operations of a put, whose packed contents are the next ones."""
    packed_id, packed_value, packed_vectors = next(contents), next(contents), next(contents)
    created_us, updated_us = put.times_us or (time_us, time_us)
    ttl_us = None if put.op.ttl is None else round(put.op.ttl * _US_PER_MINUTE)
    head = stored_head(packed_id, updated_us, time_us, ttl_us)
    return [
        *put_operations(head, packed_value, created_us),
        vector_operation(put.vectors.dims, packed_vectors, updated_us),
    ]


async def refresh(client: Client, expiries: Sequence[Expiry]) -> None:
    """Let the times to live begin again, but not of items that were written or deleted since they were read."""

    async def move(part: Sequence[Expiry]) -> None:
        async with client.transaction() as team:
            for each in part:
                team.agent(each.name).append(*each.moved_to(now_us() + each.ttl_us))
        await _compact(client, team.result)

    for part in _parts(expiries, ATOMIC_WRITES):
        await _for_unchanged(move, part)


async def sweep(client: Client, prefix: str) -> int:
    """Delete the items that have expired, and return their number."""
    time_us, deleted = now_us(), 0
    expired: list[Expiry] = []
    async with contextlib.aclosing(heads(client, prefix)) as listed:
        async for head in listed:
            if head.expiry is not None and head.is_expired(time_us):
                expired.append(head.expiry)
            if len(expired) == _SWEPT_AT_ONCE:
                deleted += await _delete_expired(client, expired)
                expired = []
    return deleted + await _delete_expired(client, expired)


async def _delete_expired(client: Client, expired: Sequence[Expiry]) -> int:
    """Delete items, unless they were written or refreshed since they were read.

    A deletion can only require a seq, and an item that was deleted and put again may have the same one. So a first
    transaction checks the version and creates a claim, which each deletion of the item removes. The second requires it.
    """

    async def claim(part: Sequence[Expiry]) -> None:
        async with client.transaction() as team:
            for each in part:
                team.agent(each.name, expected_seq=each.seq).append(*each.moved_to(each.expires_us))
                team.agent(each.claim).append(ops.set("/claimed", value=True))

    async def delete(part: Sequence[Expiry]) -> None:
        async with client.transaction() as team:
            for each in part:
                team.agent(each.name, expected_seq=each.seq + 1).delete()
                team.agent(each.claim).delete()
                team.delete_prefix(each.name + "/")  # claims of earlier versions

    return len(await _for_unchanged(delete, await _for_unchanged(claim, expired)))


async def _for_unchanged(
    transact: Callable[[Sequence[Expiry]], Awaitable[None]], items: Sequence[Expiry]
) -> list[Expiry]:
    """Run a transaction for all items; if one has changed, for each half. Return those for which it succeeded."""
    if not items:
        return []
    try:
        await transact(items)
    except (Conflict, Invalid, NotFound) as error:
        if error.reason not in _CHANGED:
            raise
        halves = _parts(items, (len(items) + 1) // 2) if len(items) > 1 else []
        return [each for half in halves for each in await _for_unchanged(transact, half)]
    return list(items)


async def _compact(client: Client, done: Transacted) -> None:
    for part in done.parts:
        if part.seq and part.seq % KEPT_WRITES == 0:
            with contextlib.suppress(TallystickError):  # the write has succeeded, and a later one compacts again
                await client.agent(part.agent).compact()


def _contents(puts: Iterable[Put]) -> list[object]:
    """Return the id, the value and the vectors of each item that is written."""
    written = [(op, op.value, vectors) for op, vectors, _ in puts if op.value is not None]
    return [
        each for op, value, vectors in written for each in ([list(op.namespace), op.key], dict(value), vectors.data)
    ]


def _parts[T](items: Sequence[T], size: int) -> list[Sequence[T]]:
    return [items[start : start + size] for start in range(0, len(items), size)]
