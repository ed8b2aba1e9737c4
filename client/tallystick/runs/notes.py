"""What a run remembers beside results: failures, the beginnings of waits, and the fields of its object.

A note is a completed step that is named as a call is, so retention removes it with its run. Steps never change, so a
note is withdrawn by a later one that names it.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Any, Final, cast

from msgspec import Struct

from tallystick._model.digests import digest_of
from tallystick._util.lazy import lazy
from tallystick._warnings import WarningCode, with_code
from tallystick.runs.call_identity.identity import NOTE, call_name, call_parts
from tallystick.runs.log import EarlierStep, RunLog, returning
from tallystick.runs.pitfalls import warn_once

FAILURE: Final = "failure"
WAIT: Final = "wait"
OBJECT: Final = "object"
ASKED: Final = "asked"
CLAIM: Final = "claim"
EXISTED: Final = "existed"
CANCELLED: Final = "cancelled"
DIVERGED: Final = "diverged"
PASSED: Final = "passed"
KEPT: Final = "kept"
KEYED: Final = "keyed"
HELD: Final = "held"
WINNER: Final = "winner"
UNSEEN: Final = "unseen"
UPCAST: Final = "upcast"
DELAY: Final = "delay"
BEGUN: Final = "begun"
CHILD_BEGUN: Final = "child"
DEFAULTS: Final = "defaults"
EDIT: Final = "edit"
COLLECTED: Final = "collected"
AFTER_ERROR: Final = "followed"
OPENED: Final = "opened"
CUT: Final = "cut"
PATCH: Final = "patch"
DECIDED: Final = "decided"
COUNTED: Final = "counted"
VERSION: Final = "version"
AGAIN: Final = "again"
_FORGOTTEN: Final = "forgotten"
_KINDS: Final = {
    NOTE + kind: kind
    for kind in (
        FAILURE,
        WAIT,
        OBJECT,
        ASKED,
        CLAIM,
        EXISTED,
        CANCELLED,
        WINNER,
        UNSEEN,
        UPCAST,
        DIVERGED,
        PASSED,
        KEPT,
        KEYED,
        HELD,
        DELAY,
        BEGUN,
        CHILD_BEGUN,
        DEFAULTS,
        EDIT,
        COLLECTED,
        AFTER_ERROR,
        OPENED,
        CUT,
        PATCH,
        DECIDED,
        COUNTED,
        VERSION,
        AGAIN,
        _FORGOTTEN,
    )
}


class Note(Struct, eq=False):
    """One note.

    Attributes:
        key: says what it is about. A run has one note of each kind for a key.
        cause: that of its entries in the log.
        step: its entry, if an earlier execution wrote it.
        was_sent: it may be stored.
    """

    name: str
    kind: str
    key: str
    value: dict[str, Any]
    cause: str = ""
    step: EarlierStep | None = None
    was_sent: bool = False

    @property
    def seq(self) -> int:
        """Where an earlier execution wrote it, or 0."""
        return self.step.ended_seq if self.step else 0

    @property
    def is_failure(self) -> bool:
        """Whether it has a cut or an error, including one that an adapter stores. A retry withdraws such notes."""
        return self.kind in (FAILURE, CUT) or (self.kind == BEGUN and "error" in self.value)


class Notes:
    """The notes of one run.

    Attributes:
        kinds: those of which it has or has had a note. Most runs have none, so their calls need not search.
        unwritten: the notes that the next call of `write` stores.
    """

    def __init__(self, run: str, log: RunLog) -> None:
        self.retried_failures: list[tuple[Note, float]] = []
        """Each failure of an earlier execution that was withdrawn, with the seq until which it held."""
        self._run = run
        self._log = log
        self._by_kind: dict[str, dict[str, Note]] = defaultdict(dict)
        self._last_number = 0
        self.kinds: Final[set[str]] = set()
        self.unwritten: Final[dict[Note, None]] = {}

    @lazy
    def _writing(self) -> asyncio.Lock:
        return asyncio.Lock()

    async def load(self, steps: Iterable[EarlierStep]) -> list[Note]:
        """Read the notes among the steps of earlier executions. Return them all, also those that were forgotten."""
        found: list[Note] = []
        for step in steps:
            label, key, number = call_parts(step.name)
            if label not in _KINDS:
                continue
            self._last_number = max(self._last_number, number)
            if step.is_completed and (stored := await self._log.find(step.name)) is not None:
                value = cast("dict[str, Any]", stored.result)
                found.append(Note(step.name, _KINDS[label], key, value, step=step, was_sent=True))
        forgotten = {name: note.seq for note in found if note.kind != OBJECT for name in note.value.get("names", ())}
        self._by_kind.clear()
        self.kinds.update(note.kind for note in found)
        for note in found:
            if note.name not in forgotten:
                self._by_kind[note.kind][note.key] = note
        failures = (note for note in found if note.is_failure and note.name in forgotten)
        self.retried_failures = [(note, forgotten[note.name]) for note in failures]
        return found

    def follows_retried_failure(self, seq: int) -> bool:
        """Return whether a seq lies between a failure and the retry that has withdrawn it."""
        return any(failed.seq < seq < retried for failed, retried in self.retried_failures)

    def precedes_retry(self, seq: int) -> bool:
        """Return whether a retry has withdrawn a failure since a seq."""
        return any(seq < retried for _, retried in self.retried_failures)

    def get(self, kind: str, key: str) -> Note | None:
        """Return a note, or None."""
        return self._by_kind[kind].get(key)

    def has_any(self, kind: str) -> bool:
        """Return whether the run has a note of a kind."""
        return bool(self._by_kind[kind])

    def of_kind(self, kind: str) -> list[Note]:
        """Return the notes of a kind."""
        return list(self._by_kind[kind].values())

    def numbered(self, kind: str, list_id: str) -> list[Note]:
        """Return the notes whose keys are the digests of `[list_id, 0]`, `[list_id, 1]` and so on."""
        found: list[Note] = []
        while note := self.get(kind, digest_of([list_id, len(found)])):
            found.append(note)
        return found

    def named(self, names: Collection[str]) -> list[Note]:
        """Return those of these notes that still hold."""
        wanted = set(names)
        return [note for kind in _KINDS.values() for note in self.of_kind(kind) if note.name in wanted]

    def add(self, kind: str, key: str, value: dict[str, Any], cause: str = "") -> Note:
        """Make a note, which the next call of `write` stores. `key` is a digest."""
        self._last_number += 1
        note = Note(call_name(self._run, NOTE + kind, key, self._last_number), kind, key, value, cause)
        self.kinds.add(kind)
        self._by_kind[kind][key] = note
        self.unwritten[note] = None
        return note

    def replace(self, kind: str, key: str, value: dict[str, Any], others: Iterable[Note] = ()) -> Note:
        """Add a note that withdraws the earlier one with its key, and `others` too."""
        earlier = self.get(kind, key)
        # If that one is never stored, this one has to withdraw what it would have.
        inherited = earlier.value.get("names", ()) if earlier and earlier in self.unwritten else ()
        return self.add(kind, key, {**value, "names": [*inherited, *self.drop(filter(None, [earlier, *others]))]})

    def warn(self, warning: str, key: str = "", *, code: WarningCode) -> None:
        """Give the run a warning, and log it once in this process. The default key is the digest of `warning`."""
        warn_once(warning, code=code)
        self.add_warning(key or digest_of(warning), warning, code=code)

    def add_warning(self, key: str, warning: str, *, code: WarningCode) -> None:
        """Give the run a warning that the caller logs, unless the run has one for this key."""
        if self.get(DIVERGED, key) is None:
            self.add(DIVERGED, key, {"new": "", "warning": with_code(warning, code)})

    def withdraw_warning(self, key: str) -> None:
        """Take back the warning with this key, if the run has one."""
        if note := self.get(DIVERGED, key):
            self.withdraw_warnings([note])

    def withdraw_warnings(self, notes: Iterable[Note]) -> None:
        """Take warnings back. Their readers list only notes of that kind, so the withdrawal is one too."""
        if names := self.drop(notes):
            self.add(DIVERGED, digest_of([*names]), {"new": "", "names": names})

    async def write(self) -> None:
        """Store the notes that were added. A run calls this before it does anything that may depend on them."""
        # Later notes are left to those who add them, so that a failure returns as soon as its own note is stored.
        if due := list(self.unwritten):
            async with self._writing:
                if not all(note.was_sent or note in self.unwritten for note in due):
                    due = list(self.unwritten)  # A later note may have replaced one of them.
                for note in due:
                    await self._write(note)

    async def write_only(self, note: Note) -> None:
        """Store one note, and leave the other unwritten ones to `write`."""
        async with self._writing:
            await self._write(note)

    async def forget(self, notes: Iterable[Note]) -> None:
        """Withdraw notes, all in one entry."""
        if (withdrawal := self.withdraw(notes)) is not None:
            await self.write_only(withdrawal)

    def withdraw(self, notes: Iterable[Note]) -> Note | None:
        """Do the same, but leave that entry to the next call of `write`."""
        names = self.drop(notes)
        return self.add(_FORGOTTEN, digest_of(list(names)), {"names": names}) if names else None

    def drop(self, notes: Iterable[Note]) -> list[str]:
        """Stop using notes. Return the names that a later note must list under "names" to withdraw them."""
        names = []
        for note in notes:
            if self.get(note.kind, note.key) is note:
                del self._by_kind[note.kind][note.key]
                if note.is_failure and note.seq:
                    self.retried_failures.append((note, math.inf))
            self.unwritten.pop(note, None)
            if note.was_sent:
                names.append(note.name)
        return names

    async def _write(self, note: Note) -> None:
        if note in self.unwritten:
            note.was_sent = True
            await self._log.step(note.name, returning(note.value), repeats=True, cause=note.cause, may_defer=True)
            self.unwritten.pop(note, None)
