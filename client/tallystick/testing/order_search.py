"""Searches for a valid order of operations: Wing and Gong's algorithm, with Lowe's cache of visited configurations.

Each step must be placed between its start and its end, so that the steps lead from the initial state to valid states.
An optional step (an undecided operation) has no end: it may be placed at any time after its start, or never.

- Candidates for the next step are those that start before the first end of all required steps not yet placed.
- A read that is possible is placed at once, without alternatives, since it changes nothing.
- The placed steps are `base`, the number of steps placed without a gap in order of their start, and `ahead`, a bitmask
  of those after them. So the cost of a step depends on how many steps overlap, not on the length of the history.
- A configuration is not searched again if it was reached before with the same or fewer optional steps.
- The search continues where most steps are placed, and among these where the fewest optional steps are used. So
  optional steps are used only if nothing else is possible.
- Optional steps with the same label are interchangeable, so they are used in order of their start.
- Steps that start and end at the same time overlap. The search is deterministic: it iterates over no sets.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from typing import NamedTuple, cast

from tallystick.testing.models import Effect
from tallystick.testing.report import Budget


@dataclass(frozen=True, slots=True)
class Step[S: Hashable]:
    """A step to be ordered.

    Attributes:
        apply: returns the state after the step, or None if the step is impossible in this state.
        began: earliest time of the step.
        ended: latest time of the step; None: the step is optional.
        reads_only: whether `apply` never changes the state.
        label: optional steps with the same label do the same; None: unlike any other.
    """

    apply: Effect[S]
    began: float
    ended: float | None
    reads_only: bool = False
    label: Hashable = None


@dataclass(frozen=True, slots=True)
class Found:
    """Result of a search: there is an order."""


@dataclass(frozen=True, slots=True)
class NoOrder[S: Hashable]:
    """Result of a search: there is no order of all steps up to the end of `step`, an index of the searched steps.

    `states` are the states that some order of some steps leads to.
    """

    step: int
    states: tuple[S, ...]


@dataclass(frozen=True, slots=True)
class Unfinished:
    """Result of a search: the budget ran out."""


class _Place[S: Hashable](NamedTuple):
    """A configuration of the search. The first three fields determine the order of the search; `number` is unique.

    `stuck`: its required steps were tried, and optional ones are next.
    """

    minus_placed: int
    optional_used: int
    number: int
    stuck: bool
    base: int
    ahead: int
    used: int
    state: S


def search[S: Hashable](steps: Sequence[Step[S]], initial: S, may_continue: Budget) -> Found | NoOrder[S] | Unfinished:
    """Search for an order of the steps. The budget is checked at each configuration."""
    return _Search(steps, initial).run(may_continue)


class _Search[S: Hashable]:
    def __init__(self, steps: Sequence[Step[S]], initial: S) -> None:
        self.indexes = [index for index, step in enumerate(steps) if step.ended is not None]
        self.indexes.sort(key=lambda index: steps[index].began)
        self.required = [steps[index] for index in self.indexes]
        self.ends = [cast("float", step.ended) for step in self.required]
        self.optional = sorted((step for step in steps if step.ended is None), key=lambda step: step.began)
        self.twins = _earlier_twins(self.optional)
        self.seen: dict[tuple[int, int, S], tuple[int, ...]] = {}
        self.furthest = (float("-inf"), 0)  # latest first end of the visited configurations, and its step
        self.count = 0
        self.places = [_Place(0, 0, 0, False, 0, 0, 0, initial)]  # noqa: FBT003

    def run(self, may_continue: Budget) -> Found | NoOrder[S] | Unfinished:
        while self.places:
            if not may_continue():
                return Unfinished()
            place = heappop(self.places)
            if place.base == len(self.required):
                return Found()
            if place.stuck:
                self._try_optional(place)
            elif self._is_new(place):
                self._try_required(place)
        return NoOrder(self.indexes[self.furthest[1]], tuple(dict.fromkeys(state for _, _, state in self.seen)))

    def _try_required(self, place: _Place[S]) -> None:
        candidates, first_end = self._candidates(place)
        self.furthest = max(self.furthest, first_end)
        for candidate in candidates:
            step = self.required[candidate]
            if step.reads_only and step.apply(place.state) is not None:
                self._reach(place, candidate, place.state)
                return
        for candidate in candidates:
            after = self.required[candidate].apply(place.state)
            if after is not None:
                self._reach(place, candidate, after)
        if self.optional:
            self._push(place._replace(optional_used=place.optional_used + 1, stuck=True))

    def _candidates(self, place: _Place[S]) -> tuple[list[int], tuple[float, int]]:
        """Return the required steps that may come next, and the first end of those not yet placed."""
        candidates: list[int] = []
        first_end, whose = float("inf"), place.base
        ahead = place.ahead
        for candidate in range(place.base, len(self.required)):
            if self.required[candidate].began > first_end:
                break
            if not ahead & 1:
                candidates.append(candidate)
                if self.ends[candidate] < first_end:
                    first_end, whose = self.ends[candidate], candidate
            ahead >>= 1
        return candidates, (first_end, whose)

    def _try_optional(self, place: _Place[S]) -> None:
        _, (first_end, _) = self._candidates(place)
        for choice, step in enumerate(self.optional):
            if step.began > first_end:
                return
            bit = 1 << choice
            if place.used & bit or self.twins[choice] & ~place.used:
                continue
            after = step.apply(place.state)
            if after is not None and after != place.state:  # a step that changes nothing can be used later
                self._push(place._replace(stuck=False, used=place.used | bit, state=after))

    def _reach(self, place: _Place[S], candidate: int, state: S) -> None:
        """Add the configuration after a required step."""
        base, ahead = place.base, place.ahead | 1 << candidate - place.base
        while ahead & 1:
            base, ahead = base + 1, ahead >> 1
        self._push(place._replace(minus_placed=place.minus_placed - 1, base=base, ahead=ahead, state=state))

    def _push(self, place: _Place[S]) -> None:
        self.count += 1
        heappush(self.places, place._replace(number=self.count))

    def _is_new(self, place: _Place[S]) -> bool:
        key = (place.base, place.ahead, place.state)
        known = self.seen.get(key, ())
        for used in known:
            if not used & ~place.used:
                return False
        self.seen[key] = (*(used for used in known if place.used & ~used), place.used)
        return True


def _earlier_twins[S: Hashable](optional: Iterable[Step[S]]) -> list[int]:
    """Return, for each optional step, a bitmask of those with the same label that started before it."""
    masks: dict[Hashable, int] = {}
    twins = []
    for choice, step in enumerate(optional):
        twins.append(0 if step.label is None else masks.get(step.label, 0))
        if step.label is not None:
            masks[step.label] = twins[-1] | 1 << choice
    return twins
