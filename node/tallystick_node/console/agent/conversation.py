"""A state that is a conversation: the thread or session of a framework, or a list of messages."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import Any, Final

from nicegui import ui

from tallystick import JSON, Agent, TallystickError
from tallystick.integrations._conversations import Conversation, Message, conversation_of
from tallystick.integrations._conversations.messages import of_blocks, said, text_of
from tallystick_node.console import formats, limits
from tallystick_node.console.widgets import KeyedRows, folded, heading, muted, text

_FOLDED: Final = frozenset({"tool call", "tool result", "reasoning", "system"})


def plain_conversation(state: JSON) -> Conversation | None:
    """Return the newest messages of a state that is a list of them, or has one as `messages`; else None."""
    stored = state.get("messages") if isinstance(state, dict) else state
    newest = stored[-limits.CONVERSATION_MESSAGES :] if isinstance(stored, list) else []
    if not (isinstance(stored, list) and newest and all(isinstance(each, dict) and "role" in each for each in newest)):
        return None
    messages = [message for each in newest for message in _messages(each)]
    return Conversation("", messages, has_earlier=len(stored) > len(newest))


def _messages(stored: Any) -> Iterator[Message]:
    if stored["role"] == "tool":
        yield said("tool result", text_of(stored.get("content")), stored.get("name"))
        return
    yield from of_blocks(stored["role"], stored.get("content"), stored.get("name"))
    calls = stored.get("tool_calls")
    for call in calls if isinstance(calls, list) else ():
        match call:
            case {"function": {"name": name, "arguments": arguments}} | {"name": name, "args": arguments}:
                yield said("tool call", arguments, name)
            case _:
                yield said("tool call", call)


def groups_of(messages: Sequence[Message]) -> list[tuple[Message, ...]]:
    """Return each message by itself, except that those to be folded stay together with their neighbours."""
    groups: list[tuple[Message, ...]] = []
    for is_folded, group in itertools.groupby(messages, key=lambda message: message.role in _FOLDED):
        together = tuple(group)
        groups += [together] if is_folded else [(message,) for message in together]
    return groups


class ConversationBox:
    """Draws the conversation of a state, and is hidden if there is none."""

    def __init__(self) -> None:
        with ui.element().classes("ts-facts") as self._box:
            self._heading, self._note = heading(""), muted("")
            with ui.element().classes("ts-scroll ts-chat").props("tabindex=0"):
                self._rows = KeyedRows(_draw_group)
        self._box.visible = False

    async def show(self, agent: Agent, state: JSON, seq: int) -> bool:
        """Show the state at a seq, and return whether it is a conversation."""
        try:
            found = await conversation_of(agent.client, agent, state, seq, limits.CONVERSATION_MESSAGES)
        except TallystickError as error:
            found = Conversation("", [], note=f"The conversation cannot be read: {error}")
        found = found or plain_conversation(state)
        if self._box.is_deleted:
            return False
        self._box.visible = found is not None
        if found is None:
            self._rows.show({})
            return False
        earlier = "Earlier messages are left out. Select an earlier point in the log to see them."
        self._heading.text = f"Conversation of {found.framework}" if found.framework else "Conversation"
        self._note.text = formats.visible(f"{found.note} {earlier if found.has_earlier else ''}".strip())
        self._note.visible = bool(self._note.text)
        values = itertools.islice(found.values.items(), limits.CONVERSATION_MESSAGES)
        messages = [*found.messages, *(Message(f"value of {name}", value) for name, value in values)]
        self._rows.show(dict(enumerate(groups_of(messages))))
        return True


def _draw_group(group: tuple[Message, ...]) -> None:
    if group[0].role not in _FOLDED:
        _draw_message(group[0], "ts-message ts-mine" if group[0].role == "user" else "ts-message")
        return
    calls = [each.name or "a tool" for each in group if each.role == "tool call"]
    words = f"{formats.count(len(calls), 'tool call')}: {', '.join(calls)}" if calls else group[0].role.capitalize()
    with folded(words):
        for message in group[: limits.CONVERSATION_MESSAGES]:
            _draw_message(message, "ts-mono q-mt-xs")


def _draw_message(message: Message, classes: str) -> None:
    with ui.element().classes(classes):
        muted(formats.line(message.heading)).classes("ts-small")
        text(message.text)
