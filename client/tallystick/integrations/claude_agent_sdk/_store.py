"""The session store. It keeps a session in these agents:

PROJECT/sessions/SESSION                    id and summary; small, so that a listing reads no transcript
PROJECT/transcripts/SESSION/main            the entries as events; the state has the digests of their uuids
PROJECT/transcripts/SESSION/sub/SUBPATH     the same for a subagent, and its subpath
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
from collections.abc import Container, Iterator, Sequence
from contextlib import aclosing, suppress
from copy import deepcopy
from dataclasses import dataclass
from typing import Any, Final, cast

import anyio.to_thread
from claude_agent_sdk import (
    SessionKey,
    SessionListSubkeysKey,
    SessionStore,
    SessionStoreEntry,
    SessionStoreListEntry,
    SessionSummaryEntry,
    fold_session_summary,
)

from tallystick import ops
from tallystick._client import Client
from tallystick._common.keyed_locks import KeyedLocks
from tallystick._connection.retry import wait_s
from tallystick._model.json import JSON
from tallystick._model.log import Operation
from tallystick._model.names import NAME_CHARS, quote
from tallystick.errors import Compacted, Conflict, Invalid, NotFound, QuotaExceeded, Reason
from tallystick.integrations._stores.connection import Connected, Connection, Store, Work
from tallystick.integrations._stores.values import pack, pack_all, redacted_for_run, unpack, unpack_all

_ENTRY: Final = "entry"
"""The kind of the events that hold entries."""
_ID: Final = "/id"
"""The place of the session's id, or of a subagent's subpath: names hold only a hash of long ones."""
_SUMMARY: Final = "/summary"

_WRITE_ENTRIES: Final = 900
"""Entries of one transaction, which has at most 1,000 mutations."""
ATTEMPTS: Final = 50
"""Of one write, while other processes append to the same session."""

_UUIDS: Final = "/uuids"
_CREATION: Final = "/creation"
_DIGEST_BYTES: Final = 12
_INLINE_BYTES: Final = 256 * 1024
_TOTAL_BYTES: Final = 1280 * 1024  # above the SDK's batches of 1 MiB, and below the 2 MiB of a command

_PROJECT_CHARS: Final = 64
_SESSION_CHARS: Final = 40
_SUBPATH_CHARS: Final = 46
_PREFIX_CHARS: Final = NAME_CHARS - _PROJECT_CHARS - _SESSION_CHARS - _SUBPATH_CHARS - len("/transcripts//sub/")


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
        self._names = _Names(prefix)
        self._connection = Connection(store, namespace=namespace, prefix=prefix)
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
        await self._in_order(key, lambda client: append_entries(client, self._names, key, given))

    async def load(self, key: SessionKey) -> list[SessionStoreEntry] | None:
        """Return the entries of a transcript, oldest first; None if it has none.

        Raises:
            Compacted: a compaction has removed some of them.
        """
        name = self._names.transcript(key)
        return await self._call(lambda client: _load(client, name))

    async def list_sessions(self, project_key: str) -> list[SessionStoreListEntry]:
        """Return the sessions of a project. `mtime` is the cluster's time of the last append, in ms since 1970."""
        found = await self._parts(self._names.sessions(project_key), _ID)
        return [{"session_id": session_id, "mtime": mtime} for session_id, mtime in found]

    async def list_session_summaries(self, project_key: str) -> list[SessionSummaryEntry]:
        """Return the summaries of a project's sessions, without reading a transcript."""
        found = await self._parts(self._names.sessions(project_key), _SUMMARY)
        return [cast("SessionSummaryEntry", {**summary, "mtime": mtime}) for summary, mtime in found]

    async def list_subkeys(self, key: SessionListSubkeysKey) -> list[str]:
        """Return the subpaths of a session's subagents."""
        return [subpath for subpath, _ in await self._parts(self._names.subagents(key), _ID)]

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

    async def _call[T](self, work: Work[T]) -> T:
        if _is_asyncio_task():
            return await self._connection.call(work)
        return await anyio.to_thread.run_sync(self._connection.run, work)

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
                if mutation.kind == _ENTRY:
                    stored.append(mutation.payload)
    except NotFound:
        return None
    if not stored:  # the agent exists, and each write has an entry
        raise _compacted(name, next_seq)
    return cast("list[SessionStoreEntry]", await unpack_all(client, stored))


async def _delete(client: Client, names: _Names, key: SessionKey) -> None:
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
        f"the first entries of {name} were removed by a compaction",
        metadata={"oldest_seq": str(oldest_seq)},
    )


def _is_asyncio_task() -> bool:
    try:
        return asyncio.current_task() is not None
    except RuntimeError:  # Trio
        return False


async def append_entries(client: Client, names: _Names, key: SessionKey, entries: Sequence[SessionStoreEntry]) -> None:
    """Append the entries that the transcript does not have yet.

    The nodes find repeated uuids: a write marks each of its uuids in the transcript's state, by operations that are
    refused where a mark is. Only after such a refusal are the marks read. So nothing is kept in the process.

    Raises:
        Conflict: other processes wrote to the session during every attempt.
    """
    for start in range(0, len(entries), _WRITE_ENTRIES):
        await _append_part(client, names, key, entries[start : start + _WRITE_ENTRIES])


async def _append_part(client: Client, names: _Names, key: SessionKey, entries: Sequence[SessionStoreEntry]) -> None:
    stored: Container[str] = ()
    for attempt in range(ATTEMPTS):
        new = list(_without_repeats(entries, stored))
        if not new:
            return
        try:
            await _write(client, names, key, new)
        except Conflict as error:
            if error.reason is not Reason.SEQ_CONFLICT:
                raise
            await asyncio.sleep(wait_s(attempt, client.runtime.rng))
        except Invalid as error:
            path = error.metadata.get("path", "")
            if path.startswith(_UUIDS):
                stored = await _read_digests(client, names.transcript(key))
            elif not path.startswith(_CREATION):
                raise
        else:
            return
    raise Conflict(f"other clients wrote to {names.transcript(key)} during each of {ATTEMPTS} attempts; append again")


