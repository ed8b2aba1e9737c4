"""The endpoint of a store in a folder: it starts the node when none runs."""

from __future__ import annotations

import asyncio
import fcntl
import math
from contextlib import suppress
from pathlib import Path
from typing import Final

from tallystick._common.encryption.store_keys import NO_KEYS, StoreKeys, wrong_key
from tallystick._connection.call_stream import FrameOptions
from tallystick._connection.calls import AttemptError
from tallystick._connection.endpoint import Endpoint
from tallystick._connection.environment import Environment, Transport
from tallystick._connection.folder.early_start import EarlyStart
from tallystick._connection.folder.files import (
    CLIENTS_NAME,
    FRAMES_NAME,
    NODE_NAME,
    SOCKET_NAME,
    START_NAME,
    answers,
    grpc_address,
    prepare_folder,
    refused,
    serving_socket,
    socket_name,
    socket_path,
    unusable,
)
from tallystick._connection.folder.limits import END_S, START_S
from tallystick._connection.folder.lock_file import LockFile, has_clients
from tallystick._connection.folder.node_process import NodeStart
from tallystick._connection.retry import SILENT_FOLDER, Failure
from tallystick.errors import Denied, Reason, TallystickError, Unavailable

_POLL_S: Final = 0.005


class FolderEndpoint(Endpoint):
    """The node of a folder. While it is open, it holds the lock that keeps the node running."""

    def __init__(
        self, folder: Path, runtime: Environment, keys: StoreKeys = NO_KEYS, early: EarlyStart | None = None
    ) -> None:
        super().__init__(str(folder), None, runtime)
        self._folder = folder
        self._keys = keys
        self._socket = socket_name(keys.key)
        self._lock: LockFile | None = None
        self._starting: asyncio.Task[None] | None = None
        self._first_start_ends_s = math.inf
        """Until then, waiting for the node does not use up the time limits of calls."""
        self._early = early
        if early is not None:
            early.node.detach()

    @property
    def target(self) -> str:
        """The address of the socket for gRPC."""
        return grpc_address(socket_path(self._folder, self._socket))

    async def connect(self, timeout_s: float) -> bool:
        """Start the node if none runs, and wait until a call can be sent.

        Raises:
            AttemptError: the node is still starting, or cannot start.
        """
        deadline_s = self._runtime.clock() + timeout_s
        await self.start(timeout_s)
        return await super().connect(max(0.0, deadline_s - self._runtime.clock()))

    async def start(self, timeout_s: float | None = None) -> None:
        """Start the node if none runs. If it takes longer, later calls wait for the same start. Raises as `connect`."""
        begun_s = self._runtime.clock()
        self._first_start_ends_s = min(self._first_start_ends_s, begun_s + START_S)
        if self._starting is None:
            self._starting = asyncio.create_task(self._start())
            self._starting.add_done_callback(_mark_retrieved)
        starting = self._starting
        await asyncio.wait((starting,), timeout=timeout_s)
        if not starting.done():
            starts = Unavailable(f"the node of {self._folder} is still starting", advice=SILENT_FOLDER)
            waited_s = self._runtime.clock() - begun_s if begun_s < self._first_start_ends_s else 0.0
            raise AttemptError(Failure(starts, start_wait_s=waited_s))
        if self._starting is starting:  # another call may have begun the next start
            self._starting = None
        try:
            starting.result()
        except TallystickError as error:
            raise AttemptError(Failure(error, stops=error.reason is not Reason.UNREACHABLE)) from error

    async def wait_first_start(self) -> None:
        """Wait until the node answers for the first time, cannot start, or has used up `START_S`."""
        if (left_s := min(START_S, self._first_start_ends_s - self._runtime.clock())) > 0:
            with suppress(AttemptError):
                await self.start(left_s)

    def unreachable(self) -> Unavailable:
        """Return the error for a failed `connect`."""
        message = f"cannot connect to the node of {self._folder}"
        return Unavailable(message, metadata={"endpoint": self.address}, advice=SILENT_FOLDER)

    def drop(self) -> None:
        """Forget a channel whose event loop has ended. The lock stays."""
        super().drop()
        self._starting = None

    async def close(self) -> None:
        """Close the channel, then release the lock. The last client waits for the node to end.

        So programs can move, copy or delete the folder afterwards.
        """
        if self._starting is not None:
            self._starting.cancel()
            await asyncio.wait((self._starting,))
        await super().close()
        early, self._early = self._early, None
        locks = [lock for lock in (self._lock, None if early is None else early.lock) if lock is not None]
        for lock in locks:
            lock.close()
        if locks:
            with suppress(OSError):  # the folder is gone
                await self._wait_ended(early)

    def _frame_options(self) -> FrameOptions | None:
        if self._runtime.transport is not Transport.TCP:
            return None
        return FrameOptions(self.address, socket=socket_path(self._folder, FRAMES_NAME))

    async def _wait_ended(self, early: EarlyStart | None = None) -> None:
        """Wait until the node has ended, unless other clients use it. One that was just started has no lock yet."""
        node, end_s = LockFile(self._folder / NODE_NAME), self._runtime.clock() + END_S
        try:
            while (early is not None and early.is_running) or not node.try_lock(fcntl.LOCK_EX):
                if self._runtime.clock() > end_s or has_clients(self._folder):
                    return
                await asyncio.sleep(_POLL_S)
        finally:
            node.close()

    async def _start(self) -> None:
        """Return once a node answers."""
        try:
            while not await self._try_start():  # noqa: ASYNC110 - it waits for other processes
                await asyncio.sleep(_POLL_S)
            self._first_start_ends_s = -math.inf
            self._drop_early()
        except OSError as error:
            raise unusable(self._folder, error) from error
        except Denied:
            self._release_lock()
            raise

    async def _try_start(self) -> bool:
        """Start the node unless another program does, and return whether it answers."""
        if self._lock is None:
            prepare_folder(self._folder)
        await self._check_key()
        await self._hold_lock()
        path = socket_path(self._folder, self._socket)
        if answers(path):
            return True
        starter = LockFile(self._folder / START_NAME)
        try:
            if starter.try_lock(fcntl.LOCK_EX) and serving_socket(self._folder) is None:
                await self._start_node(path)
        finally:
            starter.close()
        return answers(path)

    async def _check_key(self) -> None:
        """Raise `Denied` if programs use a node with another key, or none. One without programs is about to end."""
        if serving_socket(self._folder) in (None, self._socket):
            return
        self._release_lock()
        await self._wait_ended()
        serving = serving_socket(self._folder)
        if serving in (None, self._socket):
            return
        if serving == SOCKET_NAME:
            raise wrong_key(
                self._folder, "is plain, and programs use it without a key: end them to encrypt it", advice=""
            )
        if self._keys.old is not None and serving == socket_name(self._keys.old):
            raise wrong_key(self._folder, "is in use with the old key: end those programs to change it", advice="")
        raise self._keys.refusal(self._folder)

    def _release_lock(self) -> None:
        """Let a node end that this client cannot use."""
        self._drop_early()
        if self._lock is not None:
            self._lock.close()
            self._lock = None

    def _drop_early(self) -> None:
        if self._early is not None:
            self._early.lock.close()
            self._early.node.close()
            self._early = None

    async def _hold_lock(self) -> None:
        """Take the shared lock of clients. A node that is ending has the exclusive one until its process is gone."""
        if self._lock is not None:
            if not self._lock.is_at_its_path:
                raise refused(self._folder, f"{self._folder} was moved or deleted while this program used it")
            return
        deadline_s = self._runtime.clock() + START_S
        lock = LockFile(self._folder / CLIENTS_NAME)
        while not lock.try_lock(fcntl.LOCK_SH):
            if self._runtime.clock() > deadline_s:
                raise _not_started(self._folder, f"the former node of {self._folder} has not ended in {START_S:.0f} s")
            await asyncio.sleep(_POLL_S)
        self._lock = lock

    async def _start_node(self, path: str) -> None:
        deadline_s = self._runtime.clock() + START_S
        early = self._early
        node = early.node if early is not None and early.is_running else NodeStart(self._folder, self._keys)
        try:
            while not answers(path):
                failure = node.failure()
                if failure is not None:
                    raise failure
                if self._runtime.clock() > deadline_s:
                    raise _not_started(self._folder, f"the node of {self._folder} has not started in {START_S:.0f} s")
                await asyncio.sleep(_POLL_S)
        except TallystickError:
            self._drop_early()
            raise
        finally:
            if early is None or node is not early.node:  # `close` waits for that one if this start is cancelled
                node.close()


def _mark_retrieved(starting: asyncio.Task[None]) -> None:
    """Keep asyncio from logging the error of a start that no call waits for any more. The next call starts again."""
    if not starting.cancelled():
        starting.exception()


def _not_started(folder: Path, problem: str) -> Unavailable:
    return Unavailable(problem, reason=Reason.NODE_NOT_STARTED, metadata={"folder": str(folder)})
