"""The messages of conversations. Each conversation's agent has all of its own, so deleting it deletes them.

- `/saves` is a list with one packed value for each save: `[[entry id, parent id, message as JSON text], ...]`. As text,
  a message keeps the order of its keys, and so the model gets the same prompt after a load.
- `/ids` has a key for each entry, so that nodes can find the agent of an entry.
- A fork begins with a copy of the entries that it keeps, under the same ids.
- Pydantic AI writes bytes in a tool's result as Base64 text. The member `tallystick_bytes` of such a message lists
  their places, so that they are bytes again after a load. Pydantic AI ignores that member.
"""

from __future__ import annotations

import base64
import json
import math
import threading
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import aclosing, suppress
from typing import Any, Final, NamedTuple, cast

from pydantic_ai.conversation_store import ConversationEntry
from pydantic_ai.messages import ModelMessage, ModelMessagesTypeAdapter

from tallystick import ops
from tallystick._client import Client
from tallystick._model.json import pointer
from tallystick._model.log import Operation
from tallystick._model.names import quote
from tallystick.errors import NotFound
from tallystick.integrations._stores.values import pack, redacted_for_run, unpack_all

REMEMBERED: Final = 10_000
"""Entries whose agent a store remembers; the one used longest ago is dropped first."""

_MAX_LIMIT: Final = 2**31 - 1  # more saves than a state can hold
_BYTES: Final = "tallystick_bytes"
_NUMBERS: Final = "tallystick_numbers"
_UNTYPED: Final = ("content", "metadata")  # the fields of a tool's result that may hold any value


class Row(NamedTuple):
    """An entry as it is stored."""

    id: str
    parent_id: str | None
    message: str


def to_row(entry: ConversationEntry) -> Row:
    """Serialize an entry."""
    text = ModelMessagesTypeAdapter.dump_json([entry.message])[1:-1].decode()
    marks: dict[str, list[object]] = {}
    for index, part in enumerate(entry.message.parts):
        for field in _UNTYPED:
            for kind, mark in _marks(getattr(part, field, None), [index, field]):
                marks.setdefault(kind, []).append(mark)
    return Row(entry.id, entry.parent_id, f"{text[:-1]},{json.dumps(marks)[1:]}" if marks else text)


def _marks(value: object, place: list[int | str]) -> Iterator[tuple[str, object]]:
    """Yield the places of the values that JSON changes. Bytes become a text, and a NaN or an infinity becomes null."""
    if isinstance(value, bytes):
        yield _BYTES, place
    elif isinstance(value, float) and not math.isfinite(value):
        yield _NUMBERS, [place, str(value)]
    elif isinstance(value, list | tuple):
        for index, each in enumerate(value):
            yield from _marks(each, [*place, index])
    elif isinstance(value, dict):
        for key, each in value.items():
            if isinstance(key, str | int):
                yield from _marks(each, [*place, str(key)])


def _restore_marked(message: ModelMessage, text: str) -> None:
    marks = json.loads(text) if _BYTES in text or _NUMBERS in text else {}
    for (index, *keys, last), number in [*((each, "") for each in marks.get(_BYTES, ())), *marks.get(_NUMBERS, ())]:
        holder: Any = vars(message.parts[index])
        with suppress(LookupError, TypeError, ValueError):  # Pydantic AI has made an object of the dict around them
            for key in keys:
                holder = holder[key]
            holder[last] = float(number) if number else base64.urlsafe_b64decode(holder[last])


def to_entries(rows: Sequence[Row]) -> list[ConversationEntry]:
    """Deserialize entries."""
    messages = ModelMessagesTypeAdapter.validate_json("[" + ",".join(row.message for row in rows) + "]")
    for row, message in zip(rows, messages, strict=True):
        _restore_marked(message, row.message)
    return [
        ConversationEntry(id=row.id, parent_id=row.parent_id, message=message)
        for row, message in zip(rows, messages, strict=True)
    ]


async def additions(client: Client, rows: Sequence[Row]) -> list[Operation]:
    """Return the operations that add entries to a conversation's agent."""
    if not rows:
        return []
    packed = await pack(client, redacted_for_run([list(row) for row in rows]))
    return [ops.append("/saves", packed), ops.merge("/ids", {quote(row.id): 1 for row in rows})]


async def has_entry(client: Client, name: str, entry_id: str) -> bool:
    """Return whether the agent has an entry."""
    return await read_part(client, name, _id_path(entry_id)) is not None


async def read_part(client: Client, name: str, path: str, last: int | None = None) -> Any:
    """Return a part of an agent's state; None if the part or the agent is missing."""
    try:
        return (await client.agent(name).read(path=path, last=last)).state
    except NotFound:
        return None


class Histories:
    """Reads histories by the id of their last entry.

    Pydantic AI does not say to which conversation that id belongs, but has just read it from the conversation's record.
    So the agent is remembered from there. For any other id, the nodes search all conversations.
    """

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._lock = threading.Lock()
        self._agents: OrderedDict[str, str] = OrderedDict()

    def remember(self, name: str, entry_ids: Iterable[str | None]) -> None:
        """Note that an agent has these entries. If that stops being true, a read is only slower."""
        with self._lock:
            for entry_id in entry_ids:
                if entry_id is not None:
                    self._agents[entry_id] = name
                    self._agents.move_to_end(entry_id)
            while len(self._agents) > REMEMBERED:
                self._agents.popitem(last=False)

    async def read(self, client: Client, head_id: str, limit: int | None = None) -> list[Row] | None:
        """Return the entries up to `head_id`, or the last `limit` (at least 1) of them; None if no agent has it."""
        name = self._agents.get(head_id)
        if name is not None and (rows := await self._read_from(client, name, head_id, limit)):
            return rows
        async with aclosing(client.states(prefix=self._prefix, path=_id_path(head_id))) as found:
            async for agent in found:
                if rows := await self._read_from(client, agent.name, head_id, limit):
                    return rows
        return None

    async def _read_from(self, client: Client, name: str, head_id: str, limit: int | None) -> list[Row] | None:
        # Each save has an entry, so the newest saves are enough, unless the history is of an earlier branch.
        for last in (None,) if limit is None else (min(limit, _MAX_LIMIT), None):
            saves = await unpack_all(client, await read_part(client, name, "/saves", last) or ())
            rows = _chain([Row(*row) for save in cast("list[Any]", saves) for row in save], head_id, limit)
            if rows:
                self.remember(name, [rows[0].parent_id])  # a save may read further back from there
                return rows
        return None


def _chain(stored: Iterable[Row], head_id: str, limit: int | None) -> list[Row] | None:
    """Follow the parents from `head_id`, and return the entries oldest first; None if one is missing."""
    by_id = {row.id: row for row in stored}
    rows: list[Row] = []
    entry_id: str | None = head_id
    while entry_id is not None and len(rows) != limit:
        row = by_id.pop(entry_id, None)  # removed, so that a cycle ends too
        if row is None:
            return None
        rows.append(row)
        entry_id = row.parent_id
    return rows[::-1]


def _id_path(entry_id: str) -> str:
    return pointer("ids", quote(entry_id))
