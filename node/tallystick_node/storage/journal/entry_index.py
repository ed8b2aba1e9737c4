"""Index of the journal's entries: term and location of each, in 24 bytes of memory per entry."""

from __future__ import annotations

from array import array

_PENDING = 0
"""Segment number of an entry that is not written yet; segments count from 1."""


class EntryIndex:
    """Terms and locations of the entries after `base_index`, without gaps.

    Attributes:
        base_index: index of the entry before the first one.
        base_term: term of that entry.
        last_index: index of the last entry, or `base_index` if there is none.
    """

    def __init__(self, base_index: int, base_term: int) -> None:
        self.base_index = self.last_index = base_index
        self.base_term = base_term
        self._terms = array("Q")
        self._offsets = array("Q")
        self._sequences = array("L")

    def term_at(self, index: int) -> int:
        """Return the term of an entry or of the base. Raises IndexError for others."""
        if self.base_index < index <= self.last_index:
            return self._terms[index - self.base_index - 1]
        if index == self.base_index:
            return self.base_term
        raise self._missing(index)

    def location_of(self, index: int) -> tuple[int, int] | None:
        """Return the segment number and byte offset of an entry, or None before it is written."""
        slot = self._slot(index)
        sequence = self._sequences[slot]
        return None if sequence == _PENDING else (sequence, self._offsets[slot])

    def put(self, index: int, term: int) -> None:
        """Add an entry and remove all from `index` on. Raises IndexError if that would leave a gap."""
        if not self.base_index < index <= self.last_index + 1:
            raise IndexError(
                f"entry {index} does not continue a log with the entries {self.base_index + 1} to {self.last_index}"
            )
        if index <= self.last_index:
            self.cut_after(index - 1)
        self.last_index = index
        self._terms.append(term)
        self._offsets.append(0)
        self._sequences.append(_PENDING)

    def place(self, index: int, sequence: int, offset: int) -> None:
        """Set the location of an entry."""
        slot = self._slot(index)
        self._sequences[slot] = sequence
        self._offsets[slot] = offset

    def cut_after(self, index: int) -> None:
        """Remove the entries after `index`."""
        keep = index - self.base_index
        for column in (self._terms, self._offsets, self._sequences):
            del column[keep:]
        self.last_index = self.base_index + len(self._terms)

    def drop_through(self, index: int) -> None:
        """Remove the entries up to `index`, which becomes the base."""
        term = self.term_at(index)
        count = index - self.base_index
        for column in (self._terms, self._offsets, self._sequences):
            del column[:count]
        self.base_index, self.base_term = index, term

    def _slot(self, index: int) -> int:
        slot = index - self.base_index - 1
        if not 0 <= slot < len(self._terms):
            raise self._missing(index)
        return slot

    def _missing(self, index: int) -> IndexError:
        return IndexError(f"entry {index} does not exist: the log has {self.base_index + 1} to {self.last_index}")
