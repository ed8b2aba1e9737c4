"""Keep an agent's state in memory for its steps, as long as its log gains only entries whose effect is known.

The answer to each write of a step has the seq of its entry. If these seqs follow each other without a gap from the last
read to the beginning of a step, nobody else has written, and the state needs no new read.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from tallystick._model.json import JSON, decode, split_pointer
from tallystick._model.log import Operation, OperationKind, Snapshot
from tallystick.history.diff import canonical

WAITING_ENTRIES: Final = 1000
"""Maximum number of entries that are remembered behind a gap. With more, the state is read again."""

_KINDS: Final = frozenset({OperationKind.SET, OperationKind.INSERT, OperationKind.DELETE, OperationKind.REPLACE})
"""The operations of a difference. After others, the state is read again."""


class KeptState:
    """The state of one agent at `seq`. Nothing is kept before the first `get`, or after `forget`."""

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
        return snapshot.state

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
                    self._state = _changed(self._state, split_pointer(each.path), each)
            except (LookupError, TypeError, ValueError):  # no difference has such an operation
                self.forget()


def _changed(node: JSON, tokens: Sequence[str], operation: Operation) -> JSON:
    """Return a copy of a value with the operation applied. Keys stay sorted, as in a state that is read."""
    kind = operation.kind
    if kind not in _KINDS:
        raise ValueError(kind)
    if not tokens:
        return decode(canonical(operation.value))
    token, rest = tokens[0], tokens[1:]
    if isinstance(node, list):
        index = int(token)
        if not rest and kind is OperationKind.INSERT:
            return [*node[:index], _changed(None, rest, operation), *node[index:]]
        inner = [] if not rest and kind is OperationKind.DELETE else [_changed(node[index], rest, operation)]
        return [*node[:index], *inner, *node[index + 1 :]]
    if not isinstance(node, dict):
        raise TypeError(token)
    members = dict(node)
    if not rest and kind is OperationKind.DELETE:
        del members[token]
        return members
    members[token] = _changed(node.get(token), rest, operation)
    return members if token in node else {key: members[key] for key in sorted(members)}
