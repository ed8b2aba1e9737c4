"""Create, append to and delete sessions. Each is one transaction."""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from typing import Any, Final

from google.adk.errors import StaleSessionError
from google.adk.errors.already_exists_error import AlreadyExistsError
from google.adk.errors.session_not_found_error import SessionNotFoundError
from google.adk.events import Event, EventActions
from google.adk.sessions import State

from tallystick import ops
from tallystick._client import Client
from tallystick._model.json import pointer
from tallystick._model.log import Operation
from tallystick._model.names import quote
from tallystick.errors import Conflict, Reason, Refused
from tallystick.history.diff_operations import cost_bytes, mutations
from tallystick.integrations._values import pack, pack_all
from tallystick.integrations.google_adk._layout import PAGE_BYTES, Head, Names, SessionKey, Version

_DELTA_BYTES: Final = 512 * 1024  # with the events' 768 KiB and all paths, a write stays below 2 MiB

Changes = dict[str, list[Operation]]
"""Operations by the name of their agent."""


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
    packed = await pack_all(client, map(_event_json, events), keep_order=True)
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


async def _state_changes(client: Client, names: Names, key: SessionKey, delta: Mapping[str, Any]) -> Changes:
    session = names.session(key)
    changes: Changes = {session: []}
    entries = await pack_all(client, delta.items(), total_bytes=_DELTA_BYTES, keep_order=True)
    for name, entry in zip(delta, entries, strict=True):
        agent = session
        if name.startswith(State.APP_PREFIX):
            agent = names.app(key.app_name)
        elif name.startswith(State.USER_PREFIX):
            agent = names.user(key.app_name, key.user_id)
        changes.setdefault(agent, []).append(ops.set(pointer("state", quote(name)), entry))
    return changes


async def _commit(client: Client, changes: Changes, session: str, seq: int, cause: str) -> int:
    """Apply the changes if the session's log ends at `seq`. Return its new end."""
    made = {agent: mutations(operations, cause=cause) for agent, operations in changes.items()}
    async with client.transaction() as team:
        team.agent(session, expected_seq=seq)
        for agent, its_mutations in made.items():
            for mutation in its_mutations:
                team.agent(agent).add(mutation)
    return seq + len(made[session])
