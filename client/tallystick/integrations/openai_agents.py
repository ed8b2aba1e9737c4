"""Sessions for the OpenAI Agents SDK. Needs the extra `openai-agents`.

A session is one agent with the state `{"items": [{TAG: item}, ...], "count": n, "run_state": {TAG: state}}`.

Each tag is random. A write that removes a value first deletes its tag, and so is refused unless the value is still the
one that was read. `expected_seq` alone is not enough: a session that is cleared and filled again repeats its seqs.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

from tallystick import ops
from tallystick._client import Client
from tallystick._model.json import JSON, pointer
from tallystick._model.names import NAME_CHARS, quote
from tallystick.errors import NotFound
from tallystick.integrations._attempts import read_and_write
from tallystick.integrations._connection import Connected, Connection, Store
from tallystick.integrations._values import pack, pack_all, unpack, unpack_all
from tallystick.integrations._versions import requires

with requires("openai-agents", {"openai-agents": ("0.25.0", "0.28.0")}):
    from agents import TResponseInputItem
    from agents.memory import SessionSettings, await_session_mutation, coerce_session_settings, resolve_session_limit

__all__ = ["TallystickSession", "TallystickSessions"]

_MAX_LIMIT: Final = 2**31 - 1  # more items than a state can hold
_TOTAL_BYTES: Final = 640 * 1024  # leaves 38 bytes for the tag and path of each of 10,000 items


class TallystickSessions(Connected):
    """The sessions of the OpenAI Agents SDK in one store. They share this object's connection.

    Example:
        sessions = TallystickSessions("./agents")
        result = await Runner.run(agent, "Hello", session=sessions.session("ann"))

    Args:
        store: a folder, addresses, or a client; None: as for `tallystick.connect`.
        prefix: the names of the sessions' agents begin with it.

    Raises:
        Invalid: an address is not valid, or `namespace` is not that of the client.
    """

    def __init__(self, store: Store = None, *, namespace: str | None = None, prefix: str = "openai-agents/") -> None:
        self._connection = Connection(store, namespace=namespace)
        self._prefix = prefix

    def session(
        self, session_id: str, *, session_settings: SessionSettings | dict[str, Any] | None = None
    ) -> TallystickSession:
        """Return the session with this id, which may be any text. Nothing is sent, and nothing needs closing.

        Args:
            session_settings: its `limit` is the default of `get_items`.

        Raises:
            Invalid: the prefix leaves no space for the id.
        """
        name = self._prefix + quote(session_id, max_chars=NAME_CHARS - len(self._prefix))
        settings = SessionSettings() if session_settings is None else coerce_session_settings(session_settings)
        return TallystickSession(self._connection, name, session_id, settings)


class TallystickSession:
    """A `Session` of the OpenAI Agents SDK, with a place for a paused run. Created by `TallystickSessions.session`.

    Every method may raise `Unavailable` (nothing happened), and a write `Undecided` (it may have been applied). As in
    the SDK's own sessions, a write that is cancelled finishes first.

    Attributes:
        agent_name: the agent that holds the session, for `tallystick agent` and `Client.agent`.
    """

    def __init__(self, connection: Connection, agent_name: str, session_id: str, settings: SessionSettings) -> None:
        self._connection = connection
        self.agent_name: Final = agent_name
        self.session_id = session_id
        self.session_settings: SessionSettings | None = settings

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        """Return the items, oldest first.

        Args:
            limit: read only the newest ones, at most this many; None: the limit of `session_settings`, or all.
        """
        limit = resolve_session_limit(limit, self.session_settings)
        if limit is not None and limit <= 0:
            return []
        return await self._connection.call(partial(self._get_items, limit))

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        """Append the items next to each other, all or none.

        Raises:
            Invalid: an item is not JSON, or there are too many for one call; 4,000 always fit.
            QuotaExceeded: the session has 16 MiB, not counting items above 64 KiB.
        """
        if items:
            await await_session_mutation(self._connection.call(partial(self._add_items, items)))

    async def pop_item(self) -> TResponseInputItem | None:
        """Remove and return the newest item; None if there is none. No two callers get the same one.

        Raises:
            Conflict: other writers came first 100 times.
        """
        return await await_session_mutation(
            self._connection.call(lambda client: read_and_write(self.agent_name, partial(self._pop_item, client)))
        )

    async def clear_session(self) -> None:
        """Delete the items, their history, and the run state."""
        await await_session_mutation(self._connection.call(self._clear))

    async def save_run_state(self, state: Mapping[str, Any]) -> None:
        """Store a paused run, in place of an earlier one.

        Example:
            if result.interruptions:
                await session.save_run_state(result.to_state().to_json())

        Raises:
            Invalid: the state is not JSON.
        """
        await await_session_mutation(self._connection.call(partial(self._save_run_state, state)))

    async def get_run_state(self) -> dict[str, Any] | None:
        """Return the stored run state for `RunState.from_json`, and leave it stored; None if there is none."""
        return await self._connection.call(partial(self._run_state, remove=False))

    async def pop_run_state(self) -> dict[str, Any] | None:
        """Remove and return the stored run state; None if there is none. Only one caller gets it, and resumes the run.

        Raises:
            Conflict: other writers came first 100 times.
        """
        return await await_session_mutation(
            self._connection.call(
                lambda client: read_and_write(self.agent_name, partial(self._run_state, client, remove=True))
            )
        )

    async def _read(self, client: Client, *paths: str, last: int | None = None) -> tuple[dict[str, Any], int]:
        """Return those parts of the state that exist, by path, and the seq."""
        try:
            snapshot = await client.agent(self.agent_name).read(paths=paths, last=last)
        except NotFound:
            return {}, 0
        return cast("dict[str, Any]", snapshot.state), snapshot.seq

    async def _get_items(self, limit: int | None, client: Client) -> list[TResponseInputItem]:
        parts, _ = await self._read(client, "/items", last=limit and min(limit, _MAX_LIMIT))
        items = await unpack_all(client, [item for each in parts.get("/items", ()) for item in each.values()])
        return cast("list[TResponseInputItem]", items)

    async def _add_items(self, items: list[TResponseInputItem], client: Client) -> None:
        packed = await pack_all(client, items, total_bytes=_TOTAL_BYTES)
        appends = [ops.append("/items", _tagged(item)) for item in packed]
        await client.agent(self.agent_name).append(*appends, ops.increment("/count", len(appends)))

    async def _pop_item(self, client: Client) -> TResponseInputItem | None:
        parts, seq = await self._read(client, "/items", "/count", last=1)
        if not parts.get("/items"):
            return None
        ((tag, stored),) = parts["/items"][0].items()
        item = await unpack(client, stored)  # before the removal, so that a failure loses nothing
        path = pointer("items", parts["/count"] - 1)
        await client.agent(self.agent_name).append(
            ops.delete(path + pointer(tag)), ops.delete(path), ops.increment("/count", -1), expected_seq=seq
        )
        return cast("TResponseInputItem", item)

    async def _clear(self, client: Client) -> None:
        with suppress(NotFound):
            await client.agent(self.agent_name).delete()

    async def _save_run_state(self, state: Mapping[str, Any], client: Client) -> None:
        packed = await pack(client, state, keep_order=True)
        await client.agent(self.agent_name).append(ops.set("/run_state", _tagged(packed)))

    async def _run_state(self, client: Client, *, remove: bool) -> dict[str, Any] | None:
        parts, _ = await self._read(client, "/run_state")
        if not parts.get("/run_state"):
            return None
        ((tag, stored),) = parts["/run_state"].items()
        state = await unpack(client, stored)
        if remove:
            await client.agent(self.agent_name).append(ops.delete(pointer("run_state", tag)))
        return cast("dict[str, Any]", state)


def _tagged(value: JSON) -> JSON:
    return {secrets.token_hex(6): value}
