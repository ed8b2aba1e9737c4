"""Main loop of the worker process: reads requests of the node, passes them to the document store, and sends responses.

- A batch contains the requests that have arrived, and never waits for more. It is limited by `BATCH_REQUESTS` and
  `BATCH_BYTES`.
- The worker ends with its node: the kernel kills it, and it stops when the connection closes. It ignores SIGINT and
  SIGTERM, since the node stops it.
- Exceptions of the document store end the process. The node then starts another worker and finds out which request
  caused the crash. Disk errors, which no request causes, have the exit code `DISK_FAILED`.
"""

from __future__ import annotations

import argparse
import contextlib
import faulthandler
import fcntl
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, Protocol

from tallystick._generated.worker_pb2 import Done, Request, Response
from tallystick.errors import Reason
from tallystick.v1.state_pb2 import Error
from tallystick_node.contexts.worker.frames import DISK_FAILED, READY_ID, Frames, FrameTooLargeError, encode, read_keys
from tallystick_node.contexts.worker.limits import BATCH_BYTES, BATCH_REQUESTS, STACK_BYTES
from tallystick_node.host.system import ParentExitedError, exit_with_parent, harden_process, raise_oom_score
from tallystick_node.storage.encryption.data_keys import DataKeys
from tallystick_node.storage.encryption.database_keys import encrypted_databases
from tallystick_node.storage.encryption.errors import KeysError
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFailedError, UnknownFormatError

_READ_BYTES: Final = 256 * 1024
_WRITE_BYTES: Final = 256 * 1024


