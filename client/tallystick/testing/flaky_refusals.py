"""A second writer that makes the store refuse a request of a flaky client.

The refusal is the store's own, so its fields are true, and so is everything that the agent reads afterwards.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any, Final, TypeAlias

from tallystick._model import convert
from tallystick._model.log import Mutation
from tallystick._rpc.calls import Calls
from tallystick.errors import Conflict, Refused, StaleOwner, TallystickError, Unavailable, Undecided
from tallystick.v1 import common_pb2, lease_pb2, state_pb2, team_pb2

Cause: TypeAlias = Callable[[Calls], AbstractAsyncContextManager[bool]]
"""Returns a block in which the store refuses the request. Its value is False if the second writer was refused."""

WRITER: Final = "flaky"
"""The actor and lease holder of the second writer, and the kind of its events."""

_TTL_MS: Final = 10_000
_RESERVED: Final = "tallystick."
"""Prefix of the logs of questions and pauses, to which no other program writes."""


def agent_of(request: object) -> str:
    """Return the name of the first agent of a request, or ""."""
    return next((part.agent.agent for part in _parts(request)), "")


def causes_of_refusals(request: object) -> dict[type[TallystickError], Cause]:
    """Return the refusals that another writer can cause for a write."""
    causes: dict[type[TallystickError], Cause] = {}
    for part in _parts(request):
        ref = common_pb2.AgentRef()
        ref.CopyFrom(part.agent)
        ref.namespace = ref.namespace or getattr(getattr(request, "transaction", request), "namespace", "")
        if ref.agent.startswith(_RESERVED):
            continue
        if isinstance(part, lease_pb2.AcquireLeaseRequest):
            causes[Conflict] = partial(_holding_lease, ref=ref, seen_epoch=part.seen_epoch)
        elif getattr(part, "epoch", 0):
            causes.setdefault(StaleOwner, partial(_taking_over, ref=ref, epoch=part.epoch))
        elif hasattr(part, "expected_seq") and part.HasField("expected_seq"):
            causes.setdefault(Conflict, partial(_appending_first, ref=ref, seq=part.expected_seq))
    return causes


def _parts(request: object) -> list[Any]:
    """Return the messages of a request that name a log."""
    request = getattr(request, "transaction", request)
    if isinstance(request, team_pb2.TransactRequest):
        return list(request.parts)
    return [request] if isinstance(getattr(request, "agent", None), common_pb2.AgentRef) else []


@asynccontextmanager
async def _appending_first(calls: Calls, *, ref: common_pb2.AgentRef, seq: int) -> AsyncGenerator[bool]:
    """Append an event, which moves the end of the log and leaves the state as it is."""
    key = calls.key(None)
    request = state_pb2.AppendRequest(agent=ref, idempotency_key=key, expected_seq=seq, actor=WRITER)
    convert.add_mutations(request, (Mutation.event(WRITER, None),))
    yield await _write(calls, lambda node: node.state.Append, request) is not None


@asynccontextmanager
async def _taking_over(calls: Calls, *, ref: common_pb2.AgentRef, epoch: int) -> AsyncGenerator[bool]:
    """End the lease of this epoch, and hold the next one."""
    release = lease_pb2.ReleaseLeaseRequest(agent=ref, epoch=epoch, actor=WRITER)
    released = await _write(calls, lambda node: node.leases.ReleaseLease, release)
    if released is None or released.replayed:
        yield False
        return
    async with _holding_lease(calls, ref=ref, seen_epoch=0):
        yield True


@asynccontextmanager
async def _holding_lease(calls: Calls, *, ref: common_pb2.AgentRef, seen_epoch: int) -> AsyncGenerator[bool]:
    """Hold the lease during the block, if it is free."""
    if calls.holders is not None:  # else the client of a folder takes the holder for dead, and hides the conflict
        calls.holders.add(WRITER)
    request = lease_pb2.AcquireLeaseRequest(
        agent=ref, holder=WRITER, ttl_ms=_TTL_MS, actor=WRITER, seen_epoch=seen_epoch
    )
    acquired = await _write(calls, lambda node: node.leases.AcquireLease, request)
    try:
        yield acquired is not None
    finally:
        if acquired is not None:
            release = lease_pb2.ReleaseLeaseRequest(agent=ref, epoch=acquired.lease.epoch, actor=WRITER)
            with suppress(Unavailable):  # it expires by itself
                await _write(calls, lambda node: node.leases.ReleaseLease, release)


async def _write(calls: Calls, method: Callable[[Any], Any], request: object) -> Any:
    """Return the answer to a write of the second writer, or None if it was refused.

    Raises:
        Unavailable: the store really fails. Never `Undecided`, since the agent's own request was not sent.
    """
    try:
        return await calls.write(method, request, key="", timeout_s=None)
    except Refused:
        return None
    except Undecided as error:
        raise Unavailable(f"the store does not answer: {error.message}") from error
