"""The session service: ADK's interface, and the session objects of its callers."""

from __future__ import annotations

import asyncio
import base64
import json
import secrets
from collections import OrderedDict, deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakValueDictionary

from google.adk.events import Event
from google.adk.platform.time import get_time
from google.adk.platform.uuid import new_uuid
from google.adk.sessions import BaseSessionService, Session, State
from google.adk.sessions.base_session_service import GetSessionConfig, ListSessionsResponse

from tallystick._client import Client
from tallystick._common.shield import shield
from tallystick.integrations._stores.connection import Connected, Connection, Store
from tallystick.integrations._stores.values import unpack
from tallystick.integrations.google_adk import _sessions
from tallystick.integrations.google_adk._sessions import Names, Position, SessionKey, Version

if TYPE_CHECKING:
    from google.adk.sessions.base_session_service import ListSessionsConfig  # New in ADK 2.18.

_PAGE_SIZE: Final = 20
"""ADK's size for a page that is asked for only by its token."""
_OPEN_LISTS: Final = 16
"""A service remembers the order of this many lists whose next pages haven't been asked for."""


class TallystickSessionService(Connected, BaseSessionService):
    """Keeps ADK's sessions, and the state of its apps and users. One object serves all threads and event loops.

    Each method may raise the errors of `tallystick.errors`, such as `Unavailable`.

    Example:
        sessions = TallystickSessionService("./agents")
        runner = Runner(agent=agent, app_name="shop", session_service=sessions)

    Args:
        store: a folder, addresses or a client.
        prefix: start of the names of its agents; at most 40 characters.

    Raises:
        Invalid: an address or the prefix is not valid, or `namespace` is not that of the client.
    """

    def __init__(self, store: Store = None, *, namespace: str | None = None, prefix: str = "adk/") -> None:
        self._names = Names(prefix)
        self._connection = Connection(store, namespace=namespace, prefix=prefix)
        self._locks: WeakValueDictionary[tuple[int, int], asyncio.Lock] = WeakValueDictionary()
        self._appends: set[asyncio.Task[None]] = set()
        self._open_lists: OrderedDict[tuple[str, str], deque[Position]] = OrderedDict()
        """By app and token, the positions of the sessions on all further pages."""

    async def create_session(
        self, *, app_name: str, user_id: str, state: dict[str, Any] | None = None, session_id: str | None = None
    ) -> Session:
        """Create a session. White space around its id is dropped, here and in all other methods.

        Args:
            state: its `app:` and `user:` keys change the shared state, in the same transaction.
            session_id: None or empty: a new UUID.

        Raises:
            AlreadyExistsError: the user has a session with this id. Nothing was changed.
        """
        key = SessionKey(app_name, user_id, (session_id or "").strip() or new_uuid())
        stored, now = _sessions.as_json(state or {}), get_time()

        async def create(client: Client) -> Session:
            version = await _sessions.create(client, self._names, key, stored, now)
            merged = stored | await _sessions.shared_state(client, self._names, key)
            session = Session(id=key.session_id, app_name=app_name, user_id=user_id, state=merged, last_update_time=now)
            _sessions.set_version(session, version)
            return session

        return await self._connection.call(create)

    async def get_session(
        self, *, app_name: str, user_id: str, session_id: str, config: GetSessionConfig | None = None
    ) -> Session | None:
        """Return a session with its events in the order of their appends, or None if it does not exist.

        Args:
            config: selects the events from `after_timestamp` on, and of these the last `num_recent_events`.
        """
        key, selected = _key(app_name, user_id, session_id), config or GetSessionConfig()
        return await self._connection.call(lambda client: _sessions.read_session(client, self._names, key, selected))

    async def list_sessions(self, *, app_name: str, user_id: str | None = None) -> ListSessionsResponse:
        """Return the sessions of a user, or of all users, with state and without events; last updated last."""
        found = await self._connection.call(
            lambda client: _sessions.list_sessions(client, self._names, app_name, user_id)
        )
        return ListSessionsResponse(sessions=found)

    async def list_sessions_advanced(
        self, *, app_name: str, user_id: str | None = None, config: ListSessionsConfig | None = None
    ) -> ListSessionsResponse:
        """Return the same sessions, but last updated first.

        The first page costs as much as the whole list. If you ask the same service for the next pages, it reads only
        their sessions. A session that is created or updated meanwhile belongs to the front, so they leave it out.

        Args:
            config: selects a page. Without a `page_size` or a `page_token`, all sessions are returned.

        Raises:
            ValueError: the token isn't from this service, or is from a list with another `user_id`.
        """
        token, size = (config.page_token, config.page_size) if config else (None, None)
        before = _read_token(token, user_id) if token else None
        size = size or (_PAGE_SIZE if token else None)
        if token and size and (rest := self._open_lists.pop((app_name, token), None)):
            page = await self._take_page(app_name, rest, size)
        else:
            listed = (await self.list_sessions(app_name=app_name, user_id=user_id)).sessions
            found = [each for each in reversed(listed) if not before or _sessions.position(each) < before]
            page = found[:size]
            rest = deque(map(_sessions.position, found[len(page) :]))
        if not rest:
            return ListSessionsResponse(sessions=page)
        token = _page_token(page[-1], user_id)
        self._open_lists[app_name, token] = rest
        if len(self._open_lists) > _OPEN_LISTS:
            self._open_lists.popitem(last=False)
        return ListSessionsResponse(sessions=page, next_page_token=token)

    async def _take_page(self, app_name: str, rest: deque[Position], size: int) -> list[Session]:
        """Take positions until `size` of them still have their sessions, and return those."""
        page: list[Session] = []
        without_events = GetSessionConfig(num_recent_events=0)
        while rest and len(page) < size:
            _, user, name = position = rest.popleft()
            session = await self.get_session(app_name=app_name, user_id=user, session_id=name, config=without_events)
            if session and _sessions.position(session) == position:
                page.append(session)
        return page

    async def delete_session(self, *, app_name: str, user_id: str, session_id: str) -> None:
        """Delete a session with its events, if it exists. The state of its app and its user stays."""
        key = _key(app_name, user_id, session_id)
        await self._connection.call(lambda client: _sessions.delete(client, self._names, key))

    async def get_user_state(self, *, app_name: str, user_id: str) -> dict[str, Any]:
        """Return the state of a user, with keys that lack the prefix `user:`."""
        name = self._names.user(app_name, user_id)
        state = await self._connection.call(lambda client: _sessions.agent_state(client, name))
        return {key.removeprefix(State.USER_PREFIX): value for key, value in state.items()}

    async def append_event(self, session: Session, event: Event) -> Event:
        """Call `append_events` with one event. A subclass that changes events overrides that method."""
        return (await self.append_events(session, [event]))[0]

    async def append_events(self, session: Session, events: list[Event]) -> list[Event]:
        """Store events with their changes of state, all or none, and then add them to the session object.

        Partial events are ignored. Concurrent calls with one session object are stored in their order. The write of a
        cancelled call is completed, so that the object does not become stale.

        Raises:
            StaleSessionError: another object has appended to the session since this one was read.
            SessionNotFoundError: the session does not exist.
        """
        if complete := [event for event in events if not event.partial]:
            task = asyncio.create_task(self._append(session, complete))
            self._appends.add(task)
            task.add_done_callback(self._forget)
            await shield(task)
        return list(events)

    async def flush(self) -> None:
        """Wait for the appends of this event loop that are running, such as those of cancelled calls."""
        loop = asyncio.get_running_loop()
        if running := [task for task in self._appends.copy() if task.get_loop() is loop]:
            await asyncio.wait(running)

    def _forget(self, task: asyncio.Task[None]) -> None:
        self._appends.discard(task)
        if not task.cancelled():
            task.exception()  # a cancelled caller does not fetch it

    async def _append(self, session: Session, events: list[Event]) -> None:
        key = _key(session.app_name, session.user_id, session.id)

        async def store(client: Client) -> Version:
            version = _sessions.version_of(session) or await self._find_version(client, key, session)
            return await _sessions.append(client, self._names, key, version, events)

        async with self._locks.setdefault((id(asyncio.get_running_loop()), id(session)), asyncio.Lock()):
            _sessions.set_version(session, await self._connection.call(store))
            session.last_update_time = events[-1].timestamp
            for event in events:
                await super().append_event(session, event)

    async def _find_version(self, client: Client, key: SessionKey, session: Session) -> Version:
        """Return the stored version for a session object that has none, such as one from JSON, if it is current."""
        found = await _sessions.read_head(client, self._names, key)
        if found is None:
            raise _sessions.not_found(key)
        head, version = found
        if "last_event_id" not in head:
            return version
        last_id = await unpack(client, head["last_event_id"])
        has_last = any(event.id == last_id for event in reversed(session.events))
        if has_last or (not session.events and head["update_time"] <= session.last_update_time):
            return version
        raise _sessions.stale(key)


def _key(app_name: str, user_id: str, session_id: str) -> SessionKey:
    return SessionKey(app_name, user_id, session_id.strip())


def _page_token(last: Session, user_id: str | None) -> str:
    """The random part keeps a list from continuing with the order of an older one."""
    fields = [user_id, *_sessions.position(last), secrets.token_hex(8)]
    return base64.urlsafe_b64encode(json.dumps(fields).encode()).decode()


def _read_token(token: str, user_id: str | None) -> Position:
    """Return the position of the last session on the page before."""
    with suppress(ValueError):
        match json.loads(base64.urlsafe_b64decode(token)):
            case [listed_user, float() | int() as updated, str(user), str(session_id), _] if listed_user == user_id:
                return updated, user, session_id
    raise ValueError("page_token must be the next_page_token of a list with the same user_id")
