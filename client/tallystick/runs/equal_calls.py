"""Give each of several equal calls its own count, and the same one in every execution of the run.

Counting 1, 2, ... is enough until `done()` makes the code skip calls. So a call that follows a "no" of `done(x)` is
stored as made for x, in the cause of its entries. A call takes the count that was made for its own x first, and passes
over those that were made for another.

After a "yes", a call takes what was stored at its own place in the code. If that place is unknown, as after an edit, it
takes what was made for no item: a call that began after the step x had ended is past the block of x.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, fields
from operator import attrgetter
from typing import Final

from tallystick.runs import pitfalls
from tallystick.runs.log import RunLog, StoredStep
from tallystick.runs.step_function import ONCE_CLASSES

ITEM_CHARS: Final = 10
"""`Origin.within` has this much of the digest of a step."""


@dataclass(frozen=True, slots=True)
class Origin:
    """Where a call came from. An empty field is not known, or does not apply.

    Attributes:
        made_for: digest of the step for which `done()` had said no.
        site: the place of the call in the program; see `stacks.call_site`.
        module: full name of the module of the step's function.
        run_module: the same for the run's function.
        within: the steps of other functions for which `done()` had said no before, as `FUNCTION:STEP,...` in digests.
        outer: digests of the names of the steps that it was made in, with commas between them.
        effect, identified_by, identity, given, tool_input, owner: as in `Call`. Each call of a framework's loop has
            the identity `KEY/INPUT`, with the digests of that loop's key and count, and of its input.
        outer_done: for an effect inside a step that follows a "no" of `done()`, that step's `MADE_FOR/SITE/WITHIN`.
        classes, run_classes: the classes in the arguments of the step and of a plain run; see `lookalikes.py`.
        in_handler: "1" for an effect that was made while an exception was being handled.
        turn_input: as in `StepFunction`.
        left: a step of `within` that has ended since the last `done()`, so the code has left the blocks inside its own.
    """

    made_for: str = ""
    site: str = ""
    module: str = ""
    run_module: str = ""
    within: str = ""
    outer: str = ""
    effect: str = ""
    identified_by: str = ""
    identity: str = ""
    outer_done: str = ""
    classes: str = ""
    run_classes: str = ""
    in_handler: str = ""
    given: str = ""
    tool_input: str = ""
    turn_input: str = ""
    left: str = ""
    owner: str = ""

    @property
    def scope_id(self) -> str:
        """The id of the innermost step around the call, or "" if the run's own code has made it."""
        return self.outer.rpartition(",")[2]

    @property
    def outer_ids(self) -> list[str]:
        return self.outer.split(",") if self.outer else []

    @property
    def items(self) -> list[str]:
        """The shortened digests of the steps for which `done()` had said no, without those inside a left block."""
        steps = [*(each.partition(":")[2] for each in self.within.split(",")), self.made_for[:ITEM_CHARS]]
        return [each for each in (steps[: steps.index(self.left) + 1] if self.left else steps) if each]

    @property
    def is_skippable(self) -> bool:
        """Whether `done()` may make a later execution skip the call."""
        return bool(self.made_for or self.within or self.outer_done)

    @property
    def outermost(self) -> Origin:
        """The origin itself, or that of the step around the call if that step has followed `done()`."""
        outer = self.outer_done.split("/")
        return Origin(outer[0], outer[1], within=outer[2]) if self.outer_done else self

    @property
    def cause(self) -> str:
        """The origin as the cause of an entry of the log."""
        return " ".join(f"{name}={value}" for name, value in zip(_FIELDS, _values_of(self), strict=True) if value)

    @classmethod
    def of(cls, cause: str | None) -> Origin:
        """Return the origin in a cause. Those that 0.2.0 wrote have none."""
        if cause is None:
            return _COMPACTED
        found = dict(word.partition("=")[::2] for word in cause.split())
        return cls(*(found.get(name, "") for name in _FIELDS))

    def is_within_other(self, within: str) -> bool:
        """Return whether this call was made in the block of another item of an outer `done()`."""
        own, other = (dict(each.split(":") for each in text.split(",") if each) for text in (self.within, within))
        return any(own.get(function, step) != step for function, step in other.items())

    def has_identity(self, identity: str) -> bool:
        """Return whether this call has an identity. The input of a loop may differ."""
        return self.identity.partition("/")[0] == identity.partition("/")[0]

    def is_of_other_turn(self, identity: str) -> bool:
        """Return whether this call was made in a loop with both another key and another input."""
        own, other = self.identity.partition("/")[2], identity.partition("/")[2]
        return bool(own and other) and own != other and not self.has_identity(identity)

    def has_other_tool_input(self, tool_input: str) -> bool:
        """Return whether a model is known to have given this call other arguments."""
        return bool(self.tool_input and tool_input) and self.tool_input != tool_input

    def is_in_same_code(self, site: str) -> bool:
        """Return whether both places are known, and are in one function that has not changed."""
        return bool(site) and site.split(".")[:2] == self.site.split(".")[:2]

    def is_elsewhere(self, site: str) -> bool:
        """Return whether this call was surely made at another place. In a function that has changed, nobody knows."""
        if not (site and self.site):
            return False
        (function, code, line), (own_function, own_code, own_line) = site.split("."), self.site.split(".")
        return function != own_function or (code == own_code and line != own_line)


