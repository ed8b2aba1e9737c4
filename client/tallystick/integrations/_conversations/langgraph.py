"""A thread of LangGraph. The modules `state`, `writes` and `history` of its integration describe the stored form."""

from __future__ import annotations

import json
import zlib
from collections import defaultdict
from collections.abc import Iterable
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final, cast

from tallystick._common.printable import size
from tallystick._model.json import JSON
from tallystick._model.log import DecidedMutation, OperationKind
from tallystick._model.names import quote
from tallystick.errors import Compacted
from tallystick.integrations._conversations.messages import (
    Conversation,
    Message,
    Source,
    as_text,
    of_blocks,
    said,
    text_of,
)
from tallystick.integrations._conversations.msgpack import unpack_plain
from tallystick.integrations._stores.langgraph_format import ZLIB_DICTIONARY, used_by

if TYPE_CHECKING:
    from tallystick._client import Client
    from tallystick.agents.agent import Agent


_CHANNEL: Final = "messages"
_ROLES: Final = {"human": "user", "ai": "assistant", "AIMessageChunk": "assistant", "tool": "tool result"}
_PAGE: Final = 500
_RECORD_BYTES: Final = 16 * 1024 * 1024  # of a checkpoint without its values, after decompression
_REMOVED: Final = "Earlier messages are missing, because the checkpoints that held them were removed."


async def read(source: Source) -> Conversation | None:
    """Return the channel `messages` of the newest checkpoint, with the other channels as values."""
    client, state = source.client, source.state
    if not is_thread(state):
        return None
    checkpoint = _load((await _blobs(client, state["checkpoint"]["record"]))[0])
    if not isinstance(checkpoint, dict):
        return Conversation("LangGraph", [], note="The thread is encrypted, or has a serializer of its own.")
    channels = dict(state["checkpoint"]["channels"])
    values = {
        as_text(name): _shown(state["values"][quote(name)], is_list=is_list)
        for name, is_list in channels.items()
        if name != _CHANNEL and not name.startswith("branch:to:")
    }
    stored, is_complete = await _value(client, state), True
    if _CHANNEL not in channels and _CHANNEL in checkpoint["channel_versions"]:
        stored, is_complete = await _replayed(source)
    messages = [message for each in stored for message in chat_messages(each)]
    return Conversation("LangGraph", messages, note="" if is_complete else _REMOVED, values=values)


def is_thread(state: dict[str, Any]) -> bool:
    """Return whether a state has the form of a thread."""
    return {"token", "checkpoint", "thread"} <= state.keys()


async def decoded(client: Client, state: dict[str, Any]) -> JSON:
    """Return the state with plain data for its blobs. Only the payloads of the messages are fetched."""
    values = dict(state.get("values", {}))
    if _CHANNEL in values:
        values[_CHANNEL] = await _blobs(client, values[_CHANNEL])
    return _decoded({**state, "values": values})


def _decoded(value: Any) -> JSON:
    if isinstance(value, dict):
        return {key: _decoded(each) for key, each in value.items()}
    if isinstance(value, list):
        return list(map(_decoded, value))
    if isinstance(value, bytes) and not isinstance(loaded := _load(value), bytes):  # An encrypted blob stays.
        value = json.loads(as_text([loaded]))[0]
    return cast("JSON", value)


def _load(blob: bytes) -> Any:
    kind, _, data = blob.partition(b"\0")
    if not kind:
        kind, _, data = zlib.decompressobj(-12, ZLIB_DICTIONARY).decompress(data, _RECORD_BYTES).partition(b"\0")
    if kind == b"msgpack":
        return unpack_plain(data)
    return None if kind == b"null" else data


async def _blobs(client: Client, items: Iterable[Any]) -> list[bytes]:
    blobs: list[bytes] = []
    for item in items:
        blobs += [item] if isinstance(item, bytes) else unpack_plain(await client.payloads.get(item))
    return blobs


def _shown(items: list[Any], *, is_list: bool) -> str:
    """Payloads of other channels than the messages are not fetched."""
    loaded = [
        _load(each) if isinstance(each, bytes) else f"[{size(each['size_bytes'])} in a payload]" for each in items
    ]
    return as_text(loaded if is_list else loaded[0])


async def _value(client: Client, state: dict[str, Any]) -> list[Any]:
    is_list = dict(state["checkpoint"]["channels"]).get(_CHANNEL)
    if is_list is None:
        return []
    loaded = [_load(blob) for blob in await _blobs(client, state["values"][_CHANNEL])]
    return loaded if is_list else _listed(loaded[0])


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [] if value is None else [value]


def chat_messages(stored: Any) -> Iterable[Message]:
    """Yield the messages for one of LangChain, or of a chat API."""
    match stored:
        case {"content": content}:
            kind = str(stored.get("role") or stored.get("type") or "message")
            role, calls = _ROLES.get(kind, kind), stored.get("tool_calls") or ()
            if role == "tool result":
                yield said(role, text_of(content), stored.get("name"))
                return
            # Some models have their calls both among the blocks and in `tool_calls`.
            yield from (
                each for each in of_blocks(role, content, stored.get("name")) if not calls or each.role != "tool call"
            )
            for call in (each.get("function", each) for each in calls):
                yield said("tool call", call.get("args", call.get("arguments")), call.get("name"))
        case [str(role), content]:
            yield from of_blocks(_ROLES.get(role, role), content)
        case _:
            yield said("user" if isinstance(stored, str) else "message", stored)


