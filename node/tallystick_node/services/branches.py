"""Forks, lists and deletes branches of agents' logs, and copies a log to a new agent.

A checkpoint or time is resolved to a sequence number before the proposal; head is resolved when the fork is committed.
If the point no longer exists, the command is proposed with a sequence number that no log has, so that a retry of a
committed fork still gets its first result.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import replace
from typing import Final, TypeVar

from tallystick.errors import Compacted, NotFound
from tallystick_node.core.branches import BranchCommand, DeleteBranch, Fork, ForkResult, ForkTeam
from tallystick_node.core.checks import check_name, check_target
from tallystick_node.core.copies import CopyAgent, CopyResult
from tallystick_node.core.logs import DeleteResult
from tallystick_node.core.types import Target
from tallystick_node.encoding.fingerprints import with_fork_key, with_key
from tallystick_node.services.logs import WriteOptions
from tallystick_node.services.replicated_log import (
    BARRIER_TIMEOUT_S,
    Consistency,
    ReadOptions,
    ReplicatedLog,
    page_items,
)
from tallystick_node.storage.pages import Page
from tallystick_node.storage.state.queries import (
    At,
    AtCheckpoint,
    AtLastTurn,
    AtSeq,
    AtTime,
    Branch,
    Head,
    StateQueries,
)

OutcomeT = TypeVar("OutcomeT", ForkResult, DeleteResult)

_COPIES_SINCE: Final = 3

_NOWHERE: Final = 2**63 - 1
"""A sequence number that no log has."""


class BranchService:
    """Use cases of branches. Reads and writes of a branch go through `LogService`.

    Args:
        clock_ms: Unix time in milliseconds. It only sets timestamps; no decision depends on it.
        version: newest version of commands that every member reads.
    """

    def __init__(
        self, log: ReplicatedLog, reads: StateQueries, clock_ms: Callable[[], int], version: Callable[[], int]
    ) -> None:
        self._log = log
        self._reads = reads
        self._clock_ms = clock_ms
        self._version = version

    async def fork(self, write: WriteOptions, branch: str, at: At) -> ForkResult:
        """Create a branch at a point of the log `write.target`.

        Raises:
            Refused: NotFound (agent, branch or point), AlreadyExists, QuotaExceeded, Invalid.
            Unavailable: nothing was written.
            Undecided: the fork may have been committed; retry with the same key.
        """
        check_target(write.target)
        check_name("branch", branch)
        try:
            at_seq = await self._seq(write, at)
        except (NotFound, Compacted) as gone:
            if not write.key:
                raise
            try:
                return await self._fork(write, branch, at, _NOWHERE)
            except NotFound:  # this is not a retry
                raise gone from None
        return await self._fork(write, branch, at, at_seq)

    async def fork_team(self, write: WriteOptions, branch: str, position: int) -> ForkResult:
        """Create a branch of each agent whose name starts with `write.target.agent`, at one global position.

        Either all branches are created or none. If the position is inside a transaction, or inside an append of several
        mutations, the branches start at the end of that. Raises as `fork`.
        """
        namespace, prefix, source_branch = write.target
        command = ForkTeam(
            self._clock_ms(),
            namespace,
            prefix,
            branch,
            position,
            source_branch=source_branch,
            actor=write.actor,
            from_checkpoint=self._version() >= 2,
        )
        keyed = with_key(command, write.key)  # with the requested position, as in an attempt through an older node
        end = await self._transaction_end(position, min(write.timeout_s, BARRIER_TIMEOUT_S))
        return await self._decide(replace(keyed, position=end), write.timeout_s, ForkResult)

    async def delete(self, write: WriteOptions, epoch: int) -> DeleteResult:
        """Delete a branch with its own mutations. History that it shares with its source stays.

        Raises:
            Refused: NotFound, Conflict (`BRANCH_IN_USE`, or another `expected_seq`), StaleOwner, Invalid.
            Unavailable, Undecided: as `fork`.
        """
        command = DeleteBranch(
            self._clock_ms(), write.target, expected_seq=write.expected_seq, epoch=epoch, actor=write.actor
        )
        return await self._decide(with_key(command, write.key), write.timeout_s, DeleteResult)

    async def copy(self, write: WriteOptions, name: str) -> CopyResult:
        """Copy the log `write.target` to a new agent.

        Raises:
            Refused: NotFound, AlreadyExists, Conflict, StaleOwner (a lease on the new name), QuotaExceeded, Invalid.
            Unavailable: nothing was written; `BEHIND`, a member of the cluster has an older version.
            Undecided: as `fork`.
        """
        await self._log.wait_version(_COPIES_SINCE, "copying an agent", write.timeout_s)
        command = CopyAgent(self._clock_ms(), write.target, name, expected_seq=write.expected_seq, actor=write.actor)
        return await self._log.submit(with_key(command, write.key), write.timeout_s, CopyResult)

    async def branches(self, target: Target, after: str, limit: int, read_from: ReadOptions) -> Page[Branch]:
        """Return a page of an agent's branches, by name. The branch in `target` is ignored.

        Raises:
            NotFound: the agent does not exist.
            Unavailable, Undecided: this node cannot provide the requested consistency.
        """
        check_target(target)
        await self._log.ready(read_from)
        items = page_items("limit", limit)
        return self._log.read_or_stop(lambda: self._reads.branches(target, after, items))

    async def _fork(self, write: WriteOptions, branch: str, at: At, at_seq: int | None) -> ForkResult:
        command = Fork(self._clock_ms(), write.target, branch, at_seq, actor=write.actor)
        return await self._decide(with_fork_key(command, write.key, _point_text(at)), write.timeout_s, ForkResult)

    async def _transaction_end(self, position: int, timeout_s: float) -> int:
        with contextlib.suppress(Compacted):  # there is no such position, which `core` refuses
            await self._log.ready(ReadOptions(Consistency.SESSION, position, timeout_s))
        return self._log.read_or_stop(lambda: self._reads.transaction_end(position))

    async def _seq(self, write: WriteOptions, at: At) -> int | None:
        match at:
            case Head():
                return None
            case AtSeq():
                return at.seq
            case _:
                timeout_s = min(write.timeout_s, BARRIER_TIMEOUT_S)
                await self._log.ready(ReadOptions(Consistency.LINEARIZABLE, 0, timeout_s))
                return self._log.read_or_stop(lambda: self._reads.seq_at(write.target, at))

    async def _decide(self, command: BranchCommand, timeout_s: float, expected: type[OutcomeT]) -> OutcomeT:
        return await self._log.submit(command, timeout_s, expected)


def _point_text(at: At) -> str:
    """Return the requested point as text. It is part of stored request fingerprints, so the format must not change."""
    match at:
        case Head():
            return "head"
        case AtSeq():
            return f"seq {at.seq}"
        case AtCheckpoint():
            return f"checkpoint {at.name}"
        case AtTime():
            return f"time {at.time_unix_ms}"
        case AtLastTurn():
            return "last turn"
