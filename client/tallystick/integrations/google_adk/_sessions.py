"""The agents that hold sessions, and their states.

    PREFIX apps/APP                            {"state": entries}
    PREFIX users/APP/USER                      {"state": entries}
    PREFIX sessions/APP/USER/SESSION           a `Head`
    PREFIX events/APP/USER/SESSION/LIFE/PAGE   {"events": [[index in the page, packed event], ...]}

Events are in states, since retention removes mutations, and in pages, since a state has at most 16 MiB. An entry is a
packed `[key, value]` under the quoted key, since a key may be too long for a JSON Pointer.
"""

from __future__ import annotations

import asyncio
import copy
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, NotRequired, TypedDict, cast

import orjson
from google.adk.errors import StaleSessionError
from google.adk.errors.already_exists_error import AlreadyExistsError
from google.adk.errors.session_not_found_error import SessionNotFoundError
from google.adk.events import Event, EventActions
from google.adk.sessions import Session, State
from google.adk.sessions.base_session_service import GetSessionConfig

from tallystick import ops
from tallystick._client import Client
from tallystick._model.json import JSON, pointer
from tallystick._model.log import Operation
from tallystick._model.names import quote
from tallystick.errors import Conflict, Invalid, NotFound, Reason, Refused
from tallystick.history.diff_operations import cost_bytes, mutations
from tallystick.integrations._stores.values import pack, pack_all, redacted_for_run, unpack, unpack_all

PREFIX_CHARS: Final = 40
PAGE_BYTES: Final = 2 * 1024 * 1024
"""A page takes no further events once it has this size."""
# With the longest prefix, the name of a page has at most 200 characters.
_APP_CHARS: Final = 40
_ID_CHARS: Final = 48
_MARKER: Final = "tallystick:"

_DELTA_BYTES: Final = 512 * 1024  # with the events' 768 KiB and all paths, a write stays below 2 MiB

_Changes = dict[str, list[Operation]]
"""Operations by the name of their agent."""
Position = tuple[float, str, str]
"""The time of a session's last update, its user and its id."""


class SessionKey(NamedTuple):
    """The ids of a session."""

    app_name: str
    user_id: str
    session_id: str


class Page(TypedDict):
    """A page of events, as its session lists it. `newest` is their highest timestamp."""

    events: int
    size_bytes: int
    newest: float


class Head(TypedDict):
    """A session without its events.

    Attributes:
        ids: the packed user id and session id, since names may be cut.
        life: random; keeps the pages of a session apart from those of a deleted one with the same ids.
        write: has one key, the random id of the last write.
        pages: by number, from "0".
    """

    ids: JSON
    life: str
    write: dict[str, bool]
    update_time: float
    last_event_id: NotRequired[JSON]
    pages: dict[str, Page]
    state: NotRequired[dict[str, JSON]]


class Version(NamedTuple):
    """All that an append must know about a stored session. Session objects carry it, so appends read nothing."""

    seq: int
    life: str
    write: str
    page_number: int = 0
    page_events: int = 0
    page_bytes: int = 0
    page_newest: float = 0.0

    @classmethod
    def of(cls, head: Head, seq: int) -> Version:
        """Return the version of a session that was read at `seq`."""
        version = cls(seq, head["life"], next(iter(head["write"])))
        if not head["pages"]:
            return version
        number = len(head["pages"]) - 1
        page = head["pages"][str(number)]
        return cls(*version[:3], number, page["events"], page["size_bytes"], float(page["newest"]))

    @classmethod
    def parse(cls, marker: str | None) -> Version | None:
        """Return the version that has this `marker`; None for no marker, or that of another service."""
        if marker is not None and marker.startswith(_MARKER):
            with suppress(ValueError, TypeError):
                fields: list[Any] = orjson.loads(marker.removeprefix(_MARKER))
                return cls(*fields)
        return None

    @property
    def marker(self) -> str:
        """The version as text."""
        return _MARKER + orjson.dumps(list(self)).decode()


@dataclass(frozen=True, slots=True)
class Names:
    """The names of agents. Plural methods return prefixes."""

    prefix: str

    def __post_init__(self) -> None:
        if len(self.prefix) > PREFIX_CHARS:
            raise Invalid(f"the prefix has more than {PREFIX_CHARS} characters", metadata={"field": "prefix"})

    def app(self, app_name: str) -> str:
        return self._join("apps", app_name)

    def users(self, app_name: str) -> str:
        return self._join("users", app_name) + "/"

    def user(self, app_name: str, user_id: str) -> str:
        return self._join("users", app_name, user_id)

    def sessions(self, app_name: str, user_id: str | None) -> str:
        return self._join("sessions", app_name, *(() if user_id is None else (user_id,))) + "/"

    def session(self, key: SessionKey) -> str:
        return self._join("sessions", *key)

    def pages(self, key: SessionKey) -> str:
        return self._join("events", *key) + "/"

    def page(self, key: SessionKey, life: str, number: int) -> str:
        return f"{self.pages(key)}{life}/{number}"

    def _join(self, kind: str, app_name: str, *ids: str) -> str:
        quoted = [quote(app_name, max_chars=_APP_CHARS), *(quote(each, max_chars=_ID_CHARS) for each in ids)]
        return "/".join([self.prefix + kind, *quoted])


# Read sessions, their events, and the state of apps and users.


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
    return sorted(sessions, key=position)


def position(session: Session) -> Position:
    """Return what ADK sorts sessions by."""
    return session.last_update_time, session.user_id, session.id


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


