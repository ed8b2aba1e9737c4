"""Leases: the right to write an agent's log, with an epoch as fencing token.

- A lease belongs to the name of a log. Its record remains after its end and after the agent is deleted, so an epoch is
  never used twice.
- No clock is compared here. The leader measures the time; `ExpireLease` names the renewal count (`mark`) from which it
  measured, so a renewal in between prevents the expiry.
- A retry is recognized by its content. Timestamps of a lease never decrease.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from tallystick.errors import Conflict, Invalid, QuotaExceeded, Reason, StaleOwner
from tallystick_node.core import checks, limits
from tallystick_node.core.hashing import hash_parts, pack_u32, pack_u64
from tallystick_node.core.types import Applied

if TYPE_CHECKING:
    from tallystick_node.core.branches import DeleteBranch
    from tallystick_node.core.logs import DeleteAgent
    from tallystick_node.core.state_machine import Tables
    from tallystick_node.core.types import Target


class AcquireLease(Struct, frozen=True):
    """Acquire the lease of a log, unless another holder has it. `holder` must be unique to the caller.

    `seen_epoch` is an epoch during which the caller waited. Refuse if a holder since then was done. 0: never.
    """

    time_unix_ms: int
    target: Target
    holder: str
    ttl_ms: int
    actor: str = ""
    seen_epoch: int = 0

    def check(self) -> None:
        checks.check_target(self.target)
        checks.check_actor(self.actor)
        checks.check_bytes("holder", self.holder.encode(), limits.HOLDER_BYTES)
        if not self.holder:
            raise Invalid("the holder is empty", metadata={"field": "holder"})
        checks.check_number("ttl_ms", self.ttl_ms, limits.LEASE_TTL_MAX_MS)
        if self.ttl_ms < limits.LEASE_TTL_MIN_MS:
            raise Invalid(
                f"ttl_ms is {self.ttl_ms}; the minimum is {limits.LEASE_TTL_MIN_MS}",
                metadata={"field": "ttl_ms", "limit": str(limits.LEASE_TTL_MIN_MS)},
            )


class RenewLease(Struct, frozen=True):
    """Restart the time until the lease expires."""

    time_unix_ms: int
    target: Target
    epoch: int

    def check(self) -> None:
        checks.check_target(self.target)


class ReleaseLease(Struct, frozen=True):
    """End the lease that has this epoch. `is_done`: so is the work that others may be waiting to do."""

    time_unix_ms: int
    target: Target
    epoch: int
    actor: str = ""
    is_done: bool = False

    def check(self) -> None:
        checks.check_target(self.target)
        checks.check_actor(self.actor)


class ExpireLease(Struct, frozen=True):
    """End the lease that has this epoch if its number of renewals is still `mark`."""

    time_unix_ms: int
    target: Target
    epoch: int
    mark: int

    def check(self) -> None:
        checks.check_target(self.target)


LeaseCommand: TypeAlias = AcquireLease | RenewLease | ReleaseLease | ExpireLease
"""Commands on leases. A retry is recognized by its content."""


class LeaseChange(enum.IntEnum):
    """Kinds of changes to a lease. The numbers are part of the stored format and of the wire format."""

    ACQUIRED = 1
    RELEASED = 2
    EXPIRED = 3
    DONE = 4
    """Released, and the work is done. Clients see this as `RELEASED`."""


class LeaseEvent(NamedTuple):
    """A change of a lease. For a release or an expiry, holder and epoch are those of the lease that ended."""

    position: int
    target: Target
    change: LeaseChange
    epoch: int
    holder: str
    ttl_ms: int
    time_unix_ms: int
    actor: str

    def digest(self) -> bytes:
        lease = b"lease" + pack_u32(self.change) + pack_u64(self.epoch) + pack_u64(self.ttl_ms)
        names = (*self.target, self.holder, self.actor)
        return hash_parts(lease + pack_u64(self.time_unix_ms), *map(str.encode, names))


class LeaseRecord(Struct, frozen=True):
    """The newest lease of a log, held or not.

    Attributes:
        epoch: the fencing token: 1, 2, ..., higher with each acquisition.
        holder: the present or last holder.
        ttl_ms: time until it expires without a renewal.
        change: the newest change; `ACQUIRED` while it is held.
        mark: number of renewals in this epoch.
        acquired_unix_ms: start of this epoch.
        changed_unix_ms, position: of the newest change.
    """

    target: Target
    epoch: int
    holder: str
    ttl_ms: int
    change: LeaseChange
    mark: int
    acquired_unix_ms: int
    changed_unix_ms: int
    position: int

    @property
    def is_held(self) -> bool:
        return self.change is LeaseChange.ACQUIRED


class LeaseResult(Struct, frozen=True):
    """The lease after the command."""

    position: int
    record: LeaseRecord
    replayed: bool = False


class LeaseTables(Protocol):
    @property
    def held_count(self) -> int:
        """Number of leases that are held now."""
        ...

    @property
    def epoch_floor(self) -> int:
        """New epochs are above it. A restore raises it, since the old cluster continued after its backup."""
        ...

    def lease(self, target: Target) -> LeaseRecord | None:
        """Return the lease of a log, or None if it was never acquired."""
        ...

    def held_of_agent(self, namespace: str, agent: str) -> Sequence[LeaseRecord]:
        """Return the leases that are held on an agent's branches, sorted by branch."""
        ...

    def save(self, record: LeaseRecord) -> None:
        """Add or update a lease."""
        ...


