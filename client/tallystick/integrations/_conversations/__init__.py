"""Read a thread or a session of any of the frameworks as a conversation, for people.

It imports no framework, and creates no class that the stored data names. An agent is recognized by the form of its
state, so any prefix works. Each module has a `read` that returns None for the agents of other frameworks.
"""

from __future__ import annotations

import zlib
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from tallystick._model.json import JSON
from tallystick.integrations._conversations import a2a, langgraph, sessions
from tallystick.integrations._conversations.messages import Conversation, Message, Source

if TYPE_CHECKING:
    from tallystick._client import Client
    from tallystick.agents.agent import Agent

__all__ = ["MESSAGES", "Conversation", "Message", "conversation_of", "readable_state"]

MESSAGES: Final = 1000
"""The default number of messages that are returned; they are the newest ones."""

_READERS: Final = (
    langgraph.read,
    sessions.of_openai_agents,
    sessions.of_pydantic_ai,
    sessions.of_google_adk,
    sessions.of_claude_agent_sdk,
    sessions.of_strands,
    a2a.read,
)
_OTHER_FORM: Final = (LookupError, TypeError, ValueError, AttributeError, RecursionError, zlib.error)


async def conversation_of(
    client: Client, agent: Agent, state: JSON, seq: int, limit: int = MESSAGES
) -> Conversation | None:
    """Return the newest messages for the state of an agent at a seq; None if it is no thread or session.

    Raises:
        TallystickError: a payload, the log or a page of the session cannot be read.
    """
    if not isinstance(state, dict):
        return None
    source = Source(client, agent, state, seq, limit)
    for read in _READERS:
        with suppress(*_OTHER_FORM):  # anybody may have written a state that only resembles that of a framework
            if (found := await read(source)) is not None:
                has_earlier = found.has_earlier or len(found.messages) > limit
                return replace(found, messages=found.messages[-limit:], has_earlier=has_earlier)
    return None


async def readable_state(client: Client, state: JSON) -> JSON:
    """Return a state in which the serialized values of a thread are plain data. Any other state stays as it is.

    Raises:
        TallystickError: a payload cannot be read.
    """
    if isinstance(state, dict) and langgraph.is_thread(state):
        with suppress(*_OTHER_FORM):
            return await langgraph.decoded(client, state)
    return state
