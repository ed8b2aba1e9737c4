"""Gives each of several equal calls its own count: 1, 2, and so on."""

from __future__ import annotations


class Counts:
    """The counts that the calls of one scope have taken, by their digests."""

    def __init__(self) -> None:
        self._lowest_free: dict[str, int] = {}
        self._taken_above: set[tuple[str, int]] = set()

    def lowest_free(self, digest: str) -> int:
        """Return the count that `next` would take."""
        return self._lowest_free.get(digest, 1)

    def next(self, digest: str) -> int:
        """Take the lowest count that is free."""
        count = self._lowest_free.get(digest, 1)
        lowest = count + 1
        while (digest, lowest) in self._taken_above:
            self._taken_above.remove((digest, lowest))
            lowest += 1
        self._lowest_free[digest] = lowest
        return count

    def take_if_free(self, digest: str, count: int) -> bool:
        """Take a certain count, and return whether it was free."""
        lowest = self.lowest_free(digest)
        if count < lowest or (digest, count) in self._taken_above:
            return False
        if count == lowest:
            self.next(digest)
        else:
            self._taken_above.add((digest, count))
        return True

    def release(self, digest: str, count: int) -> None:
        """Free a count that has been taken."""
        lowest = self.lowest_free(digest)
        self._taken_above.discard((digest, count))
        self._taken_above.update((digest, each) for each in range(count + 1, lowest))
        self._lowest_free[digest] = min(lowest, count)
