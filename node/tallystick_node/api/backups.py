"""Implements `tallystick.v1.BackupService`, which sends a backup of this node.

A client that reads nothing for `stall_s` loses its backup, because the temporary copies take disk space.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, aclosing, contextmanager
from functools import cache
from typing import Protocol

import grpc

from tallystick.errors import Invalid, Overloaded, Reason, TallystickError, Unavailable
from tallystick.v1 import backup_pb2, backup_pb2_grpc
from tallystick_node.api import calls
from tallystick_node.api.calls import Context


class BackupSource(Protocol):
    """Creates backups."""

    @property
    def is_encrypted(self) -> bool:
        """Whether its backups are encrypted."""

    def open(
        self, timeout_s: float, /, *, with_documents: bool, check: bool
    ) -> AbstractAsyncContextManager[AsyncGenerator[bytes]]:
        """Open the parts of a backup file. Leaving the context removes the temporary copies."""


class BackupServicer(calls.Servicer, backup_pb2_grpc.BackupServiceServicer):
    """Implements `tallystick.v1.BackupService`.

    Args:
        source: called once, for the first backup.
        at_once: maximum number of backups at a time.
        stall_s: maximum time that a client may take to read a part.
    """

    add_to = backup_pb2_grpc.add_BackupServiceServicer_to_server

    def __init__(self, source: Callable[[], BackupSource], *, at_once: int, stall_s: float) -> None:
        self._source = cache(source)
        self._at_once = at_once
        self._stall_s = stall_s
        self._in_flight = 0

    async def Backup(  # type: ignore[override]
        self, request: backup_pb2.BackupRequest, context: Context
    ) -> None:
        """Send a backup."""
        try:
            self._check_format(request)
            with self._turn():
                await self._send(context, request)
        except TallystickError as error:
            await calls.abort(context, error)
        except Exception:  # noqa: BLE001 - nothing may pass the border as it is
            await calls.abort(context, calls.bug())

    def _check_format(self, request: backup_pb2.BackupRequest) -> None:
        if self._source().is_encrypted and not request.reads_encrypted:
            raise Invalid("this node makes encrypted backups, which the caller cannot read: upgrade `tallystick` there")
        if request.encrypted_only and not self._source().is_encrypted:
            raise Unavailable("this node is not encrypted, and its backup would be plain", reason=Reason.BEHIND)

    @contextmanager
    def _turn(self) -> Iterator[None]:
        if self._in_flight >= self._at_once:
            raise Overloaded("this node is already making a backup: retry later, or use another node")
        self._in_flight += 1
        try:
            yield
        finally:
            self._in_flight -= 1

    async def _send(self, context: Context, request: backup_pb2.BackupRequest) -> None:
        opened = self._source().open(
            calls.MAX_TIMEOUT_S, with_documents=not request.without_documents, check=not request.without_check
        )
        async with opened as backup, aclosing(backup) as parts:
            async for part in parts:
                try:
                    async with asyncio.timeout(self._stall_s):
                        await context.write(backup_pb2.BackupPart(data=part))
                except TimeoutError:
                    message = f"the client read no data of its backup for {self._stall_s:g} s"
                    raise Unavailable(message, reason=Reason.UNREACHABLE) from None
                except grpc.aio.InternalError:  # the client disconnected, but gRPC has not cancelled this call yet
                    return
