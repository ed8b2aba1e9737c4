"""Keep a run from acting on a context or dependencies that lack a tool's change, which a replay skips.

They may contain secrets and connections, so only digests of them are stored, and a change can't be restored. A change
to public data is refused. Private data may belong to a client that all runs share, so that holds a run once it is lost.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from itertools import islice
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, cast

from tallystick._model.digests import digest_of
from tallystick._model.divergence import Divergence
from tallystick._model.json import JSON
from tallystick._model.outline import OUTLINED_VALUES, SCALARS, is_handle, is_record
from tallystick.errors import Invalid, Reason
from tallystick.runs.current import CURRENT
from tallystick.runs.notes import BEGUN
from tallystick.runs.races.contestants import contestants_in
from tallystick.runs.scope import Scope, outside_runs
from tallystick.runs.serialization.own_objects import attributes, is_of_library
from tallystick.workflows.execution import execution_of

_CHANGED_CONTEXT: Final = "tallystick_changed_context"
_DATA, _PUBLIC, _PRIVATE = range(3)
"""How far each digest of a `Snapshot` reaches."""


class Snapshot(NamedTuple):
    """The digests of a context.

    Attributes:
        data: covers the public attributes of the context, and of the dataclasses and models in it.
        public: also covers those of the program's other objects.
        whole: also covers the private attributes of all these.
    """

    data: str = ""
    public: str = ""
    whole: str = ""


def snapshot(context: object, scope: Scope) -> Snapshot:
    """Return the digests of a context as it is now, for the code in a scope."""
    if context is not None:
        with suppress(Exception):  # Another thread is changing it, or a proxy in it refuses to be read.
            return _digests(context, package_of(scope))
    return Snapshot()


def package_of(scope: Scope) -> str:
    """Return the package of a scope's workflow, which counts as no library even if it is installed."""
    return execution.package if (execution := execution_of(scope)) else ""


def data_digest(value: object, scope: Scope) -> str:
    """Return `Snapshot.data` for plain data or one of the program's own objects, and "" for anything else."""
    package = package_of(scope)
    is_plain = value is None or isinstance(value, (*SCALARS, dict, list, tuple, set, deque, SimpleNamespace))
    if is_plain or not is_of_library(value, package):
        with suppress(Exception):  # Another thread is changing it, or a proxy in it refuses to be read.
            return _digests(value, package, depth=_DATA).data
    return ""


def change_error(during: str, before: Snapshot, after: Snapshot) -> Invalid | None:
    """Return the refusal of a tool or a task that has changed public data."""
    if before.public in ("", after.public) or not after.public:
        return None
    return Invalid(
        f"the agent's context or dependencies have changed during {during}. A replay skips what has finished, so that "
        "change would be gone after an approval or a restart",
        reason=Reason.CHANGED_DEPENDENCIES,
        metadata={"loop": ""},
    )


def find_change(during: str, before: Snapshot, after: Snapshot) -> dict[str, JSON]:
    """Return what `check_skipped` needs if the context has changed during a tool or a task."""
    is_changed = before.whole and after.whole and before != after
    return {_CHANGED_CONTEXT: {"during": during, "whole": before.whole}} if is_changed else {}


async def check_skipped(context: object, stored: Mapping[str, Any]) -> None:
    """Hold the run if a replay has skipped a tool or a task whose change to the context is missing now."""
    if not isinstance(change := stored.get(_CHANGED_CONTEXT), dict):
        return
    now = snapshot(context, scope := cast("Scope", CURRENT.get()))
    # With other content, other code may share it. The releases before 0.5.0 stored `data` before and after.
    if now.whole == change["whole"] if "whole" in change else now.data == change["before"] != change["after"][0]:
        await hold_for_loss(scope, "the agent's context or dependencies", change["during"])


@asynccontextmanager
async def checked_callback(name: str, place: JSON, context: object) -> AsyncIterator[None]:
    """Do the same if a callback, which each replay repeats, makes another change to the context than at first."""
    before = snapshot(context, scope := cast("Scope", CURRENT.get())).data
    yield
    notes, key, after = scope.run.replay.notes, digest_of([name, scope.id, place]), snapshot(context, scope).data
    if (note := notes.get(BEGUN, key)) is None:
        if after != before:
            notes.add(BEGUN, key, {"before": before, "after": after})
    elif note.value["before"] == before and note.value["after"] != after:
        await hold_for_loss(scope, "the agent's context", name)


async def hold_for_loss(scope: Scope, what: str, skipped: str) -> None:
    """Wait for a person's decision about a lost change. It covers all changes of the same skipped work."""
    execution = execution_of(scope)
    if execution and not (execution.cancellation.is_wanted or any(each.has_lost for each in contestants_in(scope))):
        message = (
            f"This replay lacks what {skipped} had changed in {what}. For later runs, return such data or write it to "
            "the state, and put `cache` into the name of a cache. Cancel this run, or choose `repeat` to continue."
        )
        key = digest_of([_CHANGED_CONTEXT, skipped])
        with execution.suspension.calling(scope), outside_runs():
            await scope.run.replay.journal.confirm(scope, key, Divergence("lost_change", message))


def _digests(context: object, own_package: str, *, depth: int = _PRIVATE) -> Snapshot:
    """Unlike `outline`, leave out None and the objects that aren't entered, so that a lazy client is no change."""
    levels: tuple[list[tuple[str, object]], ...] = [("", context)], [], []
    found: list[object] = []
    digests, left = [], OUTLINED_VALUES
    for level, values in enumerate(levels[: depth + 1]):
        for path, value in values:
            parts: Iterable[tuple[object, object, int]] = ()
            if isinstance(value, SCALARS):
                found.append((path, str(value)))
            elif isinstance(value, dict | list | tuple | set | deque):
                found.append((path, len(value)))
                items = () if isinstance(value, set) else value.items() if isinstance(value, dict) else value
                parts = ((at, each, level) for at, each in enumerate(items))
            elif not is_handle(value):
                is_data = is_record(value) or value is context
                if is_data or (depth and not is_of_library(value, own_package)):
                    own = max(level, _DATA if is_data else _PUBLIC)
                    fields = attributes(value, with_private=depth == _PRIVATE)
                    parts = ((at, each, _PRIVATE if at[0] == "_" else own) for at, each in fields if not is_cache(at))
            for name, each, inner in islice(parts, left - 1):
                levels[inner].append((f"{path}/{name}", each))
                left -= 1
        digests.append(digest_of(repr(found)))
    return Snapshot(*digests)


def is_cache(name: str) -> bool:
    """Return whether the name of an attribute or a variable says that its content may be lost."""
    return "cache" in name.lower()
