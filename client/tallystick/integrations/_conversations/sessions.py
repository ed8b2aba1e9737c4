"""The sessions of the frameworks that store JSON. Each integration describes its stored form."""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Iterable
from contextlib import aclosing
from typing import Any, Final

from tallystick.integrations._conversations.messages import (
    Conversation,
    Message,
    Source,
    as_text,
    of_blocks,
    said,
    text_of,
)
from tallystick.integrations._stores import session_items
from tallystick.integrations._stores.values import unpack, unpack_all

_TRANSCRIPT: Final = re.compile(r".+/transcripts/[^/]+/(main|sub/[^/]+)")
_ADK_SESSION: Final = re.compile(r"(.*)sessions(/[^/]+/[^/]+/[^/]+)")
_TAG: Final = re.compile("[0-9a-f]{12}")
_PYDANTIC_ROLES: Final = {
    "system-prompt": "system",
    "user-prompt": "user",
    "text": "assistant",
    "thinking": "reasoning",
}


async def of_openai_agents(source: Source) -> Conversation | None:
    """Return the items of a session."""
    state = source.state
    if not {"items", "count"} <= state.keys() <= {"items", "count", "blocks", "run_state", "id"}:
        return None
    entries = state["items"]["blocks" in state :]
    if not state["items"] or not all(len(each) == 1 and _TAG.fullmatch(*each) for each in entries):
        return None
    items = await session_items.newest(source.client, entries, state.get("blocks", ()), source.limit + 1)
    messages = [message for item in items for message in openai_messages(item)]
    return Conversation("OpenAI Agents SDK", messages, has_earlier=len(items) > source.limit)


def openai_messages(item: Any) -> Iterable[Message]:
    """Yield the messages for an item of OpenAI's Responses API."""
    kind = str(item.get("type", "item"))
    if "role" in item:
        yield from of_blocks(item["role"], item.get("content"))
    elif kind == "reasoning":
        yield from of_blocks(kind, item)
    elif kind.endswith("_call_output"):
        yield said("tool result", text_of(item.get("output")))
    elif kind.endswith("_call"):
        yield said(
            "tool call", item.get("arguments", item.get("input", item.get("action", ""))), item.get("name", kind)
        )
    else:
        yield said(kind, "[encrypted]" if item.get("__enc__") else item)


async def of_pydantic_ai(source: Source) -> Conversation | None:
    """Return the messages of the branch that a conversation is on."""
    state = source.state
    if "listed_as" not in state.get("head", ()):
        return None
    record: Any = await unpack(source.client, state["head"]["record"])
    saves: list[Any] = await unpack_all(source.client, state.get("saves", ()))
    rows = {entry_id: (parent_id, text) for save in saves for entry_id, parent_id, text in save}
    texts, entry_id = [], json.loads(record)["head_id"]
    while entry_id is not None:
        entry_id, text = rows.pop(entry_id)
        texts.append(text)
    parts = [part for text in reversed(texts) for part in json.loads(text)["parts"]]
    return Conversation("Pydantic AI", [pydantic_message(part) for part in parts])


def pydantic_message(part: dict[str, Any]) -> Message:
    """Return the message for a part of Pydantic AI."""
    kind = part["part_kind"]
    if kind.endswith("tool-call"):
        return said("tool call", part.get("args"), part.get("tool_name"))
    role = "tool result" if kind.endswith("tool-return") else _PYDANTIC_ROLES.get(kind, kind)
    return said(role, "[file]" if kind == "file" else text_of(part.get("content")), part.get("tool_name"))


async def of_google_adk(source: Source) -> Conversation | None:
    """Return the events of a session that have content, and the session's own state as values."""
    client, state = source.client, source.state
    names = _ADK_SESSION.fullmatch(source.agent.name)
    if names is None or not {"ids", "life", "pages"} <= state.keys():
        return None
    messages: list[Message] = []
    number = len(state["pages"])
    while number and len(messages) <= source.limit:
        number -= 1
        page: Any = await client.agent(f"{names[1]}events{names[2]}/{state['life']}/{number}").read(path="/events")
        stored = [event for _, event in page.state[: state["pages"][str(number)]["events"]]]
        messages[:0] = [message for event in await unpack_all(client, stored) for message in _adk_messages(event)]
    pairs: list[Any] = await unpack_all(client, state.get("state", {}).values())
    return Conversation("Google ADK", messages, values={as_text(key): as_text(value) for key, value in pairs})


def _adk_messages(event: Any) -> Iterable[Message]:
    author = event.get("author")
    role, name = ("user", "") if author == "user" else ("assistant", author)
    for stored in (event.get("content") or {}).get("parts") or ():
        part = {key: value for key, value in stored.items() if value is not None}
        if call := part.get("function_call"):
            yield said("tool call", call.get("args", {}), call.get("name"))
        elif result := part.get("function_response"):
            yield said("tool result", result.get("response"), result.get("name"))
        else:
            yield said("reasoning" if part.get("thought") else role, part.get("text", f"[{', '.join(part)}]"), name)


async def of_claude_agent_sdk(source: Source) -> Conversation | None:
    """Return the messages of a transcript, in the order in which they were written."""
    if not source.seq or not _TRANSCRIPT.fullmatch(source.agent.name) or not source.state.keys() <= {"uuids", "id"}:
        return None
    messages: deque[Message] = deque(maxlen=source.limit + 1)
    first_seq = 0
    async with aclosing(source.agent.log(limit=source.seq)) as log:
        async for mutation in log:
            first_seq = first_seq or mutation.seq
            if mutation.kind == "entry" and mutation.seq <= source.seq:
                entry: Any = await unpack(source.client, mutation.payload)
                if isinstance(message := entry.get("message"), dict):
                    messages.extend(of_blocks(message.get("role", entry.get("type")), message.get("content")))
    note = "" if first_seq == 1 else "Earlier messages are missing, because retention has removed them."
    return Conversation("Claude Agent SDK", list(messages), note=note)


async def of_strands(source: Source) -> Conversation | None:
    """Return the messages of a session's snapshot."""
    if source.state.keys() != {"key", "data"} or not re.search(r"snapshot_[^/]*\.json$", source.state["key"]):
        return None
    data: Any = await unpack(source.client, source.state["data"])
    stored = json.loads(data)["data"]["messages"]
    return Conversation(
        "Strands Agents", [_strands_message(each["role"], block) for each in stored for block in each["content"]]
    )


def _strands_message(role: str, block: dict[str, Any]) -> Message:
    if call := block.get("toolUse"):
        return said("tool call", call.get("input"), call.get("name"))
    if result := block.get("toolResult"):
        return said("tool result", "\n".join(text_of(each.get("json", [each])) for each in result["content"]))
    if reasoning := block.get("reasoningContent"):
        return said("reasoning", reasoning.get("reasoningText", {}).get("text", "[hidden]"))
    return said(role, text_of([block]))
