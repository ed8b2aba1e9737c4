"""Models of values: pure functions that apply an operation to a state.

- An effect is created once for an operation, and applied to many states. It returns the new state, or None if the
  operation can't have had its result in this state. It never changes a state in place.
- States are hashable, never None, and equal exactly if the values are equal.
- A read returns the state unchanged. An undecided operation has no result, so it is possible in any state.
- An operation with an invalid argument raises ValueError. One with an invalid result is impossible in every state.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Final, NamedTuple

from tallystick.testing.history import JSON, Operation

type Effect[S: Hashable] = Callable[[S], S | None]
type Frozen = str | int | float | tuple[Hashable, ...]

OTHER_WRITES: Final = "other writes"
"""In `agent_log`, the argument of a write after which the log may grow without recorded appends."""
DELETED: Final = "deleted"
"""In `agent_log`, the argument of a write after which the log may have been deleted, any number of times."""


class LogEnd(NamedTuple):
    """The state of `agent_log`: the last known mutation, and what may have happened besides recorded appends."""

    seq: int = 0
    hash: str = ""
    unrecorded: str = ""


@dataclass(frozen=True, slots=True)
class Model[S: Hashable]:
    """Model of a kind of value.

    Attributes:
        initial: state of a key before any operation.
        effect_of: returns the effect of an operation; raises ValueError if the model lacks it.
    """

    initial: S
    effect_of: Callable[[Operation], Effect[S]]


def freeze(value: JSON) -> Frozen:
    """Return a hashable copy of a JSON value. Copies are equal exactly if the values are equal as JSON.

    Raises:
        ValueError: NaN, which equals nothing.
    """
    if isinstance(value, str):
        return value
    if value is None or isinstance(value, bool):  # tuples, since True equals 1 in Python, and None is not a state
        return ("atom", str(value))
    if isinstance(value, int | float):
        if value != value:
            raise ValueError("NaN is not JSON")
        return value
    if isinstance(value, list):
        return ("list", *map(freeze, value))
    return ("object", *((name, freeze(value[name])) for name in sorted(value)))


def register(initial: JSON = None) -> Model[Frozen]:
    """Return the model of a value with read, write, and compare-and-set."""
    return Model(freeze(initial), _register_effect)


def counter(initial: int = 0) -> Model[int | float]:
    """Return the model of a number with read and increment."""
    return Model(initial, _counter_effect)


def append_only_list() -> Model[tuple[Frozen, ...]]:
    """Return the model of a list with read and append. Each step copies the list: use up to some thousand items."""
    return Model((), _list_effect)


def agent_log(*, other_writers: bool = False) -> Model[LogEnd]:
    """Return the model of an agent's log, for a history that `cluster.connect(history=...)` recorded.

    Each append continues the log without a gap, and each read returns the seq and the hash of its end. After a step,
    a turn, a stream, a transaction or an outbox, and on a branch, gaps are allowed: the log only may not go back. After
    a deletion the model accepts any seq.

    Args:
        other_writers: allow gaps from the start, since clients without this history write too, or wrote before.

    Example:
        check_linearizability(history, agent_log()).raise_unless_valid()
    """
    return Model(LogEnd(unrecorded=OTHER_WRITES if other_writers else ""), _log_effect)


def _log_effect(operation: Operation) -> Effect[LogEnd]:
    argument, result = operation.argument, operation.result
    if operation.kind == "write" and argument in (OTHER_WRITES, DELETED):
        return lambda state: LogEnd(unrecorded=DELETED) if argument == DELETED else _with_other_writes(state)
    end = None
    if isinstance(result, dict) and isinstance(seq := result.get("seq"), int):
        end = LogEnd(seq, str(result.get("hash") or ""))
    if operation.kind == "read":
        return lambda state: state if end is not None and _may_read(state, end) else None
    count = argument.get("mutations") if isinstance(argument, dict) else None
    if operation.kind != "append" or not isinstance(argument, dict) or not isinstance(count, int):
        raise _foreign("log of an agent", operation)
    if operation.outcome == "ok" and end is None:
        return lambda _: None
    return lambda state: _appended(state, count, argument.get("expected_seq"), end)


def _with_other_writes(state: LogEnd) -> LogEnd:
    return state._replace(unrecorded=state.unrecorded or OTHER_WRITES)


def _may_read(state: LogEnd, seen: LogEnd) -> bool:
    if state.unrecorded == DELETED:
        return True
    if seen.seq == state.seq:
        return not (seen.hash and state.hash) or seen.hash == state.hash
    return seen.seq > state.seq and state.unrecorded == OTHER_WRITES


def _appended(state: LogEnd, count: int, expected_seq: JSON, end: LogEnd | None) -> LogEnd | None:
    """Return the state after an append that answered with `end`, or that is undecided (None)."""
    if state.unrecorded == DELETED or (end is None and state.unrecorded):
        return state
    if end is None:
        return LogEnd(state.seq + count) if expected_seq in (None, state.seq) else state
    before = end.seq - count
    if state.unrecorded:  # a migration of the state may come between `expected_seq` and the append
        return end._replace(unrecorded=OTHER_WRITES) if before >= state.seq else None
    return end if before == state.seq and expected_seq in (None, before) else None


def _register_effect(operation: Operation) -> Effect[Frozen]:
    if operation.kind == "read":
        return _reads(freeze(operation.result))
    if operation.kind == "write":
        written = freeze(operation.argument)
        return lambda _: written
    if operation.kind == "cas":
        return _cas_effect(operation)
    raise _foreign("register", operation)


def _cas_effect(operation: Operation) -> Effect[Frozen]:
    pair, done = operation.argument, operation.result
    if not isinstance(pair, list) or len(pair) != 2:
        raise ValueError(f"the argument is not [expected, new]: {operation}")
    if not isinstance(done, bool) and operation.outcome == "ok":
        raise ValueError(f"the result must be true or false: {operation}")
    expected, new = freeze(pair[0]), freeze(pair[1])

    def effect(state: Frozen) -> Frozen | None:
        if done is None:
            return new if state == expected else state
        if (state == expected) is not done:
            return None
        return new if done else state

    return effect


def _counter_effect(operation: Operation) -> Effect[int | float]:
    if operation.kind == "read":
        return _reads(freeze(operation.result))
    by, result = operation.argument, operation.result
    if operation.kind != "increment" or isinstance(by, bool) or not isinstance(by, int | float):
        raise _foreign("counter", operation)
    if result is None:
        return lambda state: state + by
    answer = freeze(result)
    return lambda state: state + by if state + by == answer else None


def _list_effect(operation: Operation) -> Effect[tuple[Frozen, ...]]:
    if operation.kind == "read":
        read = operation.result
        return _reads(tuple(map(freeze, read)) if isinstance(read, list) else None)
    if operation.kind != "append":
        raise _foreign("append-only list", operation)
    element = freeze(operation.argument)
    if operation.result is None:
        return lambda state: (*state, element)
    length = freeze(operation.result)
    return lambda state: (*state, element) if len(state) + 1 == length else None


def _reads[S: Hashable](result: Hashable) -> Effect[S]:
    return lambda state: state if state == result else None


def _foreign(model: str, operation: Operation) -> ValueError:
    return ValueError(f"a {model} does not have this operation: {operation}")
