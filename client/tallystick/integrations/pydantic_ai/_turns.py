"""Save what a turn has done if it is cancelled, so that the next turn doesn't repeat its tool calls."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import replace
from typing import Final

from pydantic_ai import Conversation, capture_run_conversation
from pydantic_ai.conversation_store import ConversationStore
from pydantic_ai.messages import ModelMessage, repair_messages

from tallystick.integrations._loop_ends import check_cut_turn
from tallystick.integrations.pydantic_ai._cut_turns import save_rest
from tallystick.runs.current import CURRENT

MESSAGES_TO_SAVE: Final[ContextVar[Callable[[], list[ModelMessage]]]] = ContextVar("tallystick_turn", default=list)
"""Returns the messages that the turn around the code would save after a cancel."""


@asynccontextmanager
async def open_turn(store: ConversationStore, conversation_id: str, scope: str | None) -> AsyncIterator[Conversation]:
    """See `TallystickConversationStore.turn`."""

    def new_messages() -> list[ModelMessage]:
        made = captured.conversation
        return made.messages[made.new_message_index :] if made and made.conversation_id == conversation_id else []

    with capture_run_conversation() as captured:
        around = MESSAGES_TO_SAVE.get()
        MESSAGES_TO_SAVE.set(new_messages)
        try:
            yield await store.load(conversation_id, scope=scope) or Conversation(conversation_id=conversation_id)
        except asyncio.CancelledError:
            has_calls = any(each.kind == "response" and each.tool_calls for each in new_messages())
            if has_calls and captured.conversation and (caller := CURRENT.get()) and check_cut_turn(caller):
                turn = replace(captured.conversation, deferred_tool_requests=None)
                await save_rest(caller, store, turn, repair_messages(new_messages()), scope)
            raise
        finally:
            MESSAGES_TO_SAVE.set(around)
