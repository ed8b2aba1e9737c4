"""Complete what an unfinished turn has left in a thread, through the input of the next turn."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sized
from functools import partial
from typing import Any, Final

from langchain_core.messages import AIMessage, ToolMessage
from langgraph.channels import LastValue
from langgraph.checkpoint.base import BaseCheckpointSaver, Checkpoint, CheckpointTuple, PendingWrite
from langgraph.checkpoint.serde.types import INTERRUPT
from langgraph.constants import START
from langgraph.pregel import Pregel
from langgraph.types import Command, StateSnapshot
from pydantic import BaseModel

from tallystick._model.digests import digest_of
from tallystick.errors import TallystickError
from tallystick.integrations._adapter.loop import (
    NO_RESULT,
    NOT_MADE,
    UNRELEASED,
)
from tallystick.integrations.langgraph.adapter.checks import (
    AFTER_MODEL,
    checks_text,
    edits,
    unchecked_reply,
    without_reply,
)
from tallystick.integrations.langgraph.adapter.shape import due_nodes, stored_values
from tallystick.integrations.langgraph.adapter.storage import calling_checkpoints
from tallystick.integrations.langgraph.effects.inputs import content_digest
from tallystick.integrations.langgraph.saver.interrupts import is_asked_per_call
from tallystick.integrations.langgraph.saver.names import TRIGGERS

FINISHED: Final = "tallystick_finished"
"""The channel of the pending writes that name the tool calls which have finished."""
_CONTINUED: Final = "tallystick_continued"
"""The channel of a pending write which says that the calls with an approval of their own may have begun."""
TURN: Final = "tallystick_turn"
"""The key in a checkpoint's metadata that names the turn of `run_graph` which has written it."""

type _StateAt = Callable[[str], Awaitable[StateSnapshot]]


class NextTurn:
    """A turn that is about to begin after the checkpoint `start`, or in a new thread if that is ""."""

    def __init__(self, graph: Pregel[Any], start: str, warn: Callable[[str], None]) -> None:
        self._graph, self._start, self._warn = graph, start, warn
        self._follows_unfinished = False

    async def complete_input(self, saver: BaseCheckpointSaver[Any], state: _StateAt, given: Any) -> Any:
        """Add results for the tool calls that an unfinished turn has left open, since models refuse such calls.

        Also add an answer that lacks only its checkpoint, since new input would discard it. The same goes for
        the changes of a guardrail, and a reply that the guardrails haven't passed is removed.

        Args:
            state: returns the thread's state at a checkpoint, or its newest one for "".
        """
        try:
            newest = await state("")
        except TallystickError:
            raise
        except Exception:  # noqa: BLE001 - a reducer refuses the last turn's writes, which new input discards
            newest = await state(self._start)
        found = await saver.aget_tuple(newest.config) if self._start else None
        # A snapshot has no task for a node that a deploy has removed.
        if not (found and (due := {each.name for each in newest.tasks} | due_nodes(found) - self._graph.nodes.keys())):
            return given
        earlier = (await state(self._start)).values  # This lacks the results of its tasks.
        self._follows_unfinished = True
        if TURN not in found.metadata and any(name == INTERRUPT for _, name, _ in found.pending_writes or ()):
            self._warn(
                "this turn has dropped an interrupt that its thread had before it was moved to run_graph. Even if "
                "that was answered, the work behind it hasn't been done. Resume such threads before you move them"
            )
        if not (isinstance(newest.values, dict) and isinstance(given, Mapping | BaseModel)):
            return given
        await self._warn_of_subgraphs(saver, newest, earlier, dict(given))
        writes = found.pending_writes or []
        added = self._messages(earlier, newest, found, due)
        for name, results in added.items():
            own = dict(given).get(name, [])
            given = {**dict(given), name: results + (own if isinstance(own, list) else [own])}
        return self._with_fields_of_tools(given, earlier, newest, writes, added.keys() | {"messages"})

    def drop_triggers(self, loaded: Checkpoint) -> None:
        """Keep the deferred nodes and half-filled joins of an unfinished turn from running in this one."""
        if self._follows_unfinished and loaded["id"] == self._start:
            _drop_triggers(loaded)

    def _messages(
        self, earlier: Mapping[str, Any], newest: StateSnapshot, found: CheckpointTuple, due: set[str]
    ) -> dict[str, list[Any]]:
        """Return the messages that have to precede the new input, by their fields."""
        writes = found.pending_writes or []
        waiting = _waiting_calls(writes) if TURN in found.metadata else ()  # Only `run_graph` notes an answer.
        missing = partial(_missing_results, writes=writes, due=due, waiting=waiting)
        unchecked = unchecked_reply(self._graph.nodes, newest)
        is_at_check = any(checks_text(each.name) for each in newest.tasks)
        added = {}
        for name, messages in earlier.items():
            if not isinstance(messages, list) or isinstance(self._graph.channels[name], LastValue):
                continue
            pending = newest.values[name][len(messages) :]
            is_answer = not newest.next and all(isinstance(each, AIMessage) and not each.tool_calls for each in pending)
            results: list[Any] = missing(messages, pending) + (pending if is_answer else [])
            if name == "messages" and (unchecked or is_at_check):
                checked = without_reply(newest.values[name], unchecked)
                results = [*edits(messages, checked), *missing(checked, [])]
            if results:
                added[name] = results
        return added

    async def _warn_of_subgraphs(
        self, saver: BaseCheckpointSaver[Any], newest: StateSnapshot, earlier: Mapping[str, Any], given: dict[str, Any]
    ) -> None:
        """A subgraph passes on what its nodes have written only when it ends. `UnsavedTurn` reports its tool calls."""
        names = set(_listed(self._graph.output_channels)) - {"messages"}
        for task in newest.tasks:
            if task.result or not (isinstance(task.state, dict) and (found := await saver.aget_tuple(task.state))):
                continue
            for name, value in stored_values(found):
                is_empty = isinstance(value, Sized) and not len(value)  # A field with a reducer begins like that.
                if name in names and not is_empty and content_digest(value) != content_digest(earlier.get(name)):
                    self._warn_of_discarded(name, given, f"in its unfinished subgraph {task.name!r}")

    def _warn_of_discarded(self, name: str, given: Mapping[str, Any], where: str) -> None:
        if not (name in given and isinstance(self._graph.channels[name], LastValue)):  # Then the input replaces it.
            self._warn(
                f"the previous turn of this thread was cut off, so LangGraph discards the writes to {name!r} "
                f"{where}. If that recorded an effect, check whether this turn has repeated it. A step with once_per "
                "prevents that"
            )

    def _with_fields_of_tools(
        self, given: Any, earlier: Mapping[str, Any], newest: StateSnapshot, writes: list[PendingWrite], kept: set[str]
    ) -> Any:
        """Add the fields that a finished tool has set beside its result, and warn of any other discarded write."""
        builder = getattr(self._graph, "builder", None)
        inputs, outputs = builder.schemas[builder.input_schema] if builder else {}, self._graph.output_channels
        of_tools = {task for task, _, value in writes if any(isinstance(each, ToolMessage) for each in _listed(value))}
        counts = Counter(name for _, name, _ in writes)
        for task, name, value in writes:
            if name in kept or name not in _listed(outputs):
                continue
            if content_digest(newest.values.get(name)) == content_digest(earlier.get(name)):
                continue
            if task in of_tools and counts[name] == 1 and name in inputs and name not in dict(given):
                given = {**dict(given), name: value}
            else:
                self._warn_of_discarded(name, dict(given), "beside its unfinished tasks")
        return given


