"""Runs the real document store of a simulated node in virtual time, controlled by the real supervisor.

- Requests are handled as in the worker process: in batches, answered after a sync, and interrupted at any point
  between.
- The store syncs each commit and is never interrupted within one, so a power cut has the same effect as a kill.
- Disk errors and damage end the worker, as they end the process; any other exception fails the simulation.
"""

from __future__ import annotations

import asyncio
import signal
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, cast

from google.protobuf.message import Message

from tallystick._generated.worker_pb2 import Done, ListDocuments, Request, Response
from tallystick_node.contexts.worker.limits import BATCH_REQUESTS
from tallystick_node.contexts.worker.main import Handler, OpenHandler, open_up
from tallystick_node.contexts.worker.open_documents import rename_damaged
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFailedError, DiskFullError

SILENT_S: Final = 6.0
"""Maximum time without an answer; shorter than the real limit, which exceeds the time of a simulation."""
_LOOK_S: Final = 0.05
_PID: Final = 1
_IDLE_REQUESTS: Final = ("list_documents", "ranges")


class SimWorker:
    """Implements `WorkerProcess` within the process of the node.

    Args:
        folder: folder of the documents.
        open_handler: opens the document store.
        sync_s: called for each sync; returns its duration.
        is_stuck: returns whether syncs are blocked.
        on_answer: receives the responses.
    """

    def __init__(
        self,
        folder: Path,
        open_handler: OpenHandler,
        *,
        sync_s: Callable[[], float],
        is_stuck: Callable[[], bool],
        on_answer: Callable[[Response], None],
    ) -> None:
        self._folder = folder
        self._open_handler = open_handler
        self._sync_s = sync_s
        self._is_stuck = is_stuck
        self._on_answer = on_answer
        self._sent: deque[Request] = deque()
        self._has_come = asyncio.Event()
        self._handler: Handler | None = None
        self._serving: asyncio.Task[None] | None = None
        self._code: int | None = None
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.protocol_error = ""
        self.stands = False
        """Whether it is blocked, as by a signal."""
        self.work_count = 0
        """Number of requests so far, without those that an idle node repeats."""

    @property
    def pid(self) -> int:
        return _PID

    @property
    def is_open(self) -> bool:
        """Whether the documents are open."""
        return self._handler is not None

    def look(self, question: Request) -> Response:
        """Return the answer of the open document store at once, without virtual time."""
        assert self._handler is not None  # noqa: S101 - who asks knows
        (answer,) = self._handler.handle([question])
        return answer

    def held(self) -> frozenset[bytes]:
        """Return the guids of the stored documents."""
        if self._handler is None:
            return frozenset()
        answer = self.look(Request(list_documents=ListDocuments()))
        return frozenset(document.guid for document in answer.documents.ids)

    @property
    def stderr_tail(self) -> str:
        return ""

    async def start(self, command: Sequence[str]) -> None:
        del command
        self._serving = asyncio.create_task(self._serve(), name="worker")

    def send(self, message: Message) -> None:
        if self._code is None:
            request = Request()
            request.CopyFrom(cast("Request", message))  # as over a pipe: the sender may change its message later
            self._sent.append(request)
            self.work_count += request.WhichOneof("body") not in _IDLE_REQUESTS
            self._has_come.set()

    async def end(self) -> int:
        self.kill()
        return self._code or 0

    def kill(self) -> None:
        self._end(-signal.SIGKILL)

    def cpu_s(self) -> float:
        """Return 0: it is never busy."""
        return 0.0

    # Simulated process.

    async def _serve(self) -> None:
        await self._sync()
        try:
            self._handler, ready = open_up(self._folder, self._open_handler, rename_damaged)
            self._on_answer(ready)
            if self._handler is not None:
                await self._answer_all()
        except DatabaseDamagedError, DiskFailedError, DiskFullError:
            self._end(1)
        else:
            self._end(0)

    async def _answer_all(self) -> None:
        while True:
            await self._has_come.wait()
            await self._sync()
            batch = [self._sent.popleft() for _ in range(min(BATCH_REQUESTS, len(self._sent)))]
            if not self._sent:
                self._has_come.clear()
            stops = [place for place, request in enumerate(batch) if request.HasField("stop")]
            await self._answer_some(batch[: stops[0]] if stops else batch)
            if stops:
                self._on_answer(Response(id=batch[stops[0]].id, done=Done()))
                return

    async def _answer_some(self, requests: Sequence[Request]) -> None:
        assert self._handler is not None  # noqa: S101 - for the type
        answers = self._handler.handle(requests, self._send_early) if requests else []
        await self._sync()  # on disk, but the node does not know that yet
        self._send_early(answers)

    def _send_early(self, answers: Sequence[Response]) -> None:
        for answer in answers:
            self._on_answer(answer)

    async def _sync(self) -> None:
        await asyncio.sleep(self._sync_s())
        while self._is_stuck() or self.stands:  # noqa: ASYNC110 - a disk has no event
            await asyncio.sleep(_LOOK_S)

    def _end(self, code: int) -> None:
        if self._code is not None:
            return
        self._code = code
        handler, self._handler = self._handler, None
        if handler is not None:
            handler.close()
        if self._serving is not None and self._serving is not _current_task():
            self._serving.cancel()
        self.ended.set_result(None)


def _current_task() -> asyncio.Task[object] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # the simulation has ended
        return None
