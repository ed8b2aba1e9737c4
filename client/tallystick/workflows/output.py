"""The output of the runs that a worker executes. It is written in batches, and stays out of the agents' states."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import orjson

from tallystick._util.lazy import lazy
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Denied, Invalid, QuotaExceeded, Reason, Refused, StaleOwner, TallystickError
from tallystick.runs.log import DeferredBegin
from tallystick.runs.serialization.large_results import find_payloads
from tallystick.v1 import workflow_pb2
from tallystick.workflows.store import WorkflowStore

EVENT_BYTES: Final = 256 * 1024
"""Maximum size of one value that a run emits, as JSON text."""
RUN_OUTPUT_BYTES: Final = 32 * 1024 * 1024
"""Maximum size of the output of a run. Each event counts `EVENT_OVERHEAD_BYTES` more than its JSON text has."""
EVENT_OVERHEAD_BYTES: Final = 128
"""What each output event counts beside its value."""
EVENT_DEPTH: Final = 100
"""Maximum nesting of one value that a run emits."""
EVENT_PAYLOADS: Final = 1000
"""Maximum number of payloads that one emitted value refers to."""
BATCH_EVENTS: Final = 10_000
"""Maximum number of output events of one run in one request."""
BATCHES: Final = 200
"""Maximum number of runs whose output is in one request."""

_REQUEST_BYTES: Final = 512 * 1024
_PAUSE_S: Final = 0.02
"""The pause between two requests, unless a step waits for its output to be stored."""

logger = logging.getLogger(__name__)


class Output:
    """The output of one execution that is not stored yet.

    Args:
        on_lost: called if it cannot be stored. Later events would leave a gap, so the execution must end.
        on_over_budget: called if a budget has cancelled the run, before the step that waits for its output continues.
    """

    def __init__(
        self,
        writer: OutputWriter,
        run: workflow_pb2.RunInfo,
        on_lost: Callable[[], None],
        on_over_budget: Callable[[], None],
    ) -> None:
        self._writer = writer
        self._run = run
        self._on_lost = on_lost
        self.on_over_budget = on_over_budget
        self.is_over_budget = run.cancel == workflow_pb2.RUN_CANCEL_REQUESTED and bool(run.cancel_detail)
        self._events: deque[tuple[Sequence[workflow_pb2.OutputEvent], DeferredBegin | None]] = deque()
        """The events of one item are stored atomically."""
        self._refusals: dict[str, Refused] = {}
        self._beginning: asyncio.Task[None] | None = None
        self._inside_bytes = 0
        self._outside_bytes = 0
        self._batches = 0
        self._written = 0
        self._unstored = 0
        self._is_lost = False

    @lazy
    def _stored(self) -> asyncio.Event:
        return asyncio.Event()

    def add(self, event: workflow_pb2.OutputEvent, begin: DeferredBegin | None = None) -> None:
        """Add an event whose value has passed `check_value`. Any thread may call this.

        Args:
            begin: that of its step, which is stored first. A later execution then knows that it has output to withdraw.
        """
        if event.kind == workflow_pb2.OUTPUT_KIND_VALUE:
            self.raise_if_refused(event.step)
        self._count(event)
        self._events.append(([event], begin))
        self._writer.notice(self)

    def move(self, values: Sequence[workflow_pb2.OutputEvent]) -> None:
        """Withdraw all stored values of some steps, and add them again. They stay if one batch can't do both."""
        kind, attempts = workflow_pb2.OUTPUT_KIND_RESET, {each.step: each.attempt for each in values}
        events = [
            *(workflow_pb2.OutputEvent(kind=kind, step=step, attempt=attempts[step]) for step in attempts),
            *values,
        ]
        if 0 < len(events) <= BATCH_EVENTS and sum(each.ByteSize() for each in events) <= _REQUEST_BYTES:
            with suppress(QuotaExceeded):
                for event in events:
                    self._count(event)
                self._events.append((events, None))
                self._writer.notice(self)

    def raise_if_refused(self, step: str) -> None:
        """Raise the error with which the node has refused output of a step, once."""
        if (error := self._refusals.pop(step, None)) is not None:
            raise error

    def was_refused(self, batch: workflow_pb2.OutputBatch, error: Refused) -> None:
        """Drop a batch that the node would refuse in every execution. The steps that have emitted it get the error."""
        warn(
            logger,
            "the store has refused output of run %s of agent %s: %s",
            self._run.id,
            self._run.agent,
            error,
            code=WarningCode.OUTPUT_LOST,
        )
        self._refusals.update({event.step: error for event in batch.events if event.attempt})
        self.sent(is_stored=True)

    async def flush(self) -> None:
        """Wait until the events so far are stored, or lost."""
        wanted = self._written + self._unstored + len(self._events)
        while self._written < wanted and not self._is_lost:
            self._writer.hurry(self)
            self._stored.clear()
            await self._stored.wait()

    def take(self, most_bytes: int) -> workflow_pb2.OutputBatch | None:
        """Return the next batch, or None if there is nothing to write."""
        if self._is_lost or not self._has_ready_event():
            return None
        self._batches += 1
        run = self._run
        batch = workflow_pb2.OutputBatch(
            agent=self._writer.store.ref(run.agent), number=run.number, epoch=run.epoch, batch=self._batches
        )
        while most_bytes > 0 and self._has_ready_event():
            events, _ = self._events[0]
            most_bytes -= sum(event.ByteSize() for event in events)
            if batch.events and (most_bytes < 0 or len(batch.events) + len(events) > BATCH_EVENTS):
                break
            batch.events.extend(self._events.popleft()[0])
            self._unstored += 1
        return batch

    def sent(self, *, is_stored: bool) -> None:
        """Record what became of the last batch."""
        self._written, self._unstored = self._written + self._unstored, 0
        self._stored.set()
        if not is_stored:
            self._is_lost = True
            self._on_lost()
        elif self._events:
            self._writer.hurry(self)

    def _has_ready_event(self) -> bool:
        """Return whether the next event can be written. If it waits for the begin of its step, start to store that."""
        if not self._events:
            return False
        _, begin = self._events[0]
        if begin is None or begin.is_stored:
            return True
        if self._beginning is None or self._beginning.done():
            self._beginning = asyncio.create_task(self._store_begin(begin))
            self._beginning.add_done_callback(lambda _: self._writer.hurry(self))  # After a stray cancel it retries.
        return False

    async def _store_begin(self, begin: DeferredBegin) -> None:
        try:
            await begin.store()
        except Exception as error:
            self._is_lost = True
            self._stored.set()
            self._on_lost()
            if not isinstance(error, TallystickError):
                raise

    def _count(self, event: workflow_pb2.OutputEvent) -> None:
        """Count an event, or refuse it.

        Each execution repeats the events outside steps, and the node stores them once. So they count only as far as
        they exceed what was stored before. That may let new ones pass, but never more than the node accepts.
        """
        size_bytes, stored_bytes = len(event.value) + EVENT_OVERHEAD_BYTES, self._run.output_bytes
        stored_bytes -= self._run.link.output_bytes  # Each link of a chain has the whole limit.
        inside_bytes = self._inside_bytes + (size_bytes if event.attempt else 0)
        outside_bytes = self._outside_bytes + (0 if event.attempt else size_bytes)
        may_be_stored = not event.attempt and outside_bytes <= stored_bytes
        total_bytes = outside_bytes if may_be_stored else max(stored_bytes, outside_bytes) + inside_bytes
        if total_bytes > RUN_OUTPUT_BYTES and event.kind == workflow_pb2.OUTPUT_KIND_VALUE:
            raise QuotaExceeded(
                f"the output of run {self._run.id!r} has reached its limit of {RUN_OUTPUT_BYTES} bytes",
                reason=Reason.RUN_QUOTA,
                metadata={"limit": str(RUN_OUTPUT_BYTES)},
            )
        self._inside_bytes, self._outside_bytes = inside_bytes, outside_bytes


