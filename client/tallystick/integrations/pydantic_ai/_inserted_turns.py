"""Save a turn that isn't the next one in its conversation. Its tools have run, so the conversation needs it.

A late turn has been overtaken by another. An inserted one has been put in front of a saved turn, or in its place, by a
retry or a person's `repeat`.

A run counts the saves of a conversation, so an inserted turn meets the stored save of another. The receipt of that save
shows this, and the turn is appended instead. As after a cut, the count then starts again. The later turns therefore
load a history that may already have them, and aren't saved again if it does.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, cast
from weakref import WeakKeyDictionary

from pydantic_ai import Conversation
from pydantic_ai.conversation_store import ConversationConflict, ConversationEntry, ConversationStore
from pydantic_ai.messages import ModelMessage

from tallystick.integrations._adapter.loop import Loop
from tallystick.integrations.pydantic_ai._cut_turns import (
    add_rest,
    has_results,
    last_cut,
    replies_in,
    save_rest,
    set_last_cut,
    waive_order,
)
from tallystick.runs.scope import Scope, outside_runs

_ATTEMPTS: Final = 5


class OtherTurnError(ConversationConflict):
    """The stored save at this count belongs to another turn."""


_replies: Final[WeakKeyDictionary[Scope, set[str]]] = WeakKeyDictionary()
"""The keys of the replies in the finished turns of a scope."""


def note_turn(loop: Loop, messages: list[ModelMessage]) -> None:
    """Remember that a durable loop has made these messages, so that their keys are the same in each replay."""
    caller = cast("Scope", loop.scope)
    _replies.setdefault(caller, set()).update(replies_in(messages))
    if loop.given and loop.given.is_allowed:  # Otherwise each later load and save would need a decision of its own.
        waive_order(caller)


def durable_replies(caller: Scope, messages: list[ModelMessage]) -> list[str]:
    """Return the keys of those replies among the messages that a durable loop has made."""
    return [key for key in replies_in(messages) if key in _replies.get(caller, ())]


def _depends_on_history(turn: Conversation) -> bool:
    """Return whether a turn rewrites or answers the history that it was given, so that it can't follow another."""
    rewrites = bool(turn.revision) and turn.new_message_index is None
    return rewrites or any(map(has_results, turn.messages[turn.new_message_index :][:1]))


async def save_late(store: ConversationStore, turn: Conversation, scope: str | None) -> list[ConversationEntry]:
    """Append a turn to the newest conversation. The run records each load and save, so a replay does the same."""
    messages = turn.messages[turn.new_message_index :]
    if _depends_on_history(turn):
        raise ConversationConflict(turn.conversation_id)
    for _ in range(_ATTEMPTS):
        newest = await store.load(turn.conversation_id, scope=scope)
        if newest is None or newest.deferred_tool_requests:
            break
        with suppress(ConversationConflict):
            return await store.save(newest, scope=scope) if add_rest(newest, turn, messages) else []
    raise ConversationConflict(turn.conversation_id)


async def save_inserted(
    caller: Scope, store: ConversationStore, turn: Conversation, scope: str | None
) -> list[ConversationEntry]:
    """Append a turn that has met the save of another. It conflicts in the same cases as a late turn."""
    with outside_runs():  # Once the turn is appended, a replay doesn't come here.
        newest = await store.load(turn.conversation_id, scope=scope)
    if newest is None or newest.deferred_tool_requests or _depends_on_history(turn):
        raise ConversationConflict(turn.conversation_id)
    return await save_rest(caller, store, turn, turn.messages[turn.new_message_index :], scope)


async def skip_if_saved(caller: Scope, store: ConversationStore, turn: Conversation, scope: str | None) -> bool:
    """Return whether the conversation has got this turn before the count of its saves started again."""
    name, own = turn.conversation_id, durable_replies(caller, turn.messages[turn.new_message_index :])
    if not (own and last_cut(caller, name) and (newest := await store.load(name, scope=scope))):
        return False
    if is_saved := {*own} <= replies_in(newest.messages).keys():
        set_last_cut(caller, name, own[-1])  # A turn that is inserted here later then can't shift the next loads.
    return is_saved
