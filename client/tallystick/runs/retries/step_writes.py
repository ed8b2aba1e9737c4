"""An attempt at a step skips each write to an agent that equals one of an earlier attempt.

Such a write gets an idempotency key that follows from the step, the write and its count, so it needs no further commit.
A retry can come after the nodes have forgotten that key, so a failed attempt also notes its writes to the run's agent.
Other agents are left to the key, since the step may delete such an agent and write it again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, cast
from weakref import WeakKeyDictionary

from tallystick._model.conversion import to_json
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.log import Appended
from tallystick.runs.current import CURRENT, IN_ADAPTER, IN_NAMED_STEP
from tallystick.runs.json_conversion import from_json
from tallystick.runs.notes import BEGUN
from tallystick.runs.scope import Scope

_NOTED_WRITES: Final = 10_000
"""A failed attempt notes this many of its writes. Later ones have only their keys."""

_made: Final[WeakKeyDictionary[Scope, dict[str, Appended]]] = WeakKeyDictionary()
"""By their keys, the writes of each attempt in progress to its run's agent."""


def writing_step() -> Scope | None:
    """Return the attempt whose own code is making a write, or None."""
    scope = CURRENT.get()
    if scope is None or not scope.inside or scope.run.has_ended:
        return None
    return None if IN_ADAPTER.get() or IN_NAMED_STEP.get() is scope else scope


async def write_once[ResultT: Appended | None](
    scope: Scope, agent: tuple[str, str, str], content: object, write: Callable[[str], Awaitable[ResultT]]
) -> ResultT:
    """Make a write with its key, or return the result that an earlier attempt has got for it."""
    replay, digest = scope.run.replay, digest_of(["write", [*agent], to_json(content)])
    key = digest_of([replay.keys.key_of(scope), digest, scope.counts.next(digest)])
    if agent != scope.run.agent:
        return await write(key)
    if (note := replay.notes.get(BEGUN, _note_key(scope))) and key in note.value["writes"]:
        return cast("ResultT", from_json(Appended, {**note.value["writes"][key], "replayed": True}))
    result = await write(key)
    if result is not None and len(made := _made.setdefault(scope, {})) < _NOTED_WRITES:
        made[key] = result
    return result


def note_writes(attempt: Scope) -> None:
    """Call this when an attempt has failed."""
    if made := _made.pop(attempt, None):
        notes, key = attempt.run.replay.notes, _note_key(attempt)
        earlier: dict[str, JSON] = note.value["writes"] if (note := notes.get(BEGUN, key)) else {}
        if len(earlier) < _NOTED_WRITES:
            notes.replace(BEGUN, key, {"writes": earlier | {each: to_json(result) for each, result in made.items()}})


def _note_key(scope: Scope) -> str:
    return digest_of(["writes", scope.run.replay.keys.owner(scope.identity)])
