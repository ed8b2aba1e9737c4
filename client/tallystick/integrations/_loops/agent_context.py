"""Notice that a replay has lost a tool's change to the context or dependencies of an agent.

They may contain secrets and connections, so only digests of them are stored, and a change can't be restored.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, cast

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.outline import OUTLINED_VALUES, SCALARS, is_handle, is_record
from tallystick.runs.call import Call
from tallystick.runs.current import CURRENT
from tallystick.runs.notes import BEGUN
from tallystick.runs.own_objects import attributes, is_of_library
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.races.contestants import contestants_in
from tallystick.runs.scope import Scope, outside_runs
from tallystick.workflows.execution import execution_of

_CHANGED_CONTEXT: Final = "tallystick_changed_context"
_WARNING: Final = (
    "the agent's context or dependencies have changed during {}. A replay skips what has finished, so that change is "
    "gone after an approval or a restart. Return the data, or write it to the state"
)


class Snapshot(NamedTuple):
    """The digests of a context.

    Attributes:
        data: covers the public attributes of the context, and of the dataclasses and models in it.
        whole: also covers their private ones, and those of other objects, which are often caches or clients. Of a
            library's objects, it covers only the public ones, and only outside other objects.
    """

    data: str
    whole: str


def snapshot(context: object, scope: Scope | None = None) -> Snapshot:
    """Return the digests of a context as it is now, for the code in a scope."""
    if context is None:
        return Snapshot("", "")
    package = package_of(scope) if scope else ""
    try:
        return Snapshot(_digest(context, package, is_whole=False), _digest(context, package, is_whole=True))
    except Exception:  # noqa: BLE001 - another thread is changing it, or a proxy in it refuses to be read
        return Snapshot("", "")


def package_of(scope: Scope) -> str:
    """Return the package of a scope's workflow, which counts as no library even if it is installed."""
    return execution.package if (execution := execution_of(scope)) else ""


def data_digest(value: object, scope: Scope) -> str:
    """Return `Snapshot.data` for plain data or one of the program's own objects, and "" for anything else."""
    package = package_of(scope)
    is_plain = value is None or isinstance(value, (*SCALARS, dict, list, tuple, set, deque, SimpleNamespace))
    if is_plain or not is_of_library(value, package):
        with suppress(Exception):  # Another thread is changing it, or a proxy in it refuses to be read.
            return _digest(value, package, is_whole=False)
    return ""


def find_change(scope: Scope, during: str, context: object, before: Snapshot) -> dict[str, JSON]:
    """If the context has changed during a tool or a task, log a warning, and return what `check_skipped` needs."""
    if (after := snapshot(context, scope)) == before:
        return {}
    warn_once(_WARNING.format(during))
    return {_CHANGED_CONTEXT: {"during": during, "before": before.data, "after": [*after]}}


def check_skipped(context: object, stored: Mapping[str, Any]) -> None:
    """Give the run a warning if a replay has skipped a tool or a task whose change to the context is missing now."""
    if not isinstance(change := stored.get(_CHANGED_CONTEXT), dict):
        return
    scope = cast("Scope", CURRENT.get())
    run, now, after = scope.run, snapshot(context, scope), Snapshot(*change["after"])
    if now != after:
        run.warn(_WARNING.format(change["during"]))
    if now.data == change["before"] != after.data and after.data:  # With other content, other code may share it.
        run.replay.lost_changes.add(context, change["during"])


@contextmanager
def checked_callback(name: str, place: JSON, context: object) -> Iterator[None]:
    """Do the same if a callback, which each replay repeats, makes another change to the context than at first."""
    scope, before = cast("Scope", CURRENT.get()), snapshot(context).data
    yield
    run, key, after = scope.run, digest_of([name, scope.id, place]), snapshot(context).data
    if (note := run.replay.notes.get(BEGUN, key)) is None:
        if after != before:
            run.replay.notes.add(BEGUN, key, {"before": before, "after": after})
    elif note.value["before"] == before and note.value["after"] != after:
        run.warn(f"in a replay, {name} has put other values into the agent's context. Compute them in a step")
        run.replay.lost_changes.add(context, name)


async def check_context(scope: Scope, label: str, context: object) -> None:
    """Hold the run before a tool or a graph gets a context or a variable that lacks such a change."""
    execution = execution_of(scope)
    if execution and not (execution.cancellation.is_wanted or any(each.has_lost for each in contestants_in(scope))):
        call = Call(scope.caller(), label, "")
        with execution.suspension.calling(scope), outside_runs():
            await scope.run.replay.lost_changes.check(call, context)


def _digest(context: object, own_package: str, *, is_whole: bool) -> str:
    """Unlike `outline`, leave out None and the objects that aren't entered, so that a lazy client is no change."""
    values: list[tuple[str, object, int]] = [("", context, int(is_whole))]
    found: list[object] = []
    for path, value, objects_left in values:
        parts: Iterable[tuple[object, object]] = ()
        is_object = False
        if isinstance(value, SCALARS):
            found.append((path, str(value)))
        elif isinstance(value, dict | list | tuple | set | deque):
            found.append((path, len(value)))
            if not isinstance(value, set):
                parts = enumerate(value.items() if isinstance(value, dict) else value)
        elif is_handle(value):
            continue
        elif is_record(value) or value is context:
            parts = attributes(value, with_private=is_whole)
        elif is_whole:
            is_own = not is_of_library(value, own_package)
            if is_object := is_own or objects_left > 0:
                parts = attributes(value, with_private=is_own)
        inner = islice(parts, OUTLINED_VALUES - len(values))
        values += [(f"{path}/{name}", each, objects_left - is_object) for name, each in inner]
    return digest_of(repr(found))
