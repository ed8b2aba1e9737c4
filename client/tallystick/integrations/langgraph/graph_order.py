"""LangGraph knows the subgraphs and `@task` calls of a task only by their order. This notices if that has changed."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

from tallystick._model.digests import digest_of
from tallystick.runs.notes import BEGUN, Notes


class Start(NamedTuple):
    """A digest of what has started at one place in a series, such as the second subgraph of a task."""

    series: str
    place: str
    digest: str


@dataclass
class _Series:
    at: dict[str, str] = field(default_factory=dict)
    digests: set[str] = field(default_factory=set)
    displaced: set[str] = field(default_factory=set)


class StartOrder:
    """The starts that a run has noted, for one invocation of a graph."""

    def __init__(self, notes: Notes) -> None:
        self._notes = notes
        self._series: defaultdict[str, _Series] = defaultdict(_Series)
        for note in notes.of_kind(BEGUN):
            for each in note.value.get("starts", ()):
                self._learn(Start(*each))

    def has_changed(self, start: Start) -> bool:
        """Return whether something else has started at this place before."""
        return self._series[start.series].at.get(start.place, start.digest) != start.digest

    def has_moved(self, start: Start) -> bool:
        """Take the next start, and return whether it had another place before."""
        series = self._series[start.series]
        if self.has_changed(start):
            series.displaced.add(series.at[start.place])
            return start.digest in series.digests
        return start.digest in series.displaced and start.place not in series.at

    def is_only_one(self, start: Start) -> bool:
        """Return whether its series has no other place."""
        return self._series[start.series].at.keys() <= {start.place}

    def add(self, *starts: Start) -> list[Start]:
        """Keep those starts that are the first at their places, and return them for `note`."""
        new = [each for each in starts if each.place not in self._series[each.series].at]
        for each in new:
            self._learn(each)
        return new

    def note(self, starts: list[Start]) -> None:
        """Store starts with the run's next notes. Call this on the run's event loop."""
        rows = [list(each) for each in starts]
        self._notes.add(BEGUN, digest_of(repr(rows)), {"starts": rows})

    def _learn(self, start: Start) -> None:
        series = self._series[start.series]
        series.at[start.place] = start.digest
        series.digests.add(start.digest)