async def _write(client: Client, names: _Names, key: SessionKey, entries: list[SessionStoreEntry]) -> None:
    entries = redacted_for_run(entries)
    packed = await pack_all(client, entries, inline_bytes=_INLINE_BYTES, total_bytes=_TOTAL_BYTES)
    changes = list(_marks(entries))
    async with client.transaction() as team:
        if (subpath := key.get("subpath")) is not None:
            changes.append(ops.set(_ID, await pack(client, subpath)))
        else:
            seq, summary = await _next_summary(client, names, key, entries)
            team.agent(names.session(key), expected_seq=seq).append(*summary)
        transcript = team.agent(names.transcript(key))
        if changes:
            transcript.append(*changes)
        for entry in packed:
            transcript.record(_ENTRY, entry)


async def _next_summary(
    client: Client, names: _Names, key: SessionKey, entries: list[SessionStoreEntry]
) -> tuple[int, list[Operation]]:
    """Return the end of the summary's log, and the operations for these entries. Their time is the `mtime`."""
    try:
        snapshot = await client.agent(names.session(key)).read()
    except NotFound:
        return 0, [
            ops.set(f"{_CREATION}/{client.runtime.new_key()}", value=True),
            ops.set(_ID, await pack(client, key["session_id"])),
            ops.set(_SUMMARY, await pack(client, _without_time(fold_session_summary(None, key, entries)))),
        ]
    state = cast("dict[str, Any]", snapshot.state)
    # A session that was deleted and created again may have the same seq, but not this key: the deletion is refused.
    creation = f"{_CREATION}/{next(iter(state['creation']))}"
    changes = [ops.delete(creation), ops.set(creation, value=True)]
    before = cast("SessionSummaryEntry", await unpack(client, state["summary"]))
    unchanged = deepcopy(_without_time(before))
    after = _without_time(fold_session_summary({**before, "mtime": snapshot.time_unix_ms}, key, entries))
    if after != unchanged:
        changes.append(ops.set(_SUMMARY, await pack(client, after)))
    return snapshot.seq, changes


def _without_time(summary: SessionSummaryEntry) -> dict[str, Any]:
    return {name: value for name, value in summary.items() if name != "mtime"}


def _marks(entries: Sequence[SessionStoreEntry]) -> Iterator[Operation]:
    for digest in filter(None, map(_digest, entries)):
        yield ops.increment(f"{_UUIDS}/{digest}")  # refused if the mark is there, since `true` is no number
        yield ops.set(f"{_UUIDS}/{digest}", value=True)


async def _read_digests(client: Client, transcript: str) -> Container[str]:
    try:
        return cast("dict[str, bool]", (await client.agent(transcript).read(path=_UUIDS)).state)
    except NotFound:  # deleted meanwhile
        return ()


def _without_repeats(entries: Sequence[SessionStoreEntry], stored: Container[str]) -> Iterator[SessionStoreEntry]:
    seen: set[str] = set()
    for entry in entries:
        digest = _digest(entry)
        if not digest or not (digest in stored or digest in seen):
            seen.add(digest)
            yield entry


def _digest(entry: SessionStoreEntry) -> str:
    """Return a short key for the entry's uuid, which may be any text; "" if it has none."""
    uuid = entry.get("uuid")
    if not uuid or not isinstance(uuid, str):
        return ""
    digest = hashlib.sha256(uuid.encode(errors="surrogatepass")).digest()
    return base64.urlsafe_b64encode(digest[:_DIGEST_BYTES]).decode()


@dataclass(frozen=True, slots=True)
class _Names:
    """The names below one prefix.

    Raises:
        Invalid: the prefix is too long.
    """

    prefix: str

    def __post_init__(self) -> None:
        if len(self.prefix) > _PREFIX_CHARS:
            raise Invalid(
                f"the prefix has {len(self.prefix)} characters; the limit is {_PREFIX_CHARS}",
                reason=Reason.INVALID_NAME,
                metadata={"field": "prefix"},
            )

    def sessions(self, project_key: str) -> str:
        """Return the prefix of a project's summaries."""
        return f"{self._project(project_key)}/sessions/"

    def session(self, key: SessionKey) -> str:
        """Return the name of a session's summary."""
        return self.sessions(key["project_key"]) + _session(key)

    def transcripts(self, key: SessionListSubkeysKey) -> str:
        """Return the prefix of all transcripts of a session."""
        return f"{self._project(key['project_key'])}/transcripts/{_session(key)}/"

    def subagents(self, key: SessionListSubkeysKey) -> str:
        """Return the prefix of the transcripts of a session's subagents."""
        return self.transcripts(key) + "sub/"

    def transcript(self, key: SessionKey) -> str:
        """Return the name of a transcript.

        Raises:
            Invalid: the subpath is empty.
        """
        subpath = key.get("subpath")
        if subpath is None:
            return self.transcripts(key) + "main"
        if not subpath:
            raise Invalid("the subpath is empty: leave it out for the main transcript", metadata={"field": "subpath"})
        return self.subagents(key) + quote(subpath, max_chars=_SUBPATH_CHARS)

    def _project(self, project_key: str) -> str:
        return self.prefix + quote(project_key, max_chars=_PROJECT_CHARS)


def _session(key: SessionListSubkeysKey) -> str:
    return quote(key["session_id"], max_chars=_SESSION_CHARS)
