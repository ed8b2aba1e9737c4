"""Queue of requests to the worker process.

- Requests are sent in order. A request that must be sent alone waits until no other is running, and blocks those after
  it until it is answered.
- A request whose caller was cancelled still runs until it is answered.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from tallystick._generated.worker_pb2 import Request, Response
from tallystick.errors import Overloaded, TallystickError
from tallystick_node.contexts.interfaces import OnEarly
from tallystick_node.contexts.limits import WORKER_BYTES, WORKER_REQUESTS
from tallystick_node.contexts.worker.crash_tracker import CrashCause, CrashTracker, Kind, SendMode
from tallystick_node.contexts.worker.limits import BATCH_REQUESTS

FIRST_ID: Final = 1


class UnexpectedResponseError(Exception):
    """The worker answered a request that is not running."""


class _Job(Struct):
    request: Request
    size_bytes: int
    answer: asyncio.Future[Response] | None
    """None: a request of the queue itself."""
    on_early: OnEarly | None = None

    def fail(self, error: TallystickError) -> None:
        if self.answer is not None and not self.answer.done():
            self.answer.set_exception(error)


class RequestQueue:
    """Limited queue of requests without a response.

    Args:
        suspects: decides which requests are refused or sent alone.
        send: writes a request to the worker.
    """

    def __init__(self, suspects: CrashTracker, send: Callable[[Request], None]) -> None:
        self._suspects = suspects
        self._send = send
        self._waiting: deque[_Job] = deque()
        self._in_flight: OrderedDict[int, _Job] = OrderedDict()
        self._alone: int | None = None
        self._next_id = FIRST_ID
        self._size_bytes = 0
        self.answered = 0
        """Responses so far; the supervisor checks whether this number increases."""

    @property
    def requests(self) -> int:
        """Return the number of waiting and running requests."""
        return len(self._waiting) + len(self._in_flight)

    @property
    def size_bytes(self) -> int:
        """Return the size of all waiting and running requests."""
        return self._size_bytes

    @property
    def is_in_flight(self) -> bool:
        """Whether the worker has requests without a response."""
        return bool(self._in_flight)

    def ask(self, request: Request, on_early: OnEarly | None = None) -> asyncio.Future[Response]:
        """Add a request, and return a future of its response.

        Args:
            on_early: see `DocumentWorker.ask`.

        Raises:
            Overloaded: too many requests are waiting.
        """
        size_bytes = request.ByteSize()
        if self.requests >= WORKER_REQUESTS or (
            self._size_bytes + size_bytes > WORKER_BYTES and self._size_bytes  # an empty queue accepts any size
        ):
            raise Overloaded("too many requests are waiting for the document worker; retry")
        answer: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        self._waiting.append(_Job(request, size_bytes, answer, on_early))
        self._size_bytes += size_bytes
        self._send_next()
        return answer

    def send_early(self, response: Response) -> None:
        """Pass on a response that is not on disk yet, in the order in which final responses arrive.

        Raises:
            NotAsked: the request is not running.
        """
        job = self._in_flight.get(response.id)
        if job is None:
            raise UnexpectedResponseError(f"an early answer to {response.id}")
        if job.on_early is not None:
            asyncio.get_running_loop().call_soon(job.on_early, response)

    def answer(self, response: Response) -> None:
        """Complete a request with its response.

        Raises:
            NotAsked: the request is not running.
        """
        job = self._in_flight.pop(response.id, None)
        if job is None:
            raise UnexpectedResponseError(f"an answer to {response.id}")
        self.answered += 1
        self._size_bytes -= job.size_bytes
        is_probe = job.answer is None
        self._suspects.on_success(job.request, is_probe=is_probe)
        if self._alone == response.id:
            self._alone = None
        if job.answer is not None:
            if not job.answer.done():
                job.answer.set_result(response)
        elif response.data.handle:
            self._drop_part(response.data.handle)
        self._send_next()

    def on_worker_exit(self, error: TallystickError, *, is_own_doing: bool) -> CrashCause | None:
        """Fail all requests after a crash of the worker; return its cause if it was identified."""
        first = list(self._in_flight.values())[:BATCH_REQUESTS]
        cause = None
        if first:
            cause = self._suspects.on_crash(
                [job.request for job in first],
                was_alone=self._alone is not None,
                is_probe=first[0].answer is None,
                is_own_doing=is_own_doing,
            )
        else:
            self._suspects.staged.clear()
        if cause is not None and cause.kind is not Kind.DOCUMENT:
            first[0].fail(self._suspects.refusal(first[0].request) or error)
        self.fail(error)
        return cause

    def fail(self, error: TallystickError) -> None:
        """Fail all requests with an error."""
        jobs = [*self._in_flight.values(), *self._waiting]
        self._in_flight.clear()
        self._waiting.clear()
        self._alone = None
        self._size_bytes = 0
        for job in jobs:
            job.fail(error)

    def _send_next(self) -> None:
        """Send the requests that can be sent now."""
        while self._waiting and self._alone is None:
            job = self._waiting[0]
            refusal = self._suspects.refusal(job.request)
            if refusal is not None:
                self._waiting.popleft()
                self._size_bytes -= job.size_bytes
                job.fail(refusal)
                continue
            send_mode = self._suspects.send_mode(job.request)
            if send_mode is not SendMode.NONE and self._in_flight:
                return
            if send_mode is SendMode.PROBE_FIRST:
                self._alone = self._start(_Job(self._suspects.probe_of(job.request), 0, None))
                return
            self._waiting.popleft()
            number = self._start(job)
            if send_mode is SendMode.ALONE:
                self._alone = number

    def _start(self, job: _Job) -> int:
        number = self._next_id
        self._next_id += 1
        job.request.id = number
        self._in_flight[number] = job
        self._suspects.on_sent(job.request)
        self._send(job.request)
        return number

    def _drop_part(self, handle: int) -> None:
        request = Request()
        request.part.handle = handle
        request.part.drop = True
        self._waiting.appendleft(_Job(request, 0, None))
