"""Starts the worker process, monitors it, and restarts it after a crash.

    documents = Supervisor(folder, has_peers=True, clock=..., unix_ms=...)
    tasks.create_task(documents.run())
    response = await documents.ask(request)

- When the worker crashes, running requests fail with WORKER_DOWN.
- `run` raises only errors with which the node must stop: a newer version wrote the documents, or they are damaged and
  no other node has them.
- Payloads are never logged.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from tallystick._generated.worker_pb2 import Request, Response
from tallystick.errors import Reason, Unavailable, error_for
from tallystick_node.contexts.interfaces import OnEarly, WorkerStatus
from tallystick_node.contexts.worker.crash_tracker import CrashCause, CrashTracker, Kind
from tallystick_node.contexts.worker.frames import DISK_FAILED, READY_ID, keys_message
from tallystick_node.contexts.worker.limits import BACKOFF_S, SILENT_S, STABLE_S, START_S, STOP_S
from tallystick_node.contexts.worker.request_queue import RequestQueue
from tallystick_node.contexts.worker.update_quarantine import UpdateQuarantine
from tallystick_node.contexts.worker.worker_process import MakeRunning, WorkerProcess, WorkerSubprocess
from tallystick_node.host import periodic
from tallystick_node.host.system import is_hardened
from tallystick_node.storage.encryption.data_keys import DataKeys
from tallystick_node.storage.encryption.errors import KeyringMissingError
from tallystick_node.storage.errors import DatabaseDamagedError, UnknownFormatError

log = logging.getLogger(__name__)

COMMAND: Final = (sys.executable, "-P", "-m", "tallystick_node.contexts.worker")
"""Command of a worker. -P: never import modules from the current folder."""

_LOOKS: Final = 30
"""Checks of a silent worker before it is killed."""
_BUSY_SHARE: Final = 0.5
"""Share of CPU time during its silence above which a worker is itself the cause; otherwise the disk may be."""


class Supervisor:
    """`Documents` in a worker process.

    Args:
        folder: of the documents and quarantined updates.
        has_peers: other nodes have the documents, so a damaged database is replaced by an empty one.
        clock: monotonic time in seconds.
        unix_ms: wall clock.
        command: command to run, without its options.
        silent_s: time without a response while requests wait, after which the worker is killed.
        make_child: creates the process object for each start.
        data_keys: with which the files are encrypted; None if they are plain.
    """

    def __init__(
        self,
        folder: Path,
        *,
        has_peers: bool,
        clock: Callable[[], float],
        unix_ms: Callable[[], int],
        command: Sequence[str] = COMMAND,
        silent_s: float = SILENT_S,
        make_child: MakeRunning = WorkerSubprocess,
        data_keys: DataKeys | None = None,
    ) -> None:
        peers = ("--has-peers",) if has_peers else ()
        harden = ("--harden",) if is_hardened() else ()
        encrypted = ("--encrypted",) if data_keys is not None else ()
        self._data_keys = data_keys
        self._folder = folder
        self._command = (*command, f"--folder={folder}", f"--parent={os.getpid()}", *peers, *harden, *encrypted)
        self._clock = clock
        self._unix_ms = unix_ms
        self._silent_s = silent_s
        self._quarantine_files = UpdateQuarantine(folder, data_keys)
        self._suspects = CrashTracker(clock, self._quarantine_files.sums())
        self._line = RequestQueue(self._suspects, self._send)
        self._make_child = make_child
        self._child: WorkerProcess | None = None
        self._ready: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        self._is_up = False
        self._is_stopping = False
        self._starts = 0
        self._quarantined = 0

    @property
    def is_up(self) -> bool:
        """Whether requests are accepted at the moment."""
        return self._is_up

    @property
    def status(self) -> WorkerStatus:
        """Return the state of the worker."""
        return WorkerStatus(
            pid=self._child.pid if self._child is not None and self._is_up else 0,
            restarts=max(0, self._starts - 1),
            set_aside=self._quarantined,
            requests=self._line.requests,
            request_bytes=self._line.size_bytes,
        )

    async def ask(self, request: Request, on_early: OnEarly | None = None) -> Response:
        """Send a request and return its response. See `DocumentWorker.ask`."""
        if self._is_stopping:
            raise _stopping()
        if not self._is_up:
            raise _down()
        response = await self._line.ask(request, on_early)
        if response.HasField("error"):
            error = response.error
            raise error_for(error.reason, error.message, error.metadata)
        return response

    async def run(self) -> None:
        """Keep a worker running until cancelled.

        Raises:
            DatabaseDamagedError: the database is damaged, and no other node has the documents.
            UnknownFormatError: a newer version wrote the database.
            KeyringMissingError: the database is encrypted with none of the data keys.
        """
        self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)  # a worker that starts late must not create it
        pause_s, longest_s = BACKOFF_S
        while True:
            begun_s = self._clock()
            await self._run_once()
            if self._clock() - begun_s >= STABLE_S:
                pause_s = BACKOFF_S[0]
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, longest_s)

    def _send(self, request: Request) -> None:
        if self._child is not None:
            self._child.send(request)

    async def _run_once(self) -> None:
        """Run one worker process from start to end."""
        child = self._child = self._make_child(self._on_response)
        self._ready = asyncio.get_running_loop().create_future()
        self._starts += 1
        was_busy = False
        try:
            await child.start(self._command)
            if self._data_keys is not None:
                child.send(keys_message(self._data_keys))
            if await self._until_ready(child):
                was_busy = await self._until_end(child)
        except OSError as error:
            log.error("could not start the document worker", extra={"event": "worker_not_started", "why": str(error)})
        except asyncio.CancelledError:
            await self._ask_to_stop(child)
            raise
        finally:
            self._is_up = False
            code = await child.end()
            if self._is_stopping:
                self._line.fail(_stopping())
        await self._handle_exit(child, code, was_busy=was_busy)

    async def _ask_to_stop(self, child: WorkerProcess) -> None:
        """Ask the worker to answer the running requests and stop."""
        self._is_stopping = True
        request = Request()
        request.stop.SetInParent()
        child.send(request)
        await asyncio.wait((child.ended,), timeout=STOP_S)

    def _on_response(self, response: Response) -> None:
        if response.is_early:
            self._line.send_early(response)
        elif response.id != READY_ID:
            self._line.answer(response)
        elif not self._ready.done():
            self._ready.set_result(response)

    async def _until_ready(self, child: WorkerProcess) -> bool:
        """Wait until the worker is ready; return False if it ended or took too long."""
        await asyncio.wait((self._ready, child.ended), timeout=START_S, return_when=asyncio.FIRST_COMPLETED)
        if not self._ready.done():
            return False
        response = self._ready.result()
        if not response.HasField("done"):
            if response.error.reason == Reason.CORRUPT:
                raise DatabaseDamagedError(self._folder, response.error.message)
            if response.error.reason == Reason.UNAUTHENTICATED:
                raise KeyringMissingError(response.error.message)
            raise UnknownFormatError(response.error.message)
        if response.HasField("error"):
            log.error(
                "renamed the damaged database of documents; a new one is filled from other nodes",
                extra={"event": "contexts_put_aside", "why": response.error.message},
            )
        self._is_up = True
        log.info(
            "started the document worker", extra={"event": "worker_started", "pid": child.pid, "starts": self._starts}
        )
        return True

    async def _until_end(self, child: WorkerProcess) -> bool:
        """Watch the worker until it ends. Return whether it was killed because it used CPU time without responding."""
        answered, silent_looks, cpu_s = self._line.answered, 0, child.cpu_s()
        while not child.ended.done():
            with contextlib.suppress(TimeoutError):
                async with periodic.timeout(self._silent_s / _LOOKS):
                    await asyncio.wait((child.ended,))
            # Count checks, not seconds: if the node itself was paused, the worker must not appear silent.
            if answered != self._line.answered or not self._line.is_in_flight:
                answered, silent_looks, cpu_s = self._line.answered, 0, child.cpu_s()
                continue
            silent_looks += 1
            if silent_looks >= _LOOKS:
                was_busy = child.cpu_s() - cpu_s >= _BUSY_SHARE * self._silent_s
                log.error(
                    "document worker does not answer",
                    extra={"event": "worker_silent", "pid": child.pid, "was_busy": was_busy},
                )
                child.kill()
                await asyncio.wait((child.ended,))
                return was_busy
        return False

    async def _handle_exit(self, child: WorkerProcess, code: int, *, was_busy: bool) -> None:
        how = "silent" if was_busy else _how(code)
        log.error(
            "document worker exited",
            extra={
                "event": "worker_died",
                "pid": child.pid,
                "how": how,
                "requests": self._line.requests,
                "complaint": child.protocol_error,
                "last_words": child.stderr_tail,
            },
        )
        is_own_doing = was_busy or code not in (-signal.SIGKILL, DISK_FAILED)
        cause = self._line.on_worker_exit(_down(), is_own_doing=is_own_doing)
        if cause is not None:
            await self._quarantine(cause, how)

    async def _quarantine(self, cause: CrashCause, how: str) -> None:
        self._quarantined += 1
        extra = {
            "event": f"{cause.kind.value}_set_aside",
            "guid": cause.document.guid.hex(),
            "sha256": cause.sum.hex(),
            "request": cause.request.WhichOneof("body"),
            "actor": cause.request.merge.edit.actor,
            "how": how,
        }
        if cause.kind is Kind.UPDATE:
            try:
                extra["path"] = str(await asyncio.to_thread(self._quarantine_files.put, cause, how, self._unix_ms()))
            except OSError as error:
                extra["not_kept"] = str(error)
        log.error("quarantined the update or request that crashed the document worker", extra=extra)


def _down() -> Unavailable:
    return Unavailable("the document worker of this node is starting; retry", reason=Reason.WORKER_DOWN)


def _stopping() -> Unavailable:
    return Unavailable("the node is stopping", reason=Reason.STOPPING)


def _how(code: int) -> str:
    if code >= 0:
        return f"exit code {code}"
    try:
        return signal.Signals(-code).name
    except ValueError:
        return f"signal {-code}"
