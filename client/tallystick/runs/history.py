"""The history of a run: the calls that its earlier executions have begun, and those of earlier attempts at its steps.

A call is known by its stored step. A call without one, such as an open wait, is known by a note.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from tallystick._model.digests import digest_of
from tallystick.runs.call_identity.identity import IN_LOOP, NOTE, ONCE, OTHERS_STEP, RECEIVE, call_parts, stored_label
from tallystick.runs.call_identity.origin import NO_SCOPE, Origin, arguments_in, arguments_text
from tallystick.runs.log import EarlierStep, RunLog
from tallystick.runs.notes import ASKED, CUT, FAILURE, OPENED, WAIT, Note

if TYPE_CHECKING:
    from tallystick.runs.scope import Scope

THIS_EXECUTION: Final = 2**62
"""What this execution does is numbered from here on, so that it follows every seq of the log."""

_OF_CALLS: Final = frozenset({ASKED, CUT, FAILURE, OPENED, WAIT})
"""The kinds of notes that have `Call.record`, or a list of those."""


class StoredCall(Struct, eq=False):
    """A call that was begun.

    Attributes:
        label: as it stands in names.
        seq: where it began, or its number if this execution has begun it.
        step: None if no earlier execution has stored one.
        is_lasting: it is a step that outlives the run.
        may_be_foreign: it is such a step, and nothing says whether this run or another has made it.
        is_unplaced: nothing says whether it was made inside a step.
        id: the digest of its name, as `Scope.asked` and `Origin.outer` have it.
    """

    name: str
    label: str
    seq: int
    origin: Origin
    step: EarlierStep | None = None
    is_lasting: bool = False
    may_be_foreign: bool = False
    is_unplaced: bool = False
    id: str = ""

    def __post_init__(self) -> None:
        self.id = digest_of(self.name)

    @property
    def is_old(self) -> bool:
        """Whether a release before 0.5.0 has stored it, so that its single arguments have no digests."""
        return not self.origin.arguments

    @property
    def arguments(self) -> dict[str, str]:
        return arguments_in(self.origin.arguments)

    @property
    def turn(self) -> str:
        """What the calls of one turn of a framework's agent have in common, or "" for any other call."""
        return self.origin.identity and self.origin.identity + self.arguments.get(IN_LOOP[0], "")

    @property
    def short_name(self) -> str:
        """Its name without that of the run: `shop.pay:DIGEST:1`."""
        return self.name.removeprefix(ONCE) if self.is_lasting else ":".join(map(str, call_parts(self.name)))

    def is_unasked(self, scope: Scope) -> bool:
        """Return whether the code in a scope has asked neither for this call nor for a step around it."""
        return self.id not in scope.asked and scope.asked.isdisjoint(self.origin.outer_ids)


