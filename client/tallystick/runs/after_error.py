"""Keep a retry from taking the calls that followed its error for its own.

Equal calls are counted, so the work that a retry makes up for would get the outcomes of the error's handler, or those
of the next item of a batch. A failing run therefore notes the calls that have followed its failures:

| a call after the error                                       | if the retry's new work makes an equal call  |
| a read that only `except` and `finally` blocks have followed | it reads again                               |
| any other read, and a step in such a block                   | it gets the stored outcome, and a warning    |
| a call that the retry asks for too early                     | a strict run is held, and any other warns    |

A call is too early if the code has yet to reach the first call after the error that had no equal one before it.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from tallystick._model.digests import digest_of
from tallystick.runs.divergence import Divergence
from tallystick.runs.identity import LIMIT, call_digest, call_name
from tallystick.runs.notes import AFTER_ERROR, Note, Notes
from tallystick.runs.scope import outside_runs
from tallystick.runs.stored_calls import StoredCall, StoredCalls

if TYPE_CHECKING:
    from tallystick.runs.replay import Call, Control

_READS: Final = frozenset({"agent.read", "agent.read_context", "run.status"})
_NOW_WITHOUT_KEY: Final = call_digest("agent.now", "", "")
"""It is never made again, since a new time would change the arguments of every cleanup that takes it."""

_EXCHANGEABLE: Final = frozenset({"agent.sleep", LIMIT})
_COUNTS_APART: Final = 1_000_000
"""After `repeat`, the early calls behind each failure are counted from a multiple of this, which no run reaches."""

_STALE: Final = (
    "a retried run has got the stored outcome of a call of {} that had followed its error, so that outcome is older "
    "than the work of the retry. Check what the run has done with it, and whether a cleanup is still to be done. To "
    "avoid this, give calls in `except` blocks their own arguments or keys, and raise an error before you read"
)
_TOO_EARLY: Final = (
    "it calls {} before it has reached the work that followed its error, and an equal call is stored for that work, "
    "such as the next item of a list"
)


class _Seen(NamedTuple):
    """A call that has followed a failure in this execution. `at` is its place on the clock of `AfterError`."""

    at: int
    id: str
    is_read: bool
    may_be_stale: bool
    is_in_handler: bool


@dataclass(frozen=True, slots=True)
class _Followed:
    """The calls outside handlers that have followed the failures of one execution.

    Attributes:
        places: their order.
        ends: those at which the skipped work behind a failure ends, as far as the code has yet to reach them. Each has
            its number in the run, from 1.
    """

    note: Note
    places: dict[str, int]
    ends: deque[tuple[int, str]]


class AfterError:
    """The calls of a workflow's own code that have followed the failure of a call. Each is known by its `_id`."""

    def __init__(self, stored: StoredCalls, notes: Notes, divergence: Divergence) -> None:
        self._stored, self._notes, self._divergence = stored, notes, divergence
        self._clock = itertools.count(1)
        self._failed_at: dict[str, int] = {}
        self._seen: list[_Seen] = []

        self._newest_result_seq = 0.0
        self._outdated: dict[str, int] = {}
        self._stale: dict[str, int] = {}
        """Both have the seq of the note that lists the call, so a result with a higher seq is one of a retry."""
        self._followed: list[_Followed] = []
        self._asked: set[str] = set()

    # In the execution that fails

    def run_fails(self, forgotten: Iterable[Note], retries: int) -> None:
        """Note the calls that have followed the failures which a retry forgets."""
        failed = sorted(self._failed_at[note.key] for note in forgotten if note.key in self._failed_at)
        if not (seen := [each for each in self._seen if failed and each.at > failed[0]]):
            return
        last_work_at = max((each.at for each in seen if not (each.is_in_handler or each.may_be_stale)), default=0)
        outdated = {each.id: None for each in seen if each.is_read and each.at > last_work_at}
        followed = [each for each in seen if not (each.is_in_handler or each.id in outdated)]
        firsts = [each for each in followed if each.id.endswith(":1")]
        ends = {bisect(firsts, at, key=lambda each: each.at) for at in failed}
        value = {
            "retries": retries,
            "outdated": [*outdated],
            "stale": [each.id for each in seen if each.may_be_stale and each.id not in outdated],
            "followed": [each.id for each in followed],
            "ends": [each.id for at, each in enumerate(firsts) if at in ends],
        }
        self._notes.add(AFTER_ERROR, digest_of(retries), value)

    # In a retry

    def load(self, retries: int) -> None:
        """Learn the calls behind those failures that have been retried."""
        numbers = itertools.count(1)
        for note in sorted(self._notes.of_kind(AFTER_ERROR), key=lambda note: note.seq):
            if note.value.get("retries", retries) >= retries:
                continue
            self._outdated = dict.fromkeys(note.value["outdated"], note.seq) | self._outdated
            self._stale = dict.fromkeys(note.value["stale"], note.seq) | self._stale
            places = {each: place for place, each in enumerate(note.value["followed"])}
            ends = deque((next(numbers), each) for each in note.value["ends"])
            self._followed.append(_Followed(note, places, ends))

    def is_outdated(self, call: Call) -> bool:
        """Return whether a call must pass over the stored read that has its count."""
        if (seq := self._outdated.get(_id(call))) is None:
            return False
        # A retry that only fails in the same way again has to find the same cleanup.
        return call.caller.handling is None or seq < self._newest_result_seq

    async def own_count(self, call: Call) -> int:
        """Return a count for a call that is too early, if a person has said that it is a new one. Otherwise 0."""
        scope = call.caller.scope
        if not (self._followed and _is_only_counted(call)):
            return 0
        count = scope.counts.lowest_free(call.digest)
        stored = self._stored.get(call_name(scope.run.name, call.label, call.digest, count))
        for each in self._followed:
            while each.ends and each.ends[0][1] in self._asked:
                each.ends.popleft()
            if not (stored and each.ends and each.note.seq < self._newest_result_seq):
                continue
            number, end = each.ends[0]
            is_early = each.places.get(f"{call.digest}:{count}", -1) > each.places[end]
            if is_early and await self._repeats(call, stored, each.note):
                return number * _COUNTS_APART + scope.counts.next(f"{call.digest}/{number}")
        return 0

    async def _repeats(self, call: Call, stored: StoredCall, listing: Note) -> bool:
        """One decision holds for all failures of an execution, since a batch can have thousands."""
        notes, key, replay = self._notes, digest_of(["decision", listing.key]), call.caller.scope.run.replay
        if note := notes.get(AFTER_ERROR, key):
            return bool(note.value["repeats"])
        problem, decide = _TOO_EARLY.format(call.label), None if replay.before_cancel else self._divergence.decide
        advice = (
            "Unless a deploy has changed the calls in between, this is a different call. Your decision holds for all "
            "such calls of this retry"
        )
        held = replace(call, name=stored.name, key=key, step=None, effect="")  # The hold then offers no other call.
        async with cast("Control", replay.control).calling(call.caller.scope):
            with outside_runs():
                if decision := decide and await decide(held, [stored], f"{problem}. {advice}"):
                    notes.replace(AFTER_ERROR, key, {"repeats": not decision.keeps}, [decision.hold])
                else:
                    notes.warn(
                        f"a retried run may have mixed up its items: {problem}. The call has got that outcome. Check "
                        "the items, and pass each item to its calls as an argument or as their key"
                    )
                await notes.write()
        return bool(decision and not decision.keeps)

    # In both

    async def call_begins(self, call: Call) -> None:
        """Record a call that has been identified, and warn if it gets an outcome that the retry has overtaken."""
        if call.caller.scope.inside:
            return
        call_id, is_read, is_in_handler = _id(call), call.label in _READS, call.caller.handling is not None
        may_be_stale = is_read or call.digest == _NOW_WITHOUT_KEY
        if self._failed_at:
            is_cleanup = is_in_handler and call.step is not None and _is_only_counted(call)
            self._seen.append(_Seen(next(self._clock), call_id, is_read, may_be_stale or is_cleanup, is_in_handler))
        if self._followed:
            self._asked.add(call_id)
        if not call.has_outcome:
            return
        if self._followed:  # A handler may well meet its own steps again.
            since = self._stale.get(call_id, math.inf) if may_be_stale or not is_in_handler else math.inf
        else:  # Older workers have noted nothing.
            is_suspect = self._divergence.was_retried and (may_be_stale or (call.count > 1 and _is_only_counted(call)))
            since = call.stored_seq if is_suspect and self._notes.follows_retried_failure(call.stored_seq) else math.inf
        if since < self._newest_result_seq:
            self._notes.warn(_STALE.format(call.label))
            await self._notes.write()

    def call_ends(self, call: Call, error: BaseException | None) -> None:
        """Record that the code gets the outcome of a call."""
        if call.caller.scope.inside:
            return
        if error is None:
            self._newest_result_seq = max(self._newest_result_seq, call.stored_seq if call.has_outcome else math.inf)
        elif isinstance(error, Exception):
            self._failed_at[call.key] = next(self._clock)


def _id(call: Call) -> str:
    return f"{call.digest}:{call.count}"


def _is_only_counted(call: Call) -> bool:
    """Return whether nothing but its count distinguishes a call from others that may mean something else."""
    scope = call.caller.scope
    if scope.inside or scope.asked_done or call.contestants or call.once_per is not None:
        return False
    if call.step:
        return not call.step.step.identified_by
    return call.label not in _EXCHANGEABLE and (call.digest, call.caller.made_for) not in scope.open_questions
