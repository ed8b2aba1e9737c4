"""The revision check: responses contain revisions, so the order of operations is known and only has to be verified.

It is stricter than linearizability, since it also checks the revisions, over all keys at once. It takes O(n log n),
however many clients and keys there are.

- Every `ok` response has a revision, and no two writes have the same. A retry belongs to the operation that it repeats.
- Real time: an operation that starts after a response at revision r must have a higher revision if it is a write, and
  at least r if it is a linearizable read.
- Replay: writes are applied in order of their revisions, and each read after the write of its revision. A result that
  does not match may only be explained by undecided writes of the same key, at a free revision after their request. Free
  revisions are not counted: one is enough for several such writes. An undecided operation whose revision is known is
  replayed there.
- Only the first mismatch of each key is reported, since others may follow from it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import chain, takewhile
from operator import attrgetter
from typing import cast

from tallystick.testing.history import Operation, highest_before
from tallystick.testing.linearizability import DEFAULT_STEPS, to_search_step
from tallystick.testing.models import Model
from tallystick.testing.order_search import NoOrder, Step, Unfinished, search
from tallystick.testing.report import Budget, Report, Violation, make_report, steps


def check_revisions[S: Hashable](
    history: Iterable[Operation], model: Model[S], *, budget: Budget | None = None
) -> Report:
    """Check a history by the revisions of its responses.

    Args:
        history: operations of any consistency, all of the model.
        model: meaning of the operations.
        budget: limits the search that is needed if undecided writes may explain a result; `DEFAULT_STEPS` if None.

    Returns:
        A report with the rules `revision` (missing or duplicate), `real-time` and `replay`.

    Raises:
        ValueError: an operation does not belong to the model.
    """
    asked = list(history)
    relevant = [op for op in asked if op.outcome == "ok" or (op.outcome == "undecided" and op.changes)]
    placed = _placed(relevant)
    unfinished: list[str] = []
    may_continue = steps(DEFAULT_STEPS) if budget is None else budget
    misfits = _explained(_misfits(placed, model), relevant, placed, model, may_continue, unfinished)
    violations = chain(
        _revisions(relevant, placed),
        _real_time(relevant),
        (_replay_violation(misfit, asked, placed) for misfit in misfits),
    )
    return make_report("witness", sum(op.outcome == "ok" for op in relevant), violations, unfinished)


def _placed(relevant: Sequence[Operation]) -> list[Operation]:
    """Return the operations with a revision, sorted by it. A write comes before the reads at its revision."""
    known = [op for op in relevant if op.revision is not None]
    ordered = [op for op in known if op.changes] + [op for op in known if not op.changes]
    ordered.sort(key=attrgetter("revision"))
    return ordered


def _revision(op: Operation) -> int:
    return cast("int", op.revision)


def _revisions(relevant: Sequence[Operation], placed: Sequence[Operation]) -> Iterator[Violation]:
    for op in relevant:
        if op.revision is None and op.outcome == "ok" and not _is_refused(op):
            yield Violation("revision", f"a reply without a revision: {op}", (op,))
    last: Operation | None = None
    for op in placed:
        if op.changes:
            if last is not None and last.revision == op.revision:
                yield Violation("revision", f"two writes at one revision: {last} and {op}", (last, op))
            last = op


def _is_refused(op: Operation) -> bool:
    return op.kind == "cas" and op.result is False


def _real_time(relevant: Sequence[Operation]) -> Iterator[Violation]:
    strict = (op for op in relevant if op.revision is not None and (op.changes or op.consistency == "linearizable"))
    for later, earlier in highest_before(relevant, strict):
        if _revision(later) < _revision(earlier) + later.changes:
            yield Violation(
                "real-time",
                f"{later} has no later revision than {earlier}, which had returned before it started",
                (earlier, later),
            )


def _misfits[S: Hashable](placed: Sequence[Operation], model: Model[S]) -> dict[str, Operation]:
    """Return the first operation of each key that does not follow from the writes with known revisions."""
    misfits: dict[str, Operation] = {}
    states: dict[str, S] = {}
    for op in placed:
        state = model.effect_of(op)(states.get(op.key, model.initial))
        if state is not None:
            states[op.key] = state
        elif op.key not in misfits:
            misfits[op.key] = op
    return misfits


def _explained[S: Hashable](
    misfits: dict[str, Operation],
    relevant: Sequence[Operation],
    placed: Sequence[Operation],
    model: Model[S],
    may_continue: Budget,
    unfinished: list[str],
) -> Iterator[Operation]:
    """Return the mismatches that undecided writes can't explain."""
    nowhere = [op for op in relevant if op.revision is None and op.outcome == "undecided" and op.key in misfits]
    undecided_of = _by_key(nowhere)
    placed_of = _by_key(op for op in placed if op.key in undecided_of)
    floor_of = {id(op): _revision(earlier) for op, earlier in highest_before(relevant, nowhere)}
    taken = sorted({_revision(op) for op in placed if op.changes})
    for key, misfit in misfits.items():
        if key not in undecided_of:
            yield misfit
            continue
        floors = [floor_of.get(id(op), -1) for op in undecided_of[key]]
        groups = _groups(placed_of[key], min(floors), taken)
        firsts = [_revision(group[0]) for group in groups]
        decided = [_step_of_group(group, place, model) for place, group in enumerate(groups)]
        skipped = (
            0 if _has_free_position(0, groups[0][0], taken) else 1
        )  # no write was committed before the first group
        began = [2 * max(skipped, bisect_right(firsts, floor)) for floor in floors]
        optional = [to_search_step(op, model, at, None) for op, at in zip(undecided_of[key], began, strict=True)]
        found = search([*decided, *optional], model.initial, may_continue)
        if isinstance(found, Unfinished):
            unfinished.append(key)
        elif isinstance(found, NoOrder):
            group = groups[found.step]
            yield misfit if misfit in group else group[-1]