_FIELDS: Final = tuple(each.name for each in fields(Origin))
_values_of: Final = attrgetter(*_FIELDS)

_COMPACTED: Final = Origin(made_for="unknown")
"""Retention has removed the cause. To make a call again is better than to take what was made for another item."""


@dataclass(frozen=True, slots=True)
class Wanted:
    """Says which counts a call can take.

    Attributes:
        asked: digest of the step about which its task last asked `done()`; "" if it never did.
        is_done: the answer.
        twins: other modules that have a function of the same stored name.
    """

    asked: str = ""
    is_done: bool = False
    site: str = ""
    twins: frozenset[str] = frozenset()
    within: str = ""

    def fits(self, origin: Origin) -> bool:
        """Return whether a count with this origin may be that of the call."""
        if origin.module in self.twins:
            return False
        if origin.made_for != self.asked and origin.is_within_other(self.within):
            return False
        if not (origin.made_for or origin.within):
            return True
        if self.is_done:  # The code is past a block that it skipped, or it makes this call whatever `done()` says.
            return not origin.is_elsewhere(self.site)
        if not origin.made_for:
            return origin.within == self.within
        return origin.made_for == self.asked or (origin is _COMPACTED and not self.asked)


class Origins:
    """The origins of the calls that a run has stored, by digest and count. They are read when they are needed.

    Attributes:
        loops: by their digests, the labels of the steps about which this execution has asked `done()`.
    """

    def __init__(self, log: RunLog) -> None:
        self.loops: Final[dict[str, str]] = {}
        self._log = log
        self._unread: dict[str, dict[int, int]] = defaultdict(dict)
        self._known: dict[str, dict[int, Origin]] = defaultdict(dict)
        self._made_for: dict[tuple[str, str], list[int]] = defaultdict(list)
        self._begun_seqs: dict[tuple[str, int], int] = {}
        self._done_seqs: dict[str, int] = {}
        self._ended_seqs: dict[str, int] = {}
        self._reading = asyncio.Lock()

    def add(self, digest: str, count: int, origin: Origin | int, seq: int = 0) -> None:
        """Record the origin of a call, or the seq of the entry that has it. `seq` is that of a note about it."""
        if seq := origin if isinstance(origin, int) else seq:
            self._begun_seqs.setdefault((digest, count), seq)
        if isinstance(origin, int):
            self._unread[digest][count] = origin
        elif count not in self._known[digest]:
            self._known[digest][count] = origin
            self._made_for[digest, origin.made_for].append(count)

    def add_done(self, step: str, ended_seq: int) -> None:
        """Record where a step has ended for which `done()` says yes, by its digest."""
        self._done_seqs[step[:ITEM_CHARS]] = ended_seq
        self.add_ended(step, ended_seq)

    def add_ended(self, step: str, ended_seq: int) -> None:
        """Record where the last attempt at a step has ended, even if it failed or `done()` is not asked about it."""
        self._ended_seqs[step[:ITEM_CHARS]] = ended_seq

    def is_for_item(self, digest: str, count: int, within: str) -> bool:
        """Return whether a call was made between `done(x)` and the end of x, unless the code is `within` x again."""
        origin, seq = self._known[digest].get(count, Origin()), self._begun_seqs.get((digest, count), math.inf)
        items = [each for each in origin.items if each not in within]
        return origin is not _COMPACTED and any(seq < self._ended_seqs.get(each, math.inf) for each in items)

    def is_done_since(self, items: Iterable[str], seq: int) -> bool:
        """Return whether one of these steps has ended after a seq, so that the code may skip what it did there."""
        return any(seq < self._done_seqs.get(each, 0) for each in items)

    def is_past_item(self, origin: Origin, seq: int) -> bool:
        """Return whether a stored call began after the step that it was made for had ended."""
        return seq > self._done_seqs.get(origin.made_for[:ITEM_CHARS], math.inf)

    def is_still_due(self, origin: Origin, seq: float, wanted: Wanted) -> bool:
        """Return whether a stored call has followed `done()` for the same item as a new one, and wasn't skipped."""
        item = wanted.asked[:ITEM_CHARS]
        if not item or origin.is_elsewhere(wanted.site):
            return False
        if not wanted.is_done:
            return origin.made_for == wanted.asked
        return (origin.made_for == wanted.asked or item in origin.within) and seq > self._done_seqs.get(item, math.inf)

    def is_only_for(self, digest: str, asked: str) -> bool:
        """Return whether all stored calls with a digest were made for one step."""
        return len(self.made_for(digest, asked)) == len(self._known[digest])

    def has(self, digest: str) -> bool:
        """Return whether a call with this digest is stored."""
        return digest in self._unread or digest in self._known

    def has_count(self, digest: str, count: int) -> bool:
        """Return whether an earlier execution has stored this call."""
        return (digest, count) in self._begun_seqs

    async def at(self, seq: int) -> Origin:
        """Return the origin in an entry of the log."""
        return Origin.of((await self._log.causes([seq])).get(seq))

    async def once_classes(self, found: StoredStep) -> str:
        """Return the marks of the classes in the `once_per` of a stored step."""
        if found.arguments and ONCE_CLASSES in found.arguments:
            return str(found.arguments[ONCE_CLASSES])
        seq = found.ended_seq or found.begun_seq
        return (await self.at(seq)).classes if seq else ""

    async def read(self, digest: str) -> Callable[[int], Origin]:
        """Return the origins of the calls with a digest, by their count."""
        if digest in self._unread:
            async with self._reading:
                for count, seq in sorted(self._unread.get(digest, {}).items()):
                    self.add(digest, count, await self.at(seq))
                self._unread.pop(digest, None)
        known = self._known.get(digest, {})
        return lambda count: known.get(count, Origin())

    def made_for(self, digest: str, asked: str) -> list[int]:
        """Return the counts of the calls with a digest that were made for a step."""
        return sorted(self._made_for.get((digest, asked), ())) if asked else []