class OutputWriter:
    """Writes the output of all executions of a worker, one request at a time."""

    def __init__(self, store: WorkflowStore) -> None:
        self.store: Final = store
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[Output, None] = {}
        self._unanswered: list[tuple[Output, workflow_pb2.OutputBatch]] = []
        self._has_output = asyncio.Event()
        self._is_urgent = asyncio.Event()

    def notice(self, output: Output) -> None:
        """Record that an output has events. Any thread may call this."""
        if output not in self._waiting:
            self._loop.call_soon_threadsafe(self._add, output)

    def hurry(self, output: Output) -> None:
        """Write without the usual pause."""
        self._add(output)
        self._is_urgent.set()

    async def run(self) -> None:
        """Write until cancelled. The next call repeats an interrupted request, whose batches the node stores once."""
        await self._write()
        while True:
            await self._has_output.wait()
            self._is_urgent.clear()
            self._take_batches()
            await self._write()
            pause = self._loop.call_later(_PAUSE_S, self._is_urgent.set)
            await self._is_urgent.wait()
            pause.cancel()

    def _add(self, output: Output) -> None:
        self._waiting[output] = None
        self._has_output.set()

    def _take_batches(self) -> None:
        left_bytes = _REQUEST_BYTES
        while self._waiting and left_bytes > 0 and len(self._unanswered) < BATCHES:
            output = next(iter(self._waiting))
            del self._waiting[output]  # First, so that an event that another thread adds now is noticed.
            if (batch := output.take(left_bytes)) is not None:
                self._unanswered.append((output, batch))
                left_bytes -= batch.ByteSize()
        if not self._waiting:
            self._has_output.clear()

    async def _write(self) -> None:
        count = len(self._unanswered)
        while sent := self._unanswered[:count]:
            request = workflow_pb2.AddOutputRequest(batches=[batch for _, batch in sent])
            try:
                answer = await self.store.write(lambda stub: stub.AddOutput, request)
                lost = set(answer.refused)
                for index in answer.over_budget:
                    sent[index][0].is_over_budget = True
                    sent[index][0].on_over_budget()
            except TallystickError as error:
                if isinstance(error, Refused) and count > 1:  # Send each alone, to find out whose batch it is.
                    count = 1
                    continue
                if isinstance(error, Refused) and not isinstance(error, Denied | StaleOwner):
                    output, batch = self._unanswered.pop(0)
                    output.was_refused(batch, error)
                    continue
                lost = set(range(count))
            del self._unanswered[:count]
            for index, (output, _) in enumerate(sent):
                output.sent(is_stored=index not in lost)


def check_value(text: bytes) -> None:
    """Raise `Invalid` for a value that the nodes would refuse, while its `emit` can still get the error."""

    def limit(count: int, most: int, unit: str, reason: Reason = Reason.TOO_LARGE) -> None:
        if count > most:
            message = f"the emitted value has {count} {unit}; the limit is {most}"
            raise Invalid(message, reason=reason, metadata={"limit": str(most)})

    limit(len(text), EVENT_BYTES, "bytes")
    if text.count(b"[") + text.count(b"{") > EVENT_DEPTH:  # Few values have to be parsed.
        value = orjson.loads(text)
        limit(_depth(value), EVENT_DEPTH, "levels", Reason.TOO_DEEP)
        limit(len(list(find_payloads(value))), EVENT_PAYLOADS, "payloads")


def _depth(value: object) -> int:
    if not isinstance(value, dict | list):
        return 0
    return 1 + max(map(_depth, value.values() if isinstance(value, dict) else value), default=0)
