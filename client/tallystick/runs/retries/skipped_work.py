"""Give the work that an error has skipped its own calls in a retry, and not those of a batch's next item.

That work lies in a gap, which begins at the failure. The gap ends at the first later call that had no equal one before
it, since only the later work makes that call. A stored call belongs to later work, and not to the caller, if:

1. it came after the gap's end, which the code has yet to reach;
2. it came before that end, and the code has made another call than that end after it; or
3. the caller is a parallel task that has just made up for its failed call, and so can't have made that call before.

Changed code can look the same. So a strict run is held until a person says what the call is, and any other run warns.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, cast

from tallystick._model.digests import digest_of
from tallystick.runs.changes.candidates import OF_ADAPTERS
from tallystick.runs.changes.divergence import Decision
from tallystick.runs.identity import LIMIT, READS, SLEEP, call_name, call_parts
from tallystick.runs.notes import AFTER_ERROR, Note, Notes
from tallystick.runs.scope import outside_runs
from tallystick.runs.stored_calls import StoredCall

if TYPE_CHECKING:
    from tallystick.runs.call import Call
    from tallystick.runs.replay import Control

_NOT_OF_ITEMS: Final = READS | {SLEEP, "agent.now"}
"""Within a gap, it does no harm if the next item makes these again. `AfterError` warns about stale reads."""

_COUNTS_APART: Final = 1_000_000
"""The own calls of each gap are counted from a multiple of this, which no run reaches."""
_COUNTS_IN_TASKS: Final = _COUNTS_APART // 2


@dataclass(slots=True, eq=False)
class _Gap:
    """One gap. Its `start` and `end` are places among the calls in `listing`.

    Attributes:
        number: counts the gaps of a scope, from 1.
        own_calls: how many calls have left a stored call before the end to later work.
        taken: the stored calls before the end that the code has got.
    """

    number: int
    listing: Note
    places: dict[str, int]
    start: int
    end: int
    own_calls: int = 0
    taken: list[StoredCall] = field(default_factory=list)

    @property
    def key(self) -> str:
        """That of the note which says how many of its calls a person was asked about, and has granted."""
        return digest_of(["gap", self.listing.key, self.number])

    @property
    def decision_key(self) -> str:
        return _decision_key(self.listing)


class SkippedWork:
    """The gaps of one scope. `listings` are the notes of `AfterError`, the oldest first.

    Attributes:
        asked: the calls that the code has asked for, as `id_of` names them.
    """

    def __init__(self, notes: Notes, listings: Sequence[Note]) -> None:
        self.asked: Final[set[str]] = set()
        self._notes, numbers = notes, itertools.count(1)
        self._gaps: list[deque[_Gap]] = []
        self._listing_of: dict[str, Note] = {}
        for note in listings:
            places = {each: place for place, each in enumerate(note.value["followed"])}
            self._listing_of |= dict.fromkeys(places, note)
            self._gaps.append(deque(_Gap(next(numbers), note, places, *each) for each in note.value["gaps"]))

    async def own_count(self, call: Call, newest_result_seq: float) -> int:
        """Return a count for a call that must leave the next stored one to later work. Otherwise, return 0."""
        counts = call.caller.scope.counts
        for gap in self._open_gaps(newest_result_seq):
            if await self._is_own(call, gap):
                return gap.number * _COUNTS_APART + counts.next(f"{call.digest}/{gap.number}")
        return 0

    async def own_count_in_task(self, call: Call) -> int:
        """Do the same for a parallel task that has got a result of a retry."""
        scope, is_of_item = call.caller.scope, call.caller.handling is None and call.label not in _NOT_OF_ITEMS
        count, replay = scope.counts.lowest_free(call.digest), scope.run.replay
        listing = self._listing_of.get(id_of(call.digest, count))
        stored = replay.stored.get(call_name(scope.run.name, call.label, call.digest, count))
        if not (
            listing and stored and is_of_item and is_only_counted(call) and replay.origins.has_count(call.digest, 2)
        ):
            return 0
        is_own = await self._repeats(call, stored, _decision_key(listing))
        return _COUNTS_IN_TASKS + scope.counts.next(f"{call.digest}/tasks") if is_own else 0

    def is_early(self, call_id: str, newest_result_seq: float) -> bool:
        """Return whether a stored call came after the end of a gap that the code is in."""
        gaps = self._open_gaps(newest_result_seq)
        return any(gap.places.get(call_id, -1) > gap.end for gap in gaps)

    def _open_gaps(self, newest_result_seq: float) -> Iterator[_Gap]:
        for gaps in self._gaps:
            while gaps and gaps[0].listing.value["followed"][gaps[0].end] in self.asked:
                gaps.popleft()
            if gaps and gaps[0].listing.seq < newest_result_seq:
                yield gaps[0]

    async def _is_own(self, call: Call, gap: _Gap) -> bool:
        scope, decided = call.caller.scope, self._notes.get(AFTER_ERROR, gap.decision_key)
        is_kept = decided is not None and not decided.value["repeats"]
        if is_kept and not self._notes.get(AFTER_ERROR, gap.key):
            return False
        count = scope.counts.lowest_free(call.digest)
        place = gap.places.get(id_of(call.digest, count), -1)
        name = call_name(scope.run.name, call.label, call.digest, count)
        stored = scope.run.replay.stored.get(name) if is_only_counted(call) else None
        if gap.start <= place < gap.end:
            return bool(stored and call.label not in _NOT_OF_ITEMS and await self._is_own_in_gap(call, stored, gap))
        if is_kept:
            return False
        if gap.taken and place != gap.end and call.caller.handling is None and call.label not in _NOT_OF_ITEMS:
            await self._doubt_taken(call, gap)
        if not (stored and place > gap.end):
            return False
        return call.label == SLEEP or await self._repeats(call, stored, gap.decision_key)  # To sleep does no harm.

    async def _repeats(self, call: Call, stored: StoredCall, key: str) -> bool:
        """Return whether a person has said that such calls are new ones."""
        if decided := self._notes.get(AFTER_ERROR, key):
            return bool(decided.value["repeats"])
        if decision := await self._decide(call, stored, key, "all such calls of this retry"):
            self._notes.replace(AFTER_ERROR, key, {"repeats": not decision.keeps}, [decision.hold])
            await self._notes.write()
        return bool(decision and not decision.keeps)

    async def _is_own_in_gap(self, call: Call, stored: StoredCall, gap: _Gap) -> bool:
        note = self._notes.get(AFTER_ERROR, gap.key)
        if note and note.value["granted"] == gap.own_calls < note.value["doubted"] and not gap.taken:
            await self._ask_about_gap(call, stored, gap, note.value["doubted"])
            note = self._notes.get(AFTER_ERROR, gap.key)
        if is_own := bool(note and gap.own_calls < note.value["granted"]):
            gap.own_calls += 1
        else:
            gap.taken.append(stored)
        return is_own

    async def _doubt_taken(self, call: Call, gap: _Gap) -> None:
        """The code has got those outcomes already, so it is the next execution that gets the decision."""
        taken, gap.taken = gap.taken, []
        # With one more equal call, nobody knows where the next item has begun. The first call is surely not its own.
        is_equal = any(call_parts(each.name)[1] == call.digest for each in taken)
        doubted = gap.own_calls + (1 if is_equal else len(taken))
        self._notes.replace(AFTER_ERROR, gap.key, {"granted": gap.own_calls, "doubted": doubted})
        await self._ask_about_gap(call, taken[0], gap, doubted)

    async def _ask_about_gap(self, call: Call, stored: StoredCall, gap: _Gap, doubted: int) -> None:
        if decision := await self._decide(call, stored, digest_of([gap.key, doubted]), "this item"):
            granted = gap.own_calls if decision.keeps else doubted
            self._notes.replace(AFTER_ERROR, gap.key, {"granted": granted, "doubted": granted}, [decision.hold])
            if decision.keeps:
                self._notes.replace(AFTER_ERROR, gap.decision_key, {"repeats": False})
            await self._notes.write()

    async def _decide(self, call: Call, stored: StoredCall, key: str, extent: str) -> Decision | None:
        """Return a person's decision, or hold the run. Warn and return None if the run can't be held."""
        scope = call.caller.scope
        replay = scope.run.replay
        problem = (
            f"it calls {stored.label} before it has reached the work that followed its error, and an equal call is "
            "stored for that work, such as the next item of a list"
        )
        advice = f"Unless a deploy has changed the calls there, this is a different call. You decide for {extent}"
        # Without a step or an effect, the hold offers no other stored call.
        held = replace(call, label=stored.label, name=key, key=key, step=None, effect="", once_per=None)
        decide = None if replay.before_cancel else replay.divergence.decide
        async with cast("Control", replay.control).calling(scope):
            with outside_runs():
                if decide and (decision := await decide(held, [stored], f"{problem}. {advice}")):
                    return decision
                self._notes.warn(
                    f"a retried run may have mixed up its items: {problem}. The call has got that outcome. Check the "
                    "items, and pass each item to its calls as an argument or as their key"
                )
                await self._notes.write()
        return None


def _decision_key(listing: Note) -> str:
    """Return the key of the decision for all gaps of one failed execution, since a batch can have thousands."""
    return digest_of(["decision", listing.key])


def id_of(digest: str, count: int) -> str:
    """Return what stands for a call in the notes of its scope."""
    return f"{digest}:{count}"


def is_only_counted(call: Call) -> bool:
    """Return whether nothing but its count distinguishes a call from others that may mean something else."""
    scope = call.caller.scope
    if scope.asked_done or call.once_per is not None:
        return False
    if call.step:
        return not call.step.step.identified_by
    has_own_rules = call.label == LIMIT or call.label.startswith(OF_ADAPTERS)
    return not has_own_rules and (call.digest, call.caller.made_for) not in scope.open_questions
