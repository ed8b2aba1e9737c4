"""The calls that earlier executions and attempts have made, and which of them the code hasn't asked for again.

A call inside a step is that step's business: once the step is asked for, only its own attempts can miss the call.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from tallystick._model.digests import digest_of
from tallystick.errors import Compacted
from tallystick.runs.equal_calls import Origin
from tallystick.runs.identity import (
    CHILD,
    NAMED_STEP,
    NOTE,
    ONCE,
    ONCE_PER,
    OTHERS_STEP,
    STEP_LABELS,
    call_parts,
    function_in,
    once_values,
    stored_label,
)
from tallystick.runs.log import EarlierStep, RunLog
from tallystick.runs.scope import Scope


@dataclass(slots=True, eq=False)
class StoredCall:
    """A call that was begun.

    Attributes:
        id: the digest of its name, as `Scope.asked` and `Origin.outer` have it.
        step: None if it was first made in this execution.
        lasting, once_per: the label of a step that outlives the run, and the digest of that option if it is known.
        may_be_foreign: it is such a step, and nothing says whether this run or another has made it.
        can_be_kept: False if a hold is about it, although its result would mean nothing to the held call.
    """

    name: str
    id: str
    step: EarlierStep | None = None
    origin: Origin = Origin()  # noqa: RUF009 - it is frozen
    lasting: str = ""
    once_per: str = ""
    may_be_foreign: bool = False
    can_be_kept: bool = True

    @property
    def label(self) -> str:
        return self.lasting or function_in(self.name)

    @property
    def is_doubtful(self) -> bool:
        """Whether it is an `agent.step` that only its place in the log connects with the run."""
        return self.may_be_foreign and self.lasting == NAMED_STEP

    @property
    def is_undefined(self) -> bool:
        return self.label not in STEP_LABELS

    @property
    def is_redefined(self) -> bool:
        """Whether it had `once_per`, and the program has no step of its name with those parameters in that option."""
        if not self.name.startswith(ONCE):
            return False
        now = ONCE_PER.get(self.lasting, ())
        return digest_of([*now]) != self.once_per if self.once_per else len(now) != len(once_values(self.name))

    @property
    def seq(self) -> int:
        """Where an earlier execution began it, or 0."""
        return self.step.begun_seq if self.step else 0

    @property
    def epoch(self) -> float:
        """That of the execution which began it. It is infinite for this one."""
        return self.step.epoch if self.step else math.inf

    def is_unasked(self, scope: Scope) -> bool:
        """Return whether the code in a scope has asked neither for this call nor for a step around it."""
        return self.id not in scope.asked and scope.asked.isdisjoint(self.origin.outer_ids)

    @property
    def short_name(self) -> str:
        """Its name without that of the run: `shop.pay:DIGEST:1`."""
        return self.name.removeprefix(ONCE) if self.lasting else ":".join(map(str, call_parts(self.name)))


class StoredCalls:
    """The stored calls of one run. Their origins are read only if the code passes over them.

    Attributes:
        by_name: those of earlier executions, and those that this one has made inside steps.
        digests: the digests in the names of those of earlier executions.
        lasting: by name, the steps that earlier executions have begun and that outlive the run.
        asked_seq: where the newest of those began that the code has asked for.
        asked_count: how often the code has asked for one of them.
    """

    def __init__(self, log: RunLog) -> None:
        self.by_name: Final[dict[str, StoredCall]] = {}
        self.digests: Final[set[str]] = set()
        self.asked_seq = self.asked_count = 0
        self.lasting: Final[dict[str, StoredCall]] = {}
        self._log = log
        self._dropped: set[str] = set()
        self._lasting_left: list[StoredCall] = []
        self._by_arguments: dict[str, dict[tuple[str, str], dict[int, StoredCall]]] = {}
        self._first_seqs: dict[str, int] | None = None
        self._earlier: dict[str, list[StoredCall]] = defaultdict(list)
        self._inside: dict[tuple[str, str], dict[StoredCall, None]] = defaultdict(dict)
        self._asked: dict[str, int] = defaultdict(int)
        self._labels: set[str] = set()
        self._watchers: dict[str, list[asyncio.Event]] = defaultdict(list)
        self._reading = asyncio.Lock()

    def load(self, steps: Iterable[EarlierStep]) -> None:
        """Learn the calls of earlier executions."""
        for step in sorted(steps, key=lambda step: step.begun_seq):
            if not (label := call_parts(step.name)[0]).startswith(NOTE) or label == OTHERS_STEP:
                self.by_name[step.name] = stored = StoredCall(step.name, digest_of(step.name), step)
                self._earlier[label].append(stored)
                self.digests.add(call_parts(step.name)[1])
        self._labels = {label for label in self._earlier if not label.startswith(CHILD)}

    def load_lasting(self, calls: Iterable[StoredCall]) -> None:
        """Learn the calls of `agent.step` and of steps with `once_per`."""
        for each in calls:
            self.lasting[each.name] = each
            self._lasting_left.append(each)
            self._set_origin(each, each.origin)

    def drop(self, ids: Container[str]) -> None:
        """Leave out some of the loaded calls. The code must not have begun yet."""
        for each in [each for each in self.by_name.values() if each.id in ids]:
            del self.by_name[each.name]
            self._dropped.add(each.name)
        for calls in self._earlier.values():
            calls[:] = [each for each in calls if each.id not in ids]

    def get(self, name: str) -> StoredCall | None:
        """Return the call with a name, if the run has begun it."""
        return self.by_name.get(name) or self.lasting.get(name)

    def has_begun(self, name: str) -> bool:
        """Return whether the run has begun a call of its own, even one that `drop` has left out."""
        return name in self.by_name or name in self._dropped

    def unasked_lasting(self, scope: Scope) -> list[StoredCall]:
        """Do the same as `unasked` for the steps that outlive the run."""
        root, *steps = scope.chain
        self._lasting_left = _left(root, self._lasting_left)
        return self._lasting_left + [
            each for step in steps for each in _left(step, self._inside.get((ONCE, step.id), ()))
        ]

    async def with_arguments(self, label: str, digest: str, given: str) -> dict[int, StoredCall]:
        """Return, by their counts, those equal calls of earlier executions whose other arguments were the same too."""
        await self.read_origins(label)
        return self._by_arguments[label].get((digest, given), {})

    async def read_origins(self, label: str) -> None:
        """Give the calls of earlier executions with a label their origins, unless that has been done."""
        async with self._reading:
            if label not in self._by_arguments:
                found: dict[tuple[str, str], dict[int, StoredCall]] = defaultdict(dict)
                calls = await self._with_origins(self.with_label(label))
                for each in sorted(calls, key=lambda each: call_parts(each.name)):
                    _, own_digest, count = call_parts(each.name)
                    found[own_digest, each.origin.given][count] = each
                self._by_arguments[label] = found

    def labels(self) -> list[str]:
        """Return the labels of the calls of earlier executions, apart from those of children."""
        return sorted(self._labels)

    def undefined_labels(self) -> list[str]:
        """Return the stored labels that belong to no step of this program."""
        return sorted(self._labels - STEP_LABELS)

    def was_asked(self, stored: StoredCall) -> None:
        """Wake those who wait in `until_asked`."""
        self.asked_seq = max(self.asked_seq, stored.seq)
        self.asked_count += 1
        for event in self._watchers.pop(stored.id, ()):
            event.set()

    async def until_asked(self, stored: StoredCall, timeout_s: float) -> None:
        """Wait until the code asks for a call or a step around it, or until the time is over."""
        event = asyncio.Event()
        for each in (stored.id, *stored.origin.outer_ids):
            self._watchers[each].append(event)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await event.wait()

    def has_label(self, label: str) -> bool:
        """Return whether an earlier execution made a call with this label."""
        return stored_label(label) in self._earlier

    def may_have_unasked(self, scope: Scope, label: str) -> bool:
        """Return False if the code is surely past all calls of earlier executions with this label. It reads nothing."""
        return bool(self.with_label(label) if scope.inside else self.oldest_unasked(scope, label))

    def oldest_unasked(self, root: Scope, label: str) -> StoredCall | None:
        """Return the first call with a label that the run's code hasn't asked for, even if it was made in a step."""
        calls = self.with_label(label)
        while (asked := self._asked[label]) < len(calls) and calls[asked].id in root.asked:
            self._asked[label] += 1
        return calls[asked] if asked < len(calls) else None

    def may_have_unasked_before(self, scope: Scope, seq: int) -> bool:
        """Return False if the code has asked for all calls that earlier executions began before a seq."""
        oldest = (self.oldest_unasked(scope.chain[0], label) for label in self._earlier)
        return any(each and each.seq < seq for each in oldest)

    def with_label(self, label: str) -> list[StoredCall]:
        """Return the calls of earlier executions that have a label, in the order in which they began."""
        return self._earlier.get(stored_label(label), [])

    def add_inner(self, name: str, origin: Origin) -> None:
        """Record a call inside a step, for the next attempt at that step."""
        stored = self.by_name.setdefault(name, StoredCall(name, digest_of(name)))
        self._set_origin(stored, origin)

    async def unasked(self, scope: Scope, label: str) -> list[StoredCall]:
        """Return the calls with a label that the code in a scope, and that around it, has not asked for so far."""
        label, root = stored_label(label), scope.chain[0]
        if label in self._earlier and label not in root.unasked:
            async with self._reading:
                if label not in root.unasked:
                    root.unasked[label] = await self._with_origins(_left(root, self._earlier[label]))
        found = []
        for each in scope.chain:
            calls = each.unasked[label] if label in each.unasked else self._inside.get((label, each.id), {})
            each.unasked[label] = _left(each, calls)  # The list only shrinks, so a loop takes linear time.
            found += each.unasked[label]
        return found

    async def unasked_of_first_call(self, scope: Scope, label: str) -> list[StoredCall]:
        """If a scope continues a finished tool, return that tool's own calls with a label that it hasn't asked for."""
        if (first_id := scope.first_id) == scope.id:
            return []
        await self.read_origins(label)
        calls = self._inside.get((stored_label(label), first_id), ())
        return [each for each in calls if each.origin.scope_id == first_id and each.id not in scope.asked]

    async def unasked_after(self, scope: Scope, name: str) -> list[StoredCall]:
        """Return the unasked calls of a scope that earlier executions began after a certain call, the newest first."""
        if (first := self.by_name.get(name)) is None or first.step is None:
            return []
        calls = {each for label in self._earlier for each in await self.unasked(scope, label)}
        own = [each for each in calls if each.origin.scope_id == scope.id and not each.origin.is_skippable]
        return sorted((each for each in own if each.seq > first.seq), key=lambda each: -each.seq)

    async def inside(self, outer: str, names: Iterable[str]) -> list[str]:
        """Return those of the named calls that were made inside a step, at any depth."""
        calls, outer_id = [self.by_name[name] for name in names if name in self.by_name], digest_of(outer)
        unread = (each for each in calls if each.origin == Origin())
        await self._with_origins(sorted(unread, key=lambda each: each.step.begun_seq if each.step else 0))
        return [each.name for each in calls if outer_id in each.origin.outer_ids]

    async def made_in(self, steps: Iterable[str]) -> list[StoredCall]:
        """Return all calls that were made inside the steps with these names, at any depth."""
        if not (ids := set(map(digest_of, steps))):
            return []
        await self._with_origins([each for each in self.by_name.values() if each.origin == Origin()])
        calls = (*self.by_name.values(), *self.lasting.values())
        return [each for each in calls if not ids.isdisjoint(each.origin.outer_ids)]

    async def inside_asked_steps(self, calls: Iterable[StoredCall], scope: Scope) -> set[StoredCall]:
        """0.3.0 stored no outer steps. Return those of its calls that began during a step that was asked for."""
        asked, around = scope.chain[0].asked, {each.id for each in scope.chain}
        return await self.inside_steps(calls, lambda step: step.id in asked and step.id not in around)

    async def inside_steps(self, calls: Iterable[StoredCall], counts: Callable[[StoredCall], bool]) -> set[StoredCall]:
        """Do the same for the steps that `counts` accepts."""
        if not (unplaced := [each for each in calls if not (each.origin.effect or each.origin.outer)]):
            return set()
        known = [each for each in (*self.by_name.values(), *self.lasting.values()) if each.step]
        steps = [each.step for each in known if each.step and counts(each)]
        if self._first_seqs is None and any(step.attempt > 1 for step in steps):
            self._first_seqs = await self._read_first_seqs([each for each in known if not each.may_be_foreign])
        spans = [((self._first_seqs or {}).get(step.name, step.begun_seq), step.ended_seq) for step in steps]
        return {each for each in unplaced if any(first < each.seq <= (last or each.seq) for first, last in spans)}

    async def _read_first_seqs(self, calls: list[StoredCall]) -> dict[str, int]:
        """Return where the retried steps first began, or 0 if that was before all these calls."""
        with suppress(Compacted):
            if retried := [each for each in calls if each.step and each.step.attempt > 1]:
                seqs = await self._log.first_begins(min(each.seq for each in calls), max(each.seq for each in retried))
                return {each.name: seqs.get(each.name, 0) for each in retried}
        return {}

    async def _with_origins(self, calls: list[StoredCall]) -> list[StoredCall]:
        by_seq = {each.step.begun_seq: each for each in calls if each.step}
        causes = await self._log.causes(list(by_seq))
        for seq, each in by_seq.items():
            self._set_origin(each, Origin.of(causes.get(seq)))
        return calls

    def _set_origin(self, stored: StoredCall, origin: Origin) -> None:
        stored.origin = origin
        for outer in origin.outer_ids:
            self._inside[ONCE if stored.lasting else stored.label, outer][stored] = None


def _left(scope: Scope, calls: Iterable[StoredCall]) -> list[StoredCall]:
    # A call stays listed under a step even if it gets another origin, as when the stored one is read after its replay.
    own = (each for each in calls if not scope.inside or scope.id in each.origin.outer_ids)
    return [each for each in own if each.is_unasked(scope)]
