"""A conversation, and the parts of messages that the frameworks have in common."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from tallystick._common.printable import size

if TYPE_CHECKING:
    from tallystick._client import Client
    from tallystick.agents.agent import Agent


class Source(NamedTuple):
    """An agent with its state at a seq, and the number of messages that are wanted."""

    client: Client
    agent: Agent
    state: dict[str, Any]
    seq: int
    limit: int


@dataclass(frozen=True, slots=True)
class Message:
    """Something that was said or done.

    Attributes:
        role: "user", "assistant", "system", "tool call", "tool result", "reasoning", or the framework's own word.
        text: for a tool call, its arguments. An image or a file is named in brackets.
        name: the tool, or the agent that speaks; "" if it is not stored.
    """

    role: str
    text: str
    name: str = ""

    @property
    def heading(self) -> str:
        """The role with the name."""
        return f"{self.role} ({self.name})" if self.name else self.role

    def to_json(self) -> dict[str, str]:
        """Return the fields."""
        return {"role": self.role, "name": self.name, "text": self.text}


@dataclass(frozen=True, slots=True)
class Conversation:
    """Messages, oldest first.

    Attributes:
        has_earlier: there may be earlier messages that were not asked for.
        note: a sentence about messages that cannot be shown, or "".
        values: the other values of the thread or session, as text, by their names.
    """

    framework: str
    messages: list[Message]
    has_earlier: bool = False
    note: str = ""
    values: dict[str, str] = field(default_factory=dict)


def said(role: object, content: object, name: object = None) -> Message:
    """Return a message for stored values of any type."""
    return Message(as_text(role), as_text(content), as_text(name or ""))


def as_text(value: object) -> str:
    """Return a text as it is, and any other value as JSON. The result has no lone surrogates."""
    text = value if isinstance(value, str) else json.dumps(_with_text_keys(value), ensure_ascii=False, default=_other)
    return text.encode(errors="replace").decode()


def _with_text_keys(value: object) -> object:
    if isinstance(value, dict):
        return {str(key): _with_text_keys(each) for key, each in value.items()}
    return list(map(_with_text_keys, value)) if isinstance(value, list | tuple) else value


def _other(value: object) -> str:
    return f"[{size(len(value))} of bytes]" if isinstance(value, bytes) else str(value)


def text_of(content: Any) -> str:
    """Return the text of a message's content: a string, or a list of blocks as the APIs of models have them."""
    if not isinstance(content, list):
        return "" if content is None else as_text(content)
    if not all(isinstance(each, str) or _kind(each) for each in content):
        return as_text(content)
    return "\n".join(as_text(each) if isinstance(each, str) else _block_text(each) for each in content)


def _kind(block: object) -> object:
    """Return the type of a block; None for a value that is none, such as a row in the result of a tool."""
    if not isinstance(block, dict):
        return None
    kind = str(block.get("type") or block.get("kind") or next(iter(block), ""))
    words = ("text", "image", "audio", "video", "file", "document", "binary", "refusal")
    return kind if any(word in kind for word in words) else None


def _block_text(block: dict[str, Any]) -> str:
    text = block.get("text", block.get("refusal"))
    return as_text(text) if isinstance(text, str) else as_text(f"[{_kind(block)}]")


def of_blocks(role: object, content: Any, name: object = None) -> Iterable[Message]:
    """Yield the messages for content whose blocks may also be reasoning, tool calls and their results."""
    for block in content if isinstance(content, list) else [content]:
        kind = block.get("type") if isinstance(block, dict) else None
        if kind in ("tool_use", "server_tool_use"):
            yield said("tool call", block.get("input"), block.get("name"))
        elif kind == "tool_result":
            yield said("tool result", text_of(block.get("content")))
        elif kind in ("thinking", "reasoning", "redacted_thinking"):
            yield said("reasoning", text_of(block.get(kind) or block.get("summary")) or "[hidden]")
        elif text := text_of([block] if _kind(block) else block):
            yield said(role, text, name)
