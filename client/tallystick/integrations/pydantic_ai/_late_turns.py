"""Save a turn that another turn has overtaken. Its tools have run, so its conversation has to learn of them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Final

from pydantic_ai import Conversation
from pydantic_ai.conversation_store import ConversationConflict, ConversationEntry, ConversationStore

from tallystick.integrations.pydantic_ai._cut_turns import add_rest, has_results, replies_in
from tallystick.runs.scope import Scope
from tallystick.runs.unsaved_turns import UnsavedTurn

_ATTEMPTS: Final = 5

IN_TURNS: Final[ContextVar[tuple[tuple[Scope, str], ...]]] = ContextVar("tallystick_turn_ids", default=())
"""The caller and the conversation's id for each of a workflow's blocks of `store.turn` around the code."""


async def save_late(store: ConversationStore, turn: Conversation, scope: str | None) -> list[ConversationEntry]:
    """Append a turn to the newest conversation. The run records each load and save, so a replay does the same."""
    messages = turn.messages[turn.new_message_index :]
    if (turn.revision and turn.new_message_index is None) or any(map(has_results, messages[:1])):
        raise ConversationConflict(turn.conversation_id)  # It rewrites or answers the history that it was given.
    for _ in range(_ATTEMPTS):
        newest = await store.load(turn.conversation_id, scope=scope)
        if newest is None or newest.deferred_tool_requests:
            break
        with suppress(ConversationConflict):
            return await store.save(newest, scope=scope) if add_rest(newest, turn, messages) else []
    raise ConversationConflict(turn.conversation_id)


@contextmanager
def warning_if_unsaved(caller: Scope, turn: Conversation) -> Iterator[None]:
    """If the save in the block fails, give the run a warning until another save has stored the same tool calls."""
    messages, notes = turn.messages[turn.new_message_index :], caller.run.replay.notes
    replies = {
        UnsavedTurn(notes, [turn.conversation_id, key]): messages[at] for key, at in replies_in(messages).items()
    }
    try:
        yield
    except Exception:
        for unsaved, reply in replies.items():
            if reply.kind == "response" and reply.run_id == messages[-1].run_id:
                for call in reply.tool_calls:
                    unsaved.add("a turn whose save has failed", call.tool_name)
        raise
    for unsaved in replies:
        unsaved.withdraw()
