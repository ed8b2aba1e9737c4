"""The names by which erasure and retention find the LangGraph threads that `run_graph` has named after an agent."""

from __future__ import annotations

from typing import Final

from tallystick._model.digests import digest_of
from tallystick._model.names import quote

THREADS: Final = "langgraph/"
"""The default prefix of the agents that hold threads."""

_OWNER: Final = "owner-"
_THREAD_CHARS: Final = 72
_UNCUT_CHARS: Final = 38
"""The name of a thread keeps so many characters of its quoted id, however long that is."""


def prefix_of_thread(prefix: str, thread_id: str) -> str:
    """Return the prefix of all agents of a thread whose saver has this prefix."""
    return f"{prefix}{quote(thread_id, max_chars=_THREAD_CHARS)}/"


def prefix_of_threads(agent: str) -> str:
    """Return a prefix of all threads whose ids begin with an agent's name."""
    return THREADS + quote(agent)[:_UNCUT_CHARS]


def owner_mark(thread: str, agent: str) -> str:
    """Return the name of the agent which marks the thread with this prefix as an agent's own. No copy has that mark."""
    return f"{thread}{_OWNER}{digest_of([thread, agent])}"


def prefix_of_marks(agent: str) -> str:
    """For the agent with the checkpoints of a graph, return the prefix of its thread's marks. Otherwise, return ""."""
    return agent.removesuffix("graph") + _OWNER if agent.endswith("/graph") else ""
