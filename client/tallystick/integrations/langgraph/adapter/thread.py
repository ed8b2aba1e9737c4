"""The thread of a turn of `run_graph`: which one it gets, who owns it, and whether it may continue that one."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, cast
from weakref import WeakKeyDictionary

from langgraph.channels import BinaryOperatorAggregate
from langgraph.checkpoint.base import CheckpointTuple

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.log import MAIN
from tallystick._model.thread_names import owner_mark
from tallystick.agents.agent import Agent
from tallystick.errors import Conflict, Invalid, Reason
from tallystick.integrations.langgraph.adapter.shape import DEFAULT_NAME
from tallystick.integrations.langgraph.saver.saver import Graph, TallystickSaver, parts_of
from tallystick.runs.call_identity.identity import once_name
from tallystick.runs.log import returning
from tallystick.runs.refusals import refuse
from tallystick.runs.scope import Scope, outside_runs
from tallystick.workflows.execution import Execution

_OWNER: Final = "tallystick_owner"
_GRAPH: Final = "tallystick_graph"
_RUN: Final = "tallystick_workflow_run"


@dataclass
class _Shared:
    """What the turns of one execution know together.

    Attributes:
        owner: the id with which the agent marks its threads, once a turn has read it.
        first_turns: by its id, the place in the run of the first turn on each default thread.
    """

    owner: str = ""
    reading_owner: asyncio.Lock = field(default_factory=asyncio.Lock)
    first_turns: dict[str, list[JSON]] = field(default_factory=dict)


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

    def take(self, home: list[JSON]) -> None:
        """Record that a turn has begun at this place in the run, now or in an earlier execution."""
        if self._is_default:
            self._shared.first_turns.setdefault(self.id, home)

    async def begin(
        self, saver: TallystickSaver, given: object, home: list[JSON], *, is_allowed: bool
    ) -> tuple[str, str, str]:
        """Return the thread's id, its newest checkpoint and its owner.

        Args:
            home: the turn's place in the run.
            is_allowed: a person has let this turn replace a stored one.

        Raises:
            Invalid: the default thread has a conversation that may be of another item.
        """
        run, thread_id = self._scope.run, self.id
        if self._is_new:
            thread_id = f"{self._agent.name}/{digest_of([run.effect_seed, run.name, *home])}"
        newest = await saver.aget_tuple({"configurable": {"thread_id": thread_id}})
        metadata: Mapping[str, object] = newest.metadata if newest else {}
        owner = await self._mark(saver, thread_id, str(metadata.get(_OWNER)))
        if newest and self._is_default and (problem := self._doubt(newest, given, home, is_allowed=is_allowed)):
            message = (
                f"the graph {self._graph.get_name()!r} would continue the default thread {thread_id!r}, although "
                f'{problem}. Say which thread it gets, with config={{"configurable": {{"thread_id": ...}}}}'
            )
            await refuse(self._scope, Invalid(message, reason=Reason.SHARED_THREAD, metadata={"loop": ""}))
        return thread_id, newest.checkpoint["id"] if newest else "", owner

    def _doubt(self, newest: CheckpointTuple, given: object, home: list[JSON], *, is_allowed: bool) -> str:
        """A default thread is one chat, to which each run adds a turn. Return why this turn may be no part of it."""
        metadata: Mapping[str, object] = newest.metadata
        is_own = metadata.get(_RUN) == self._run_id
        if self._shared.first_turns.get(self.id, home) != home or (is_own and not is_allowed):
            return "this run has had a turn there, which may have been for another item"
        if is_own or _RUN not in metadata:  # Without it, the thread has been moved here to be continued.
            return ""
        if (other := metadata.get(_GRAPH)) not in (None, DEFAULT_NAME, self._graph.get_name()):
            return f"that has the messages of the graph {other!r}"
        if self.is_separate:
            return "an earlier run has used the same key, perhaps for another item"
        if cast("Execution", self._scope.run.execution).scheduled:
            return "this run is scheduled, so it may be meant to begin empty"
        values = newest.checkpoint["channel_values"]
        for name, value in given.items() if isinstance(given, Mapping) else ():
            has_reducer = isinstance(self._graph.channels.get(name), BinaryOperatorAggregate)
            if has_reducer and name != "messages" and _is_empty(value) and not _is_empty(values.get(name)):
                return f"its input has an empty {name!r}, in which a reducer would keep what earlier turns have put"
        return ""

    @property
    def _run_id(self) -> str:
        run = self._scope.run
        return digest_of([run.effect_seed, run.name])

    def metadata(self, owner: str) -> dict[str, str]:
        """Return what the turn's checkpoints have to store for the `begin` of the next turn."""
        return {_OWNER: owner, _GRAPH: self._graph.get_name(), _RUN: self._run_id}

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


def _is_empty(value: object) -> bool:
    return isinstance(value, list | tuple | dict | set | str | int | float | None) and not value
