"""Sessions for the OpenAI Agents SDK. Each is one agent (`session_items.py`)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Final, cast
from uuid import UUID

from agents import TResponseInputItem
from agents.memory import SessionSettings, await_session_mutation, coerce_session_settings, resolve_session_limit

from tallystick import ops
from tallystick._client import Client
from tallystick._model.json import pointer
from tallystick._model.log import Operation
from tallystick._model.names import NAME_CHARS, quote, unquote
from tallystick.errors import Invalid, NotFound
from tallystick.integrations._stores import session_items
from tallystick.integrations._stores.attempts import read_and_write
from tallystick.integrations._stores.connection import Connected, Connection, Done, Store
from tallystick.integrations._stores.session_items import read_parts, tagged
from tallystick.integrations._stores.values import pack, unpack
from tallystick.runs.scope import CURRENT, Scope

_PAGE: Final = 1000
_CUT: Final = "@_"  # only in a name that `quote` has cut


class _CutId(str):
    """Stands for a long id that version 0.2 stored only as a hash. It is the end of the agent's name."""

    __slots__ = ()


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
        self._connection = Connection(store, namespace=namespace, prefix=prefix)
        self._prefix = prefix

    def session(
        self, session_id: str | UUID | int, *, session_settings: SessionSettings | dict[str, Any] | None = None
    ) -> TallystickSession:
        """Return the session with this id, which may be any text. Nothing is sent, and nothing needs closing.

        Args:
            session_id: a UUID or a number names the same session as its text.
            session_settings: its `limit` is the default of `get_items`.

        Raises:
            Invalid: the id has another type, or the prefix leaves no space for it.
        """
        given: object = session_id
        if not isinstance(given, str | UUID | int):
            raise Invalid(
                f"a session id is a text, a UUID or a number, not {type(given).__name__}",
                metadata={"field": "session_id"},
            )
        text = given if isinstance(given, str) else str(given)
        name = self._prefix + text if isinstance(text, _CutId) else self._name(text)
        settings = SessionSettings() if session_settings is None else coerce_session_settings(session_settings)
        return TallystickSession(self._connection, name, text, settings)

    async def session_ids(self) -> AsyncIterator[str]:
        """Yield the id of each stored session. It reads no items, and sessions may be cleared meanwhile.

        Version 0.2 stored only a hash of an id that was too long for an agent's name. Until such a session is written
        again, a stand-in is yielded for its id. `session` accepts that very object, but no copy of its text.

        Example:
            async for session_id in sessions.session_ids():
                await sessions.session(session_id).clear_session()
        """
        after: str | None = ""
        while after is not None:
            ids, after = await self._connection.call(partial(self._page, after))
            for session_id in ids:
                yield session_id

    def _name(self, session_id: str) -> str:
        return self._prefix + quote(session_id, max_chars=NAME_CHARS - len(self._prefix))

    async def _page(self, after: str, client: Client) -> tuple[list[str], str | None]:
        """Return some ids, and the name after which more follow."""
        async with aclosing(client.states(prefix=self._prefix, after=after, paths=(), limit=_PAGE)) as listed:
            names = [each.name async for each in listed]
        ids = [await self._id_of(client, name) for name in names]
        return [each for each in ids if each is not None], names[-1] if len(names) == _PAGE else None

    async def _id_of(self, client: Client, name: str) -> str | None:
        """Return None if the agent was deleted meanwhile, or is of a store with a longer prefix."""
        end = name.removeprefix(self._prefix)
        with suppress(Invalid):
            return unquote(end)
        if "/" in end or _CUT not in end:
            return None
        parts, seq = await read_parts(client, name, "/id")
        if "/id" in parts:
            return cast("str", await unpack(client, parts["/id"]))
        return _CutId(end) if seq else None


