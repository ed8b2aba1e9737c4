"""What a request wants to touch, for the function that admits it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

Action: TypeAlias = Literal["read", "write", "start", "cancel", "retry", "send", "answer"]


@dataclass(frozen=True, slots=True)
class Need:
    """What a request wants to do. At most one of `agent`, `prefix` and `context` is set; none means all agents.

    Attributes:
        action: "read" covers states, logs, checkpoints, runs, output, questions, contexts and watches. "write" appends
            or makes a checkpoint. "start", "cancel" and "retry" control runs, "send" adds a message to an inbox, and
            "answer" answers a question.
        agent: the name of one agent, with all of its branches.
        prefix: a listing or a watch covers all agents whose names begin with this.
        context: the name of a context.
        workflow: with "start", the name of the workflow, or "" if the body has none.
    """

    action: Action
    agent: str = ""
    prefix: str = ""
    context: str = ""
    workflow: str = ""

    def is_within(self, prefix: str) -> bool:
        """Return whether every agent and context that the request can touch has a name that begins with `prefix`.

        End the prefix with a separator: "chat/ann" would also cover "chat/anna".
        """
        return (self.agent or self.prefix or self.context).startswith(prefix)


Allow: TypeAlias = Callable[[Any, Need], bool | Awaitable[bool]]
"""Gets Starlette's `Request`, and decides whether it may do what it needs."""
