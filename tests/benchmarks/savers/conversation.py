"""Conversations, written to a saver with the calls that LangGraph makes, or by a real graph."""

from __future__ import annotations

import random
import string
import uuid
from typing import Final

from langchain_core.messages import AIMessage, BaseMessage, HumanMessage
from langgraph.checkpoint.base import BaseCheckpointSaver, empty_checkpoint
from langgraph.graph import START, MessagesState, StateGraph

MESSAGE_CHARS: Final = 300

_random: Final = random.Random(0)
_WORDS: Final = ["".join(_random.choices(string.ascii_lowercase, k=_random.randint(2, 9))) for _ in range(5000)]


def message(number: int) -> BaseMessage:
    """A message of random words, so that compression gains no more than with real text."""
    text = " ".join(_random.choices(_WORDS, k=MESSAGE_CHARS // 3 + 1))[:MESSAGE_CHARS]
    return (AIMessage if number % 2 else HumanMessage)(text, id=str(uuid.uuid4()))


class Conversation:
    """A new thread. It begins with so many `messages`, which are not stored yet."""

    def __init__(self, saver: BaseCheckpointSaver, messages: int = 0) -> None:
        self.messages = [message(number) for number in range(messages)]
        self._saver = saver
        self._thread = {"configurable": {"thread_id": str(uuid.uuid4()), "checkpoint_ns": ""}}
        self._config = self._thread
        self._version = None
        self._step = -1
        self._stored = 0

    def say(self) -> BaseMessage:
        """Adds a message, which the next checkpoint has."""
        self.messages.append(message(len(self.messages)))
        return self.messages[-1]

    async def put(self) -> None:
        """Stores a checkpoint with all messages."""
        self._version = self._saver.get_next_version(self._version, None)
        versions = {"messages": self._version}
        checkpoint = empty_checkpoint() | {
            "channel_values": {"messages": list(self.messages)},
            "channel_versions": versions,
            "versions_seen": {"model": dict(versions)},
            "updated_channels": ["messages"],
        }
        metadata = {"source": "loop", "step": self._step, "parents": {}}
        self._config = await self._saver.aput(self._config, checkpoint, metadata, dict(versions))
        self._step += 1
        self._stored = len(self.messages)

    async def pair(self) -> None:
        """Stores a checkpoint, and then a task's write of a new message."""
        await self.put()
        writes = [("messages", [self.say()])]
        await self._saver.aput_writes(self._config, writes, str(uuid.uuid4()), "~__pregel_pull, model")

    async def turn(self) -> None:
        """A question and an answer."""
        await self.pair()
        await self.pair()

    async def read(self) -> None:
        """Loads the newest checkpoint, with the write of its task."""
        found = await self._saver.aget_tuple(self._thread)
        assert len(found.checkpoint["channel_values"]["messages"]) == self._stored
        assert len(found.pending_writes) == 1


async def chat(saver: BaseCheckpointSaver, turns: int) -> None:
    """Runs a graph with one node on a new thread: each turn adds a question and an answer."""

    async def model(_state: MessagesState) -> dict[str, object]:
        return {"messages": [message(1)]}

    graph = StateGraph(MessagesState).add_node(model).add_edge(START, "model").compile(checkpointer=saver)
    config = {"configurable": {"thread_id": str(uuid.uuid4())}}
    for turn in range(1, turns + 1):
        state = await graph.ainvoke({"messages": [message(0)]}, config)
        assert len(state["messages"]) == 2 * turn