class RunHistory:
    """The stored calls of one run.

    Attributes:
        by_name: those with a step of the run, and those that this execution has made inside steps.
        lasting: by name, the steps that earlier executions have begun and that outlive the run.
        ids: those of all calls.
        digests: the digests in the names of the steps of earlier executions.
        causes: by name, the whole causes of those steps, but for those that are gone.
        clock: numbers what this execution does.
        has_old_calls: a release before 0.5.0 has begun the run.
    """

    def __init__(self, run: str, log: RunLog) -> None:
        self.by_name: Final[dict[str, StoredCall]] = {}
        self.lasting: Final[dict[str, StoredCall]] = {}
        self.ids: Final[set[str]] = set()
        self.digests: Final[set[str]] = set()
        self.causes: Final[dict[str, str]] = {}
        self.clock: Final = itertools.count(THIS_EXECUTION)
        self.has_old_calls = False
        self._run, self._log = run, log
        self._all: dict[str, StoredCall] = {}
        self._by_scope: dict[str, list[StoredCall]] = defaultdict(list)
        self._by_label: dict[str, list[StoredCall]] = defaultdict(list)

    def load_lasting(self, calls: Iterable[StoredCall]) -> None:
        """Learn the calls of `agent.step` and of steps with `once_per`."""
        for each in calls:
            self.lasting[each.name] = each
            if not each.may_be_foreign:
                self.add(each)

    async def load(self, steps: Iterable[EarlierStep], notes: Sequence[Note]) -> None:
        """Learn the other calls of earlier executions. `notes` includes the withdrawn ones."""
        calls = sorted(filter(_is_call, steps), key=lambda step: step.begun_seq)
        logged = await self._log.causes([each.begun_seq for each in calls if each.cause is None])
        for note in sorted((each for each in notes if each.kind in _OF_CALLS), key=lambda note: note.seq):
            for record in note.value.get("records", [note.value] if {"call", "origin"} <= note.value.keys() else ()):
                name, label, cause = record["call"], stored_label(record["step"]), record["origin"]
                self.add(StoredCall(name, label, note.seq, Origin.of(cause), is_lasting=not name.startswith(self._run)))
        scopes = _scopes_of_messages(self.lasting, calls)
        for step in calls:
            label, digest, _ = call_parts(step.name)
            cause = logged.get(step.begun_seq) if step.cause is None else step.cause
            if label == RECEIVE and not cause:  # The node stores this step itself when it hands out a message.
                cause = Origin(outer=scopes.get(digest, NO_SCOPE), arguments=arguments_text({})).cause
            if cause is not None:
                self.causes[step.name] = cause
            found = self.add(StoredCall(step.name, label, step.begun_seq, Origin.of(cause), is_unplaced=cause is None))
            found.step, found.seq = step, min(found.seq, step.begun_seq)
            self.by_name[step.name] = found
            self._by_label[label].append(found)
            self.digests.add(digest)

    @property
    def all(self) -> Collection[StoredCall]:
        """Every call, also those that only a note knows."""
        return self._all.values()

    def add(self, call: StoredCall) -> StoredCall:
        """Add a call unless one of its name is known, and return the one that is kept."""
        if (found := self._all.setdefault(call.name, call)) is call:
            self.ids.add(call.id)
            self.has_old_calls |= call.is_old and call.seq < THIS_EXECUTION
            self._by_scope[call.origin.scope_id].append(call)
        return found

    def remove(self, call: StoredCall) -> None:
        """Undo `add`, for a call that later attempts make unseen."""
        if self._all.pop(call.name, None):
            self.ids.discard(call.id)
            self._by_scope[call.origin.scope_id].remove(call)

    def redirect(self, call: StoredCall, name: str) -> None:
        """Forget a call that is made again under another name. `by_name` then has that call in its place, if any."""
        self.remove(call)
        if self.by_name.pop(call.name, None):
            self._by_label[call.label].remove(call)
        if again := self.by_name.get(name):
            self.by_name[call.name] = again

    def get(self, name: str) -> StoredCall | None:
        """Return the call with a name, if the run has begun its step."""
        return self.by_name.get(name) or self.lasting.get(name)

    def find(self, name: str) -> StoredCall | None:
        """Do the same for any call."""
        return self._all.get(name)

    def in_scope(self, scope_id: str) -> Sequence[StoredCall]:
        """Return the calls that the code of a step has made itself, or with "" those of the run's own code."""
        return self._by_scope.get(scope_id, ())

    def has_label(self, label: str) -> bool:
        """Return whether an earlier execution has begun a step with this label."""
        return stored_label(label) in self._by_label

    def with_label(self, label: str) -> Sequence[StoredCall]:
        """Return the steps of earlier executions that have a label, in the order in which they began."""
        return self._by_label.get(stored_label(label), ())

    def unasked(self, scope: Scope, label: str) -> list[StoredCall]:
        """Return those of them that may belong to a scope, and that its code has not asked for so far."""
        if (left := scope.unasked.get(label)) is None:
            own = scope.id, scope.first_id
            left = [each for each in self.with_label(label) if each.origin.scope_id in own or each.is_unplaced]
        left = scope.unasked[label] = [each for each in left if each.id not in scope.asked]
        return left

    def made_in(self, steps: Iterable[str]) -> list[StoredCall]:
        """Return all calls that were made inside the steps with these names, at any depth."""
        ids = set(map(digest_of, steps))
        return [each for each in self._all.values() if not ids.isdisjoint(each.origin.outer_ids)] if ids else []


def _is_call(step: EarlierStep) -> bool:
    return not (label := call_parts(step.name)[0]).startswith(NOTE) or label == OTHERS_STEP


def _scopes_of_messages(lasting: Iterable[str], steps: Sequence[EarlierStep]) -> dict[str, str]:
    """Return the ids of the scopes that may have called `receive`, by the digest that the call has there."""
    if not any(call_parts(step.name)[0] == RECEIVE for step in steps):
        return {}
    return {digest_of([RECEIVE, name]): name and digest_of(name) for name in ("", *lasting, *(s.name for s in steps))}