NO_LEASE: Final = 0
"""The epoch of a write without a lease."""


def acquire_lease(tables: Tables, command: AcquireLease) -> Applied:
    lease = tables.leases.lease(command.target)
    if lease is not None and lease.is_held:
        if lease.holder != command.holder:
            raise _held(tables, lease)
        return Applied(LeaseResult(lease.position, renewed(tables, lease), replayed=True))
    if lease is not None and lease.change is LeaseChange.DONE and 0 < command.seen_epoch <= lease.epoch:
        raise Conflict(
            f"{lease.holder!r} was done with agent {lease.target.agent!r} under the lease with epoch {lease.epoch}",
            reason=Reason.LEASE_DONE,
            metadata={"holder": lease.holder, "epoch": str(lease.epoch)},
        )
    if tables.leases.held_count >= limits.LEASES_HELD:
        raise QuotaExceeded(
            f"already {limits.LEASES_HELD} leases are held, the maximum",
            reason=Reason.LEASE_QUOTA,
            metadata={"limit": str(limits.LEASES_HELD)},
        )
    begun = LeaseRecord(
        target=command.target,
        epoch=max(lease.epoch if lease is not None else 0, tables.leases.epoch_floor) + 1,
        holder=command.holder,
        ttl_ms=command.ttl_ms,
        change=LeaseChange.ACQUIRED,
        mark=0,
        acquired_unix_ms=max(command.time_unix_ms, lease.changed_unix_ms if lease is not None else 0),
        changed_unix_ms=lease.changed_unix_ms if lease is not None else 0,
        position=0,
    )
    return _changed(*_change(tables, begun, LeaseChange.ACQUIRED, command.time_unix_ms, command.actor))


def renew_lease(tables: Tables, command: RenewLease) -> Applied:
    lease = tables.leases.lease(command.target)
    if lease is None or not lease.is_held or lease.epoch != command.epoch:
        raise _stale(command.target, lease, command.epoch)
    return Applied(LeaseResult(lease.position, renewed(tables, lease)))


def release_lease(tables: Tables, command: ReleaseLease) -> Applied:
    lease = tables.leases.lease(command.target)
    if lease is None or lease.epoch != command.epoch or lease.change is LeaseChange.EXPIRED:
        raise _stale(command.target, lease, command.epoch)
    if not lease.is_held:
        return Applied(LeaseResult(lease.position, lease, replayed=True))
    change = LeaseChange.DONE if command.is_done else LeaseChange.RELEASED
    return _changed(*_change(tables, lease, change, command.time_unix_ms, command.actor))


