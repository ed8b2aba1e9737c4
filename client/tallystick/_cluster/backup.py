"""Stream a backup of the cluster from any node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Final

import grpc

from tallystick._common.cancellation import cancellations, raise_if_cancelled
from tallystick._connection.calls import AttemptError, Calls
from tallystick._connection.retry import failure_of
from tallystick.errors import Unavailable
from tallystick.v1 import backup_pb2

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamCall

    Call = UnaryStreamCall[backup_pb2.BackupRequest, backup_pb2.BackupPart]

STALL_S: Final = 60.0
"""A node that sends nothing for this long, after its first part, has failed."""


async def stream_backup(
    calls: Calls,
    *,
    with_documents: bool = True,
    encrypted_only: bool = False,
    check: bool = True,
    timeout_s: float | None = None,
) -> AsyncGenerator[bytes]:
    """Yield the bytes of a backup file in order. The backup is complete only if this ends without an error.

    Nodes are tried in turn until one sends data. A later failure is raised: start again.

    Args:
        with_documents: include the documents of contexts. A node without documents refuses, if the cluster has any.
        encrypted_only: skip nodes that are not encrypted.
        check: an encrypted node verifies every row before it sends them.
        timeout_s: how long to look for a node that can make a backup, without the time to make it.

    Raises:
        Refused: the node refused; another attempt would not help.
        Unavailable: no node can make a backup now, or the stream failed.
    """
    request = backup_pb2.BackupRequest(
        without_documents=not with_documents,
        reads_encrypted=True,
        encrypted_only=encrypted_only,
        without_check=not check,
    )
    retry = calls.retry(timeout_s)
    while True:
        calls.check_open()
        now_s = calls.runtime.clock()
        endpoint = calls.endpoints.for_any(now_s)
        has_begun = False
        try:
            await calls.ready(endpoint, retry.attempt_s(now_s))
            before = cancellations()
            call: Call = endpoint.backups.Backup(request)
            try:
                while True:
                    async with asyncio.timeout(STALL_S if has_begun else None):
                        part = await call.read()
                    if not isinstance(part, backup_pb2.BackupPart):
                        endpoint.succeeded()
                        return
                    has_begun = True
                    yield part.data
            except grpc.aio.AioRpcError as rpc:
                raise_if_cancelled(before)
                raise AttemptError(failure_of(rpc, writes=False, endpoint=endpoint.address)) from rpc
            except TimeoutError:
                raise Unavailable(f"{endpoint.address} sent nothing for {STALL_S:g} s") from None
            finally:
                call.cancel()
        except AttemptError as attempt:
            calls.failed(endpoint, attempt.failure)
            if has_begun:
                raise attempt.failure.error from attempt
            await asyncio.sleep(retry.after(attempt.failure, calls.runtime.clock()))
