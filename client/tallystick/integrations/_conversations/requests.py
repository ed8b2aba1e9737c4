"""Read the recorded request of a model call as a conversation. A `model_call` can have any arguments."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from tallystick._model.json import JSON
from tallystick.integrations._conversations.langgraph import chat_messages
from tallystick.integrations._conversations.messages import Conversation, Message, as_text, said, text_of
from tallystick.integrations._conversations.sessions import openai_messages, pydantic_message

_SYSTEM: Final = ("instructions", "system", "system_prompt")
_MESSAGES: Final = ("messages", "input", "history", "contents")
_PROMPT: Final = ("prompt", "question", "message", "text")


def of_request(request: JSON) -> Conversation:
    """Return the messages of a request, with its other arguments as values."""
    left: dict[str, Any] = dict(request) if isinstance(request, dict) else {"request": request}
    if isinstance(left.get("kwargs"), dict):
        left |= left.pop("kwargs")
    messages = [said("system", text_of(left.pop(name))) for name in _SYSTEM if left.get(name)]
    for name in filter(left.get, _MESSAGES):
        given = left.pop(name)
        for each in given if isinstance(given, list) else [given]:
            try:
                messages += [*_messages(each)]
            except LookupError, TypeError, AttributeError:  # It only resembles the form of a framework.
                messages.append(said("message", each))
    messages += [said("user", left.pop(name)) for name in _PROMPT if isinstance(left.get(name), str)]
    return Conversation(
        "", messages, values={name: as_text(each) for name, each in left.items() if each not in ([], {})}
    )


def _messages(stored: Any) -> Iterable[Message]:
    match stored:
        case {"kind": str(), "parts": list(parts)}:
            return map(pydantic_message, parts)
        case {"type": str(kind)} if kind == "reasoning" or "content" not in stored:
            return openai_messages(stored)
    return chat_messages(stored)
