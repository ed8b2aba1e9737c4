"""Give the work that an error has skipped its own calls in a retry, and not those of a batch's next item.

If `identified_by` has made two calls equal, their other arguments decide, in `is_of_other_work`. Otherwise only the
order can. The skipped work lies in a gap, which begins at the failure. The gap ends at the first later call that had no
equal one before it, since only the later work makes that call. A stored call belongs to later work if:

1. it came after the gap's end, which the code has yet to reach;
2. it came before that end, and the code has made another call than that end after it; or
3. the caller is a parallel task that has just made up for its failed call, and so can't have made that call before.

Changed code can look the same. So the run is held until a person says what the call is.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from msgspec import Struct, field

from tallystick._model.digests import digest_of
from tallystick._model.divergence import Divergence
from tallystick.runs.call_identity.identity import LIMIT, READS, SLEEP, call_name, call_parts
from tallystick.runs.call_identity.labels import OF_ADAPTERS
from tallystick.runs.history import StoredCall
from tallystick.runs.notes import AFTER_ERROR, Note, Notes

if TYPE_CHECKING:
    from tallystick.runs.call import Call

_NOT_OF_ITEMS: Final = READS | {SLEEP, "agent.now"}
"""Within a gap, it does no harm if the next item makes these again. `AfterError` warns about stale reads."""

_COUNTS_APART: Final = 1_000_000
"""The own calls of each gap are counted from a multiple of this, which no run reaches."""
_COUNTS_IN_TASKS: Final = _COUNTS_APART // 2


class _Gap(Struct, eq=False):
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
            listing
            and stored
            and is_of_item
            and is_only_counted(call)
            and replay.stored.find(call_name(scope.run.name, call.label, call.digest, 2))
        ):
            return 0
        is_own = await self._repeats(call, stored, _decision_key(listing))
        return _COUNTS_IN_TASKS + scope.counts.next(f"{call.digest}/tasks") if is_own else 0

    def is_early(self, call_id: str, newest_result_seq: float) -> bool:
        """Return whether a stored call came after the end of a gap that the code is in."""
        gaps = self._open_gaps(newest_result_seq)
        return any(gap.places.get(call_id, -1) > gap.end for gap in gaps)

    def is_in_doubt(self, stored: StoredCall) -> bool:
        """Return whether the code gets a call only for now, so that its next new call would hold the run."""
        return any(each.id == stored.id for gaps in self._gaps if gaps for each in gaps[0].taken[-1:])

    def _open_gaps(self, newest_result_seq: float) -> Iterator[_Gap]:
        for gaps in self._gaps:
            while gaps and gaps[0].listing.value["followed"][gaps[0].end] in self.asked:
                gaps.popleft()
            if gaps and gaps[0].listing.seq < newest_result_seq:
                yield gaps[0]

    async def _is_own(self, call: Call, gap: _Gap) -> bool:
        scope, decided = call.caller.scope, self._notes.get(AFTER_ERROR, gap.decision_key)
        # The sleeps before the hold have had their own counts, whatever the decision is.
        is_kept = decided is not None and not decided.value["repeats"] and call.label != SLEEP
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
        repeats = await _is_new(call, stored, key, "all such calls of this retry")
        self._notes.replace(AFTER_ERROR, key, {"repeats": repeats})
        await self._notes.write()
        return repeats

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
        repeats = await _is_new(call, stored, digest_of([gap.key, doubted]), "this item")
        granted = doubted if repeats else gap.own_calls
        self._notes.replace(AFTER_ERROR, gap.key, {"granted": granted, "doubted": granted})
        if not repeats:
            self._notes.replace(AFTER_ERROR, gap.decision_key, {"repeats": False})
        await self._notes.write()


def is_of_other_work(call: Call, stored: StoredCall) -> bool:
    """A retry goes another way, so only equal arguments show that it repeats a call from after its error."""
    scope, replay = call.caller.scope, call.caller.scope.run.replay
    if stored.id not in replay.journal.cursor(scope).after_error or stored.origin.given == call.given:
        return False
    if (skipped := replay.after_error(scope).skipped) and skipped.is_in_doubt(stored):
        return False  # A person is asked about the whole gap.
    has_twin = replay.stored.find(call_name(scope.run.name, call.label, call.digest, 2)) is not None
    if has_twin or not (call.step and call.step.identity):
        return True
    # A cleanup that meets its own kind may rely on the item that it names. So may a model call, because a better
    # prompt is the usual reason for a retry.
    return call.caller.handling is None if stored.origin.in_handler else not call.step.step.asks_model


async def _is_new(call: Call, stored: StoredCall, key: str, extent: str) -> bool:
    """Return whether a person has said that a call is another one than the stored one. Hold the run until then."""
    scope, label = call.caller.scope, stored.label
    message = (
        f"The retry calls {label} before it has reached the work that followed its error, and an equal call is stored "
        f"for that work, such as the next item of a list. Unless a deploy has changed the calls there, choose "
        f"`repeat`, which makes a new call for {extent}."
    )
    doubt = Divergence("skipped_work", message, label, label)
    return await scope.run.replay.journal.confirm(scope, key, doubt, ("repeat", "keep")) == "repeat"


def _decision_key(listing: Note) -> str:
    """Return the key of the decision for all gaps of one failed execution, since a batch can have thousands."""
    return digest_of(["decision", listing.key])


def id_of(digest: str, count: int) -> str:
    """Return what stands for a call in the notes of its scope."""
    return f"{digest}:{count}"


def is_granted(call: Call) -> bool:
    """Return whether a person has said that a call is new, although an equal one is stored for later work."""
    return call.count > _COUNTS_IN_TASKS


def is_only_counted(call: Call) -> bool:
    """Return whether nothing but its count distinguishes a call from others that may mean something else."""
    scope = call.caller.scope
    if call.once_per is not None:
        return False
    if call.step:
        return not call.step.step.identified_by
    has_own_rules = call.label == LIMIT or call.label.startswith(OF_ADAPTERS)
    return not has_own_rules and call.digest not in scope.open_questions
