"""Hold a run whose replay has lost a tool's change to its own object or to a variable that it has captured.

Other runs may share those, so a change counts as lost only if the data is exactly as it was before the tool.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final

from tallystick._inspection.closures import captured, file_of
from tallystick._model.json import JSON
from tallystick._util.library_files import is_of_library
from tallystick.integrations._adapter.agent_context import data_digest, hold_for_loss, is_cache
from tallystick.runs.scope import Scope

_HELPERS: Final = 20
"""The variables of a tool include those of this many functions that it has captured."""
_CHANGED: Final = "tallystick_changed_variables"


class ToolVariables:
    """Remembers the data of some tools or nodes, each of which is a function or an object."""

    def __init__(self, scope: Scope, tools: Iterable[object]) -> None:
        self._scope, self._tools = scope, [*tools]
        self._before = self._digests()

    def find_change(self, during: str) -> dict[str, JSON]:
        """Return what `check_skipped` needs if data has changed during the described work."""
        now = self._digests()
        changed = {key: before for key, before in self._before.items() if before and now.get(key) not in ("", before)}
        return {_CHANGED: {"during": during, "before": {**changed}}} if changed else {}

    async def check_skipped(self, stored: Mapping[str, Any]) -> None:
        """Take what was stored for work that this replay skips. Hold the run if one of its changes is missing."""
        change = stored.get(_CHANGED, {})
        for key, before in change.get("before", {}).items():
            if self._before.get(key) == before:
                await hold_for_loss(self._scope, key.partition(":")[2], change["during"])

    def _digests(self) -> dict[str, str]:
        values = variables_of(self._tools)
        distinct = {id(each): each for each in values.values()}
        digests = {key: data_digest(each, self._scope) for key, each in distinct.items()}
        return {key: digests[id(each)] for key, each in values.items()}


async def check_skipped_tool(scope: Scope, tool: object, stored: Mapping[str, Any]) -> None:
    """Check the stored result of a tool call that a replay skips."""
    if _CHANGED in stored:
        await ToolVariables(scope, [tool]).check_skipped(stored)


def variables_of(tools: Iterable[object]) -> dict[str, object]:
    """Return the objects and captured variables of tools, by keys that have the tool and a description."""
    values: dict[str, object] = {}
    for tool in tools:
        place = getattr(tool, "__qualname__", type(tool).__qualname__)
        for name, value in _variables(tool):
            while values.setdefault(f"{place}:{name}", value) is not value:  # One factory has made several tools.
                place += "+"
    return values


def _variables(tool: Any) -> Iterator[tuple[str, object]]:
    if isinstance(tool, partial):
        yield from (("the data in a partial", each) for each in (*tool.args, *tool.keywords.values()))
        tool = tool.func
    owner = getattr(tool, "__self__", None) if inspect.isroutine(tool) else tool
    if owner is not None and not isinstance(owner, type):
        yield f"the {type(owner).__name__} object", owner
    functions = [inspect.unwrap(tool)] if inspect.isroutine(tool) else []
    for function in functions:
        for name, value in captured(function).items():
            if name.startswith("_") or is_cache(name):
                continue
            yield f"the captured variable {name}", value
            is_helper = inspect.isfunction(value) and not is_of_library(file_of(value := inspect.unwrap(value)))
            if is_helper and value not in functions and len(functions) <= _HELPERS:
                functions.append(value)
