"""Gives each event of the output its step and attempt, and withdraws the text that no longer counts."""

from __future__ import annotations

import threading
from typing import Final
from weakref import WeakKeyDictionary, WeakSet

import orjson

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.serialize import to_json
from tallystick._util.lazy import lazy
from tallystick.errors import Invalid, Reason
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import function_in
from tallystick.runs.log import AgentLog
from tallystick.runs.refusals import refuse
from tallystick.runs.scope import Scope
from tallystick.secrets.streams import TextStream
from tallystick.v1.workflow_pb2 import OUTPUT_KIND_RESET, OUTPUT_KIND_VALUE, OutputEvent, OutputKind, RunInfo
from tallystick.workflows.budgets import uncounted
from tallystick.workflows.output import Output, check_value
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.values import steps_name

_LABEL_BYTES: Final = 200


class StepOutput:
    """The output of the steps of one execution.

    Attributes:
        attempts: the number of the newest attempt at each step, which its output carries.
        has_events: the code has emitted or reported something, or text has been withdrawn.
    """

    def __init__(self, stored: RunInfo, store: WorkflowStore, log: AgentLog, output: Output) -> None:
        self.attempts: dict[str, int] = {}
        self._stored, self._store, self._log, self._output = stored, store, log, output
        self._prefix = f"{steps_name(stored.token)}:"
        self._link = f"{stored.link.number}/" if stored.link.number else ""
        """Begins each label, since the links of a chain share their output, and may make equal calls."""
        self._has_earlier = stored.outputs > stored.link.outputs
        self._completed: set[str] = set()
        self._steps_with_text: set[str] = set()
        self._earlier_steps_with_text: set[str] | None = None
        self._new_labels: set[str] = set()
        self._cancelled_in: dict[str, list[tuple[str, int]]] = {}
        self._uncountable: dict[str, set[str]] = {}
        """The figures of each step function that the budget couldn't count."""
        self._streaming = threading.RLock()
        self.has_events = False

    @lazy
    def _attempts_with_text(self) -> WeakSet[Scope]:
        return WeakSet()

    @lazy
    def _has_figures(self) -> WeakKeyDictionary[Scope, bool]:
        """For each attempt that has called `usage`, whether it has passed any figure."""
        return WeakKeyDictionary()

    @lazy
    def _reported(self) -> WeakKeyDictionary[Scope, set[str]]:
        """Under a budget, the figures of each attempt at an outermost step, including those of the calls in it."""
        return WeakKeyDictionary()

    @lazy
    def _earlier(self) -> WeakKeyDictionary[Scope, list[OutputEvent]]:
        return WeakKeyDictionary()

    @lazy
    def _streams(self) -> WeakKeyDictionary[Scope, TextStream]:
        return WeakKeyDictionary()

    def add(self, scope: Scope, kind: OutputKind.ValueType, value: object) -> None:
        """Add an event. Any thread may call this."""
        value, self.has_events = to_json(value), True
        if scope.inside and not scope.attempt:  # It is the effect of `agent.step`.
            self.begin_attempt(scope, int(self._stored.has_run_before))
        if not (scope.inside and kind == OUTPUT_KIND_VALUE and (guard := scope.run.replay.guard)):
            self._add(scope, kind, value)
            return
        with self._streaming:
            for outer in scope.chain[1:-1]:
                self.end_text(outer)
            if isinstance(value, str):
                self._add_pieces(scope, self._streams.setdefault(scope, TextStream(guard.redaction)).add(value))
            else:
                self.end_text(scope)
                self._add(scope, kind, value)

    def end_text(self, scope: Scope) -> None:
        """Add the text that an attempt has held back, because it might have been the beginning of a secret."""
        with self._streaming:
            if stream := self._streams.pop(scope, None):
                self._add_pieces(scope, stream.end())

    def _add_pieces(self, scope: Scope, pieces: list[str]) -> None:
        for piece in pieces:
            self._add(scope, OUTPUT_KIND_VALUE, piece)

    def _add(self, scope: Scope, kind: OutputKind.ValueType, value: JSON) -> None:
        text = self._store.values.text(value)
        check_value(text)
        if not scope.inside:  # The node knows it by this name if an earlier execution has emitted it.
            digest = digest_of([kind, text.decode()])
            step = f"{self._link}{digest}:{scope.counts.next(digest)}"
        elif scope.attempt == self.attempts[scope.inside]:
            step = self._label(scope.inside)
        else:
            return  # A thread or task has outlived its attempt.
        if scope.inside and kind != OUTPUT_KIND_VALUE and text == b"{}":  # A later part of a stream may have figures.
            self._has_figures.setdefault(scope, False)
            return
        event = OutputEvent(kind=kind, step=step, attempt=scope.attempt, value=text)
        self._output.add(event, self._log.deferred_begin(scope.inside))
        if scope.inside and kind == OUTPUT_KIND_VALUE:
            self._steps_with_text.add(scope.inside)
            self._attempts_with_text.update(scope.chain[1:])
        elif scope.inside:
            self._has_figures[scope] = True
            if self._stored.budgeted:
                self._reported.setdefault(scope.chain[1], set()).update(orjson.loads(text))

    @property
    def is_over_budget(self) -> bool:
        """Whether a budget has cancelled the run."""
        return self._output.is_over_budget

    def check_countable(self, scope: Scope) -> None:
        """Refuse a step again before it spends more, since code that catches the refusal would escape its budget."""
        step = function_in(scope.inside) if self._uncountable else ""
        if error := step and uncounted(step, self._uncountable.get(step, ()), self._stored.budgeted):
            raise error

    def begin_attempt(self, scope: Scope, assumed: int) -> None:
        """Number the attempt at a step, after `assumed` others if none is known, and withdraw the output of those."""
        earlier = self.attempts.get(scope.inside, assumed)
        scope.attempt = self.attempts[scope.inside] = earlier + 1
        if earlier:
            for name in (scope.inside, *self._take_cancelled(scope.inside)):
                self._reset(name)

    async def withdraw_interrupted(self, call: Call) -> None:
        """Before a step's first new call, withdraw the text of its unfinished calls. Changed code may skip those."""
        scope = call.caller.scope
        if not self._has_earlier or call.name in self.attempts or call.label in self._new_labels:
            return
        self._new_labels.add(call.label)
        for each in scope.run.replay.stored.unasked(scope, call.label):
            is_unfinished = each.step is not None and not each.step.is_completed
            # A parallel task may ask for it during the read, and then withdraws the text itself.
            if (
                is_unfinished
                and each.name in (earlier := await self.earlier_steps_with_text())
                and each.is_unasked(scope)
            ):
                earlier.discard(each.name)
                self._reset(each.name)

    def was_cancelled(self, call: Call) -> None:
        """Record that the text of a step is unfinished, so that it is withdrawn with that of a step around it."""
        if call.name in self._steps_with_text and call.name not in self._completed:
            for outer in call.caller.scope.chain[1:]:
                self._cancelled_in.setdefault(outer.inside, []).append((call.name, self.attempts[call.name]))

    async def flush(self, scope: Scope) -> None:
        """Store the output of a step before its result, since a kept step emits nothing again."""
        if self.has_events or scope.attempt > 1:
            await self._flush(scope)
        self._completed.add(scope.inside)

    async def _flush(self, scope: Scope) -> None:
        self.end_text(scope)
        if scope.attempt > 1:
            await self._withdraw_skipped(scope)
        await self._output.flush()
        self._output.raise_if_refused(self._label(scope.inside))
        if self._stored.budgeted and self._has_figures.get(scope) is False:
            raise Invalid(
                "a step has passed no figure to tallystick.usage, so the budget of its run can't count it. If its "
                "model streams, ask for the counts, as with include_usage. If it was free, report a figure of 0",
                reason=Reason.UNCOUNTED_USAGE,
                metadata={"field": "budget"},
            )
        if reported := self._reported.pop(scope, None):
            step = function_in(scope.inside)
            if error := uncounted(step, reported, self._stored.budgeted):
                try:
                    await refuse(scope, error)
                except Invalid:  # A held run gets no error.
                    self._uncountable[step] = reported
                    raise

    async def flush_all(self) -> None:
        """Store the output so far, before a result that a framework keeps."""
        await self._output.flush()

    async def withdraw(self, call: Call) -> None:
        """Withdraw the text of a step that has failed for good, before its failure is stored."""
        if names := [each for each in (call.name, *self._take_cancelled(call.name)) if each in self._steps_with_text]:
            for name in names:
                self._reset(name)
            await self._output.flush()

    async def keep_order(self, call: Call) -> None:
        """Move the text of a kept inner step behind what the new attempt at an outer step has emitted so far."""
        scope, is_kept = call.caller.scope, call.has_outcome or call.name in self._completed
        if not is_kept or not any(each.attempt > 1 and each in self._attempts_with_text for each in scope.chain):
            return
        with scope.order.looking():
            if scope not in self._earlier:
                await self._output.flush()
                self._earlier[scope] = await self._store.emitted(self._stored)
            events = self._earlier[scope]
        steps = set(
            map(self._label, [call.name, *(each.name for each in scope.run.replay.stored.made_in([call.name]))])
        )
        self._output.move([event for event in events if event.step in steps])

    async def earlier_steps_with_text(self) -> set[str]:
        """Return the names of the calls with text, if earlier executions have left output. It is read only once."""
        if self._earlier_steps_with_text is None:
            events = await self._store.emitted(self._stored) if self._has_earlier else []
            self._earlier_steps_with_text = {self._prefix + each.step.removeprefix(self._link) for each in events}
        return self._earlier_steps_with_text

    async def _withdraw_skipped(self, scope: Scope) -> None:
        """Withdraw the text of inner steps that only earlier attempts have called."""
        stored, earlier = scope.run.replay.stored, await self.earlier_steps_with_text()
        for each in stored.made_in([scope.inside]):
            if (each.name in self._steps_with_text or each.name in earlier) and each.is_unasked(scope):
                earlier.discard(each.name)
                self._reset(each.name)

    def _take_cancelled(self, outer: str) -> list[str]:
        return [name for name, attempt in self._cancelled_in.pop(outer, ()) if self.attempts[name] == attempt]

    def _reset(self, name: str) -> None:
        self.has_events = True
        self._steps_with_text.discard(name)
        self._output.add(OutputEvent(kind=OUTPUT_KIND_RESET, step=self._label(name), attempt=self.attempts[name]))

    def _label(self, name: str) -> str:
        """Return the name of a step as its events have it. The nodes take only short and printable ones."""
        label = self._link + name.removeprefix(self._prefix)
        return label if len(label.encode()) <= _LABEL_BYTES and label.isprintable() else digest_of(label)
