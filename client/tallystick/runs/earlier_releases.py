"""Reads the open runs of the releases before 0.5.0, which stored less about their calls, and decisions of other kinds.

These runs are never rewritten. What their notes and causes say becomes calls of the history and decisions.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from tallystick._model.digests import digest_of
from tallystick.runs.call_identity.identity import ASK, DONE, EVENT_WAITS, READS, call_name, call_parts, stored_label
from tallystick.runs.call_identity.origin import Origin, fields_in
from tallystick.runs.decisions import Decision
from tallystick.runs.history import RunHistory, StoredCall
from tallystick.runs.notes import ASKED, BEGUN, DIVERGED, FAILURE, KEPT, PASSED, WAIT, Note, Notes

if TYPE_CHECKING:
    from tallystick.runs.call import Call

UNRECORDED: Final = READS | {DONE, "session/get_items", "session/get_run_state", "conversation/read"}
"""The reads that some of those releases made without storing them."""

_ITEM_CHARS: Final = 10
_SOME_WAIT: Final = "wait"


class EarlierRelease:
    """What such a release has left of one run.

    Attributes:
        decisions: the decisions about its holds, and the calls that it has replaced after a warning.
        names: by the name of a note about a failure, the name of that call in the history.
    """

    def __init__(self, run: str, history: RunHistory, notes: Notes, all_notes: Sequence[Note], retries: int) -> None:
        self._run, self._history, self._notes = run, history, notes
        self._unnamed: dict[object, StoredCall] = {}
        """The calls that notes describe without a name, by their digest and count or by their label."""
        self._items: set[str] = set()
        self.names: Final[dict[str, str]] = {}
        for note in sorted(all_notes, key=lambda note: note.seq):
            self._read_note(note)
        self._read_suspension(retries)
        self._read_steps()
        self.decisions: Final = [*self._decisions(), Decision(drop=[*self._inquiries()])]

    def recognize(self, call: Call) -> Iterator[str]:
        """Yield the names under which notes have described a call."""
        if found := self._unnamed.get((call.digest, call.count)):
            yield found.name
        if (found := self._unnamed.get(call.label)) and not 0 < call.stored_seq < found.seq:
            yield found.name

    def has_called_for(self, step: str) -> bool:
        """Return whether a plain run has worked on a step with `once_per`, so that its `done()` had said no."""
        return digest_of(step)[:_ITEM_CHARS] in self._items

    def _read_note(self, note: Note) -> None:
        value = note.value
        if note.kind in (FAILURE, WAIT) and "call" not in value:
            label, digest, count = value.get("step", _SOME_WAIT), value["digest"], value["count"]
            self._read_items(value["origin"])
            if (call := self._unnamed.get((digest, count))) is None:
                name = call_name(self._run, label, digest, count)
                call = self._history.add(StoredCall(name, stored_label(label), note.seq, Origin.of(value["origin"])))
                self._unnamed[digest, count] = call
            self.names[note.name] = call.name
        elif note.kind == ASKED and "origin" not in value:
            if (asked := value.get("question")) and asked["call"] == asked["outermost"]:
                self._history.add(StoredCall(asked["call"], ASK, note.seq, Origin()))
            elif way := value.get("next"):
                self._history.add(StoredCall(value["call"], ASK, note.seq, Origin(outer=",".join(way))))
        elif note.kind == BEGUN and "asked_by" in value and self._notes.get(BEGUN, note.key) is note:
            outer = ",".join(filter(None, value["steps"]))
            self._history.add(StoredCall(value["asked_by"], ASK, note.seq, Origin(outer=outer)))

    def _read_suspension(self, retries: int) -> None:
        """The other open waits have left only their labels, and only if the run had made a step."""
        for kind in ("suspended", "suspended without an effect"):
            if note := self._notes.get(BEGUN, digest_of([kind, retries])):
                for label in EVENT_WAITS.intersection(note.value["waits"]) - {ASK}:
                    name = call_name(self._run, label, note.key, 1)
                    self._unnamed[label] = self._history.add(StoredCall(name, label, note.seq, Origin()))

    def _read_steps(self) -> None:
        history = self._history
        calls = [*history.by_name.values(), *history.lasting.values()]
        steps = [each.step for each in calls if each.step and not each.may_be_foreign]
        # Nothing says where the first attempt at a step has begun if it had several.
        spans = sorted((step.begun_seq if step.attempt == 1 else 0, step.ended_seq or math.inf) for step in steps)
        begins, ends = [begin for begin, _ in spans], list(itertools.accumulate((end for _, end in spans), max))
        first_seq = min((each.seq for each in history.by_name.values()), default=math.inf)
        is_old = any(each.is_old for each in history.by_name.values())
        for each in history.in_scope(""):
            if each.is_old and (before := bisect(begins, each.seq - 1)):
                is_own_span = each.step is not None and each.step.attempt > 1
                own_end = (each.step.ended_seq or math.inf) if each.step and is_own_span else each.seq
                each.is_unplaced |= ends[before - 1] > own_end
        for each in history.by_name.values():
            self._read_items(history.causes.get(each.name, ""))
        for each in history.lasting.values() if is_old else ():
            if not each.may_be_foreign or each.seq > first_seq:
                self._items.add(each.id[:_ITEM_CHARS])

    def _read_items(self, cause: str) -> None:
        found = fields_in(cause)
        steps = [found.get("made_for", ""), *(each.partition(":")[2] for each in found.get("within", "").split(","))]
        self._items.update(each[:_ITEM_CHARS] for each in steps)

    def _inquiries(self) -> Iterator[str]:
        """Yield the ids of the answers to "Did it happen?", which look like questions of the code."""
        if any(each.is_old for each in self._history.with_label(ASK)):
            for each in (*self._history.by_name.values(), *self._history.lasting.values()):
                for attempt in range(1, each.step.attempt + 1) if each.step else ():
                    yield digest_of(call_name(self._run, ASK, digest_of([each.name, str(attempt)]), 1))

    def _decisions(self) -> Iterator[Decision]:
        for note in self._notes.of_kind(KEPT):
            if "stored" in note.value:  # The new name has a copy of the result.
                yield Decision(keep={note.key: note.value["stored"]}, drop=[note.key])
        for note in self._notes.of_kind(DIVERGED):
            if note.value.get("new"):
                yield Decision(allow=[digest_of(note.value["new"])], drop=[note.key])
        yield Decision(drop=[note.key for note in self._notes.of_kind(PASSED)])
        if self._notes.has_any(DIVERGED):  # A `repeat` that named no call has noted the one that it passed over.
            ids = (each.id for each in (*self._history.by_name.values(), *self._history.lasting.values()))
            yield Decision(drop=[each for each in ids if self._notes.get(DIVERGED, digest_of(["repeat", each]))])


def decision_about(run: str, history: RunHistory, hold: Note, answer: str) -> Decision | None:
    """Return what an answer means for the hold of such a release, or None if the run has to be held again."""
    verb, _, chosen = answer.partition(" ")
    short_name, new = chosen or next(iter(hold.value["stored"]), ""), digest_of(hold.value["new"])
    if (stored := history.find(f"{run}:{short_name}")) is None or call_parts(stored.name)[0] != hold.value.get("label"):
        return None
    return Decision(keep={new: stored.name}) if verb == "keep" else Decision(allow=[new], drop=[stored.id])