class Counts:
    """The counts that the calls of one scope have taken."""

    def __init__(self) -> None:
        self._lowest_free: dict[str, int] = {}
        self._taken_above: set[tuple[str, int]] = set()
        self._candidates: dict[tuple[object, ...], Iterator[int]] = {}

    def lowest_free(self, digest: str) -> int:
        """Return the count that `next` would take."""
        return self._lowest_free.get(digest, 1)

    def next(self, digest: str) -> int:
        """Take the lowest count that is free: 1, 2, ..."""
        return self._take(digest, self._lowest_free.get(digest, 1))

    async def choose(self, digest: str, wanted: Wanted, origins: Origins, label: str, *, is_effect: bool) -> int:
        """Take the count of the same call in an earlier execution, or a new one."""
        if not origins.has(digest):
            return self.next(digest)
        origin = await origins.read(digest)

        def first(key: tuple[object, ...], counts: Callable[[], Iterable[int]], fits: Callable[[int], bool]) -> int:
            """Each search continues where the last one of its kind stopped, so a loop takes linear time."""
            if key not in self._candidates:
                self._candidates[key] = iter(counts())
            return next((each for each in self._candidates[key] if self._is_free(digest, each) and fits(each)), 0)

        site = wanted.site if wanted.is_done else ""
        kind = (digest, wanted.twins, bool(wanted.asked), wanted.is_done, site, wanted.within)
        unsure: list[int] = []

        def fits(at: int) -> bool:
            if not wanted.fits(origin(at)):
                return False
            if (
                wanted.is_done
                and not origin(at).is_in_same_code(site)
                and origins.is_for_item(digest, at, wanted.within)
            ):
                unsure.append(at)
                return False
            return True

        count = first((*kind, wanted.asked), lambda: origins.made_for(digest, wanted.asked), fits)
        count = count or first(kind, lambda: itertools.count(1), fits)
        if unsure and not origins.has_count(digest, count):
            pitfalls.place_is_unknown(label)
            # The code may make this call whatever `done()` says, and no other item has an equal one.
            if (is_effect or not site) and origins.is_only_for(digest, wanted.asked):
                del self._candidates[*kind, wanted.asked]
                self._candidates.pop(kind, None)
                count = unsure[0]
        return self._take(digest, count)

    def take_first_free(self, digest: str, given: str, counts: Iterable[int]) -> int:
        """Take the first free one of the counts that were stored with certain arguments, or return 0."""
        left = self._candidates.setdefault((digest, given), iter(counts))
        return next((each for each in left if self.take_if_free(digest, each)), 0)

    def take_if_free(self, digest: str, count: int) -> bool:
        """Take a certain count, and return whether it was free."""
        return self._is_free(digest, count) and bool(self._take(digest, count))

    def _is_free(self, digest: str, count: int) -> bool:
        return count >= self._lowest_free.get(digest, 1) and (digest, count) not in self._taken_above

    def _take(self, digest: str, count: int) -> int:
        self._taken_above.add((digest, count))
        lowest = self._lowest_free.get(digest, 1)
        while (digest, lowest) in self._taken_above:
            self._taken_above.remove((digest, lowest))
            lowest += 1
        self._lowest_free[digest] = lowest
        return count
