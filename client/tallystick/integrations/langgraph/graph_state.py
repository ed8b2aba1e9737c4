"""Warn of the values in a graph's state that change when `run_graph` continues from a checkpoint."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from itertools import islice
from typing import Any, Final

from langgraph.channels import UntrackedValue
from langgraph.checkpoint.base import Checkpoint

from tallystick.integrations.langgraph.allowed import CHECKED_VALUES
from tallystick.integrations.langgraph.names import is_field
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.run import Run

_LOADED_AS: Final[dict[type, str]] = {tuple: "list", Counter: "dict", OrderedDict: "dict", defaultdict: "dict"}


def warn_of_untracked_fields(run: Run, graph: Any) -> None:
    """Look at the fields of a graph's output. Middleware has private ones, and knows that it may lose them."""
    names = getattr(graph, "output_channels", "")
    for name in () if isinstance(names, str) else names:
        if isinstance(graph.channels.get(name), UntrackedValue):
            run.warn(
                f"the field {name!r} of the graph {graph.get_name()!r} is an UntrackedValue. Under run_graph, it is "
                "empty after a failed attempt, a wait or a crash, and the result never has it. Make it a plain field, "
                "or pass the value in `context`"
            )


def unknown_fields(graph: Any, checkpoint: Checkpoint) -> list[str]:
    """Return the fields that have a value in a checkpoint, but that the graph doesn't have."""
    return sorted(name for name in checkpoint["channel_values"] if is_field(name) and name not in graph.channels)


def warn_of_removed_fields(run: Run, names: list[str], newest: Checkpoint, start: Checkpoint | None) -> None:
    """Take those fields for a turn that continues. A thread may also keep some that only earlier turns have written."""
    for name in names:
        if start is None or start["channel_versions"].get(name) != newest["channel_versions"].get(name):
            run.warn(
                f"this turn has written the field {name!r}, which the graph no longer has, so its nodes continue "
                "without that value. Check what they have done. If you rename a field, keep the old one until the "
                "open runs have ended"
            )


def warn_of_lost_types(writes: list[tuple[str, Any]]) -> None:
    """Look at the output of a task. The reducer of `messages` converts its tuples before they are stored."""
    left = [(name, value) for name, value in writes if is_field(name) and not name.endswith("messages")]
    for name, value in left:
        if loaded := _LOADED_AS.get(type(value)):
            warn_once(
                f"the field {name!r} of a graph has a {type(value).__name__}, which is a {loaded} once the turn "
                f"continues after a failed attempt, a wait or a crash. Use a {loaded} or a dataclass instead"
            )
        elif type(value) in (list, dict):
            items = value if type(value) is list else value.values()
            left += ((name, each) for each in islice(items, max(0, CHECKED_VALUES - len(left))))