class NodeConnection:
    """The worker's side of the socket to its node. All methods block."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._connection.settimeout(None)
        self._frames = Frames()

    def read(self) -> list[Request]:
        """Return the next batch, in order; empty if the node has closed the connection.

        Raises:
            FrameTooLarge: the other process does not follow the protocol.
        """
        if not self._wait_for_frame():
            return []
        while self._frames.buffered_bytes < BATCH_BYTES and (data := self._receive(wait=False)):
            self._frames.feed(data)
        return self._take()

    def read_keys(self) -> DataKeys | None:
        """Return the keys in the next frame, or None if the node has closed the connection."""
        frame = self._frames.take() if self._wait_for_frame() else None
        return None if frame is None else read_keys(frame)

    def write(self, responses: Iterable[Response]) -> None:
        """Send responses, in order.

        Raises:
            OSError: the node has closed the connection.
        """
        waiting = bytearray()
        for response in responses:
            waiting += _encode(response)
            if len(waiting) >= _WRITE_BYTES:
                self._connection.sendall(waiting)
                waiting.clear()
        if waiting:
            self._connection.sendall(waiting)

    def _wait_for_frame(self) -> bool:
        while not self._frames.has_next:
            data = self._receive(wait=True)
            if not data:
                return False
            self._frames.feed(data)
        return True

    def _receive(self, *, wait: bool) -> bytes:
        """Return received bytes; empty if there are none, or if the connection is closed."""
        try:
            return self._connection.recv(_READ_BYTES, 0 if wait else socket.MSG_DONTWAIT)
        except BlockingIOError:
            return b""
        except ConnectionResetError:
            return b""

    def _take(self) -> list[Request]:
        batch: list[Request] = []
        size_bytes = 0
        while len(batch) < BATCH_REQUESTS and size_bytes < BATCH_BYTES and (data := self._frames.take()) is not None:
            batch.append(Request.FromString(data))
            size_bytes += len(data)
        return batch


def _encode(response: Response) -> bytes:
    try:
        return encode(response)
    except FrameTooLargeError as error:
        sorry = Error(reason=Reason.TOO_LARGE, message=f"the answer is {error}: request less")
        return encode(Response(id=response.id, error=sorry))


LOCK_NAME: Final = "LOCK"

_NICENESS: Final = 5


class Handler(Protocol):
    """Handles the requests of a worker: the document store, or a substitute in tests."""

    def handle(
        self, requests: Sequence[Request], send_early: Callable[[Sequence[Response]], None] | None = None
    ) -> list[Response]:
        """Return the responses, in the order of the requests, once all changes are on disk. `send_early` is called
        before that with responses that need not wait."""
        ...

    def close(self) -> None:
        """Close the database."""
        ...


OpenHandler = Callable[[Path], Handler]
"""Opens the documents in a folder; may raise `DatabaseDamagedError` and `UnknownFormatError`."""

RenameDamaged = Callable[[Path], Path]
"""Renames a damaged database in a folder; returns its new path."""


def main(open_handler: OpenHandler, rename_damaged: RenameDamaged) -> int:
    """Run a worker on the socket that is its standard input; return the exit code."""
    options = _options()
    try:
        exit_with_parent(options.parent)
    except ParentExitedError:
        return 0
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    faulthandler.enable()
    _lower_priority()
    if options.harden:  # last, since it closes the files in /proc
        harden_process()
    with socket.socket(fileno=os.dup(0)) as connection:
        pipe = NodeConnection(connection)
        data_keys = pipe.read_keys() if options.encrypted else None
        if options.encrypted and data_keys is None:
            return 0
        rename = rename_damaged if options.has_peers else None
        try:
            with encrypted_databases(options.folder, data_keys):
                _on_deep_stack(lambda: _serve(options.folder, pipe, open_handler, rename))
        except (DiskFailedError, OSError) as error:
            sys.stderr.write(f"{error}\n")
            return DISK_FAILED
    return 0


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="tallystick worker", description="Document worker of a node; started by the node."
    )
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--parent", type=int, required=True, help="the node's process id")
    parser.add_argument(
        "--has-peers", action="store_true", help="replace damaged data with an empty database: other nodes have it"
    )
    parser.add_argument("--harden", action="store_true", help="as the setting harden_process")
    parser.add_argument("--encrypted", action="store_true", help="the first frame has the data keys")
    return parser.parse_args()


def _lower_priority() -> None:
    """Give the node priority, and let the kernel kill the worker first if memory runs out."""
    os.nice(_NICENESS)
    raise_oom_score()


def _on_deep_stack(job: Callable[[], None]) -> None:
    """Run a job on a thread with a stack of `STACK_BYTES`, and raise its exception."""
    raised: list[BaseException] = []

    def run() -> None:
        try:
            job()
        except BaseException as error:  # noqa: BLE001 - of whatever kind, it ends the process, on the main thread
            raised.append(error)

    threading.stack_size(STACK_BYTES)
    thread = threading.Thread(target=run, name="desk")
    thread.start()
    thread.join()
    if raised:
        raise raised[0]


def _serve(folder: Path, pipe: NodeConnection, open_handler: OpenHandler, rename_damaged: RenameDamaged | None) -> None:
    with contextlib.suppress(BrokenPipeError, ConnectionResetError), _lock_folder(folder):  # the node has ended
        handler, ready = open_up(folder, open_handler, rename_damaged)
        if handler is None:
            pipe.write([ready])
            return
        with contextlib.closing(handler):
            pipe.write([ready])
            stop_id = _answer(pipe, handler)
        if stop_id is not None:
            pipe.write([Response(id=stop_id, done=Done())])


def _answer(pipe: NodeConnection, handler: Handler) -> int | None:
    """Handle requests. Return the id of a request to stop, or None if the node has closed the connection."""
    while batch := pipe.read():
        stops = [place for place, request in enumerate(batch) if request.HasField("stop")]
        requests = batch[: stops[0]] if stops else batch
        if requests:
            pipe.write(handler.handle(requests, pipe.write))
        if stops:
            return batch[stops[0]].id
    return None


def open_up(
    folder: Path, open_handler: OpenHandler, rename_damaged: RenameDamaged | None
) -> tuple[Handler | None, Response]:
    """Open the documents; return them with the first response. If they cannot be opened, return None and the error.

    Args:
        put_aside: renames a damaged database; None: a damaged database is an error, since no other node has the
            documents.
    """
    ready = Response(id=READY_ID, done=Done())
    try:
        return _open(folder, ready, open_handler, rename_damaged), ready
    except (DatabaseDamagedError, UnknownFormatError) as error:
        reason = Reason.CORRUPT if isinstance(error, DatabaseDamagedError) else Reason.INVALID_REQUEST
        return None, Response(id=READY_ID, error=Error(reason=reason, message=str(error)))
    except KeysError as error:
        return None, Response(id=READY_ID, error=Error(reason=Reason.UNAUTHENTICATED, message=str(error)))


def _open(folder: Path, ready: Response, open_handler: OpenHandler, rename_damaged: RenameDamaged | None) -> Handler:
    try:
        return open_handler(folder)
    except DatabaseDamagedError as error:
        if rename_damaged is None:
            raise
        ready.error.CopyFrom(Error(reason=Reason.CORRUPT, message=f"{error}; renamed to {rename_damaged(folder)}"))
        return open_handler(folder)


@contextlib.contextmanager
def _lock_folder(folder: Path) -> Iterator[None]:
    """Lock the folder, waiting until an earlier worker has ended."""
    fd = os.open(folder / LOCK_NAME, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)
