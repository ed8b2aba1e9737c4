"""The session store."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from typing import Any, TypeVar, cast

import anyio.to_thread
from claude_agent_sdk import (
    SessionKey,
    SessionListSubkeysKey,
    SessionStore,
    SessionStoreEntry,
    SessionStoreListEntry,
    SessionSummaryEntry,
)

from tallystick._client import Client
from tallystick._model.json import JSON
from tallystick._rpc.keyed_locks import KeyedLocks
from tallystick.errors import Compacted, NotFound, QuotaExceeded
from tallystick.integrations._connection import Connected, Connection, Store, Work
from tallystick.integrations._values import unpack_all
from tallystick.integrations.claude_agent_sdk._append import ENTRY, ID, SUMMARY, append
from tallystick.integrations.claude_agent_sdk._names import Names

T = TypeVar("T")


class TallystickSessionStore(Connected, SessionStore):
    """Keeps the transcripts of Claude's sessions, so that any machine can list, resume and fork them.

    It works with asyncio and Trio, and several processes can use one session. Each method may raise `Unavailable`
    (nothing happened); `append` and `delete` also `Undecided`, and may then be repeated.

    Example:
        store = TallystickSessionStore("./agents")
        options = ClaudeAgentOptions(session_store=store, resume=session_id)

    Args:
        store: a folder or addresses, as for `tallystick.connect`, or a client.
        namespace: the namespace of the agents that hold the sessions.
        prefix: begins their names; at most 32 characters.

    Raises:
        Invalid: an address is not valid, or the prefix is too long.
    """

    def __init__(self, store: Store = None, *, namespace: str | None = None, prefix: str = "claude/") -> None:
        self._names = Names(prefix)
        self._connection = Connection(store, namespace=namespace)
        self._writing = KeyedLocks()

    async def append(self, key: SessionKey, entries: list[SessionStoreEntry]) -> None:
        """Append entries, except those whose `uuid` the transcript has, and update the session's summary.

        Up to 900 entries of any size are stored with the summary atomically; more are stored in parts of that number.

        Raises:
            Invalid: an entry is not JSON, or the subpath is empty.
            Conflict: other processes wrote to the session during each of 50 attempts.
            QuotaExceeded: the transcript has about 690,000 uuids.
        """
        given = list(entries)
        await self._in_order(key, lambda client: append(client, self._names, key, given))

    async def load(self, key: SessionKey) -> list[SessionStoreEntry] | None:
        """Return the entries of a transcript, oldest first; None if it has none.

        Raises:
            Compacted: retention has removed some of them.
        """
        name = self._names.transcript(key)
        return await self._call(lambda client: _load(client, name))

    async def list_sessions(self, project_key: str) -> list[SessionStoreListEntry]:
        """Return the sessions of a project. `mtime` is the cluster's time of the last append, in ms since 1970."""
        found = await self._parts(self._names.sessions(project_key), ID)
        return [{"session_id": session_id, "mtime": mtime} for session_id, mtime in found]

    async def list_session_summaries(self, project_key: str) -> list[SessionSummaryEntry]:
        """Return the summaries of a project's sessions, without reading a transcript."""
        found = await self._parts(self._names.sessions(project_key), SUMMARY)
        return [cast("SessionSummaryEntry", {**summary, "mtime": mtime}) for summary, mtime in found]

    async def list_subkeys(self, key: SessionListSubkeysKey) -> list[str]:
        """Return the subpaths of a session's subagents."""
        return [subpath for subpath, _ in await self._parts(self._names.subagents(key), ID)]

    async def delete(self, key: SessionKey) -> None:
        """Delete a session with its subagents, or with a `subpath` only that one. It need not exist.

        This is atomic up to 998 subagents and 200,000 mutations. A larger session stays listed until all is deleted.
        """
        await self._in_order(key, lambda client: _delete(client, self._names, key))

    async def _parts(self, prefix: str, path: str) -> list[tuple[Any, int]]:
        """Return one part of the state of each agent with this prefix, and the time of its last write."""

        async def read(client: Client) -> list[tuple[Any, int]]:
            found = [each async for each in client.states(prefix=prefix, path=path)]
            values = await unpack_all(client, [each.state for each in found])
            return [(value, each.time_unix_ms) for value, each in zip(values, found, strict=True)]

        return await self._call(read)

    async def _in_order(self, key: SessionKey, write: Work[None]) -> None:
        """Run the writes to one transcript in the order of their calls, as the SDK requires."""
        name = self._names.transcript(key)

        async def in_turn(client: Client) -> None:
            async with self._writing.hold((asyncio.get_running_loop(), name)):  # a lock works on one loop only
                await write(client)

        await self._call(in_turn)

    async def _call(self, work: Work[T]) -> T:
        if _is_asyncio_task():
            return await self._connection.call(work)
        return await anyio.to_thread.run_sync(self._connection.run, work)

    async def __aexit__(self, *exception: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close the connections. A client that was passed in stays open."""
        if _is_asyncio_task():
            await self._connection.aclose()
        else:
            await anyio.to_thread.run_sync(self._connection.close)


async def _load(client: Client, name: str) -> list[SessionStoreEntry] | None:
    stored: list[JSON] = []
    next_seq = 1
    try:
        async with aclosing(client.agent(name).log()) as log:
            async for mutation in log:
                if mutation.seq != next_seq:
                    raise _compacted(name, mutation.seq)
                next_seq += 1
                if mutation.kind == ENTRY:
                    stored.append(mutation.payload)
    except NotFound:
        return None
    if not stored:  # the agent exists, and each write has an entry
        raise _compacted(name, next_seq)
    return cast("list[SessionStoreEntry]", await unpack_all(client, stored))


async def _delete(client: Client, names: Names, key: SessionKey) -> None:
    if key.get("subpath") is not None:
        with suppress(NotFound):
            await client.agent(names.transcript(key)).delete()
        return

    async def delete_all() -> None:
        async with client.transaction() as team:
            team.agent(names.session(key)).delete(missing_ok=True)
            team.delete_prefix(names.transcripts(key))

    try:
        await delete_all()
    except QuotaExceeded:  # too much for one transaction
        await client.team(names.transcripts(key)).delete()
        await delete_all()


def _compacted(name: str, oldest_seq: int) -> Compacted:
    return Compacted(
        f"the first entries of {name} were removed: keep sessions in a namespace without a retention policy",
        metadata={"oldest_seq": str(oldest_seq)},
    )


def _is_asyncio_task() -> bool:
    try:
        return asyncio.current_task() is not None
    except RuntimeError:  # Trio
        return False
