"""Storage for Strands Agents. Needs the extra `strands`.

Each key is one agent with the state `{"key": ..., "data": ...}`. Its name is made of the key, so that listing by prefix
reads no values.
"""

from __future__ import annotations

import asyncio
import builtins
import copy
import logging
from contextlib import aclosing, suppress
from functools import partial
from typing import Final, Self, cast

from tallystick import ops
from tallystick._client import Client
from tallystick._model.names import NAME_CHARS, quote, unquote
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Invalid, NotFound, TallystickError
from tallystick.integrations._stores.connection import Connected, Connection, Store, Work
from tallystick.integrations._stores.values import pack, redacted_for_run, unpack
from tallystick.integrations._versions import requires

with requires("strands", {"strands-agents": ("1.60.0", "1.73.0")}):
    from strands.storage.search import KeywordSearchStrategy, SearchStrategy

    # Strands has no public form of its rules for keys, or of the mark by which it knows a view with a prefix.
    from strands.storage.storage import _NAMESPACED, StorageSearchResult, _normalize_key, _normalize_prefix
    from strands.types.exceptions import StorageError

__all__ = ["TallystickStorage"]


logger: Final = logging.getLogger(__name__)

COMPACT_EVERY: Final = 16
"""Writes of one key after which its older values are removed."""
INLINE_BYTES: Final = 256 * 1024
"""Larger values are stored as payloads. Compaction frees smaller ones at once, and payloads only after a day."""

_HASH_CHARS: Final = 34  # at the end of a name that `quote` has cut


class TallystickStorage(Connected):
    """A `Storage` of Strands: bytes by key, for sessions, memory and offloaded context.

    Keys follow the rules of Strands' own stores: repeated and outer slashes are dropped; empty keys, backslashes and
    `..` segments are refused. Every method raises `StorageError`, whose `__cause__` is the error of Tallystick, if any.

    Example:
        storage = TallystickStorage("./agents")
        agent = Agent(model=model, session_manager=SnapshotSessionManager("ann", storage=storage))

    Args:
        store: a folder, addresses, or a client; None: as for `tallystick.connect`.
        namespace: the namespace of Tallystick. The method `namespace` is Strands' prefix of keys.
        prefix: the names of the keys' agents begin with it.
        search_strategy: answers `search`, and indexes each write; None: a keyword search that reads all values.

    Raises:
        Invalid: an address is not valid, or `namespace` is not that of the client.
    """

    def __init__(
        self,
        store: Store = None,
        *,
        namespace: str | None = None,
        prefix: str = "strands/",
        search_strategy: SearchStrategy[TallystickStorage] | None = None,
    ) -> None:
        self._connection = Connection(store, namespace=namespace, prefix=prefix)
        self._prefix = prefix
        self._key_prefix = ""
        self._namespaced: object = None
        self._search_strategy = search_strategy or KeywordSearchStrategy()

    async def write(self, key: str, data: bytes) -> None:
        """Store up to 1 GiB under a key, in place of its value. Of two writes at once, the later one stays."""
        key = _normalize_key(key)
        await self._call("write", key, partial(self._write, self._key_prefix + key, bytes(data)))
        try:
            await self._search_strategy.index(self, key, data)
        except Exception as error:
            raise StorageError(f"{key!r:.200} was written, but the search strategy could not index it") from error

    async def read(self, key: str) -> bytes | None:
        """Return the value of a key; None if it has none."""
        return await self._call("read", key, partial(self._read, self._key_prefix + _normalize_key(key)))

    async def delete(self, key: str) -> None:
        """Delete a key with its older values. A missing key is no error."""
        await self._call("delete", key, partial(self._delete, self._key_prefix + _normalize_key(key)))

    async def list(self, query: str = "") -> builtins.list[str]:
        """Return the keys that begin with `query`, sorted."""
        keys = await self._call("list", query, partial(self._list, self._key_prefix + _normalize_prefix(query)))
        return sorted(key.removeprefix(self._key_prefix) for key in keys)

    async def search(self, query: str) -> builtins.list[StorageSearchResult]:
        """Return the keys that the search strategy finds, best first."""
        return await self._search_strategy.search(self, query)

    def namespace(self, prefix: str) -> Self:
        """Return a view of the keys below `prefix/`. It shares the connection: closing either closes both."""
        return copy.copy(self)._narrowed(prefix)  # noqa: SLF001 - a copy of this object

    def _narrowed(self, prefix: str) -> Self:
        if folder := _normalize_prefix(prefix).rstrip("/"):
            self._key_prefix += folder + "/"
        self._namespaced = _NAMESPACED
        return self

    async def _call[T](self, action: str, key: str, work: Work[T]) -> T:
        try:
            # Strands makes an event loop for each blocking call, and a client on such a loop would outlive it.
            return await asyncio.to_thread(self._connection.run, work)
        except TallystickError as error:
            raise StorageError(f"could not {action} {key!r:.200} in Tallystick: {error}") from error

    def _name(self, key: str) -> str:
        return self._prefix + quote(key, max_chars=NAME_CHARS - len(self._prefix))

    async def _write(self, key: str, data: bytes, client: Client) -> None:
        agent = client.agent(self._name(key))
        packed = await pack(client, redacted_for_run(data), inline_bytes=INLINE_BYTES)
        state = {"key": await pack(client, key), "data": packed}
        if (await agent.append(ops.replace(state))).seq % COMPACT_EVERY:
            return
        try:
            await agent.compact()
        except NotFound:
            pass  # deleted meanwhile
        except TallystickError as error:  # the write has succeeded, and the next compaction makes up for this one
            warn(
                logger,
                "older values of the agent %r were not removed: %s",
                agent.name,
                error,
                code=WarningCode.MAINTENANCE_FAILED,
            )

    async def _read(self, key: str, client: Client) -> bytes | None:
        return cast("bytes | None", await _member(client, self._name(key), "/data"))

    async def _delete(self, key: str, client: Client) -> None:
        with suppress(NotFound):
            await client.agent(self._name(key)).delete()

    async def _list(self, start: str, client: Client) -> builtins.list[str]:
        names = self._name(start)[: NAME_CHARS - _HASH_CHARS] if start else self._prefix
        async with aclosing(client.agents(prefix=names)) as agents:
            keys = [await self._key(client, agent.name) async for agent in agents]
        return [key for key in keys if key is not None and key.startswith(start)]

    async def _key(self, client: Client, name: str) -> str | None:
        """Return the key of an agent; None if it was deleted meanwhile, or is of a store with a longer prefix."""
        with suppress(Invalid):
            return unquote(name.removeprefix(self._prefix))
        key = await _member(client, name, "/key")  # the name was cut
        return key if isinstance(key, str) and self._name(key) == name else None


async def _member(client: Client, name: str, path: str) -> object:
    try:
        snapshot = await client.agent(name).read(path=path)
    except NotFound:
        return None
    return await unpack(client, snapshot.state)
