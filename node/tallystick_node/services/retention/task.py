"""Archives and removes old mutations, as the retention policies say. Only the leader does so.

- A removal is proposed only after the archive has stored the mutations durably. It names the hash of the last archived
  mutation, so it fails if the name belongs to another log by then.
- A crash or a change of leader between both steps leaves an extra archive file. The next run writes the same file
  again, or one that overlaps it.
- What blocks removal is checked again when the command is applied, since the plan may be outdated.
- Ages are measured in cluster time. While that is uncertain, only the limits on number and size apply.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from typing import Final

from msgspec import Struct, field

from tallystick._common.shield import shield
from tallystick.errors import NoLeader, NotFound, Overloaded, Refused, TallystickError
from tallystick_node.access.active_rules import without_recheck
from tallystick_node.core.retention import CompactLog, CompactResult, RetentionPolicy
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.host import periodic
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.services.retention.archive.base import ArchiveError
from tallystick_node.services.retention.archive.writer import ArchiveWriter
from tallystick_node.services.retention.log_reader import PART_MUTATIONS, LogReader
from tallystick_node.services.retention.plan import Plan, is_bounded
from tallystick_node.versions import Since

log = logging.getLogger(__name__)

LOGS_REPORTED: Final = 1000
"""Maximum number of logs listed in one response to a requested run."""

RUNS_ASKED: Final = 16
"""Maximum number of requested runs at a time."""

DECIDE_TIMEOUT_S: Final = 5.0
"""Timeout for committing the removal of one part."""

_PAGE: Final = 200


class LogRetained(Struct):
    """Result of a run for one log.

    Attributes:
        first_seq: oldest mutation that is left.
        archived_to: location of the last archived part, or empty.
        failure: why not everything planned was removed, or empty.
    """

    target: Target
    first_seq: int
    mutations: int = 0
    size_bytes: int = 0
    checkpoints: int = 0
    archived_to: str = ""
    failure: str = ""


class RetentionTotals(Struct):
    """Totals of the runs on this node since it started.

    Attributes:
        mutations, size_bytes, checkpoints: removed so far.
        run_unix_ms: end of the last run of all policies, or 0.
        failure, failed_unix_ms: the last log that was not removed as planned, with the reason, and when; or empty and
            0.
    """

    mutations: int = 0
    size_bytes: int = 0
    checkpoints: int = 0
    run_unix_ms: int = 0
    failure: str = ""
    failed_unix_ms: int = 0


class RunProgress(Struct, frozen=True):
    """Progress of a requested run since the previous response. `more` means that the run continues."""

    logs: list[LogRetained] = field(default_factory=list)
    more: bool = False


class _RequestedRun(Struct, frozen=True):
    """A requested run, and its results that no response has returned yet."""

    task: asyncio.Task[None]
    results: list[LogRetained]


class RetentionTask:
    """Background task that applies retention policies.

    Args:
        every_s: pause between two runs.
        actor: author of the removals, as events name it.
    """

    def __init__(
        self,
        log: ReplicatedLog,
        log_reader: LogReader,
        archiving: ArchiveWriter,
        *,
        every_s: float,
        actor: str,
    ) -> None:
        self._log = log
        self._log_reader = log_reader
        self._archiving = archiving
        self._every_s = every_s
        self._actor = actor
        self._one_at_a_time = asyncio.Lock()
        self._alone: asyncio.Task[object] | None = None
        self._requested: dict[tuple[str, str], _RequestedRun] = {}
        self._failures: dict[str, tuple[int, str]] = {}
        """By archive name: the Raft term of the last failure, and its reason."""
        self.retained = RetentionTotals()

    @property
    def failing_archives(self) -> dict[str, str]:
        """Failures of archives that policies name, with the reason, since this node became leader."""
        term = self._log.leading_term
        failures = {name: why for name, (failed_in, why) in sorted(self._failures.items()) if failed_in == term}
        if not failures:
            return failures
        named = {record.policy.archive for record in self._log_reader.policies()}
        return {name: why for name, why in failures.items() if name in named}

    async def run(self) -> None:
        """Run all policies periodically until cancelled."""
        try:
            await self._run()
        finally:
            for asked in self._requested.values():
                asked.task.cancel()
            if self._alone is not None:
                self._alone.cancel()

    async def alone[T](self, work: Callable[[], Coroutine[None, None, T]]) -> T:
        """Run work that writes to archives, while nothing else does.

        Once it has started it continues without its caller, so that a slow archive does not fail every attempt.
        """
        await self._one_at_a_time.acquire()
        task = asyncio.create_task(work())
        self._alone = task
        task.add_done_callback(lambda _: self._one_at_a_time.release())
        task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())  # avoids an asyncio warning
        return await shield(task)

    async def _run(self) -> None:
        while True:
            await periodic.sleep(self._every_s, "retention")
            if self._log.leading_term is not None:
                try:
                    await self.run_all()
                except TallystickError as error:  # the next run retries
                    log.info("retention was interrupted", extra={"event": "retention_stopped", "why": str(error)})

    async def run_all(self) -> None:
        """Run all policies once.

        Raises:
            NoLeader: this node is not the leader, or no longer.
            Unavailable, Undecided: the cluster cannot commit commands now.
        """
        self._term()
        for record in self._log_reader.policies():
            async with aclosing(self._retain_all(record.namespace, "", record.policy)) as done:
                async for _ in done:
                    pass
        self.retained.run_unix_ms = self._log.unix_ms()

    async def run_now(self, namespace: str, prefix: str, timeout_s: float) -> RunProgress:
        """Run a namespace's policy for agents with a name prefix; return the results after `timeout_s` at most.

        The run continues if the caller does not call again. If it does, it gets the next results of the same run.

        Raises:
            NoLeader: this node is not the leader, or no longer.
            Overloaded: too many runs were requested.
            Unavailable, Undecided: the cluster cannot commit commands now. Earlier removals of the run remain.
        """
        self._term()
        key = (namespace, prefix)
        asked = self._requested.get(key) or self._start_run(key)
        await asyncio.wait((asked.task,), timeout=timeout_s)
        logs = asked.results[:]
        asked.results.clear()
        if not asked.task.done():
            return RunProgress(logs, more=True)
        if self._requested.get(key) is asked:
            del self._requested[key]
        await asked.task
        return RunProgress(logs)

    def _start_run(self, key: tuple[str, str]) -> _RequestedRun:
        """Start a requested run. Finished runs are kept for their callers until their number reaches the limit."""
        if len(self._requested) >= RUNS_ASKED:
            self._requested = {key: asked for key, asked in self._requested.items() if not asked.task.done()}
        if len(self._requested) >= RUNS_ASKED:
            raise Overloaded("too many retention runs are waiting; retry later")
        results: list[LogRetained] = []
        task = asyncio.create_task(self._report_results(*key, results), context=without_recheck())
        task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())  # avoids an asyncio warning
        self._requested[key] = asked = _RequestedRun(task, results)
        return asked

    async def _report_results(self, namespace: str, prefix: str, results: list[LogRetained]) -> None:
        async with aclosing(self._retain_all(namespace, prefix, self._log_reader.policy(namespace))) as each:
            async for done in each:
                if done is not None and len(results) < LOGS_REPORTED:
                    results.append(done)

    async def _retain_all(
        self, namespace: str, prefix: str, policy: RetentionPolicy
    ) -> AsyncGenerator[LogRetained | None]:
        """Remove old mutations of each log; yield its result, or None if there was nothing to remove."""
        if not is_bounded(policy):
            return
        broken: set[str] = set()
        after: Target | None = None
        while True:
            page = self._log_reader.logs(namespace, prefix, after, _PAGE)
            for record in page.items:
                async with self._one_at_a_time:
                    done = await self._retain(record, policy, broken)
                yield done
                await asyncio.sleep(0)
            if not page.more:
                return
            after = page.items[-1].target

    async def _retain(self, record: LogRecord, policy: RetentionPolicy, broken: set[str]) -> LogRetained | None:
        """Remove old mutations of a log. Archives in `broken` failed earlier in this run and are skipped."""
        term = self._term()
        try:
            planned = await self._log_reader.plan_log(record, policy, self._log.removal_unix_ms())
        except NotFound:  # it was deleted meanwhile
            return None
        if not planned.mutations:
            return None
        done = LogRetained(record.target, planned.anchor_seq + 1)
        if policy.archive in broken:
            done.failure = f"the archive {policy.archive!r} failed earlier in this run"
        else:
            try:
                await self._remove(planned, policy.archive, term, done)
            except ArchiveError as error:
                broken.add(policy.archive)
                done.failure = str(error)
                self._failures[policy.archive] = (term, done.failure)
            except Refused as error:  # the log was deleted or changed meanwhile; the next run checks it again
                done.failure = error.message
            finally:
                self._count(done)
        return done

    async def _remove(self, planned: Plan, archive: str, term: int, done: LogRetained) -> None:
        target, anchor_seq = planned.target, planned.anchor_seq
        while anchor_seq < planned.upto_seq:
            if archive:
                part = await self._log_reader.part(target, anchor_seq, planned.upto_seq)
                done.archived_to = await self._archiving.put_part(archive, part)
                self._failures.pop(archive, None)
                last_seq, last_hash = part.last.seq, part.last.hash
            else:
                last_seq = min(planned.upto_seq, anchor_seq + PART_MUTATIONS)
                last_hash = self._log_reader.hash_at(target, last_seq)
            if self._log.leading_term != term:
                raise NoLeader("another node became leader meanwhile")
            outcome = await self._compact(target, last_seq, last_hash)
            anchor_seq = outcome.anchor_seq
            done.first_seq = anchor_seq + 1
            done.mutations += outcome.mutations
            done.size_bytes += outcome.size_bytes
            done.checkpoints += outcome.checkpoints
            if not outcome.mutations or any(hold.seq <= anchor_seq < planned.upto_seq for hold in outcome.held):
                done.failure = "newer commands prevent the removal of the rest"
                return

    async def _compact(self, target: Target, last_seq: int, last_hash: bytes) -> CompactResult:
        """Remove mutations up to `last_seq`, or to the first in use. The hash proves that it is still the same log."""
        command = CompactLog(
            self._log.unix_ms(),
            target,
            last_seq + 1,
            last_hash,
            self._actor,
            removes_ended_runs=True,
            keeps_begins=self._log.version >= Since.KEPT_BEGINS,
        )
        return await self._log.submit(command, DECIDE_TIMEOUT_S, CompactResult)

    def _count(self, done: LogRetained) -> None:
        retained = self.retained
        retained.mutations += done.mutations
        retained.size_bytes += done.size_bytes
        retained.checkpoints += done.checkpoints
        if done.failure:
            namespace, agent, branch = done.target
            retained.failure = f"{namespace}/{agent}/{branch}: {done.failure}"
            retained.failed_unix_ms = self._log.unix_ms()
        if done.mutations:
            log.info(
                "removed old mutations of a log",
                extra={
                    "event": "log_compacted",
                    "namespace": done.target.namespace,
                    "agent": done.target.agent,
                    "branch": done.target.branch,
                    "first_seq": done.first_seq,
                    "mutations": done.mutations,
                    "archived_to": done.archived_to,
                },
            )

    def _term(self) -> int:
        term = self._log.leading_term
        if term is None:
            raise NoLeader("this node is not the leader, which runs retention")
        return term