def expire_lease(tables: Tables, command: ExpireLease) -> Applied:
    lease = tables.leases.lease(command.target)
    if lease is None:
        raise _stale(command.target, lease, command.epoch)
    if not lease.is_held or (lease.epoch, lease.mark) != (command.epoch, command.mark):
        return Applied(LeaseResult(lease.position, lease, replayed=True))
    return _changed(*_change(tables, lease, LeaseChange.EXPIRED, command.time_unix_ms, lease.holder))


def check_epoch(tables: Tables, target: Target, epoch: int) -> None:
    """Check that a write with this epoch (0: without a lease) is allowed.

    Raises:
        StaleOwner: another holder has the lease, or the lease of this epoch has ended.
    """
    if epoch == NO_LEASE and tables.leases.held_count == 0:
        return  # saves a lookup in the database for the first write to each log
    lease = tables.leases.lease(target)
    if lease is None or not lease.is_held:
        if epoch != NO_LEASE:
            raise _stale(target, lease, epoch)
    elif lease.epoch != epoch:
        raise _stale(target, lease, epoch)


def end_leases_of_agent(tables: Tables, command: DeleteAgent) -> tuple[LeaseEvent, ...]:
    """Release the leases on all branches of an agent that is being deleted."""
    held = tables.leases.held_of_agent(command.target.namespace, command.target.agent)
    return tuple(_change(tables, lease, LeaseChange.RELEASED, command.time_unix_ms, command.actor)[1] for lease in held)


def end_lease_of_branch(tables: Tables, command: DeleteBranch) -> tuple[LeaseEvent, ...]:
    """Release the lease on a branch that is being deleted."""
    lease = tables.leases.lease(command.target)
    if lease is None or not lease.is_held:
        return ()
    return (_change(tables, lease, LeaseChange.RELEASED, command.time_unix_ms, command.actor)[1],)


def renewed(tables: Tables, lease: LeaseRecord) -> LeaseRecord:
    """Store a renewal of a lease that is held, and return the lease."""
    lease = replace(lease, mark=lease.mark + 1)
    tables.leases.save(lease)
    return lease


def _changed(lease: LeaseRecord, event: LeaseEvent) -> Applied:
    return Applied(LeaseResult(event.position, lease), (event,))


def _change(
    tables: Tables, lease: LeaseRecord, change: LeaseChange, time_unix_ms: int, actor: str
) -> tuple[LeaseRecord, LeaseEvent]:
    """Store a change of a lease and its event."""
    lease = replace(
        lease,
        change=change,
        changed_unix_ms=max(lease.changed_unix_ms, time_unix_ms),
        position=tables.position + 1,
    )
    event = LeaseEvent(
        position=lease.position,
        target=lease.target,
        change=change,
        epoch=lease.epoch,
        holder=lease.holder,
        ttl_ms=lease.ttl_ms,
        time_unix_ms=lease.changed_unix_ms,
        actor=actor,
    )
    tables.leases.save(lease)
    tables.add_event(event)
    return lease, event


def _held(tables: Tables, lease: LeaseRecord) -> Conflict:
    """Return the error for a lease that is held. Clients watch from its `position` for the end of the lease."""
    return Conflict(
        f"{lease.holder!r} holds the lease of agent {lease.target.agent!r}, epoch {lease.epoch}",
        reason=Reason.LEASE_HELD,
        metadata={
            "holder": lease.holder,
            "epoch": str(lease.epoch),
            "ttl_ms": str(lease.ttl_ms),
            "position": str(tables.position),
        },
    )


def _stale(target: Target, lease: LeaseRecord | None, epoch: int) -> StaleOwner:
    if lease is None:
        return StaleOwner(
            f"epoch {epoch} is not valid: no lease is held", metadata={"agent": target.agent, "asked": str(epoch)}
        )
    metadata = {"asked": str(epoch), "epoch": str(lease.epoch), "holder": lease.holder}
    with_what = f"epoch {epoch}" if epoch != NO_LEASE else "without a lease"
    if lease.is_held:
        why = f"{lease.holder!r} holds the lease of agent {target.agent!r}, epoch {lease.epoch}"
    else:
        why = f"the lease of agent {target.agent!r} ended with epoch {lease.epoch} ({lease.change.name.lower()})"
    return StaleOwner(f"{with_what}: {why}", metadata=metadata)
