"""Copy the items of any LangGraph store to another one."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from langgraph.store.base import BaseStore, GetOp, Item, PutOp, SearchOp

from tallystick._client import Client
from tallystick.integrations.langgraph.moving_calls import BlockingCalls, Calls, database_of, finish
from tallystick.integrations.langgraph.store import TallystickStore
from tallystick.integrations.langgraph.store_records import HEAD, read_head, to_us
from tallystick.integrations.langgraph.store_values import as_json
from tallystick.integrations.langgraph.store_writes import ATOMIC_WRITES

PAGE: Final = ATOMIC_WRITES
"""Items that are copied at a time."""

_LIVING: Final = {
    "sqlite": "(expires_at IS NULL OR julianday(expires_at) > julianday('now'))",
    "postgres": "(expires_at IS NULL OR expires_at > now())",
}
_log: Final = logging.getLogger("tallystick")


@dataclass(frozen=True, slots=True)
class ItemsCopied:
    """The progress of `copy_items` after a page of items.

    Attributes:
        seen: items of the old store that this call has looked at so far.
        copied: items that it has written so far.
        skipped: the namespace and key of each item of this page that was left alone, because the new store has a newer
            value for it.
    """

    seen: int
    copied: int
    skipped: tuple[tuple[tuple[str, ...], str], ...]


def copy_items(
    old_store: BaseStore, new_store: BaseStore, *, progress: Callable[[ItemsCopied], object] | None = None
) -> int:
    """Copy all items that have not expired, 100 at a time, and return the number that were written.

    A time to live begins again in the new store, and the new store's index embeds the items. A `TallystickStore` also
    keeps their `created_at` and `updated_at`. A repeated call writes only what is missing or was changed in the old
    store since; it deletes nothing. Copy while no program writes the same items to the new store.

    Example:
        with SqliteStore.from_conn_string("store.db") as old:
            copy_items(old, TallystickStore("./agents"))

    Args:
        progress: called after each page. Without it, the number of skipped items is logged as a warning.

    Raises:
        Invalid: a value cannot be converted to JSON. The pages before it are copied.
    """
    return finish(_copy(BlockingCalls(), old_store, new_store, progress))


async def acopy_items(
    old_store: BaseStore, new_store: BaseStore, *, progress: Callable[[ItemsCopied], object] | None = None
) -> int:
    """Do the same as `copy_items`, with the async methods of the stores."""
    return await _copy(Calls(), old_store, new_store, progress)


class _Listed(NamedTuple):
    item: Item
    ttl_minutes: float | None


class _Items:
    """One listing of a store's items.

    `search` does not return times to live, and in SQL its pages may miss items that were written at the same time. So
    the stores that are known are listed by their keys.
    """

    def __init__(self, calls: Calls, store: BaseStore) -> None:
        self._calls, self._store = calls, store
        self._after: tuple[str, ...] = ()
        self._offset = 0
        self.has_ended = False

    async def next_page(self) -> list[_Listed]:
        store = self._store
        if isinstance(store, TallystickStore):
            keys = await self._calls.work(store, partial(self._of_agents, store._prefix))  # noqa: SLF001
        elif database := database_of(store):
            keys = await self._of_table(database)
        else:
            search = SearchOp((), limit=PAGE, offset=self._offset, refresh_ttl=False)
            (items,) = await self._calls.call(store, "batch", [search])
            self._offset, self.has_ended = self._offset + len(items), not items
            return [_Listed(item, None) for item in items]
        found = await self._calls.call(store, "batch", [get for get, _ in keys]) if keys else []
        return [_Listed(item, ttl) for item, (_, ttl) in zip(found, keys, strict=True) if item is not None]

    async def _of_table(self, database: str) -> list[tuple[GetOp, float | None]]:
        where = _LIVING[database] + (" AND (prefix, key) > (?, ?)" if self._after else "")
        # Postgres rounds a time to live to whole minutes, so that a short one is stored as 0.
        ttl = "ttl_minutes" if database == "sqlite" else "CASE ttl_minutes WHEN 0 THEN 1 ELSE ttl_minutes END"
        sql = f"SELECT prefix, key, {ttl} FROM store WHERE {where} ORDER BY prefix, key LIMIT {PAGE}"  # noqa: S608
        rows = await self._calls.query(self._store, sql, *self._after)
        self.has_ended, self._after = len(rows) < PAGE, rows[-1][:2] if rows else ()
        return [(GetOp(tuple(prefix.split(".")), key, refresh_ttl=False), ttl) for prefix, key, ttl in rows]

    async def _of_agents(self, prefix: str, client: Client) -> list[tuple[GetOp, float | None]]:
        async with aclosing(client.states(prefix=prefix, after="".join(self._after), path=HEAD, limit=PAGE)) as listed:
            states = [each async for each in listed]
        self.has_ended, self._after = len(states) < PAGE, (states[-1].name,) if states else ()
        heads = [await read_head(client, prefix, each.name, each.seq, each.state) for each in states]
        return [
            (GetOp(head.namespace, head.key, refresh_ttl=False), head.expiry.ttl_us / 60e6 if head.expiry else None)
            for head in heads
            if head is not None
        ]


async def _copy(calls: Calls, old: BaseStore, new: BaseStore, progress: Callable[[ItemsCopied], object] | None) -> int:
    items, seen, copied, skipped_count = _Items(calls, old), 0, 0, 0
    while not items.has_ended:
        if not (page := await items.next_page()):
            continue
        present = await calls.call(new, "batch", [GetOp(each.namespace, each.key, False) for each, _ in page])  # noqa: FBT003
        wanted, skipped = [], []
        for listed, there in zip(page, present, strict=True):
            if there is None or _differs(listed.item, there):
                is_newer = there is None or to_us(listed.item.updated_at) >= to_us(there.updated_at)
                wanted.append(listed) if is_newer else skipped.append((listed.item.namespace, listed.item.key))
        await _write(calls, new, wanted)
        seen, copied, skipped_count = seen + len(page), copied + len(wanted), skipped_count + len(skipped)
        if progress is not None:
            progress(ItemsCopied(seen, copied, tuple(skipped)))
    if skipped_count and progress is None:
        _log.warning(
            "copy_items left %d items alone that are newer in the new store; `progress=` gets their keys", skipped_count
        )
    return copied


def _differs(item: Item, there: Item) -> bool:
    return bool(as_json(item.value) != as_json(there.value))


async def _write(calls: Calls, new: BaseStore, listed: Sequence[_Listed]) -> None:
    puts = [PutOp(item.namespace, item.key, item.value, ttl=ttl_minutes) for item, ttl_minutes in listed]
    if not puts:
        return
    if isinstance(new, TallystickStore):
        times = {(item.namespace, item.key): (to_us(item.created_at), to_us(item.updated_at)) for item, _ in listed}
        await calls.call(new, "_batch", new._checked(puts), times)  # noqa: SLF001
    else:
        await calls.call(new, "batch", puts)
