"""Keep the agents of an integration from being deleted as idle, with a mark on their prefix.

The mark is an ended lease, because that needs only the rights for the prefix, and appears in no listing of agents.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

from tallystick._client import Client
from tallystick._client_state.calls import calls_of
from tallystick._model.log import Consistency
from tallystick._model.names import NAME_CHARS, STORE_MARK
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Conflict, Denied, StaleOwner, TallystickError
from tallystick.v1 import common_pb2, lease_pb2

_logger: Final = logging.getLogger("tallystick")


async def mark_prefix(client: Client, prefix: str) -> bool:
    """Store the mark unless it exists. Return False if that should be tried again."""
    calls, name = calls_of(client), prefix[: NAME_CHARS - len(STORE_MARK)] + STORE_MARK
    ref = common_pb2.AgentRef(namespace=client.namespace, agent=name)
    read = lease_pb2.DescribeLeaseRequest(agent=ref)
    take = lease_pb2.AcquireLeaseRequest(agent=ref, holder=STORE_MARK, ttl_ms=1000, actor=calls.actor)
    try:
        found = await calls.read(
            lambda node: node.leases.DescribeLease, read, consistency=Consistency.SESSION, timeout_s=None
        )
        if not found.lease.epoch:
            with suppress(Conflict, StaleOwner):  # Another program is storing the same mark.
                taken = await calls.write(lambda node: node.leases.AcquireLease, take, key=STORE_MARK, timeout_s=None)
                end = lease_pb2.ReleaseLeaseRequest(agent=ref, epoch=taken.lease.epoch, actor=calls.actor)
                await calls.write(lambda node: node.leases.ReleaseLease, end, key="", timeout_s=None)
    except TallystickError as error:
        message = "the prefix %r could not be marked (%s), so pass it as --skip if you delete idle agents"
        warn(_logger, message, prefix, error.reason, code=WarningCode.MAINTENANCE_FAILED)
        return isinstance(error, Denied)
    return True
