"""The calls that earlier executions and attempts have made, and which of them the code hasn't asked for again.

A call inside a step is that step's business: once the step is asked for, only its own attempts can miss the call.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from tallystick._model.digests import digest_of
from tallystick.runs.equal_calls import Origin
from tallystick.runs.identity import (
    CHILD,
    NOTE,
    ONCE,
    ONCE_PER,
    STEP_LABELS,
    call_parts,
    function_in,
    once_name,
    stored_label,
)
from tallystick.runs.log import EarlierStep, RunLog
from tallystick.runs.notes import Note
from tallystick.runs.scope import Scope
from tallystick.runs.step_function import StepCall


@dataclass(slots=True, eq=False)
class StoredCall:
    """A call that was begun.

    Attributes:
        id: the digest of its name, as `Scope.asked` and `Origin.outer` have it.
        step: None if it was first made in this execution, or is known from a note.
        lasting, once_per: the label and that option of a step that outlives the run, from its note.
    """

    name: str
    id: str
    step: EarlierStep | None = None
    origin: Origin = Origin()  # noqa: RUF009 - it is frozen
    lasting: str = ""
    once_per: tuple[str, ...] = ()

    @property
    def label(self) -> str:
        return self.lasting or function_in(self.name)

    @property
    def is_undefined(self) -> bool:
        return self.label not in STEP_LABELS

    @property
    def is_redefined(self) -> bool:
        """Whether it had `once_per`, and the program has no step of its name with those parameters in that option."""
        return bool(self.once_per) and ONCE_PER.get(self.lasting) != self.once_per

    @property
    def seq(self) -> int:
        """Where an earlier execution began it, or 0."""
        return self.step.begun_seq if self.step else 0

    def is_unasked(self, scope: Scope) -> bool:
        """Return whether the code in a scope has asked neither for this call nor for a step around it."""
        return self.id not in scope.asked and scope.asked.isdisjoint(self.origin.outer_ids)

    @property
    def short_name(self) -> str:
        """Its name without that of the run: `shop.pay:DIGEST:1`."""
        is_lasting = self.lasting or self.name.startswith(ONCE)
        return self.name.removeprefix(ONCE) if is_lasting else ":".join(map(str, call_parts(self.name)))


class StoredCalls:
    """The stored calls of one run. Their origins are read only if the code passes over them.

    Attributes:
        by_name: those of earlier executions, and those that this one has made inside steps.
        lasting: by name, the steps that earlier executions have begun and that outlive the run.
        once_steps: returns the steps with `once_per` and a name that the run may have begun; None if it is new.
    """

    def __init__(self, log: RunLog) -> None:
        self.by_name: Final[dict[str, StoredCall]] = {}
        self.once_steps: Callable[[str], Awaitable[list[EarlierStep]]] | None = None
        self.lasting: Final[dict[str, StoredCall]] = {}
        self._log = log
        self._lasting_left: list[StoredCall] = []
        self._by_arguments: dict[str, dict[tuple[str, str], dict[int, StoredCall]]] = {}
        self._once: dict[str, list[StoredCall]] = {}
        self._earlier: dict[str, list[StoredCall]] = defaultdict(list)
        self._inside: dict[tuple[str, str], dict[StoredCall, None]] = defaultdict(dict)
        self._asked: dict[str, int] = defaultdict(int)
        self._labels: set[str] = set()
        self._watchers: dict[str, list[asyncio.Event]] = defaultdict(list)
        self._reading = asyncio.Lock()

    def load(self, steps: Iterable[EarlierStep]) -> None:
        """Learn the calls of earlier executions."""
        for step in sorted(steps, key=lambda step: step.begun_seq):
            if not (label := call_parts(step.name)[0]).startswith(NOTE):
                self.by_name[step.name] = stored = StoredCall(step.name, digest_of(step.name), step)
                self._earlier[label].append(stored)
        self._labels = {label for label in self._earlier if not label.startswith(CHILD)}

    def add_lasting(self, note: Note) -> None:
        """Learn a call of `agent.step` or of a step with `once_per`."""
        name, label, once_per, cause = note.value["call"]
        self.lasting[name] = StoredCall(name, digest_of(name), lasting=label, once_per=tuple(once_per))
        self._lasting_left.append(self.lasting[name])
        self._set_origin(self.lasting[name], Origin.of(cause))

    def get(self, name: str) -> StoredCall | None:
        """Return the call with a name, if the run has begun it."""
        return self.by_name.get(name) or self.lasting.get(name)

    def unasked_lasting(self, scope: Scope) -> list[StoredCall]:
        """Do the same as `unasked` for the steps that outlive the run."""
        root, *steps = scope.chain
        self._lasting_left = _left(root, self._lasting_left)
        return self._lasting_left + [
            each for step in steps for each in _left(step, self._inside.get((ONCE, step.id), ()))
        ]

    async def with_arguments(self, label: str, digest: str, given: str) -> dict[int, StoredCall]:
        """Return, by their counts, those equal calls of earlier executions whose other arguments were the same too."""
        async with self._reading:
            if label not in self._by_arguments:
                found: dict[tuple[str, str], dict[int, StoredCall]] = defaultdict(dict)
                calls = await self._with_origins(self.with_label(label))
                for each in sorted(calls, key=lambda each: call_parts(each.name)):
                    _, own_digest, count = call_parts(each.name)
                    found[own_digest, each.origin.given][count] = each
                self._by_arguments[label] = found
        return self._by_arguments[label].get((digest, given), {})

    def undefined_labels(self) -> list[str]:
        """Return the stored labels that belong to no step of this program."""
        return sorted(self._labels - STEP_LABELS)

    def was_asked(self, stored: StoredCall) -> None:
        """Wake those who wait in `until_asked`."""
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
        calls = self.with_label(label)
        if scope.inside:
            return bool(calls)
        while (asked := self._asked[label]) < len(calls) and calls[asked].id in scope.asked:
            self._asked[label] += 1
        return asked < len(calls)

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

    async def unasked_after(self, scope: Scope, name: str) -> list[StoredCall]:
        """Return the unasked calls of a scope that earlier executions began after a certain call, the newest first."""
        if (first := self.by_name.get(name)) is None or first.step is None:
            return []
        calls = {each for label in self._earlier for each in await self.unasked(scope, label)}
        own = [
            each for each in calls if "".join(each.origin.outer_ids[-1:]) == scope.id and not each.origin.is_skippable
        ]
        return sorted((each for each in own if each.seq > first.seq), key=lambda each: -each.seq)

    async def inside(self, outer: str, names: Iterable[str]) -> list[str]:
        """Return those of the named calls that were made inside a step, at any depth."""
        calls, outer_id = [self.by_name[name] for name in names if name in self.by_name], digest_of(outer)
        unread = (each for each in calls if each.origin == Origin())
        await self._with_origins(sorted(unread, key=lambda each: each.step.begun_seq if each.step else 0))
        return [each.name for each in calls if outer_id in each.origin.outer_ids]

    async def made_once(self, scope: Scope, call: StepCall) -> list[StoredCall]:
        """Return the unasked calls that a step made in this run while it still had `once_per`."""
        name = call.step.label
        if self.once_steps is not None and name not in self._once:
            steps = sorted(await self.once_steps(name), key=lambda step: step.begun_seq)
            self._once[name] = [StoredCall(step.name, digest_of(step.name), step) for step in steps]
        calls = [self.lasting.get(each.name, each) for each in self._once.get(name, [])]
        if calls and not scope.run.workflow:  # A plain run has no stored start, so its calls are known by their values.
            own = tuple(f"{once_name(name, [each])}:" for each in call.given.values() if each not in (None, ""))
            calls = [each for each in calls if f"{each.name}:".startswith(own)]
        return _left(scope.chain[0], calls)

    def may_be_inside_asked_step(self, stored: StoredCall, scope: Scope) -> bool:
        """0.3.0 stored no outer steps. Return whether a call began during a step that this execution has asked for."""
        own, asked = {each.id for each in scope.chain}, scope.chain[0].asked
        seq = stored.step.begun_seq if stored.step else 0
        return any(
            each.step.begun_seq < seq <= (each.step.ended_seq or seq)
            for each in self.by_name.values()
            if each.step and each.id in asked and each.id not in own
        )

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
    return [each for each in calls if each.is_unasked(scope)]
