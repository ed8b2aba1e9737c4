"""The output of the runs that a worker executes. It is written in batches, and stays out of the agents' states."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from tallystick.errors import Invalid, QuotaExceeded, Reason, TallystickError
from tallystick.runs.log import DeferredBegin
from tallystick.v1 import workflow_pb2
from tallystick.workflows.store import WorkflowStore

EVENT_BYTES: Final = 256 * 1024
"""Maximum size of one value that a run emits, as JSON text."""
RUN_OUTPUT_BYTES: Final = 32 * 1024 * 1024
"""Maximum size of the output of a run. Each event counts `EVENT_OVERHEAD_BYTES` more than its JSON text has."""
EVENT_OVERHEAD_BYTES: Final = 128
"""What each output event counts beside its value."""
BATCHES: Final = 200
"""Maximum number of runs whose output is in one request."""

_REQUEST_BYTES: Final = 512 * 1024
_PAUSE_S: Final = 0.02
"""The pause between two requests, unless a step waits for its output to be stored."""


class Output:
    """The output of one execution that is not stored yet.

    Args:
        on_lost: called if it cannot be stored. Later events would leave a gap, so the execution must end.
    """

    def __init__(self, writer: OutputWriter, run: workflow_pb2.RunInfo, on_lost: Callable[[], None]) -> None:
        self._writer = writer
        self._run = run
        self._on_lost = on_lost
        self._events: deque[tuple[workflow_pb2.OutputEvent, DeferredBegin | None]] = deque()
        self._beginning: asyncio.Task[None] | None = None
        self._inside_bytes = 0
        self._outside_bytes = 0
        self._batches = 0
        self._stored = asyncio.Event()
        self._written = 0
        self._unstored = 0
        self._is_lost = False

    def add(self, event: workflow_pb2.OutputEvent, begin: DeferredBegin | None = None) -> None:
        """Add an event. Any thread may call this.

        Args:
            begin: that of its step, which is stored first. A later execution then knows that it has output to withdraw.
        """
        if len(event.value) > EVENT_BYTES:
            raise Invalid(
                f"the emitted value has {len(event.value)} bytes; the limit is {EVENT_BYTES}",
                reason=Reason.TOO_LARGE,
                metadata={"limit": str(EVENT_BYTES)},
            )
        self._count(event)
        self._events.append((event, begin))
        self._writer.notice(self)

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
            event, _ = self._events.popleft()
            batch.events.append(event)
            most_bytes -= event.ByteSize()
        self._unstored = len(batch.events)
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
        if self._unanswered:
            request = workflow_pb2.AddOutputRequest(batches=[batch for _, batch in self._unanswered])
            try:
                refused = set((await self.store.write(lambda stub: stub.AddOutput, request)).refused)
            except TallystickError:
                refused = set(range(len(request.batches)))
            answered, self._unanswered = self._unanswered, []
            for index, (output, _) in enumerate(answered):
                output.sent(is_stored=index not in refused)
