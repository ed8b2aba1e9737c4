"""Refuse or report the values in a graph's state that change when `run_graph` continues from a checkpoint."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from datetime import datetime
from typing import Any, Final
from zoneinfo import ZoneInfo

from langgraph.channels import UntrackedValue
from langgraph.checkpoint.base import Checkpoint
from langgraph.checkpoint.serde.base import SerializerProtocol

from tallystick._warnings import WarningCode
from tallystick.errors import Invalid, Reason
from tallystick.integrations.langgraph.saver.names import is_field
from tallystick.integrations.langgraph.saver.round_trips import (
    changed_field,
    field_without_init,
    nested_values,
    unstored_attribute,
)
from tallystick.runs.pitfalls import warn_once

_LOADED_AS: Final[dict[type, str]] = {tuple: "list", Counter: "dict", OrderedDict: "dict", defaultdict: "dict"}


def untracked_field_error(graph: Any) -> Invalid | None:
    """Look at the fields of a graph's output. Middleware has private ones, and knows that it may lose them."""
    names = getattr(graph, "output_channels", "")
    for name in () if isinstance(names, str) else names:
        if isinstance(graph.channels.get(name), UntrackedValue):
            return Invalid(
                f"the field {name!r} of the graph {graph.get_name()!r} is an UntrackedValue. Under run_graph, it is "
                "empty after a failed attempt, a wait or a crash, and the result never has it. Make it a plain field, "
                "or pass the value in `context`",
                reason=Reason.GRAPH_NOT_DURABLE,
            )
    return None


def unknown_fields(graph: Any, checkpoint: Checkpoint) -> list[str]:
    """Return the fields that have a value in a checkpoint, but that the graph doesn't have."""
    return sorted(name for name in checkpoint["channel_values"] if is_field(name) and name not in graph.channels)


def written_fields(names: list[str], newest: Checkpoint, start: Checkpoint | None) -> list[str]:
    """Return those that a turn has written. A thread may also keep some that only earlier turns have written."""
    before = start["channel_versions"] if start else {}
    return [name for name in names if before.get(name) != newest["channel_versions"].get(name)]


def check_stored_values(serde: SerializerProtocol, writes: list[tuple[str, Any]]) -> Invalid | None:
    """Return the refusal of a task's output that would lose data, and warn of containers that change their class."""
    if changed := changed_field(serde, (value for _, value in writes)):
        return Invalid(f"run_graph can't store the output of a task, because {changed}")
    for name, output in writes:
        if name.endswith("messages"):  # Its reducer converts tuples before they are stored.
            continue
        for value in nested_values([output], enters=lambda each: type(each) in (list, dict)):
            if is_field(name) and (loaded := _LOADED_AS.get(type(value))):
                warn_once(
                    f"the field {name!r} of a graph has a {type(value).__name__}, which is a {loaded} once the turn "
                    f"continues after a failed attempt, a wait or a crash. Use a {loaded} or a dataclass instead",
                    code=WarningCode.VALUE_DIFFERS,
                )
        for what, problem in filter(None, map(_loss_of, nested_values([output]))):
            return Invalid(f"a graph has {what} in {name!r}. LangGraph {problem}", reason=Reason.GRAPH_NOT_DURABLE)
    return None


def _loss_of(value: object) -> tuple[str, str] | None:
    """Return what a value is and what LangGraph does with it, if it has lost something once the turn continues."""
    if isinstance(value, datetime) and _has_named_zone(value):
        return "a datetime with a ZoneInfo", (
            "stores only its offset from UTC, so adding days to it later ignores daylight saving time. Keep the "
            "zone's name in a field of its own"
        )
    if isinstance(value, BaseException):
        return "an exception", (
            "stores only its text, so it is a string after a failed attempt, a wait or a crash. Store the facts that "
            "later nodes need instead"
        )
    if isinstance(value, deque) and value.maxlen is not None:
        return "a deque with a maxlen", "doesn't store that limit, so the deque may grow. Cut a list to length instead"
    if name := field_without_init(value):
        return f"a {type(value).__name__} whose field {name!r} has init=False", (
            "passes all stored fields to the class, so it can't create that object again after a failed attempt, a "
            "wait or a crash. Give the field a default instead, or make it a property"
        )
    if name := unstored_attribute(value):
        return f"a {type(value).__name__} whose attribute {name!r} is private or excluded", (
            "doesn't store that attribute, so it is lost after a failed attempt, a wait or a crash. Make it a plain "
            "field, or pass its value in `context`"
        )
    return None


def _has_named_zone(moment: datetime) -> bool:
    return isinstance(moment.tzinfo, ZoneInfo) and moment.tzinfo.utcoffset(None) is None  # UTC has a fixed offset.
