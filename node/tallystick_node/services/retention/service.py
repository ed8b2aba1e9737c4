"""Sets and reads retention policies, pins and deletes checkpoints, and compacts logs.

Compaction is called after the removed history was archived. The state machine checks again that nothing needs the
history.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from tallystick_node.core.checkpoint_deletions import CheckpointsDeleteResult, DeleteCheckpoints
from tallystick_node.core.checks import check_name
from tallystick_node.core.logs import CheckpointEvent
from tallystick_node.core.retention import (
    Anchor,
    CompactLog,
    CompactResult,
    PinCheckpoint,
    PinResult,
    RetentionPolicy,
    RetentionRecord,
    RetentionResult,
    SetRetention,
)
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.encoding.fingerprints import with_key
from tallystick_node.services.replicated_log import ReadOptions, ReplicatedLog
from tallystick_node.storage.state.retention import RetentionQueries

_REMOVAL_ON_REQUEST_SINCE: Final = 3


class RetentionService:
    """Use cases of retention.

    Args:
        clock_ms: Unix time in milliseconds. It only sets timestamps; no decision depends on it.
        version: the newest version that all members read.
    """

    def __init__(
        self, log: ReplicatedLog, reads: RetentionQueries, clock_ms: Callable[[], int], version: Callable[[], int]
    ) -> None:
        self._log = log
        self._reads = reads
        self._clock_ms = clock_ms
        self._version = version

    async def set_policy(
        self, namespace: str, policy: RetentionPolicy, *, actor: str, timeout_s: float
    ) -> RetentionResult:
        """Set the retention policy of a namespace. Nothing is removed until the next run.

        Raises:
            Refused: Invalid.
            Unavailable, Undecided: as `ReplicatedLog.submit`; retrying is safe.
        """
        command = SetRetention(self._clock_ms(), namespace, policy, actor)
        return await self._log.submit(command, timeout_s, RetentionResult)

    async def policy(self, namespace: str, read_from: ReadOptions) -> RetentionRecord | None:
        """Return the retention policy of a namespace, or None if it was never set.

        Raises:
            Invalid: a name is invalid.
            Unavailable, Undecided: this node cannot provide the requested consistency.
        """
        check_name("namespace", namespace)
        await self._log.ready(read_from)
        return self._log.read_or_stop(lambda: self._reads.policy(namespace))

    async def pin(self, target: Target, name: str, *, is_pinned: bool, actor: str, timeout_s: float) -> PinResult:
        """Pin a checkpoint, so that it stays when retention removes the mutations around it, or unpin it.

        Raises:
            Refused: NotFound (agent, branch, checkpoint), Compacted (its state was removed), Invalid.
            Unavailable, Undecided: as `ReplicatedLog.submit`; retrying is safe.
        """
        command = PinCheckpoint(self._clock_ms(), target, name, is_pinned, actor)
        return await self._log.submit(command, timeout_s, PinResult)

    async def wait_may_remove(self, what: str, timeout_s: float) -> None:
        """Raise `Unavailable` (`BEHIND`) unless every member can delete checkpoints and compact a log completely."""
        await self._log.wait_version(_REMOVAL_ON_REQUEST_SINCE, what, timeout_s)

    async def compact_completely(
        self, target: Target, last_seq: int, hash_: bytes, *, archive: str, actor: str, timeout_s: float
    ) -> CompactResult:
        """Remove mutations up to `last_seq` as `compact` does, and all that only retries need. See `wait_may_remove`.

        Raises as `compact`, and `Conflict` if the policy names another archive than `archive`.
        """
        command = CompactLog(
            self._clock_ms(),
            target,
            last_seq + 1,
            hash_,
            actor,
            removes_ended_runs=True,
            is_complete=True,
            archive=archive,
        )
        return await self._log.submit(command, timeout_s, CompactResult)

    async def delete_checkpoints(
        self, command: DeleteCheckpoints, key: str, timeout_s: float
    ) -> CheckpointsDeleteResult:
        """Delete checkpoints of a log, all or none. Time and key of `command` are set here.

        Raises:
            Refused: NotFound (agent, branch, checkpoint), Conflict, StaleOwner, Invalid.
            Unavailable: nothing was written; `BEHIND`, a member of the cluster has an older version.
            Undecided: the deletion may have been committed; retry with the same key.
        """
        await self.wait_may_remove("deleting checkpoints", timeout_s)
        command = replace(command, time_unix_ms=self._clock_ms(), names=tuple(sorted(set(command.names))))
        return await self._log.submit(with_key(command, key), timeout_s, CheckpointsDeleteResult)

    def anchor(self, log: LogRecord) -> Anchor | None:
        """Return the newest removed mutation of a log as this node has applied it, or None if nothing was removed."""
        return self._log.read_or_stop(lambda: self._reads.anchor(log))

    def pinned_positions(self, taken: Sequence[CheckpointEvent]) -> frozenset[int]:
        """Return the positions of those checkpoints that are pinned, as this node has applied it."""
        return self._log.read_or_stop(lambda: self._reads.pinned(taken))
