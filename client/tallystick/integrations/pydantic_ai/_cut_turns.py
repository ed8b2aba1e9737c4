"""Save a turn in parts: as far as it has got when it is cut off, and the rest if a later execution gets further."""

from __future__ import annotations

from collections.abc import Container
from itertools import dropwhile, takewhile
from typing import Final
from weakref import WeakKeyDictionary

from pydantic_ai import Conversation
from pydantic_ai.conversation_store import ConversationEntry, ConversationStore
from pydantic_ai.messages import ModelMessage, ToolReturnPart

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._warnings import WarningCode
from tallystick.integrations._adapter.loop import KEPT_PLACEHOLDER, PLACEHOLDERS
from tallystick.runs.notes import BEGUN
from tallystick.runs.scope import Scope, outside_runs

_last_cuts: Final[WeakKeyDictionary[Scope, dict[str, str]]] = WeakKeyDictionary()


def last_cut(caller: Scope, conversation_id: str) -> str:
    """Return the key of the last turn that the code has saved in parts, or ""."""
    return _last_cuts.get(caller, {}).get(conversation_id, "")


def has_cuts(caller: Scope) -> bool:
    """Return whether any conversation has a `last_cut`."""
    return any(_last_cuts.get(caller, {}).values())


def set_last_cut(caller: Scope, conversation_id: str, key: str) -> None:
    """Set what `last_cut` returns."""
    _last_cuts.setdefault(caller, {})[conversation_id] = key
    if key:
        waive_order(caller)


def waive_order(caller: Scope) -> None:
    """Let the later loads and saves differ from the stored ones, since `save_rest` compares the messages instead."""
    caller.run.replay.journal.waive(caller, ("conversation/read", "conversation/save", "conversation/part"))


def was_cut(caller: Scope, turn: Conversation) -> bool:
    """Return whether this run has begun to save a part of a turn's new messages."""
    note = caller.run.replay.notes.get(BEGUN, digest_of(["cut turns", turn.conversation_id]))
    if note is None or (turn.revision and turn.new_message_index is None):  # Without a revision, all are new.
        return False
    return any(each in note.value["turns"] for each in replies_in(turn.messages[turn.new_message_index :]))


async def save_rest(
    caller: Scope, store: ConversationStore, turn: Conversation, messages: list[ModelMessage], scope: str | None
) -> list[ConversationEntry]:
    """Append those of a turn's messages that its conversation lacks."""
    name, notes = turn.conversation_id, caller.run.replay.notes
    replies, entries = replies_in(messages), list[ConversationEntry]()

    async def append(_key: str) -> JSON:
        with outside_runs():
            newest = await store.load(name, scope=scope) or Conversation(conversation_id=name)
            if _placeholders(newest.messages, replies) - _placeholders(messages, replies):
                notes.warn(KEPT_PLACEHOLDER, code=WarningCode.CONVERSATION_DIFFERS)
            if add_rest(newest, turn, messages):
                entries.extend(await store.save(newest, scope=scope))
        return None

    if first := next(iter(replies), ""):  # A cancel may have left only the prompt.
        set_last_cut(caller, name, first)
        note = notes.get(BEGUN, note_key := digest_of(["cut turns", name]))
        if first not in (turns := note.value["turns"] if note else []):
            notes.replace(BEGUN, note_key, {"turns": [*turns, first]})
    # A later execution may get the whole reply in place of a fragment, and must then save again.
    complete = sum(each.kind == "response" and each.state != "interrupted" for each in messages)
    await caller.run.record(caller, "conversation/part", [name, first, complete], append)
    return entries


def _placeholders(messages: list[ModelMessage], replies: Container[str]) -> set[tuple[str, str]]:
    """Return the tool calls of these replies that have a placeholder as their result, each with its reply."""
    return {
        (reply, part.tool_call_id)
        for reply, at in replies_in(messages).items()
        if reply in replies
        for each in takewhile(has_results, messages[at + 1 :])
        for part in each.parts
        if isinstance(part, ToolReturnPart) and isinstance(part.content, str)
        if part.content in PLACEHOLDERS
    }


def add_rest(newest: Conversation, turn: Conversation, messages: list[ModelMessage]) -> bool:
    """Add those of a turn's messages that a loaded conversation lacks, and return whether there are any."""
    if rest := [each for part in _turns_in(messages) for each in _unsaved(part, newest.messages)]:
        newest.messages += rest
        newest.usage = max(turn.usage, newest.usage, key=lambda each: each.requests)
        newest.deferred_tool_requests = turn.deferred_tool_requests
    return bool(rest)


def _turns_in(messages: list[ModelMessage]) -> list[list[ModelMessage]]:
    """Split messages before each prompt that gets a reply. One save may have a new turn between two saved ones."""
    turns: list[list[ModelMessage]] = [[]]
    last_reply = max(replies_in(messages).values(), default=0)
    for at, each in enumerate(messages):
        is_prompt = each.kind == "request" and not has_results(each)
        if is_prompt and at < last_reply and any(earlier.kind == "response" for earlier in turns[-1]):
            turns.append([])
        turns[-1].append(each)
    return turns


def _unsaved(messages: list[ModelMessage], saved: list[ModelMessage]) -> list[ModelMessage]:
    """Return what follows the last saved reply and the saved results of its tool calls."""
    known = replies_in(saved)
    at, saved_at = max(((at, known[key]) for key, at in replies_in(messages).items() if key in known), default=(-1, 0))
    rest = messages[at + 1 :]
    if at >= 0 and any(map(has_results, saved[saved_at + 1 : saved_at + 2])):
        return list(dropwhile(has_results, rest))
    if at < 0 and (prompt := _prompt_in(rest[:1])) and prompt == _prompt_in(saved[-1:]):
        return rest[1:]  # An earlier execution has saved it before the reply came.
    return rest


def _prompt_in(messages: list[ModelMessage]) -> list[object]:
    return [part.content for each in messages for part in each.parts if part.part_kind == "user-prompt"]


def has_results(message: ModelMessage) -> bool:
    """Return whether a message answers tool calls."""
    return message.kind == "request" and any(hasattr(part, "tool_call_id") for part in message.parts)


def replies_in(messages: list[ModelMessage]) -> dict[str, int]:
    """Return the positions of the model's replies, by keys that are the same in each execution."""
    return {
        digest_of([each.timestamp.isoformat(), *(call.tool_call_id for call in each.tool_calls)]): at
        for at, each in enumerate(messages)
        if each.kind == "response"
    }