async def note_continued_approvals(saver: BaseCheckpointSaver[Any], found: CheckpointTuple) -> None:
    """Note that a turn continues from such approvals. Their interrupts stay in the checkpoint while the tools run."""
    if _waiting_calls(found.pending_writes or []):
        await saver.aput_writes(found.config, [(_CONTINUED, True)], digest_of(_CONTINUED))


def _waiting_calls(writes: list[PendingWrite]) -> set[str]:
    """Return the ids of the tool calls that can't have got past their own approvals."""
    if any(name == _CONTINUED for _, name, _ in writes):
        return set()
    asked = (each.value for _, name, value in writes if name == INTERRUPT for each in _listed(value))
    return {each.get("tool_call_id") for each in asked if is_asked_per_call(each)}


def is_of_earlier_step(found: CheckpointTuple) -> bool:
    """Return whether a subgraph has ended at this checkpoint when its calling graph was at another one than now."""
    parents = calling_checkpoints()
    has_ended = found.metadata.get("source") == "loop" and not due_nodes(found)
    return has_ended and bool(parents) and found.metadata.get("parents", parents) != parents


def prepare_subgraph(found: CheckpointTuple, given: object, saver: BaseCheckpointSaver[Any]) -> None:
    """Let a subgraph that has a memory take new input, in the checkpoint that an earlier call has left."""
    if isinstance(given, Command):
        return
    checkpoint, writes = found.checkpoint, found.pending_writes or []
    values, versions = checkpoint["channel_values"], checkpoint["channel_versions"]
    version = saver.get_next_version(max(versions.values(), default=None), None)
    if due := due_nodes(found):
        if isinstance(messages := values.get("messages"), list):
            pending = [each for _, name, value in writes if name == "messages" for each in _listed(value)]
            messages += _missing_results(messages, pending, writes, due)
        _drop_triggers(checkpoint)
    # If the outer graph continues, LangGraph ignores the subgraph's input, and would return its earlier answer.
    values[START], versions[START], checkpoint["updated_channels"] = given, version, [START]


def _drop_triggers(checkpoint: Checkpoint) -> None:
    for name in [each for each in checkpoint["channel_values"] if each.startswith(TRIGGERS)]:
        del checkpoint["channel_values"][name]
        checkpoint["channel_versions"].pop(name, None)  # Otherwise the saver would keep the old value.


def _listed(value: Any) -> list[Any]:
    return [*value] if isinstance(value, list | tuple) else [value]


def _missing_results(
    messages: list[Any], pending: list[Any], writes: list[PendingWrite], due: set[str], waiting: Collection[str] = ()
) -> list[ToolMessage]:
    """Return a result for each open call of the last reply: the one that its tool has stored, or else what is known."""
    ended = [id_ for _, channel, id_ in writes if channel == FINISHED]
    # LangChain's middleware asks before any tool starts. Other nodes may interrupt after an effect.
    is_unapproved = any(each[1] == INTERRUPT for each in writes) and all(name.endswith(AFTER_MODEL) for name in due)
    answered = [*itertools.takewhile(lambda each: isinstance(each, ToolMessage), reversed(messages))]
    reply = messages[-len(answered) - 1] if len(answered) < len(messages) else None
    calls = Counter(call["id"] for call in reply.tool_calls) if isinstance(reply, AIMessage) else Counter()
    results = [each for each in pending if isinstance(each, ToolMessage) and each.tool_call_id in calls]
    calls.subtract(each.tool_call_id for each in answered + results)
    finished = calls & Counter(ended)
    results += [ToolMessage(UNRELEASED, tool_call_id=id_) for id_ in finished.elements()]
    for id_ in (calls - finished).elements():
        text = NOT_MADE if is_unapproved or id_ in waiting else NO_RESULT
        results.append(ToolMessage(text, tool_call_id=id_, status="error"))
    return results
