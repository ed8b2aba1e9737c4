"""An attempt at a step skips each write to an agent that equals one of an earlier attempt.

Such a write gets an idempotency key that follows from the step, the write and its count, so it needs no further commit.
A retry can come after the nodes have forgotten that key, so a failed attempt also notes its writes to the run's agent.
Other agents are left to the key, since the step may delete such an agent and write it again.

A failed attempt may have overwritten what it had set, as with a status. So a skipped write still sets its values, where
only this step has changed them since. That undoes the step's later writes to those places, so they are made again too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from copy import deepcopy, replace
from typing import Any, Final, cast
from weakref import WeakKeyDictionary

from msgspec import Struct, field

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, split_pointer
from tallystick._model.log import Appended, Consistency, Operation, OperationKind
from tallystick._model.serialize import to_json
from tallystick.errors import Compacted, Invalid
from tallystick.history.agent_like import AgentLike
from tallystick.history.diff import same
from tallystick.runs.current import CURRENT, IN_ADAPTER, IN_NAMED_STEP
from tallystick.runs.notes import BEGUN
from tallystick.runs.scope import Scope
from tallystick.runs.serialization.arguments_and_results import from_json

_NOTED_WRITES: Final = 10_000
"""A failed attempt notes this many of its writes. Later ones have only their keys."""

_READ_MUTATIONS: Final = 1000
"""A write that is further back in the log than this is skipped as a whole."""

_SETTING: Final = frozenset({OperationKind.SET, OperationKind.DELETE, OperationKind.MERGE, OperationKind.REPLACE})

type _Place = tuple[str, ...]


class _Attempt(Struct):
    """The writes of an attempt in progress.

    Attributes:
        results: those to its run's agent, by their keys.
        seqs: for each, the digest of its agent, and its first and last seq.
        set_again: by the digests of agents, the places that skipped writes have set, with the seq of the log then.
    """

    results: dict[str, Appended] = field(default_factory=dict)
    seqs: list[list[Any]] = field(default_factory=list)
    set_again: dict[str, dict[_Place, int]] = field(default_factory=dict)


_attempts: Final[WeakKeyDictionary[Scope, _Attempt]] = WeakKeyDictionary()


class Repeat(Struct, frozen=True):
    """How a skipped write sets its values again.

    Attributes:
        operations: returns what the write does to a state.
        apply: returns the state after an operation. That is code of the outbox, which runs may not import.
        reader: returns an object for the agent whose reads the program's next save doesn't build on.
        write: makes some of those operations, without the step's key.
    """

    operations: Callable[[JSON], Sequence[Operation]]
    apply: Callable[[JSON, Operation], JSON]
    reader: Callable[[], AgentLike]
    write: Callable[[list[Operation]], Awaitable[Appended | None]]
    timeout_s: float | None


def writing_step() -> Scope | None:
    """Return the attempt whose own code is making a write, or None."""
    scope = CURRENT.get()
    if scope is None or not scope.inside or scope.run.has_ended:
        return None
    return None if IN_ADAPTER.get() or IN_NAMED_STEP.get() is scope else scope


async def write_once[ResultT: Appended | None](
    scope: Scope,
    agent: tuple[str, str, str],
    content: object,
    write: Callable[[str], Awaitable[ResultT]],
    repeat: Repeat | None,
) -> ResultT:
    """Make a write with its key, or return the result that an earlier attempt has got for it."""
    replay, digest = scope.run.replay, digest_of(["write", [*agent], to_json(content)])
    key = digest_of([replay.keys.key_of(scope), digest, scope.counts.next(digest)])
    attempt, log = _attempts.setdefault(scope, _Attempt()), digest_of([*agent])
    noted = note.value if (note := replay.notes.get(BEGUN, _note_key(scope))) else {}
    result: Appended | None
    if key in noted.get("writes", ()):
        result = cast("Appended", from_json(Appended, {**noted["writes"][key], "replayed": True}))
    elif (result := await write(key)) is not None and len(attempt.seqs) < _NOTED_WRITES:
        attempt.seqs.append([log, result.first_seq, result.seq])
        if agent == scope.run.agent:
            attempt.results[key] = result
    if result is not None and result.replayed and repeat and noted:
        own = [(first, last) for of, first, last in [*noted.get("seqs", ()), *attempt.seqs] if of == log]
        if again := await _set_again(repeat, result.seq, own, attempt.set_again.setdefault(log, {})):
            attempt.seqs.append([log, again.first_seq, again.seq])
            result = replace(again, checkpoint=result.checkpoint)
    return cast("ResultT", result)


async def _set_again(
    repeat: Repeat, seq: int, own: list[tuple[int, int]], set_again: dict[_Place, int]
) -> Appended | None:
    """Make what the step itself has undone of its write at `seq`. `own` has the seqs of the step's writes."""
    if not set_again and all(last <= seq for _, last in own):
        return None
    agent, newest, timeout_s = repeat.reader(), Consistency.LINEARIZABLE, repeat.timeout_s
    head = await agent.rehydrate(tail=0, consistency=newest, timeout_s=timeout_s)
    if not seq <= head.seq <= seq + _READ_MUTATIONS:
        return None
    since = agent.log(after_seq=seq, limit=_READ_MUTATIONS, consistency=newest, timeout_s=timeout_s)
    try:
        foreign = [each.mutation async for each in since if not any(first <= each.seq <= last for first, last in own)]
    except Compacted:
        return None
    taken = {place for each in foreign for operation in each.operations for place in _places(operation)}
    state, made = deepcopy(head.state), []
    for operation in repeat.operations(head.state):
        places = [*_places(operation)]
        is_undone = all(any(_is_in(it, outer) and seq <= at for outer, at in set_again.items()) for it in places)
        if not is_undone:
            is_taken = any(_is_in(it, other) or _is_in(other, it) for it in places for other in taken)
            if is_taken or operation.kind not in _SETTING or _is_in_list(state, operation):
                continue
            set_again |= dict.fromkeys(places, head.seq)
        with suppress(Invalid):  # Such as the deletion of what is still missing.
            state = repeat.apply(state, operation)
            made.append(operation)
    return None if same(state, head.state) else await repeat.write(made)


def _places(operation: Operation) -> Iterator[_Place]:
    """Yield the places that an operation changes. Those of a merge are the leaves of its patch."""
    left = [(tuple(split_pointer(operation.path)), operation.value if operation.kind is OperationKind.MERGE else None)]
    for place, patch in left:
        if isinstance(patch, dict):
            left += [((*place, key), each) for key, each in patch.items()]
        else:
            yield place


def _is_in(place: _Place, outer: _Place) -> bool:
    return place[: len(outer)] == outer


def _is_in_list(state: JSON, operation: Operation) -> bool:
    """An index may name another item by now."""
    for token in split_pointer(operation.path):
        if not isinstance(state, dict):
            return isinstance(state, list)
        state = state.get(token)
    return False


def note_writes(scope: Scope) -> None:
    """Call this when an attempt has failed."""
    if (attempt := _attempts.pop(scope, None)) and attempt.seqs:
        notes, key = scope.run.replay.notes, _note_key(scope)
        earlier = note.value if (note := notes.get(BEGUN, key)) else {}
        if len(seqs := earlier.get("seqs", [])) < _NOTED_WRITES:
            results = {each: to_json(result) for each, result in attempt.results.items()}
            notes.replace(BEGUN, key, {"writes": earlier.get("writes", {}) | results, "seqs": seqs + attempt.seqs})


def _note_key(scope: Scope) -> str:
    return digest_of(["writes", scope.run.replay.keys.owner(scope.identity)])
