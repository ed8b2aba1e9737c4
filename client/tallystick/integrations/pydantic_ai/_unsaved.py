"""Keep the warning about a turn's tool calls from the end of its agent until its conversation has them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from types import MappingProxyType
from typing import Final

from pydantic_ai import Conversation
from pydantic_ai.messages import ModelMessage

from tallystick._util.context_variables import setting
from tallystick.integrations._adapter.loop import Loop
from tallystick.integrations.pydantic_ai._cut_turns import replies_in
from tallystick.runs.scope import Scope
from tallystick.runs.unsaved_turns import UnsavedTurn

type _Finished = list[tuple[Loop, list[ModelMessage]]]

IN_TURNS: Final[ContextVar[Mapping[tuple[Scope | None, str | None], _Finished]]] = ContextVar(
    "tallystick_turn_ids", default=MappingProxyType({})
)
"""A workflow's blocks of `store.turn` around the code, by caller and conversation, with their finished loops."""
ON_SAVE: Final[ContextVar[tuple[Callable[[Conversation], None], ...]]] = ContextVar("tallystick_on_save", default=())
"""Reports what the code saves to each block of `store.turn` around it."""


@contextmanager
def awaiting_save(caller: Scope, conversation_id: str) -> Iterator[None]:
    """Follow a block of `store.turn`. If it ends normally, it has saved all that its code wants to keep."""
    finished: _Finished = []
    try:
        with setting(IN_TURNS, {**IN_TURNS.get(), (caller, conversation_id): finished}):
            yield
    except Exception:
        for loop, messages in finished:
            if loop.unsaved.warnings():  # A handler may still save the turn, and knows only its messages.
                _warn_by_reply(caller, conversation_id, messages, loop.description)
                loop.unsaved.withdraw()
        raise
    for loop, _ in finished:
        loop.unsaved.withdraw()


def note_finished(loop: Loop, conversation_id: str | None, messages: list[ModelMessage]) -> None:
    """Withdraw the warning of a loop, unless a block of `store.turn` has yet to save its messages."""
    if (finished := IN_TURNS.get().get((loop.scope, conversation_id))) is None:
        loop.unsaved.withdraw()
    else:
        finished.append((loop, messages))


def withdraw_finished(conversation_id: str, messages: list[ModelMessage]) -> None:
    """Withdraw the warnings of the finished loops that have a reply among these messages."""
    for (_, name), finished in IN_TURNS.get().items():
        for loop, own in finished if name == conversation_id else ():
            if loop.unsaved.warnings() and replies_in(own).keys() & replies_in(messages):
                loop.unsaved.withdraw()


@contextmanager
def warning_if_unsaved(caller: Scope, turn: Conversation) -> Iterator[None]:
    """If the save in the block fails, give the run a warning until another save has stored the same tool calls."""
    name, messages = turn.conversation_id, turn.messages[turn.new_message_index :]
    try:
        yield
    except Exception:
        _warn_by_reply(caller, name, messages, "a turn whose save has failed")
        withdraw_finished(name, messages)
        raise
    withdraw_finished(name, messages)
    for key in replies_in(messages):
        UnsavedTurn(caller.run.replay.notes, [name, key]).withdraw()


def _warn_by_reply(caller: Scope, conversation_id: str, messages: list[ModelMessage], who: str) -> None:
    for key, at in replies_in(messages).items():
        if (reply := messages[at]).kind == "response" and reply.run_id == messages[-1].run_id:
            for call in reply.tool_calls:
                UnsavedTurn(caller.run.replay.notes, [conversation_id, key]).add(who, call.tool_name)
