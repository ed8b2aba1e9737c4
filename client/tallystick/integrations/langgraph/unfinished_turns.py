"""Complete what an unfinished turn has left in a thread, through the input of the next turn."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final, TypeAlias

from langchain_core.messages import AIMessage, ToolMessage
from langgraph.channels import LastValue
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.serde.types import INTERRUPT
from langgraph.pregel import Pregel
from langgraph.types import StateSnapshot
from pydantic import BaseModel

from tallystick.errors import TallystickError
from tallystick.integrations._loops.loop import (
    NO_RESULT,
    NOT_MADE,
    UNRELEASED,
)
from tallystick.integrations.langgraph.graph_checks import (
    AFTER_MODEL,
    checks_text,
    edits,
    unchecked_reply,
    without_reply,
)
from tallystick.integrations.langgraph.graph_shape import (
    due_nodes,
)

FINISHED: Final = "tallystick_finished"
"""The channel of the pending writes that name the tool calls which have finished."""

_StateAt: TypeAlias = Callable[[str], Awaitable[StateSnapshot]]


async def with_tool_results(
    graph: Pregel[Any], saver: BaseCheckpointSaver[Any], state: _StateAt, start: str, given: Any
) -> Any:
    """Add results for the tool calls that an unfinished turn has left open, since models refuse such calls.

    Also add an answer that lacks only its checkpoint, since new input would discard it. The same goes for
    the changes of a guardrail, and a reply that the guardrails haven't passed is removed.

    Args:
        state: returns the thread's state at a checkpoint, or its newest one for "".
        start: the checkpoint after which the new turn begins.
    """
    try:
        newest = await state("")
    except TallystickError:
        raise
    except Exception:  # noqa: BLE001 - a reducer refuses the last turn's writes, which new input discards
        newest = await state(start)
    if not (start and isinstance(newest.values, dict) and isinstance(given, Mapping | BaseModel)):
        return given
    found = await saver.aget_tuple(newest.config)
    # A snapshot has no task for a node that a deploy has removed.
    if not (due := {each.name for each in newest.tasks} | (due_nodes(found) - graph.nodes.keys())):
        return given
    writes = (found and found.pending_writes) or ()
    ended = [id_ for _, channel, id_ in writes if channel == FINISHED]
    # LangChain's middleware asks before any tool starts. Other nodes may interrupt after an effect.
    is_unapproved = any(each[1] == INTERRUPT for each in writes) and all(name.endswith(AFTER_MODEL) for name in due)
    missing = partial(_missing_results, ended=ended, text=NOT_MADE if is_unapproved else NO_RESULT)
    unchecked = unchecked_reply(graph.nodes, newest)
    is_at_check = any(checks_text(each.name) for each in newest.tasks)
    for name, messages in (await state(start)).values.items():  # This lacks the results of its tasks.
        is_added_to = isinstance(messages, list) and not isinstance(graph.channels[name], LastValue)
        pending = newest.values[name][len(messages) :] if is_added_to else []
        is_answer = not newest.next and all(isinstance(each, AIMessage) and not each.tool_calls for each in pending)
        results: list[Any] = missing(messages, pending) + (pending if is_answer else []) if is_added_to else []
        if is_added_to and name == "messages" and (unchecked or is_at_check):
            checked = without_reply(newest.values[name], unchecked)
            results = [*edits(messages, checked), *missing(checked, [])]
        if results:
            own = dict(given).get(name, [])
            given = {**dict(given), name: results + (own if isinstance(own, list) else [own])}
    return given


def _missing_results(messages: list[Any], pending: list[Any], ended: list[str], text: str) -> list[ToolMessage]:
    """Return a result for each open call of the last reply: the one that its tool has stored, or else what is known."""
    answered = [*itertools.takewhile(lambda each: isinstance(each, ToolMessage), reversed(messages))]
    reply = messages[-len(answered) - 1] if len(answered) < len(messages) else None
    calls = Counter(call["id"] for call in reply.tool_calls) if isinstance(reply, AIMessage) else Counter()
    results = [each for each in pending if isinstance(each, ToolMessage) and each.tool_call_id in calls]
    calls.subtract(each.tool_call_id for each in answered + results)
    finished = calls & Counter(ended)
    results += [ToolMessage(UNRELEASED, tool_call_id=id_) for id_ in finished.elements()]
    return results + [ToolMessage(text, tool_call_id=id_, status="error") for id_ in (calls - finished).elements()]
