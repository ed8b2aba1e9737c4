"""A state that is a conversation: the thread or session of a framework, or a list of messages."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator, Sequence
from copy import replace
from typing import Any, Final

from nicegui import ui
from nicegui.elements.mixins.text_element import TextElement

from tallystick import JSON, Agent, TallystickError
from tallystick.integrations._conversations import Conversation, Message, conversation_of
from tallystick.integrations._conversations.messages import as_text, of_blocks, said, text_of
from tallystick_node.console import formats, limits
from tallystick_node.console.widgets import KeyedRows, heading, muted, text

_CONTENT: Final = ("content", "parts", "text")
_FOLDED: Final = frozenset({"tool call", "tool result", "reasoning", "system"})


def plain_conversation(state: JSON) -> Conversation | None:
    """Return the newest messages of a state that is a list of them, or has one as `messages`; else None."""
    stored = state.get("messages") if isinstance(state, dict) else state
    newest = stored[-limits.CONVERSATION_MESSAGES :] if isinstance(stored, list) else []
    if not (isinstance(stored, list) and newest and all(isinstance(each, dict) and "role" in each for each in newest)):
        return None
    messages = [message for each in newest for message in _messages(each)]
    return Conversation("", messages, has_earlier=len(stored) > len(newest)) if messages else None


def _messages(stored: Any) -> Iterator[Message]:
    calls = stored.get("tool_calls")
    content = next((stored[key] for key in _CONTENT if stored.get(key) is not None), None)
    if not (calls or stored.keys() & {*_CONTENT}):  # Its form is unknown.
        content = as_text({key: value for key, value in stored.items() if key != "role"})
    if stored["role"] == "tool":
        yield said("tool result", text_of(content), stored.get("name"))
        return
    yield from of_blocks(stored["role"], content, stored.get("name"))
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
                self._rows = KeyedRows(self._draw)
        self._folds: dict[tuple[Message, int], _Fold] = {}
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
            self._show_groups([])
            return False
        earlier = "Earlier messages are left out. Select an earlier point in the log to see them."
        self._show(found, f"Conversation of {found.framework}" if found.framework else "Conversation", earlier)
        return True

    def show_request(self, found: Conversation) -> None:
        """Show what a model was given. Of a long request, it keeps the instructions and the newest messages."""
        newest = found.messages[-limits.CONVERSATION_MESSAGES :]
        first = [each for each in found.messages[: -len(newest)][:1] if each.role == "system"]
        found = replace(found, messages=first + newest, has_earlier=len(first + newest) < len(found.messages))
        self._box.visible = True
        self._show(found, "Request", "Earlier messages are left out. `tallystick run calls` prints them all.")

    def _show(self, found: Conversation, title: str, earlier: str) -> None:
        self._heading.text = title
        self._note.text = formats.visible(f"{found.note} {earlier if found.has_earlier else ''}".strip())
        self._note.visible = bool(self._note.text)
        values = itertools.islice(found.values.items(), limits.CONVERSATION_MESSAGES)
        messages = [*found.messages, *(Message(f"value of {name}", value) for name, value in values)]
        self._show_groups(groups_of(messages))

    def _show_groups(self, groups: list[tuple[Message, ...]]) -> None:
        """A row is known by its first message, so it stays unfolded while messages join it or older ones leave."""
        seen, by_key = Counter[Message](), dict[tuple[Message, int], tuple[Message, ...]]()
        for group in groups:
            seen[group[0]] += 1
            by_key[group[0], seen[group[0]]] = group
        self._rows.show({key: key for key in by_key})
        self._folds = {key: self._folds[key] for key in by_key if key in self._folds}
        for key, fold in self._folds.items():
            fold.show(by_key[key])

    def _draw(self, key: tuple[Message, int]) -> None:
        if (message := key[0]).role in _FOLDED:
            self._folds[key] = _Fold()
        else:
            _draw_message(message, "ts-message ts-mine" if message.role == "user" else "ts-message")


class _Fold:
    """Neighbouring messages behind one line."""

    def __init__(self) -> None:
        with ui.element("details").classes("ts-folded"):
            self._summary = TextElement(tag="summary", text="").classes("ts-text")
            self._rows = KeyedRows[Message](lambda message: _draw_message(message, "ts-mono"))

    def show(self, group: tuple[Message, ...]) -> None:
        calls = [each.name or "a tool" for each in group if each.role == "tool call"]
        words = f"{formats.count(len(calls), 'tool call')}: {', '.join(calls)}" if calls else group[0].role.capitalize()
        self._summary.text = formats.line(words)
        self._rows.show(dict(enumerate(group)))


def _draw_message(message: Message, classes: str) -> None:
    with ui.element().classes(classes):
        muted(formats.line(message.heading)).classes("ts-small")
        text(message.text)