def _by_key(operations: Iterable[Operation]) -> dict[str, list[Operation]]:
    keys: dict[str, list[Operation]] = {}
    for op in operations:
        keys.setdefault(op.key, []).append(op)
    return keys


def _groups(placed: Iterable[Operation], floor: int, taken: Sequence[int]) -> list[list[Operation]]:
    """Group the operations of a key, in order, so that no undecided write above `floor` can be within a group."""
    groups: list[list[Operation]] = []
    for op in placed:
        if groups and (_revision(op) <= floor or not _has_free_position(_revision(groups[-1][-1]), op, taken)):
            groups[-1].append(op)
        else:
            groups.append([op])
    return groups


def _has_free_position(after: int, op: Operation, taken: Sequence[int]) -> bool:
    """Return whether another write may have been committed after a revision and before an operation."""
    last = _revision(op)  # includes the operation's own revision if it is a write
    return last - after > bisect_right(taken, last) - bisect_right(taken, after)


def _step_of_group[S: Hashable](group: Sequence[Operation], place: int, model: Model[S]) -> Step[S]:
    effects = [model.effect_of(op) for op in group]

    def apply(state: S) -> S | None:
        for effect in effects:
            after = effect(state)
            if after is None:
                return None
            state = after
        return state

    return Step(apply, 2 * place, 2 * place + 1, reads_only=not any(op.changes for op in group))


def _replay_violation(misfit: Operation, asked: Sequence[Operation], placed: Sequence[Operation]) -> Violation:
    lines = [f"{misfit} does not follow from the writes committed before it"]
    until = takewhile(lambda op: op is not misfit, placed)
    before = [op for op in until if op.key == misfit.key and op.changes][-1:]
    lines += [f"  the last write before it: {op}" for op in before] or ["  there was no write before it"]
    meant = [op for op in asked if op.key == misfit.key and op.changes and op.argument == misfit.result is not None]
    lines += [f"  its value was written by: {op}" for op in meant[:1] if misfit.kind == "read"]
    return Violation("replay", "\n".join(lines), (*before, misfit))
