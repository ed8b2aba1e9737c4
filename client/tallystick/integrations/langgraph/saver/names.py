"""The agents in which a saver keeps a thread. Subgraphs have their own, so that finished ones slow down nothing.

PREFIX/THREAD/graph              the checkpoints of the graph
PREFIX/THREAD/subgraph/NS        those of one namespace of a subgraph
PREFIX/THREAD/claim              only a lease, which a run holds while it resumes the thread (`claims.py`)
PREFIX/THREAD/owner-DIGEST       marks a thread that is erased with the agent of its workflow (`adapter/run_graph.py`)
.../kept-RANDOM                  older checkpoints of either, after others were removed (`removal.py`)
.../effects-DIGEST               the steps that ran under one checkpoint, and their calls (`effects/once.py`)
"""

from __future__ import annotations

import hashlib
import re
import sys
from dataclasses import dataclass
from typing import Final

from tallystick._model.names import quote
from tallystick._model.thread_names import THREADS, prefix_of_thread
from tallystick.errors import Invalid, Reason

PREFIX: Final = THREADS
PREFIX_CHARS: Final = 40
KEPT: Final = "/kept-"
EFFECTS: Final = "/effects-"
TRIGGERS: Final = ("branch:", "join:")
"""The beginnings of the channels by which LangGraph triggers nodes."""

_NS_CHARS: Final = 48
_OF_CHECKPOINTS: Final = re.compile(r"[^/]+/(graph|subgraph/[^/]+)")


@dataclass(frozen=True, slots=True)
class Place:
    """One checkpoint namespace of a thread, its agent, and the agent of the thread's graph."""

    thread_id: str
    ns: str
    agent: str
    graph_agent: str


class Names:
    """Names of agents below a prefix.

    Raises:
        Invalid: the prefix is too long, or does not end with `/`.
    """

    def __init__(self, prefix: str) -> None:
        if len(prefix) > PREFIX_CHARS or not prefix.endswith("/"):
            raise Invalid(
                f"the prefix must end with '/' and have at most {PREFIX_CHARS} characters",
                reason=Reason.INVALID_NAME,
                metadata={"field": "prefix"},
            )
        self.prefix: Final = prefix

    def thread(self, thread_id: object) -> str:
        """Return the prefix of all agents of a thread."""
        return prefix_of_thread(self.prefix, str(thread_id))

    def place(self, thread_id: object, ns: str = "") -> Place:
        """Return the place of a namespace; "" is that of the graph itself."""
        thread = self.thread(thread_id)
        graph = f"{thread}graph"
        return Place(str(thread_id), ns, f"{thread}subgraph/{quote(ns, max_chars=_NS_CHARS)}" if ns else graph, graph)

    def claim(self, thread_id: object) -> str:
        """Return the agent whose lease is the claim of a thread."""
        return f"{self.thread(thread_id)}claim"

    def has_checkpoints(self, agent: str) -> bool:
        """Return whether an agent below the prefix is that of a place."""
        return _OF_CHECKPOINTS.fullmatch(agent, len(self.prefix)) is not None


def effects_agent(agent: str, checkpoint_id: str) -> str:
    """Return the agent for the steps under a checkpoint of this agent."""
    return agent + EFFECTS + digest(checkpoint_id)[:16]


def quote_whole(text: str) -> str:
    """Return any text in a form that JSON can hold, and that `unquote` restores."""
    return quote(text, max_chars=sys.maxsize - 1)


def digest(text: str) -> str:
    """Return the SHA-256 of any text, in hex."""
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()


def is_field(channel: str) -> bool:
    """Return whether a channel is a field of a graph's state, and not one by which LangGraph triggers its nodes."""
    return not channel.startswith((*TRIGGERS, "__"))
