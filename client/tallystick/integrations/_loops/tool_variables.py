"""Notice that a tool's object or captured variables lack its change in a replay, or stand for another item.

Other runs may share those, so a change counts as lost only if the data is exactly as it was before the tool.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from tallystick._inspection.closures import captured
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.integrations._loops.agent_context import data_digest, item_names
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import Scope

BOUND_VALUES: Final = "bound to "
"""The topics of `bound_values` begin like this."""

_CHANGED: Final = "tallystick_changed_variables"
_WARNING: Final = (
    "{} has changed during {}. A replay skips what has finished, so that change is gone after an approval or a "
    "restart. If the run relies on it, return the value or write it to the state"
)


class ToolVariables:
    """Remembers the data of some tools or nodes, each of which is a function or an object."""

    def __init__(self, scope: Scope, tools: Iterable[object]) -> None:
        self._scope, self._tools = scope, [*tools]
        self._before = self._digests()

    def find_change(self, during: str) -> dict[str, JSON]:
        """Log what has changed during the described work, and return what `check_skipped` needs."""
        now = self._digests()
        changed = {key: before for key, before in self._before.items() if before and now.get(key) not in ("", before)}
        for key in changed:
            warn_once(_WARNING.format(_name_in(key), during))
        return {_CHANGED: {"during": during, "before": {**changed}}} if changed else {}

    def check_skipped(self, stored: Mapping[str, Any]) -> None:
        """Take what was stored for work that this replay skips. Warn if one of its changes is missing."""
        run, change = self._scope.run, stored.get(_CHANGED, {})
        for key, before in change.get("before", {}).items():
            if self._before.get(key) == before:
                run.warn(_WARNING.format(_name_in(key), change["during"]))
                run.replay.lost_changes.add_variable(_name_in(key), change["during"])

    def _digests(self) -> dict[str, str]:
        values: dict[str, object] = {}
        for tool in self._tools:
            place = _place_of(tool)
            for name, value in _variables(tool):
                while values.setdefault(f"{place}:{name}", value) is not value:  # One factory has made several tools.
                    place += "+"
        distinct = {id(each): each for each in values.values()}
        digests = {key: data_digest(each, self._scope) for key, each in distinct.items()}
        return {key: digests[id(each)] for key, each in values.items()}


def check_skipped_tool(scope: Scope, tool: object, stored: Mapping[str, Any]) -> None:
    """Check the stored result of a tool call that a replay skips."""
    if _CHANGED in stored:
        ToolVariables(scope, [tool]).check_skipped(stored)


def bound_values(scope: Scope, tools: Iterable[object]) -> dict[str, object]:
    """Return, as topics of a turn's background, the names and ids that its tools have captured or have in `self`."""
    found: dict[str, list[str]] = {}
    for tool in tools:
        with suppress(Exception):  # Another thread is changing an object, or a proxy refuses to be read.
            for name, value in _variables(tool):
                values = value if isinstance(tool, partial) and isinstance(value, list) else [value]
                if names := [text for each in values for text in item_names(each, scope)]:
                    found.setdefault(BOUND_VALUES + digest_of([_place_of(tool), name]), []).extend(names)
    return {topic: sorted(names) for topic, names in found.items()}


def _place_of(tool: object) -> str:
    return getattr(tool, "__qualname__", type(tool).__qualname__)


def _variables(tool: Any) -> Iterator[tuple[str, object]]:
    if isinstance(tool, partial):
        yield "the data in a partial", [*tool.args, *tool.keywords.values()]
        tool = tool.func
    owner = getattr(tool, "__self__", None) if inspect.isroutine(tool) else tool
    if owner is not None and not isinstance(owner, type):
        yield f"the {type(owner).__name__} object", owner
    for name, value in captured(inspect.unwrap(tool)).items() if inspect.isroutine(tool) else ():
        if not name.startswith("_"):  # That marks a cache.
            yield f"the captured variable {name}", value


def _name_in(key: str) -> str:
    return key.partition(":")[2]
