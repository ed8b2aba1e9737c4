"""The thread of a turn of `run_graph`: which one it gets, who owns it, and whether it has unexpected state."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, cast
from weakref import WeakKeyDictionary

from langgraph.channels import BinaryOperatorAggregate
from langgraph.pregel import Pregel

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.log import MAIN
from tallystick._model.thread_names import owner_mark
from tallystick.agents.agent import Agent
from tallystick.errors import Conflict, Invalid
from tallystick.integrations.langgraph.saver import Graph, TallystickSaver, parts_of
from tallystick.runs.identity import ASK, RECEIVE, WAIT_FOR, once_name
from tallystick.runs.log import returning
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import Scope, outside_runs
from tallystick.workflows.execution import Execution

_OWNER: Final = "tallystick_owner"
_GRAPH: Final = "tallystick_graph"
_RUN: Final = "tallystick_workflow_run"
_INPUTS: Final = (ASK, RECEIVE, WAIT_FOR)
"""The calls by which a chat that lives in one run gets its next message."""
_CONTINUED: Final = (
    "continues the default thread of the graph {!r}, and gets its earlier messages. Pass a new thread_id for each "
    "item, or a fixed one if the turns are one conversation"
)


@dataclass
class _Shared:
    """What the turns of one execution know together.

    Attributes:
        owner: the id with which the agent marks its threads, once a turn has read it.
        graphs: the name and the nodes of the first graph on each default thread.
    """

    owner: str = ""
    reading_owner: asyncio.Lock = field(default_factory=asyncio.Lock)
    graphs: dict[str, tuple[str, list[str]]] = field(default_factory=dict)


_SHARED: Final[WeakKeyDictionary[object, _Shared]] = WeakKeyDictionary()


class TurnThread:
    """The thread that the present code asks for. A turn that has begun keeps the one that its first step stored.

    Attributes:
        id: the caller's `thread_id`, or the default one. `begin` replaces it for a graph that has no memory.
        is_separate: it belongs to a subagent or a key, so other turns won't know of this turn's tool calls.
    """

    def __init__(self, scope: Scope, graph: Graph, chosen: object, key: str | int | None, *, is_subagent: bool) -> None:
        self._scope, self._graph, self._agent = scope, graph, cast("Agent", scope.run.given_agent)
        self._shared = _SHARED.setdefault(scope.run, _Shared())
        default = self._agent.name if key is None else f"{self._agent.name}/{key}"
        self.id: Final = default if chosen is None else str(chosen)
        self.is_separate: Final = chosen is None and (is_subagent or key is not None)
        has_memory = bool(graph.checkpointer) or "messages" in graph.channels
        self._is_default = chosen is None and has_memory and not is_subagent
        self._is_new = chosen is None and not self._is_default

    def warn_if_shared(self) -> None:
        """Warn if the run has used this default thread for another graph. Unnamed ones differ only by their nodes."""
        own = self._graph.get_name(), sorted(self._graph.nodes)
        if self._is_default and (first := self._shared.graphs.setdefault(self.id, own)) != own:
            self._warn_of_other_graph(first[0])

    async def begin(self, saver: TallystickSaver, given: object, home: list[JSON]) -> tuple[str, str, str]:
        """Return the thread's id, its newest checkpoint and its owner. `home` is the turn's place in the run."""
        run, thread_id = self._scope.run, self.id
        if self._is_new:
            thread_id = f"{self._agent.name}/{digest_of([run.effect_seed, run.name, *home])}"
            if any(each.checkpointer is True for each in self._subgraphs()):
                run.warn(
                    f"the graph {self._graph.get_name()!r} gets a new thread for each call, so its subgraph with "
                    "checkpointer=True remembers nothing from earlier ones. Pass a thread_id"
                )
        newest = await saver.aget_tuple({"configurable": {"thread_id": thread_id}})
        metadata: Mapping[str, object] = newest.metadata if newest else {}
        owner = await self._mark(saver, thread_id, str(metadata.get(_OWNER)))
        if newest and self._is_default:
            self._warn_if_not_reset(given, newest.checkpoint["channel_values"])
            if _GRAPH in metadata and metadata[_GRAPH] != self._graph.get_name():
                self._warn_of_other_graph(str(metadata[_GRAPH]))
            elif _RUN in metadata:
                self._warn_if_new_item(has_same_run=metadata[_RUN] == run.name)
        return thread_id, newest.checkpoint["id"] if newest else "", owner

    def _warn_if_new_item(self, *, has_same_run: bool) -> None:
        """Warn if this turn may have nothing to do with the last one on its default thread."""
        run, problem = self._scope.run, _CONTINUED.format(self._graph.get_name())
        if has_same_run:
            # A fixed script of prompts looks the same as a loop over items, so this goes only to the log.
            has_input = any(each in run.replay.made_labels or run.replay.stored.has_label(each) for each in _INPUTS)
            if not (self.is_separate or has_input):
                warn_once(f"a further turn in one run {problem}")
        elif cast("Execution", run.execution).scheduled:
            run.warn(f"this scheduled run {problem}")
        elif self.is_separate:
            run.warn(f"a turn with the same key as in an earlier run {problem}")

    def _subgraphs(self) -> list[Graph]:
        return [each for _, each in self._graph.get_subgraphs(recurse=True) if isinstance(each, Pregel)]

    def metadata(self, owner: str) -> dict[str, str]:
        """Return what the turn's checkpoints have to store for the `begin` of the next turn."""
        return {_OWNER: owner, _GRAPH: self._graph.get_name(), _RUN: self._scope.run.name}

    async def _mark(self, saver: TallystickSaver, thread_id: str, last_owner: str) -> str:
        """If the thread is named after the agent, mark it and return an id that lasts until the agent is deleted."""
        name = self._agent.name
        if self._agent.branch != MAIN or not f"{thread_id}/".startswith(f"{name}/"):
            return ""
        owner = await self._owner()
        if last_owner != owner and last_owner.startswith(f"{name} "):
            raise Conflict(
                f"a deleted agent has left thread {thread_id!r}, which may be another person's conversation. To begin "
                f"a new one, await TallystickSaver(client).adelete_thread({thread_id!r}), and then retry the run"
            )
        if self._is_default and (other := last_owner.rpartition(" ")[0]) not in ("", name):
            raise Invalid(
                f"the default thread {thread_id!r} has the conversation of the agent {other!r}, because a key is equal "
                "to the last part of an agent's name. Change one of them, or pass a thread_id"
            )
        if last_owner != owner:
            parts = parts_of(saver)
            mark = owner_mark(parts.names.thread(thread_id), name)
            await parts.connection.call(lambda client: client.agent(mark).update({"agent": name}))
        return owner

    async def _owner(self) -> str:
        run, shared = self._scope.run, self._shared
        rng = cast("Execution", run.execution).store.calls.runtime.rng
        new = returning(f"{self._agent.name} {rng.getrandbits(64):x}")
        async with shared.reading_owner:  # Otherwise, hundreds of parallel turns would queue for that step.
            if not shared.owner:
                with outside_runs():
                    shared.owner = str(await run.replay.log.step(once_name("langgraph.owner", ()), new, repeats=True))
        return shared.owner

    def _warn_of_other_graph(self, other: str) -> None:
        self._scope.run.warn(
            f"the graph {self._graph.get_name()!r} continues the thread of another graph ({other!r}), and gets its "
            "messages. Unless it was only renamed, give each graph its own thread_id, or the same one if they should "
            "share a conversation"
        )

    def _warn_if_not_reset(self, given: object, values: Mapping[str, object]) -> None:
        """Warn if the input has an empty value for a field whose reducer keeps the `values` of earlier turns."""
        for name, value in given.items() if isinstance(given, Mapping) else ():
            has_reducer = isinstance(self._graph.channels.get(name), BinaryOperatorAggregate)
            if has_reducer and _is_empty(value) and name in values and not _is_empty(values[name]):
                self._scope.run.warn(
                    f"the input of the graph {self._graph.get_name()!r} has an empty {name!r}, but a reducer keeps "
                    "what earlier turns have put there. To begin without those turns, pass a new thread_id"
                )


def _is_empty(value: object) -> bool:
    return isinstance(value, list | tuple | dict | set | str | int | float | None) and not value
