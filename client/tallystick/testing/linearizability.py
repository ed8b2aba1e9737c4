"""Checks linearizability: whether the operations on each key can be ordered, each between its request and its response.

The algorithm is that of Wing and Gong (1993) with the improvements of Lowe ("Testing for linearizability", 2017). Each
key is checked separately, since linearizability is a property of each object (Horn and Kroening, 2015).

- Failed operations are ignored. Undecided ones may be applied at any time after their request, or never.
- Reads with a weaker consistency, and reads without a response, are ignored.
- A violation shows the shortest period whose results can't be explained by any earlier state.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator
from typing import Final, cast

from tallystick.testing.history import Operation
from tallystick.testing.models import Model, freeze
from tallystick.testing.order_search import NoOrder, Step, Unfinished, search
from tallystick.testing.report import Budget, Report, Violation, make_report, steps

DEFAULT_STEPS: Final = 2_000_000
"""Steps of a check without a budget: about ten seconds, and some hundred MB."""
FIRST_STEPS: Final = (1_000, 30_000)
"""Steps for each key at first, so that a key whose search is long does not use up the budget of the others."""
WINDOW_STEPS: Final = 200_000
"""Maximum number of steps to shorten the report of one violation."""
SHOWN: Final = 20
"""Maximum number of operations in the report of a violation."""


def check_linearizability[S: Hashable](
    history: Iterable[Operation], model: Model[S], *, budget: Budget | None = None
) -> Report:
    """Check a history, key by key.

    Args:
        history: operations; keys are independent of each other, and all follow the model.
        model: meaning of the operations.
        budget: called at each step; ends the search when it returns False. None: `DEFAULT_STEPS` steps.

    Returns:
        `VALID`; `INVALID` with one violation (`linearizability`) for each key without a valid order; or `UNKNOWN` if
        the budget ran out. Undecided writes make the search long: one in a hundred is no problem, one in ten may be too
        many.

    Raises:
        ValueError: an operation does not belong to the model.
    """
    may_continue = steps(DEFAULT_STEPS) if budget is None else budget
    keys = by_key(history)
    unfinished: list[str] = []
    violations = _violations(keys, model, may_continue, unfinished)
    return make_report("linearizability", sum(map(len, keys.values())), violations, unfinished)


def by_key(history: Iterable[Operation]) -> dict[str, list[Operation]]:
    """Return the operations that a linearizability check covers, by key."""
    keys: dict[str, list[Operation]] = {}
    for op in history:
        if op.outcome != "failed" and (op.changes or (op.outcome == "ok" and op.consistency == "linearizable")):
            keys.setdefault(op.key, []).append(op)
    return keys


def to_search_step[S: Hashable](op: Operation, model: Model[S], began: float, ended: float | None) -> Step[S]:
    """Return the operation as a step of a search. Without an end it is optional."""
    undecided = op.outcome == "undecided"
    label = (op.kind, freeze(op.argument)) if undecided else None
    return Step(model.effect_of(op), began, ended, reads_only=not op.changes, label=label)


def _violations[S: Hashable](
    keys: dict[str, list[Operation]], model: Model[S], may_continue: Budget, unfinished: list[str]
) -> Iterator[Violation]:
    left = list(keys)
    for limit in (*FIRST_STEPS, None):
        hard: list[str] = []
        for key in left:
            ordered = [to_search_step(op, model, op.invoked_s, _end(op)) for op in keys[key]]
            found = search(ordered, model.initial, may_continue if limit is None else _limited(may_continue, limit))
            if isinstance(found, Unfinished):
                hard.append(key)
            elif isinstance(found, NoOrder):
                yield _violation(keys[key], found, model)
        left = hard
    unfinished += left


def _limited(may_continue: Budget, limit: int) -> Budget:
    few = steps(limit)
    return lambda: few() and may_continue()


def _end(op: Operation) -> float | None:
    return op.returned_s if op.outcome == "ok" else None


def _violation[S: Hashable](operations: list[Operation], stuck: NoOrder[S], model: Model[S]) -> Violation:
    culprit = operations[stuck.step]
    window = _smallest_window(operations, culprit, stuck.states, model)
    answered = [op for op in window if op.outcome == "ok"]
    shown = answered[-SHOWN:]
    if culprit not in shown:
        shown = [*shown[1:], culprit]
    lines = [f"key {culprit.key!r}: no order of these operations explains their results, whatever happened before:"]
    lines += [f"  ({len(answered) - len(shown)} more)"] * (len(answered) > len(shown))
    lines += [f"  {op}{'   <- cannot be placed' if op is culprit else ''}" for op in shown]
    undecided = len(window) - len(answered)
    lines += [f"  ({undecided} undecided operations do not explain them either)"] * (undecided > 0)
    return Violation("linearizability", "\n".join(lines), tuple(shown))


def _smallest_window[S: Hashable](
    operations: list[Operation], culprit: Operation, states: tuple[S, ...], model: Model[S]
) -> list[Operation]:
    """Return the operations of the shortest period before the end of `culprit` that is impossible from all states.

    A longer period is impossible too, so its start is found by doubling and bisection.
    """
    end_s = cast("float", culprit.returned_s)
    known = sorted((op for op in operations if op.invoked_s <= end_s), key=lambda op: op.invoked_s)
    starts = sorted({op.invoked_s for op in known}, reverse=True)
    may_continue = steps(WINDOW_STEPS)

    def fails(back: int) -> bool:
        window = _window(known, starts[back], end_s, model)
        return all(isinstance(search(window, state, may_continue), NoOrder) for state in states)

    far = 0
    while far < len(starts) - 1 and not fails(far):
        far = min(2 * far + 1, len(starts) - 1)
    near = (far - 1) // 2 + 1 if far else 0
    while near < far:
        middle = (near + far) // 2
        near, far = (near, middle) if fails(middle) else (middle + 1, far)
    return [op for op in known if _is_in(op, starts[far])]


def _window[S: Hashable](known: list[Operation], start_s: float, end_s: float, model: Model[S]) -> list[Step[S]]:
    """Return the steps of a period. Operations that also ran outside it are optional."""
    window = []
    for op in known:
        if _is_in(op, start_s):
            ended = _end(op)
            inside = ended is not None and op.invoked_s >= start_s and ended <= end_s
            window.append(to_search_step(op, model, op.invoked_s, ended if inside else None))
    return window


def _is_in(op: Operation, start_s: float) -> bool:
    ended = _end(op)
    return ended is None or ended >= start_s