class TallystickSession:
    """A `Session` of the OpenAI Agents SDK, with a place for a paused run. Created by `TallystickSessions.session`.

    Every method may raise `Unavailable` (nothing happened), and a write `Undecided` (it may have been applied). As in
    the SDK's own sessions, a write that is cancelled finishes first. A workflow's replay repeats none of the calls.

    Attributes:
        agent_name: the agent that holds the session, for `tallystick agent` and `Client.agent`.
    """

    def __init__(self, connection: Connection, agent_name: str, session_id: str, settings: SessionSettings) -> None:
        self._connection = connection
        self._long_id = session_id if _CUT in agent_name and not isinstance(session_id, _CutId) else None
        self.agent_name: Final = agent_name
        self.session_id = session_id
        self.session_settings: SessionSettings | None = settings

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        """Return the items, oldest first.

        Args:
            limit: read only the newest ones, at most this many; None: the limit of `session_settings`, or all.
        """
        if scope := _replayed_scope():
            return list(await self._once(scope, "get_items", limit, lambda _: self.get_items(limit)))
        limit = resolve_session_limit(limit, self.session_settings)
        if limit is not None and limit <= 0:
            return []
        items = await self._connection.call(lambda client: session_items.get(client, self.agent_name, limit))
        return cast("list[TResponseInputItem]", items)

    async def add_items(self, items: list[TResponseInputItem], *, idempotency_key: str | None = None) -> None:
        """Append the items next to each other, all or none.

        Args:
            idempotency_key: nothing is added if one of the session's last 1,024 writes had this key.

        Raises:
            Invalid: an item is not JSON, or there are too many for one call; 4,000 always fit.
            QuotaExceeded: the session has about 100,000 items above 64 KiB, or 100 GiB of smaller ones.
        """
        if scope := _replayed_scope():
            add = partial(self.add_items, items)
            await self._once(scope, "add_items", repr(items), lambda key: add(idempotency_key=idempotency_key or key))
        elif items:
            await await_session_mutation(self._connection.call(partial(self._add_items, items, idempotency_key)))

    async def pop_item(self) -> TResponseInputItem | None:
        """Remove and return the newest item; None if there is none. No two callers get the same one.

        Raises:
            Conflict: other writers came first 100 times.
        """
        if (scope := _replayed_scope()) is None:
            return await self._pop_item(None)
        last = await self.get_items(1)  # A removal that is repeated after a crash no longer finds its item.
        return (await self._once(scope, "pop_item", None, self._pop_item) or last[0]) if last else None

    async def clear_session(self) -> None:
        """Delete the items, their history, and the run state."""
        if scope := _replayed_scope():
            await self._once(scope, "clear_session", None, lambda _: self.clear_session())
        else:
            await await_session_mutation(self._connection.call(self._clear))

    async def save_run_state(self, state: Mapping[str, Any]) -> None:
        """Store a paused run, in place of an earlier one.

        Example:
            if result.interruptions:
                await session.save_run_state(result.to_state().to_json())

        Raises:
            Invalid: the state is not JSON.
        """
        if scope := _replayed_scope():
            await self._once(scope, "save_run_state", None, lambda _: self.save_run_state(state))
        else:
            await await_session_mutation(self._connection.call(partial(self._save_run_state, state)))

    async def get_run_state(self) -> dict[str, Any] | None:
        """Return the stored run state for `RunState.from_json`, and leave it stored; None if there is none."""
        if scope := _replayed_scope():
            state = await self._once(scope, "get_run_state", None, lambda _: self.get_run_state())
            return None if state is None else dict(state)
        return await self._connection.call(partial(self._run_state, remove=False))

    async def pop_run_state(self) -> dict[str, Any] | None:
        """Remove and return the stored run state; None if there is none. Only one caller gets it, and resumes the run.

        Raises:
            Conflict: other writers came first 100 times.
        """
        if scope := _replayed_scope():
            state = await self._once(scope, "pop_run_state", None, lambda _: self.pop_run_state())
            return None if state is None else dict(state)
        return await await_session_mutation(
            self._connection.call(
                lambda client: read_and_write(self.agent_name, partial(self._run_state, client, remove=True))
            )
        )

    def close(self) -> Done:
        """Do nothing, since the connection is that of `TallystickSessions`. The result may be awaited, or ignored."""
        return Done()

    async def _id_operations(self, client: Client) -> list[Operation]:
        return [] if self._long_id is None else [ops.add("/id", await pack(client, self._long_id))]

    async def _add_items(self, items: list[TResponseInputItem], key: str | None, client: Client) -> None:
        await session_items.add(client, self.agent_name, items, await self._id_operations(client), key)

    async def _once(self, scope: Scope, method: str, given: str | int | None, call: Callable[[str], Any]) -> Any:
        target = self.agent_name if method == "add_items" else None
        return await scope.run.record(scope, f"session/{method}", [self.agent_name, given], call, target=target)

    async def _pop_item(self, key: str | None) -> TResponseInputItem | None:
        async def pop(client: Client) -> object:
            return await read_and_write(self.agent_name, partial(session_items.pop, client, self.agent_name, key))

        return cast("TResponseInputItem | None", await await_session_mutation(self._connection.call(pop)))

    async def _clear(self, client: Client) -> None:
        with suppress(NotFound):
            await client.agent(self.agent_name).delete()

    async def _save_run_state(self, state: Mapping[str, Any], client: Client) -> None:
        packed = await pack(client, state, keep_order=True)
        operations = [ops.set("/run_state", tagged(packed)), *await self._id_operations(client)]
        await session_items.append(client, self.agent_name, operations)

    async def _run_state(self, client: Client, *, remove: bool) -> dict[str, Any] | None:
        parts, _ = await read_parts(client, self.agent_name, "/run_state")
        if not parts.get("/run_state"):
            return None
        ((tag, stored),) = parts["/run_state"].items()
        state = await unpack(client, stored)
        if remove:
            await client.agent(self.agent_name).append(ops.delete(pointer("run_state", tag)))
        return cast("dict[str, Any]", state)


def _replayed_scope() -> Scope | None:
    """Return the scope of the caller if that is a workflow's own code, or a tool that runs again after a wait."""
    scope = CURRENT.get()
    return scope if scope and scope.run.workflow and scope.may_suspend and not scope.run.has_ended else None
