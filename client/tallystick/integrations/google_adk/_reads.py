"""Read sessions, their events, and the state of apps and users."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Mapping
from typing import Any, cast

from google.adk.events import Event
from google.adk.sessions import Session
from google.adk.sessions.base_session_service import GetSessionConfig

from tallystick._client import Client
from tallystick._model.json import JSON
from tallystick.errors import NotFound
from tallystick.integrations._values import unpack, unpack_all
from tallystick.integrations.google_adk._layout import Head, Names, SessionKey, Version


def set_version(session: Session, version: Version) -> None:
    """Keep the version where ADK's own services keep theirs, so that ADK's copies of the session have it."""
    session._storage_update_marker = version.marker  # noqa: SLF001


def version_of(session: Session) -> Version | None:
    """Return the version that a session object was read or last written at; None if it was built elsewhere."""
    return Version.parse(getattr(session, "_storage_update_marker", None))


async def read_head(client: Client, names: Names, key: SessionKey) -> tuple[Head, Version] | None:
    """Return a session without its events, or None if it does not exist."""
    try:
        snapshot = await client.agent(names.session(key)).read()
    except NotFound:
        return None
    head = cast("Head", snapshot.state)
    return head, Version.of(head, snapshot.seq)


async def read_session(client: Client, names: Names, key: SessionKey, config: GetSessionConfig) -> Session | None:
    """Return a session with the events that `config` selects, or None if it does not exist."""
    found = await read_head(client, names, key)
    if found is None:
        return None
    head, version = found
    try:
        # After the head: a session must not have an event, and lack that event's change of the shared state.
        events, shared = await asyncio.gather(
            _events(client, names, key, head, config), shared_state(client, names, key)
        )
    except NotFound:
        now = await read_head(client, names, key)
        if now is None or now[1].life != version.life:
            return None  # deleted during this read
        raise
    session = await _session(client, key.app_name, head, version)
    session.state.update(shared)
    session.events = events
    return session


async def list_sessions(client: Client, names: Names, app_name: str, user_id: str | None) -> list[Session]:
    """Return sessions without events, in ADK's order."""
    sessions = []
    async for each in client.states(prefix=names.sessions(app_name, user_id)):
        head = cast("Head", each.state)
        sessions.append(await _session(client, app_name, head, Version.of(head, each.seq)))
    if not sessions:
        return []
    app = await agent_state(client, names.app(app_name))
    if user_id is None:
        listed = client.states(prefix=names.users(app_name), path="/state")
        users = {each.name: await _unpack_state(client, each.state) async for each in listed}
    else:
        users = {names.user(app_name, user_id): await agent_state(client, names.user(app_name, user_id))}
    for session in sessions:
        session.state.update(copy.deepcopy(app | users.get(names.user(app_name, session.user_id), {})))
    return sorted(sessions, key=lambda session: (session.last_update_time, session.user_id, session.id))


async def shared_state(client: Client, names: Names, key: SessionKey) -> dict[str, Any]:
    """Return the `app:` and `user:` state of a session."""
    app, user = await asyncio.gather(
        agent_state(client, names.app(key.app_name)), agent_state(client, names.user(key.app_name, key.user_id))
    )
    return app | user


async def agent_state(client: Client, name: str) -> dict[str, Any]:
    """Return the state of an app or a user. The keys have their prefix."""
    try:
        snapshot = await client.agent(name).read(path="/state")
    except NotFound:
        return {}
    return await _unpack_state(client, snapshot.state)


async def _unpack_state(client: Client, entries: object) -> dict[str, Any]:
    pairs = await unpack_all(client, cast("Mapping[str, JSON]", entries).values())
    return dict(cast("list[tuple[str, Any]]", pairs))


async def _session(client: Client, app_name: str, head: Head, version: Version) -> Session:
    user_id, session_id = cast("list[str]", await unpack(client, head["ids"]))
    state = await _unpack_state(client, head.get("state", {}))
    session = Session(id=session_id, app_name=app_name, user_id=user_id, last_update_time=head["update_time"])
    session.state = state
    set_version(session, version)
    return session


async def _events(client: Client, names: Names, key: SessionKey, head: Head, config: GetSessionConfig) -> list[Event]:
    """Read pages from the last to the first, until there are enough events."""
    after, wanted = config.after_timestamp, config.num_recent_events
    events: list[Event] = []
    for number in reversed(range(len(head["pages"]))):
        page = head["pages"][str(number)]
        missing = page["events"] if wanted is None else wanted - len(events)
        if missing <= 0:
            break
        if after is not None and page["newest"] < after:
            continue
        last = missing if after is None else page["events"]  # timestamps need not ascend
        stored = await _page_end(client, names.page(key, head["life"], number), page["events"], last)
        found = [Event.model_validate(each) for each in await unpack_all(client, stored)]
        events[:0] = [event for event in found if after is None or event.timestamp >= after][-missing:]
    return events


async def _page_end(client: Client, name: str, count: int, last: int) -> list[JSON]:
    """Return the `last` of the first `count` events of a page, which may have got more since the head was read."""
    page = client.agent(name)
    items = cast("list[tuple[int, JSON]]", (await page.read(path="/events", last=min(last, count))).state)
    if items[-1][0] != count - 1:
        items = cast("list[tuple[int, JSON]]", (await page.read(path="/events")).state)[:count][-last:]
    return [event for _, event in items]
