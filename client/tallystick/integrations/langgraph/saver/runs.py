"""Tag the writes of each run of a graph, so that those of a refused run do not count.

Writes are stored before anybody knows which run will store the next checkpoint. So each group of writes has the tag of
its run, and a checkpoint says which groups of its parent it was made from: those of its own run, and those that this
run had loaded.

The saver's interface has no argument for a run. But LangGraph loads a thread with a config of its own, and derives the
configs of all later calls from it, so loading leaves the `Run` there. Calls without one have no tag.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from langchain_core.runnables import RunnableConfig

from tallystick.errors import TallystickError
from tallystick.integrations._stores.langgraph_format import group_key, used_by
from tallystick.integrations.langgraph.saver.backlog import Backlog
from tallystick.integrations.langgraph.saver.values import Value

_KEY: Final = "__pregel_tallystick_run"
"""LangGraph leaves keys with this prefix out of streams and metadata."""

_OF_LANGGRAPH: Final = frozenset({"tags", "metadata", "callbacks", "recursion_limit"})
"""The keys that LangGraph adds when it copies the config of a caller."""

_LOADED_GROUPS: Final = 10_000
"""A checkpoint names at most so many loaded groups. After a load of more, all groups of its parent count."""

_errors: ContextVar[list[TallystickError] | None] = ContextVar("errors", default=None)


class Queued(NamedTuple):
    """The id and the values of a checkpoint, with which those of its child are compared."""

    id: str
    values: Mapping[str, Value]


@dataclass(slots=True)
class Run:
    """One call of a graph or subgraph, or one `update_state`.

    Attributes:
        loaded: the id of the checkpoint that it loaded, or "".
        saw: the keys of the groups of writes that it loaded.
        is_fork: that checkpoint was not the newest one.
        seq: the length of the agent's log when it was loaded.
        stored: the id of the last checkpoint that it stored.
        backlog: its calls that are not stored yet, if it may have any.
        queued: the last checkpoint that it added to the backlog.
        asked: the ids of its questions, by the id of their checkpoint.
    """

    agent: str
    loaded: str = ""
    saw: list[str] = field(default_factory=list)
    is_fork: bool = False
    seq: int = 0
    tag: str = field(default_factory=lambda: secrets.token_hex(6))
    stored: str = ""
    backlog: Backlog[Any] | None = None
    queued: Queued | None = None
    is_refused: bool = False
    asked: dict[str, list[str]] = field(default_factory=dict)

    def marks(self, checkpoint_id: str) -> dict[str, object]:
        """Return the members that its groups of writes for a checkpoint get."""
        return {"run": self.tag, "fork": True} if self.is_fork and checkpoint_id == self.loaded else {"run": self.tag}

    def made_from(self, parent: str) -> dict[str, object]:
        """Return the members that say which writes of its parent a checkpoint of this run was made from."""
        if parent and parent == self.loaded and len(self.saw) <= _LOADED_GROUPS:
            return {"run": self.tag, "saw": self.saw} if self.saw else {"run": self.tag}
        is_own = parent == self.stored or (self.queued is not None and parent == self.queued.id)
        return {"run": self.tag} if parent and is_own else {}


def is_from_langgraph(config: RunnableConfig) -> bool:
    """Return whether LangGraph made this config, and so may write with it after loading."""
    return config.keys() >= _OF_LANGGRAPH


def begin(config: RunnableConfig, run: Run) -> None:
    """Leave a run in the config with which LangGraph has loaded a thread. Any other config stays as it is."""
    # `get_state` returns its config if the thread is empty, so that only the config of an invocation may change then.
    if is_from_langgraph(config) and (run.loaded or "__pregel_runtime" in config["configurable"]):
        config["configurable"][_KEY] = run


def of(config: RunnableConfig, agent: str) -> Run | None:
    """Return the run that a call belongs to, if that is known. A subgraph may have inherited that of its graph."""
    run = config["configurable"].get(_KEY)
    return run if isinstance(run, Run) and run.agent == agent else None


def keys_of(groups: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the keys by which a checkpoint names groups of writes."""
    return sorted(set(map(group_key, groups)))


def not_refused(children: list[dict[str, Any]], groups: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the groups of a checkpoint without those of runs that lost against one of its children.

    A fork needs its writes while it has no checkpoint of its own, and groups without a tag may be anybody's.
    """
    if not children:
        return groups
    used = {id(group) for child in children for group in used_by(child, groups)}
    return [group for group in groups if id(group) in used or "run" not in group or "fork" in group]


# Let the nodes of a run learn that one of its checkpoints was not stored, so that they do not wait for a later one.
#
# LangGraph loads a thread, and then runs nodes and stores checkpoints in copies of that context. If this fails to
# connect them, a node only waits longer.


def forget_errors() -> None:
    """Forget the errors of earlier runs in this context."""
    _errors.set([])


def errors_of_run() -> list[TallystickError]:
    """Return the list that gets the first error of this run."""
    errors = _errors.get()
    return [] if errors is None else errors


@contextmanager
def recording_errors() -> Iterator[None]:
    """Record an error of the block for this run."""
    try:
        yield
    except TallystickError as error:
        errors = errors_of_run()
        errors[:] = errors or [error]
        raise
