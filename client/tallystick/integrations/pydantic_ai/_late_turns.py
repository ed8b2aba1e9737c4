"""Save a turn that another turn has overtaken. Its tools have run, so its conversation has to learn of them."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from pydantic_ai import Conversation
from pydantic_ai.conversation_store import ConversationConflict, ConversationEntry, ConversationStore

from tallystick.integrations.pydantic_ai._cut_turns import add_rest, has_results

_ATTEMPTS: Final = 5


def depends_on_history(turn: Conversation) -> bool:
    """Return whether a turn rewrites or answers the history that it was given, so that it can't follow another."""
    rewrites = bool(turn.revision) and turn.new_message_index is None
    return rewrites or any(map(has_results, turn.messages[turn.new_message_index :][:1]))


async def save_late(store: ConversationStore, turn: Conversation, scope: str | None) -> list[ConversationEntry]:
    """Append a turn to the newest conversation. The run records each load and save, so a replay does the same."""
    messages = turn.messages[turn.new_message_index :]
    if depends_on_history(turn):
        raise ConversationConflict(turn.conversation_id)
    for _ in range(_ATTEMPTS):
        newest = await store.load(turn.conversation_id, scope=scope)
        if newest is None or newest.deferred_tool_requests:
            break
        with suppress(ConversationConflict):
            return await store.save(newest, scope=scope) if add_rest(newest, turn, messages) else []
    raise ConversationConflict(turn.conversation_id)
