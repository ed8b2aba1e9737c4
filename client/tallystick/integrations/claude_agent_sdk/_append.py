"""Append entries to a transcript, each `uuid` once, in one transaction with the session's summary.

The nodes find repeated uuids: a write marks each of its uuids in the transcript's state, by operations that are refused
where a mark is. Only after such a refusal are the marks read. So nothing is kept in the process.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
from collections.abc import Container, Iterator, Sequence
from copy import deepcopy
from typing import Any, Final, cast

from claude_agent_sdk import SessionKey, SessionStoreEntry, SessionSummaryEntry, fold_session_summary

from tallystick import ops
from tallystick._client import Client
from tallystick._model.log import Operation
from tallystick._rpc.retry import wait_s
from tallystick.errors import Conflict, Invalid, NotFound, Reason
from tallystick.integrations._values import pack, pack_all, unpack
from tallystick.integrations.claude_agent_sdk._names import Names

ENTRY: Final = "entry"
"""The kind of the events that hold entries."""
ID: Final = "/id"
"""The place of the session's id, or of a subagent's subpath: names hold only a hash of long ones."""
SUMMARY: Final = "/summary"

WRITE_ENTRIES: Final = 900
"""Entries of one transaction, which has at most 1,000 mutations."""
ATTEMPTS: Final = 50
"""Of one write, while other processes append to the same session."""

_UUIDS: Final = "/uuids"
_CREATION: Final = "/creation"
_DIGEST_BYTES: Final = 12
_INLINE_BYTES: Final = 256 * 1024
_TOTAL_BYTES: Final = 1280 * 1024  # above the SDK's batches of 1 MiB, and below the 2 MiB of a command


async def append(client: Client, names: Names, key: SessionKey, entries: Sequence[SessionStoreEntry]) -> None:
    """Append the entries that the transcript does not have yet.

    Raises:
        Conflict: other processes wrote to the session during every attempt.
    """
    for start in range(0, len(entries), WRITE_ENTRIES):
        await _append_part(client, names, key, entries[start : start + WRITE_ENTRIES])


async def _append_part(client: Client, names: Names, key: SessionKey, entries: Sequence[SessionStoreEntry]) -> None:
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
            await asyncio.sleep(wait_s(attempt, client.outside.rng))
        except Invalid as error:
            path = error.metadata.get("path", "")
            if path.startswith(_UUIDS):
                stored = await _read_digests(client, names.transcript(key))
            elif not path.startswith(_CREATION):
                raise
        else:
            return
    raise Conflict(f"other clients wrote to {names.transcript(key)} during each of {ATTEMPTS} attempts; append again")


async def _write(client: Client, names: Names, key: SessionKey, entries: list[SessionStoreEntry]) -> None:
    packed = await pack_all(client, entries, inline_bytes=_INLINE_BYTES, total_bytes=_TOTAL_BYTES)
    changes = list(_marks(entries))
    async with client.transaction() as team:
        if (subpath := key.get("subpath")) is not None:
            changes.append(ops.set(ID, await pack(client, subpath)))
        else:
            seq, summary = await _next_summary(client, names, key, entries)
            team.agent(names.session(key), expected_seq=seq).append(*summary)
        transcript = team.agent(names.transcript(key))
        if changes:
            transcript.append(*changes)
        for entry in packed:
            transcript.record(ENTRY, entry)


async def _next_summary(
    client: Client, names: Names, key: SessionKey, entries: list[SessionStoreEntry]
) -> tuple[int, list[Operation]]:
    """Return the end of the summary's log, and the operations for these entries. Their time is the `mtime`."""
    try:
        snapshot = await client.agent(names.session(key)).read()
    except NotFound:
        return 0, [
            ops.set(f"{_CREATION}/{client.outside.new_key()}", value=True),
            ops.set(ID, await pack(client, key["session_id"])),
            ops.set(SUMMARY, await pack(client, _without_time(fold_session_summary(None, key, entries)))),
        ]
    state = cast("dict[str, Any]", snapshot.state)
    # A session that was deleted and created again may have the same seq, but not this key: the deletion is refused.
    creation = f"{_CREATION}/{next(iter(state['creation']))}"
    changes = [ops.delete(creation), ops.set(creation, value=True)]
    before = cast("SessionSummaryEntry", await unpack(client, state["summary"]))
    unchanged = deepcopy(_without_time(before))
    after = _without_time(fold_session_summary({**before, "mtime": snapshot.time_unix_ms}, key, entries))
    if after != unchanged:
        changes.append(ops.set(SUMMARY, await pack(client, after)))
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
