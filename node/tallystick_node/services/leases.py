"""Acquires, renews, releases and lists write leases of agents' logs. `lease_expiry` ends those that are not renewed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from tallystick.errors import Invalid, Reason, Refused
from tallystick_node.core import limits
from tallystick_node.core.checks import check_name, check_target
from tallystick_node.core.leases import AcquireLease, LeaseCommand, LeaseRecord, LeaseResult, ReleaseLease, RenewLease
from tallystick_node.core.types import Target
from tallystick_node.encoding.commands import batch_commands, encode_command
from tallystick_node.services import visible
from tallystick_node.services.replicated_log import ReadOptions, ReplicatedLog, unwrap_outcome
from tallystick_node.services.visible import Rights, unrestricted, visible_page
from tallystick_node.storage.pages import Page
from tallystick_node.storage.state.leases import LeaseQueries

_DONE_SINCE: Final = 2
"""Version of the cluster since which a lease can be released as done."""


class LeaseService:
    """Use cases of leases.

    Args:
        clock_ms: Unix time in milliseconds. It only sets timestamps; no decision depends on it.
        version: returns `Replica.version`.
    """

    def __init__(
        self, log: ReplicatedLog, reads: LeaseQueries, clock_ms: Callable[[], int], version: Callable[[], int]
    ) -> None:
        self._log = log
        self._reads = reads
        self._clock_ms = clock_ms
        self._version = version

    async def acquire(
        self, target: Target, holder: str, ttl_ms: int, *, actor: str, timeout_s: float, seen_epoch: int = 0
    ) -> LeaseResult:
        """Acquire the write lease of a log, or renew it if the holder has it already.

        Args:
            seen_epoch: as in `AcquireLease`.

        Raises:
            Refused: Conflict (`LEASE_HELD` by another holder, `LEASE_DONE`), QuotaExceeded, Invalid.
            Unavailable, Undecided: as `ReplicatedLog.submit`; retrying as the same holder is safe.
        """
        seen_epoch = seen_epoch if self._version() >= _DONE_SINCE else 0
        return await self._decide(AcquireLease(self._clock_ms(), target, holder, ttl_ms, actor, seen_epoch), timeout_s)

    async def renew(self, target: Target, epoch: int, *, timeout_s: float) -> LeaseResult:
        """Restart the time to live of a lease. `epoch` is its fencing token.

        Raises:
            Refused: StaleOwner (the lease ended), Invalid.
            Unavailable, Undecided: as `ReplicatedLog.submit`; retrying is safe.
        """
        return await self._decide(RenewLease(self._clock_ms(), target, epoch), timeout_s)

    async def renew_many(self, leases: Sequence[tuple[Target, int]], *, timeout_s: float) -> list[Refused | None]:
        """Renew several leases (log, fencing token) together; return the refusal of each, or None if it was renewed.

        Raises:
            Invalid: `TOO_LARGE`, more than `LEASES_RENEWED`.
            Unavailable, Undecided: as `ReplicatedLog.submit`; retrying is safe.
        """
        if len(leases) > limits.LEASES_RENEWED:
            raise Invalid(
                f"{len(leases)} leases, at most {limits.LEASES_RENEWED} are renewed at once",
                reason=Reason.TOO_LARGE,
                metadata={"field": "leases", "limit": str(limits.LEASES_RENEWED)},
            )
        time_unix_ms = self._clock_ms()
        results: list[Refused | None] = [None] * len(leases)
        encoded: dict[int, bytes] = {}
        for at, (target, epoch) in enumerate(leases):
            try:
                encoded[at] = encode_command(RenewLease(time_unix_ms, target, epoch))
            except Refused as error:
                results[at] = error
        outcomes = [
            each for data in batch_commands(encoded.values()) for each in await self._log.propose(data, timeout_s)
        ]
        for at, outcome in zip(encoded, outcomes, strict=True):
            try:
                unwrap_outcome(outcome, LeaseResult)
            except Refused as error:
                results[at] = error
        return results

    async def release(
        self, target: Target, epoch: int, *, actor: str, timeout_s: float, is_done: bool = False
    ) -> LeaseResult:
        """End a lease. Not only its holder may do so, but also a client that takes over from a lost holder.

        Args:
            is_done: as in `ReleaseLease`; ignored while a member of the cluster has an older version.

        Raises:
            Refused: StaleOwner (the lease expired or has another fencing token), Invalid.
            Unavailable, Undecided: as `ReplicatedLog.submit`; retrying is safe.
        """
        is_done = is_done and self._version() >= _DONE_SINCE
        return await self._decide(ReleaseLease(self._clock_ms(), target, epoch, actor, is_done), timeout_s)

    async def lease(self, target: Target, read_from: ReadOptions) -> LeaseRecord | None:
        """Return the lease of a log, or None if it was never acquired.

        Raises:
            Invalid: a name is invalid.
            Unavailable, Undecided: this node cannot provide the requested consistency.
        """
        check_target(target)
        await self._log.ready(read_from)
        return self.known(target)

    async def leases(
        self,
        namespace: str,
        prefix: str,
        after: Target | None,
        limit: int,
        read_from: ReadOptions,
        rights: Rights = unrestricted,
    ) -> Page[LeaseRecord]:
        """Return a page of a namespace's leases that the caller may read, by agent and branch. Raises as `lease`."""
        check_name("namespace", namespace)
        if prefix:
            check_name("prefix", prefix)
        await self._log.ready(read_from)
        narrow, read = visible.agents(rights, namespace), partial(self._reads.leases, namespace, prefix, after)
        return await visible_page(self._log, prefix, after.agent if after else "", limit, narrow, read)

    def known(self, target: Target) -> LeaseRecord | None:
        """Return the lease of a log as this node has applied it, or None if it was never acquired."""
        return self._log.read_or_stop(lambda: self._reads.lease(target))

    async def _decide(self, command: LeaseCommand, timeout_s: float) -> LeaseResult:
        return await self._log.submit(command, timeout_s, LeaseResult)