async def _replayed(source: Source) -> tuple[list[Any], bool]:
    """Rebuild a delta channel from its last snapshot and the writes since. Also return whether all were found."""
    log, child = _Log(source), source.state["checkpoint"]
    steps: list[tuple[dict[str, Any], dict[str, Any]]] = []
    seen, messages, is_complete = {child["id"]}, [], True
    while child["parent"] and child["parent"] not in seen and _CHANNEL not in child.get("unwritten", ()):
        found = await log.find(child["parent"])
        if found is None:
            is_complete = False
            break
        agent, seq, parent = found
        steps.append((parent, child))
        seen.add(parent["id"])
        child = parent
        if _CHANNEL in dict(parent["channels"]) or _CHANNEL in parent.get("unwritten", ()):
            messages = await _value(source.client, await log.begin_at(agent, seq))
            break
    else:
        await log.find("")  # writes may have come before the first checkpoint
    writes = [
        write
        for parent, after in reversed(steps)
        for write in await _writes(source.client, used_by(after, log.groups[quote(parent["id"])][::-1]))
    ]
    return _reduced([messages, *writes]), is_complete


class _Log:
    """Reads the checkpoints and the groups of writes of a thread, from the newest backward."""

    def __init__(self, source: Source) -> None:
        self.groups: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
        self._checkpoints: dict[str, tuple[Agent, int, dict[str, Any]]] = {}
        cut = source.state.get("cut", {})
        self._older = source.client.agent(source.agent.name + cut["older"]) if cut.get("older") else None
        self._agent: Agent | None = source.agent
        self._first_seq, self._unread_seq = cut.get("seq", 0), source.seq

    async def find(self, checkpoint_id: str) -> tuple[Agent, int, dict[str, Any]] | None:
        while checkpoint_id not in self._checkpoints and (agent := self._agent) is not None:
            if self._unread_seq > self._first_seq:
                await self._read_page(agent)
                continue
            if self._first_seq:
                await self.begin_at(agent, self._first_seq)
            self._agent, self._older, self._first_seq = self._older, None, 0
            self._unread_seq = 0 if self._agent is None else (await self._agent.read(paths=())).seq
        return self._checkpoints.get(checkpoint_id)

    async def begin_at(self, agent: Agent, seq: int) -> dict[str, Any]:
        """Add the checkpoint and the writes that a state has, and return it."""
        state: Any = (await agent.read(seq=seq)).state
        if "checkpoint" in state:
            self._checkpoints.setdefault(state["checkpoint"]["id"], (agent, seq, state["checkpoint"]))
        for key, stored in state.get("writes", {}).items():
            self.groups[key] += reversed(stored.get("calls", ()))
        return dict(state)

    async def _read_page(self, agent: Agent) -> None:
        after_seq = max(self._first_seq, self._unread_seq - _PAGE)
        try:
            async with aclosing(agent.log(after_seq=after_seq, limit=self._unread_seq - after_seq)) as log:
                page = [each async for each in log]
        except Compacted as error:
            self._first_seq = max(int(error.metadata["oldest_seq"]), after_seq + 1)
            return
        if not page or page[0].seq > after_seq + 1:  # after 0, a log begins where retention left it
            self._first_seq = page[0].seq - 1 if page else self._unread_seq
            return
        for mutation in reversed(page):
            self._add(agent, mutation)
        self._unread_seq = after_seq

    def _add(self, agent: Agent, mutation: DecidedMutation) -> None:
        for operation in reversed(mutation.operations):
            if operation.path == "/checkpoint":
                stored: Any = operation.value
                self._checkpoints.setdefault(stored["id"], (agent, mutation.seq, stored))
            elif operation.kind is OperationKind.APPEND and operation.path.startswith("/writes/"):
                group: Any = operation.value
                self.groups[operation.path.split("/")[2]].append(group)


async def _writes(client: Client, groups: list[dict[str, Any]]) -> list[Any]:
    """Return the values that were written to the channel, in the order in which LangGraph applies them."""
    slots: dict[tuple[str, int], tuple[str, str, bytes]] = {}
    for group in groups:
        blobs = await _blobs(client, group["items"]) if _CHANNEL in group["channels"] else [b""] * len(group["indexes"])
        for index, channel, blob in zip(group["indexes"], group["channels"], blobs, strict=True):
            slots.setdefault((group["task"], index), (group["path"], channel, blob))
    ordered = sorted(slots.items(), key=lambda slot: (slot[1][0], slot[0]))
    return [_load(blob) for _, (_, channel, blob) in ordered if channel == _CHANNEL]


def _reduced(writes: list[Any]) -> list[Any]:
    """Apply writes as LangGraph's reducers for messages do: an id replaces or removes the message that has it."""
    by_id: dict[object, Any] = {}
    for write in writes:
        is_overwrite = isinstance(write, dict) and write.keys() == {"__overwrite__"}
        if is_overwrite:
            by_id.clear()
        for message in _listed(write["__overwrite__"] if is_overwrite else write):
            fields = message if isinstance(message, dict) else {}
            if fields.get("type") != "remove":
                by_id[fields.get("id") or object()] = message
            elif fields["id"] == "__remove_all__":
                by_id.clear()
            else:
                by_id.pop(fields["id"], None)
    return list(by_id.values())