# Create, append to and delete sessions. Each is one transaction.


def stale(key: SessionKey) -> StaleSessionError:
    """Return the error for a session object that another writer has overtaken."""
    return StaleSessionError(
        f"session {key.session_id!r:.100} was modified in storage after this object was read, so the object is stale "
        "and nothing was stored: call get_session, and append to the result"
    )


def not_found(key: SessionKey) -> SessionNotFoundError:
    """Return the error for an append to a missing session."""
    return SessionNotFoundError(f"session {key.session_id!r:.100} not found: it was deleted, or never created")


def as_json(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return state without its `temp:` keys, converted to JSON as ADK converts it in an event."""
    actions = EventActions(state_delta=_without_temp(state))
    converted: dict[str, Any] = actions.model_dump(mode="json")["state_delta"]
    return converted


async def create(client: Client, names: Names, key: SessionKey, state: Mapping[str, Any], now: float) -> Version:
    """Create a session with a state that `as_json` returned.

    Raises:
        AlreadyExistsError: the session exists.
    """
    version = Version(0, secrets.token_hex(4), secrets.token_hex(8))
    ids = await pack(client, [key.user_id, key.session_id])
    head = Head(ids=ids, life=version.life, write={version.write: True}, update_time=now, pages={})
    changes = await _state_changes(client, names, key, state)
    changes[names.session(key)].insert(0, ops.replace(head))
    try:
        return version._replace(seq=await _commit(client, changes, names.session(key), 0, "adk:create"))
    except Conflict as error:
        if error.reason is not Reason.SEQ_CONFLICT:
            raise
        raise AlreadyExistsError(f"session {key.session_id!r:.100} already exists") from error


async def append(client: Client, names: Names, key: SessionKey, version: Version, events: Sequence[Event]) -> Version:
    """Append events and apply their state deltas, if the session has this version. Return the new one.

    Raises:
        StaleSessionError: it has another version.
        SessionNotFoundError: it does not exist.
    """
    delta = as_json({name: value for event in events for name, value in event.actions.state_delta.items()})
    if version.page_bytes >= PAGE_BYTES:
        version = Version(*version[:3], page_number=version.page_number + 1)
    packed = await pack_all(client, redacted_for_run([*map(_event_json, events)]), keep_order=True)
    added = [ops.append("/events", each) for each in enumerate(packed, version.page_events)]
    new = _after(version, events, cost_bytes(added))
    changes = await _state_changes(client, names, key, delta)
    changes[names.page(key, new.life, new.page_number)] = added
    # The seq alone could repeat, after a deletion or a restore. Deleting the id of another write is refused.
    guard = ops.delete(pointer("write", version.write))
    page = {"events": new.page_events, "size_bytes": new.page_bytes, "newest": new.page_newest}
    changes[names.session(key)][:0] = [
        guard,
        ops.set(pointer("write", new.write), value=True),
        ops.set(pointer("pages", new.page_number), page),
        ops.set("/update_time", events[-1].timestamp),
        ops.set("/last_event_id", await pack(client, events[-1].id)),
    ]
    try:
        return new._replace(seq=await _commit(client, changes, names.session(key), version.seq, "adk:event"))
    except Refused as error:
        if error.reason is not Reason.SEQ_CONFLICT and error.metadata.get("path") != guard.path:
            raise
        raise (not_found(key) if error.metadata.get("head_seq") == "0" else stale(key)) from error


async def delete(client: Client, names: Names, key: SessionKey) -> None:
    """Delete a session with its events, if it exists."""
    async with client.transaction() as team:
        team.agent(names.session(key)).delete(missing_ok=True)
        team.delete_prefix(names.pages(key))


def _after(version: Version, events: Sequence[Event], size_bytes: int) -> Version:
    """Return the version after these events, but for its seq."""
    newest = float(max(event.timestamp for event in events))
    return version._replace(
        write=secrets.token_hex(8),
        page_events=version.page_events + len(events),
        page_bytes=version.page_bytes + size_bytes,
        page_newest=max(newest, version.page_newest) if version.page_events else newest,
    )


def _without_temp(state: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in state.items() if not name.startswith(State.TEMP_PREFIX)}


def _event_json(event: Event) -> dict[str, Any]:
    actions = event.actions.model_copy(update={"state_delta": _without_temp(event.actions.state_delta)})
    return event.model_copy(update={"actions": actions}).model_dump(mode="json", exclude_none=True)


async def _state_changes(client: Client, names: Names, key: SessionKey, delta: Mapping[str, Any]) -> _Changes:
    session = names.session(key)
    changes: _Changes = {session: []}
    entries = await pack_all(client, redacted_for_run([*delta.items()]), total_bytes=_DELTA_BYTES, keep_order=True)
    for name, entry in zip(delta, entries, strict=True):
        agent = session
        if name.startswith(State.APP_PREFIX):
            agent = names.app(key.app_name)
        elif name.startswith(State.USER_PREFIX):
            agent = names.user(key.app_name, key.user_id)
        changes.setdefault(agent, []).append(ops.set(pointer("state", quote(name)), entry))
    return changes


async def _commit(client: Client, changes: _Changes, session: str, seq: int, cause: str) -> int:
    """Apply the changes if the session's log ends at `seq`. Return its new end."""
    made = {agent: mutations(operations, cause=cause) for agent, operations in changes.items()}
    async with client.transaction() as team:
        team.agent(session, expected_seq=seq)
        for agent, its_mutations in made.items():
            for mutation in its_mutations:
                team.agent(agent).add(mutation)
    return seq + len(made[session])
