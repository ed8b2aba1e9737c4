"""The model of all kinds of views: an observed-remove set.

A replica has a set of operations. It shows the items that these add and do not remove. A removal affects only the items
that its author had seen.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Operation[T]:
    """An item put in (`added`), or items taken out, or both at once."""

    added: tuple[T, ...] = ()
    removed: frozenset[int] = frozenset()


@dataclass
class History[T]:
    """The operations of all replicas on one root; an item is named by its number."""

    operations: list[Operation[T]] = field(default_factory=list)
    items: list[T] = field(default_factory=list)
    places: list[tuple[int, ...]] = field(default_factory=list)
    """Of each operation: the numbers of what it added."""

    def record(self, added: Iterable[T] = (), removed: Iterable[int] = ()) -> int:
        """The number of the new operation."""
        operation = Operation(tuple(added), frozenset(removed))
        first = len(self.items)
        self.items.extend(operation.added)
        self.places.append(tuple(range(first, len(self.items))))
        self.operations.append(operation)
        return len(self.operations) - 1

    def shown(self, known: Iterable[int]) -> dict[int, T]:
        """The items that a replica shows that knows these operations."""
        numbers: set[int] = set()
        removed: set[int] = set()
        for operation in known:
            numbers.update(self.places[operation])
            removed |= self.operations[operation].removed
        return {number: self.items[number] for number in sorted(numbers - removed)}
