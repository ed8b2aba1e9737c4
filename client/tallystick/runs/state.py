"""The parameter `state` of a step: the agent's state in memory, a copy for each attempt, and the changes in it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import compress, count
from operator import is_not, ne
from typing import TYPE_CHECKING, Any, Final, cast

import orjson
from msgspec import Struct

from tallystick import ops
from tallystick._model.json import JSON, decode, encode, split_pointer
from tallystick._model.log import Operation, OperationKind, Snapshot
from tallystick._model.serialize import to_json
from tallystick.errors import Invalid, Reason
from tallystick.history.diff import canonical, diff, same
from tallystick.history.diff_operations import MUTATION_OPERATIONS, cost_bytes, operations
from tallystick.runs.parameters import STATE as STATE
from tallystick.runs.serialization.arguments_and_results import Types
from tallystick.schemas.pydantic_models import Model
from tallystick.schemas.unknown_fields import keep_unknown_fields, keep_unread_fields

if TYPE_CHECKING:
    from tallystick.secrets.guard import Guard


STEP_OPERATIONS: Final = 10_000
"""Maximum number of operations in the change of a step. Every node that knows such changes accepts that many."""

LONG: Final = 32
"""Number of items or members from which a list or an object counts as long."""

_REMEDY: Final = (
    "Annotate `state` with a class that names the exact type, or store JSON, such as "
    'model_dump(mode="json", exclude_unset=True) for a model or the name of a time zone. In a union, give each '
    "class a `Literal` field that names its kind"
)

_NUMBERS: Final = frozenset({bool, int, float})
_NO_COMPARISON: Final = (TypeError, ValueError)
"""Raised for bytes in JSON text, and by objects such as arrays, whose `!=` gives no truth value."""

type _Path = tuple[str | int, ...]

WAITING_ENTRIES: Final = 1000
"""Maximum number of entries that are remembered behind a gap. With more, the state is read again."""

_DIFF_KINDS: Final = frozenset({OperationKind.SET, OperationKind.INSERT, OperationKind.DELETE, OperationKind.REPLACE})
"""The operations of a difference. After others, the state is read again."""


class StepState:
    """The agent's state for one attempt at a step: a dict, or the type of the annotation. `stored` is never changed.

    Args:
        spare: one dict for all steps of a run, in which each leaves copies for the next.
        fill: `Scope.first_defaults` for this call, so that all its attempts get the same values from factories.

    Raises:
        Invalid: the state does not fit the annotation.
    """

    def __init__(
        self,
        stored: JSON,
        types: Types,
        spare: SpareCopies | None = None,
        fill: Callable[[object, JSON], tuple[JSON, bool]] | None = None,
    ) -> None:
        if isinstance(stored, dict) and types.is_scalar(STATE):  # As a tool, it would get {} in place of an argument.
            raise Invalid(
                "the parameter `state` of a step gets the agent's state, which doesn't fit its annotation. Rename the "
                "parameter if it means something else"
            )
        self._stored, self._types = stored, types
        self._copy = _StateCopy(stored, {} if spare is None else spare, types) if types.is_json(STATE) else None
        value = self._copy.value if self._copy else _typed(stored, types)
        filled, is_same = fill(value, stored) if fill and not self._copy else (stored, True)
        self._has_new_defaults = filled is not stored
        self.value: Final = value if is_same else _typed(filled, types)
        self._before = stored if self._copy else to_json(self.value)

    def operations(self, guard: Guard | None = None) -> list[Operation]:
        """Return the operations for the changes of `value`. Fields that its type does not know stay as they are."""
        after = self._copy.finish() if self._copy else self._typed_json(guard)
        made = operations(self._stored, diff(self._stored, after))
        if len(made) <= MUTATION_OPERATIONS:
            return made
        whole = [ops.replace(after)]
        return made if len(made) <= STEP_OPERATIONS and cost_bytes(made) < cost_bytes(whole) else whole

    def _typed_json(self, guard: Guard | None) -> JSON:
        after = to_json(self.value)
        if same(self._before, after) and (after == self._stored or not self._has_new_defaults):
            return self._stored
        self._types.check(STATE, self.value, after, _REMEDY, must_fit=True)
        if guard is not None and not isinstance(self.value, dict):  # the next step needs the same types
            after = guard.redaction.value(after, keep_types=True)
        if hasattr(self.value, "model_dump"):
            return keep_unknown_fields(self._stored, after, [cast("type[Model]", type(self.value))])
        return keep_unread_fields(self._stored, self._before, after)


def _typed(stored: JSON, types: Types) -> object:
    try:
        value = types.validate(STATE, decode(encode(stored)))
    except ValueError as error:
        raise Invalid(
            f"the agent's state does not fit the annotation of `state`: {error!s:.300}",
            reason=Reason.SCHEMA_VIOLATION,
        ) from error
    if type(value).__name__ == "frozendict":  # `state |= ...` would only give the name another value.
        raise Invalid("a step changes its `state` in place, which a frozendict doesn't allow. Annotate it as a dict")
    return value


class _CopiedItems(Struct, frozen=True):
    """The items of a long list, or the values of a long object, and a copy of each."""

    stored: list[JSON]
    copies: list[JSON]
    has_numbers: bool


type SpareCopies = dict[_Path, _CopiedItems]
"""The copies that the last step of a run has left, by the path of their list or object."""


class _StateCopy:
    """A copy of a state, in `value`, whose changes are found without a Python loop over all of it.

    The stored state is never changed. Each step gets new objects and lists, except for the items of a long list or
    object. The copy of such an item is handed to the next step too, if the stored item is still the same object and the
    copy still equals it.

    Args:
        spare: copies to use again. They are taken out, and put back only by `finish`, since the function of an attempt
            that was given up may still be changing them.
    """

    def __init__(self, stored: JSON, spare: SpareCopies, types: Types) -> None:
        self._stored, self._types = stored, types
        self._spare = spare
        self._copied: SpareCopies = {}
        self._without_numbers: set[int] = set()
        self._saw_number = False
        self.value: Final = self._copy(stored, ())
        spare.clear()

    def finish(self) -> JSON:
        """Do the same as `to_json(self.value)`, but return the stored objects for the parts that are unchanged."""
        after = self._to_json(self.value, self._stored)
        self._spare.update(self._copied)
        return after

    def _copy(self, stored: JSON, path: _Path) -> JSON:
        if isinstance(stored, dict):
            if len(stored) < LONG:
                return {key: self._copy(item, (*path, key)) for key, item in stored.items()}
            return dict(zip(stored, self._copy_items([*stored.values()], path, id(stored)), strict=True))
        if isinstance(stored, list):
            if len(stored) < LONG:
                return [self._copy(item, (*path, index)) for index, item in enumerate(stored)]
            return self._copy_items(stored, path, id(stored)).copy()
        return stored

    def _copy_items(self, stored: list[JSON], path: _Path, owner: int) -> list[JSON]:
        last = self._spare.get(path) or _CopiedItems([], [], has_numbers=False)
        self._saw_number = last.has_numbers
        kept = next(
            compress(count(), map(is_not, stored, last.stored, strict=False)), min(len(stored), len(last.stored))
        )
        moved = dict(zip(map(id, last.stored[kept:]), last.copies[kept:], strict=True))
        copies = last.copies[:kept]
        copies += [moved.pop(id(item)) if id(item) in moved else self._new_copy(item) for item in stored[kept:]]
        try:
            spoiled: Sequence[int] = () if copies == stored else _differing(copies, stored)
        except _NO_COMPARISON:
            spoiled = range(len(stored))
        for index in spoiled:  # by a step whose change was not stored, or by code that has kept a reference
            copies[index] = self._new_copy(stored[index])
        self._copied[path] = _CopiedItems(stored, copies, self._saw_number)
        if not self._saw_number:
            self._without_numbers.add(owner)
        return copies

    def _new_copy(self, stored: Any) -> Any:
        kind = type(stored)
        if kind is dict:
            return {key: item if type(item) is str else self._new_copy(item) for key, item in stored.items()}
        if kind is list:
            return [*map(self._new_copy, stored)]
        if kind in _NUMBERS:
            self._saw_number = True
        return stored

    def _to_json(self, value: Any, stored: JSON) -> JSON:
        if value is stored:
            return cast("JSON", stored)
        if type(value) is list and type(stored) is list:
            return self._items_to_json(value, stored, id(stored))
        if type(value) is not dict or type(stored) is not dict or not set(map(type, value)) <= {str}:
            return self._new_json(value)
        if len(value) < LONG:
            return {key: self._to_json(item, stored.get(key)) for key, item in value.items()}
        items = self._items_to_json([*value.values()], [*map(stored.get, value)], id(stored))
        return dict(zip(value, items, strict=True))

    def _items_to_json(self, items: list[Any], stored: list[JSON], owner: int) -> list[JSON]:
        compared = None
        if len(stored) >= LONG:
            with suppress(*_NO_COMPARISON):
                compared = _compared(items, stored, has_numbers=owner not in self._without_numbers)
        after, changed = compared or (stored[: len(items)], range(min(len(items), len(stored))))
        for index in changed:
            after[index] = self._to_json(items[index], after[index])
        after += cast("list[JSON]", self._new_json(items[len(after) :]))
        return after

    def _new_json(self, value: object) -> JSON:
        if (converted := to_json(value)) != value:
            self._types.check(STATE, value, converted, _REMEDY)
        return converted


def _compared(items: list[Any], stored: list[JSON], *, has_numbers: bool) -> tuple[list[JSON], Sequence[int]]:
    """Return the stored items that stand where the first `items` are now, and the indexes at which they may differ."""
    # `==` runs in C. Since `True == 1 == 1.0`, lists with numbers are also compared as JSON text below.
    changed = [] if items[: len(stored)] == stored else _differing(items, stored)
    if len(changed) > 1:
        with suppress(ValueError):  # if the first changed item was further back, those before it have been dropped
            stored = stored[: changed[0]] + stored[stored.index(items[changed[0]], changed[0]) :]
            changed = _differing(items, stored)
    stored = stored[: len(items)]
    if has_numbers:
        unchanged = items[: len(stored)]
        for index in changed:
            unchanged[index] = stored[index]
        if orjson.dumps(unchanged) != orjson.dumps(stored):
            return stored, range(len(stored))
    return stored, changed


def _differing(one: Sequence[object], other: Sequence[object]) -> list[int]:
    return [*compress(count(), map(ne, one, other, strict=False))]


class KeptState:
    """The state of one agent at `seq`, kept in memory as long as its log gains only entries whose effect is known.

    The answer to each write of a step has the seq of its entry. If these seqs follow each other without a gap from the
    last read to the beginning of a step, nobody else has written, and the state needs no new read. Nothing is kept
    before the first `get`, or after `forget`.
    """

    def __init__(self) -> None:
        self.seq: int | None = None
        self._state: JSON = None
        self._waiting: dict[int, Sequence[Operation]] | None = None

    async def get(self, read: Callable[[], Awaitable[Snapshot]]) -> JSON:
        """Return the state for a step that has begun. The caller must not change it.

        Args:
            read: reads the state from the nodes, if the kept one may be out of date.
        """
        if self.seq is not None and not self._waiting:
            return self._state
        self.seq, self._state = None, None
        waiting = self._waiting = {}
        snapshot = await read()
        if self._waiting is waiting:
            self.seq, self._state = snapshot.seq, snapshot.state
            self._waiting = {seq: made for seq, made in waiting.items() if seq > snapshot.seq}
            self._advance()
        return cast("JSON", snapshot.state)

    def saw_begin(self, seq: int, kept_seq: int | None) -> None:
        """Record the entry that began a step. `kept_seq` is what `self.seq` was before its request was sent."""
        if kept_seq is not None and seq <= kept_seq:  # the agent was deleted, or restored from a backup
            self.forget()
        self.saw_entry(seq)

    def saw_entry(self, seq: int, operations: Sequence[Operation] = ()) -> None:
        """Record an entry of the log, with its operations as they were sent. Entries may come in any order."""
        if self._waiting is None or (self.seq is not None and seq <= self.seq):
            return
        self._waiting[seq] = operations
        if len(self._waiting) > WAITING_ENTRIES:
            self.forget()
        self._advance()

    def forget(self) -> None:
        """Discard the state."""
        self.seq, self._state, self._waiting = None, None, None

    def _advance(self) -> None:
        while self.seq is not None and self._waiting and self.seq + 1 in self._waiting:
            self.seq += 1
            try:
                for each in self._waiting.pop(self.seq):
                    self._state = _with_operation(self._state, split_pointer(each.path), each)
            except LookupError, TypeError, ValueError:  # no difference has such an operation
                self.forget()


def _with_operation(node: JSON, tokens: Sequence[str], operation: Operation) -> JSON:
    """Return a copy of a value with the operation applied. Keys stay sorted, as in a state that is read."""
    kind = operation.kind
    if kind not in _DIFF_KINDS:
        raise ValueError(kind)
    if not tokens:
        return decode(canonical(operation.value))
    token, rest = tokens[0], tokens[1:]
    if isinstance(node, list):
        index = int(token)
        if not rest and kind is OperationKind.INSERT:
            return [*node[:index], _with_operation(None, rest, operation), *node[index:]]
        inner = [] if not rest and kind is OperationKind.DELETE else [_with_operation(node[index], rest, operation)]
        return [*node[:index], *inner, *node[index + 1 :]]
    if not isinstance(node, dict):
        raise TypeError(token)
    members = dict(node)
    if not rest and kind is OperationKind.DELETE:
        del members[token]
        return members
    members[token] = _with_operation(node.get(token), rest, operation)
    return members if token in node else {key: members[key] for key in sorted(members)}
