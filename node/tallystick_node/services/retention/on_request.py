"""Compacts one log because a client asks for it. Any node does so.

A request removes one part, and says whether more follows. If the policy of the namespace names an archive, the part is
written there first. The state machine refuses the removal if the policy names another archive by then.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from tallystick.errors import Compacted, Conflict, Overloaded, Reason, Unavailable
from tallystick_node.core import checks, limits
from tallystick_node.core.checks import check_target
from tallystick_node.core.retention import CompactResult, Hold
from tallystick_node.core.types import Target
from tallystick_node.services.replicated_log import BARRIER_TIMEOUT_S, Consistency, ReadOptions, ReplicatedLog
from tallystick_node.services.retention.archive.base import ArchiveError
from tallystick_node.services.retention.archive.writer import ArchiveWriter
from tallystick_node.services.retention.log_reader import PART_MUTATIONS, LogReader
from tallystick_node.services.retention.service import RetentionService
from tallystick_node.services.retention.task import DECIDE_TIMEOUT_S, RetentionTask


@dataclass(frozen=True, slots=True)
class CompactionRequest:
    """Make the state at `before` (None: the head) the oldest of a log. `hash`: of the mutation there, or empty."""

    target: Target
    before: int | None
    hash: bytes
    actor: str


@dataclass(frozen=True, slots=True)
class CompactedPart:
    """What one request removed.

    Attributes:
        oldest_seq: the log is complete from the state at this seq on.
        held: what blocks the removal of the rest.
        more: a further request with `before` and `hash` removes more.
    """

    position: int
    oldest_seq: int
    mutations: int
    size_bytes: int
    checkpoints: int
    archived_to: str
    held: tuple[Hold, ...]
    more: bool
    before: int
    hash: bytes


class RequestedCompaction:
    """The use case of compacting one log."""

    def __init__(
        self,
        log: ReplicatedLog,
        logs: LogReader,
        retention: RetentionService,
        archiving: ArchiveWriter,
        task: RetentionTask,
    ) -> None:
        self._log = log
        self._logs = logs
        self._retention = retention
        self._archiving = archiving
        self._task = task

    async def compact(self, request: CompactionRequest, timeout_s: float) -> CompactedPart:
        """Remove the next part of a log's history.

        Raises:
            Refused: NotFound (agent, branch, seq), Conflict (another log has the name now), Invalid.
            Unavailable: `ARCHIVE_FAILED`; `BEHIND`, a member has an older version; or as `ReplicatedLog.submit`.
            Undecided: the part may have been removed; retrying is safe.
        """
        check_target(request.target)
        await self._retention.wait_may_remove("compacting a log", timeout_s)
        await self._log.ready(ReadOptions(Consistency.LINEARIZABLE, 0, min(timeout_s, BARRIER_TIMEOUT_S)))
        archive = self._logs.policy(request.target.namespace).archive
        if archive:
            return await self._task.alone(partial(self._compact, request, archive, DECIDE_TIMEOUT_S))
        return await self._compact(request, "", timeout_s)

    async def _compact(self, request: CompactionRequest, archive: str, timeout_s: float) -> CompactedPart:
        target = request.target
        log, anchor_seq = self._logs.bounds(target)
        before = log.seq if request.before is None else request.before
        if before > log.seq:
            raise checks.seq_not_found(log.seq)
        hash_ = self._logs.hash_at(target, before) if before > anchor_seq else request.hash
        if request.hash not in {b"", hash_}:
            raise Conflict(f"agent {target.agent!r} was deleted and created again", metadata={"head_seq": str(log.seq)})
        upto = min([before, *(max(hold.seq, anchor_seq) for hold in self._logs.holds(target))])
        try:
            done, archived_to = await self._remove(request, anchor_seq, upto, archive, timeout_s)
        except (Compacted, Conflict) as error:
            raise Overloaded(f"the log or its policy changed during the compaction: {error.message}; retry") from error
        held = tuple([hold for hold in self._logs.holds(target) if hold.seq < before and done.anchor_seq < before])
        more = done.anchor_seq < min([before, *(hold.seq for hold in held)])
        return CompactedPart(
            position=max(done.position, self._log.position),
            oldest_seq=self._logs.oldest_seq(self._logs.bounds(target)[0]),
            mutations=done.mutations,
            size_bytes=done.size_bytes,
            checkpoints=done.checkpoints,
            archived_to=archived_to,
            held=held,
            more=more or done.checkpoints >= limits.COMPACTED_MUTATIONS,
            before=before,
            hash=hash_,
        )

    async def _remove(
        self, request: CompactionRequest, anchor_seq: int, upto: int, archive: str, timeout_s: float
    ) -> tuple[CompactResult, str]:
        """Remove the first part of the mutations up to a seq. Return the result, and where the part was archived."""
        last_seq, last_hash, archived_to = min(upto, anchor_seq + PART_MUTATIONS), b"", ""
        if upto > anchor_seq and archive:
            part = await self._logs.part(request.target, anchor_seq, upto)
            try:
                archived_to = await self._archiving.put_part(archive, part)
            except ArchiveError as error:
                raise Unavailable(
                    f"cannot write to the archive {archive!r}, so the history stays: {error}",
                    reason=Reason.ARCHIVE_FAILED,
                    metadata={"archive": archive},
                ) from error
            last_seq, last_hash = part.last.seq, part.last.hash
        elif upto > anchor_seq:
            last_hash = self._logs.hash_at(request.target, last_seq)
        done = await self._retention.compact_completely(
            request.target, last_seq, last_hash, archive=archive, actor=request.actor, timeout_s=timeout_s
        )
        return done, archived_to
