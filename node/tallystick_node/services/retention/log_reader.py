"""Reads logs for retention, in small steps between which other tasks run.

A log may change between two steps. If its mutations were removed meanwhile, the read fails.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from functools import partial
from typing import Final

import orjson

from tallystick._model.thread_names import prefix_of_marks
from tallystick.errors import Compacted, NotFound, Reason
from tallystick_node.core.logs import CheckpointEvent, MutationEvent
from tallystick_node.core.retention import Hold, HoldKind, RetentionPolicy, RetentionRecord
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.services.retention.archive.log_file import ArchivePart
from tallystick_node.services.retention.plan import LogFacts, Plan, plan, wanted_seq
from tallystick_node.storage.pages import Page
from tallystick_node.storage.state.queries import AtSeq, AtTime, StateQueries

PART_MUTATIONS: Final = 2000
"""Maximum number of mutations archived and removed at a time. Their removal blocks the event loop."""

PART_BYTES: Final = 8 * 1024 * 1024
"""The same limit in serialized bytes. The last page that is read may exceed it."""

SIZES_AT_ONCE: Final = 2000
"""Mutation sizes added up before other tasks run."""

SIZES: Final = 200_000
"""Maximum number of mutations whose sizes one plan adds up. The next plan continues after the removed ones."""

_PAGE: Final = 200
_OWNERS: Final = 100
"""Maximum number of marks read for a thread. Only an agent whose name begins the thread's id can have one."""
_TRANSCRIPT: Final = re.compile(r"/transcripts/[^/]+/(main|sub/[^/]+)$")
"""The agents in which the session store of the Claude Agent SDK keeps entries. They are events, and in no state."""


class LogReader:
    """Reads what retention needs to know about logs."""

    def __init__(self, log: ReplicatedLog, reads: StateQueries) -> None:
        self._log = log
        self._reads = reads

    def policies(self) -> Sequence[RetentionRecord]:
        """Return the policies of all namespaces."""
        return self._log.read_or_stop(self._reads.retention.policies)

    def policy(self, namespace: str) -> RetentionPolicy:
        """Return the policy of a namespace, or one without limits if none was set."""
        record = self._log.read_or_stop(lambda: self._reads.retention.policy(namespace))
        return record.policy if record is not None else RetentionPolicy()

    def logs(self, namespace: str, prefix: str, after: Target | None, limit: int) -> Page[LogRecord]:
        """Return a page of a namespace's logs, by agent and branch."""
        return self._log.read_or_stop(lambda: self._reads.log_lists.logs(namespace, prefix, after, limit))

    def bounds(self, target: Target) -> tuple[LogRecord, int]:
        """Return the record of a log, and the seq after which it has mutations of its own.

        Raises:
            NotFound: it does not exist.
        """
        log = self._log.read_or_stop(lambda: self._reads.log(target))
        anchor = self._log.read_or_stop(lambda: self._reads.retention.anchor(log))
        return log, anchor.point.seq if anchor is not None else log.fork_seq

    def oldest_seq(self, log: LogRecord) -> int:
        """Return the seq from which on a log is complete, with what it shares with its ancestors."""
        return self._log.read_or_stop(lambda: self._reads.retention.oldest_seq(log))

    def holds(self, target: Target) -> list[Hold]:
        """Return what blocks the removal of a log's mutations, lowest seq first."""
        return self._log.read_or_stop(lambda: self._reads.retention.holds(target))

    async def plan_log(self, log: LogRecord, policy: RetentionPolicy, now_ms: int | None) -> Plan:
        """Return which mutations of a log to remove. `now_ms` is the time for ages; None removes nothing by age."""
        known = await self._read_facts(log, policy, now_ms)
        if wanted_seq(policy, known) == known.anchor_seq:
            return plan(policy, known, ())
        if _TRANSCRIPT.search(log.target.agent):
            return plan(policy, known, [Hold(HoldKind.TURN, known.anchor_seq, "transcript")])
        return plan(policy, known, self.holds(log.target) + await self._holds_of_thread(log.target))

    async def _holds_of_thread(self, target: Target) -> list[Hold]:
        """Keep the checkpoints that an open run has added to a LangGraph thread, since its replays read them again."""
        prefix, found = prefix_of_marks(target.agent), []
        for mark in self.logs(target.namespace, prefix, None, _OWNERS).items if prefix else ():
            read = await self._log.read_or_stop_async(partial(self._reads.state, mark.target, AtSeq(mark.seq)))
            match orjson.loads(read.state):
                case {"agent": str(name)}:
                    owner = Target(target.namespace, name)
                    found += [
                        Hold(HoldKind.LEASE, self._old_seq(target, run.started_unix_ms - 1), f"run {run.id}")
                        for run in self._log.read_or_stop(partial(self._reads.retention.begun_runs, owner))
                    ]
        return found

    async def size_bytes(self, log: LogRecord, after_seq: int, upto_seq: int) -> int:
        """Return the total size of the mutations after `after_seq`, up to `upto_seq`."""
        total, at = 0, after_seq
        while at < upto_seq:
            sizes = self._sizes(log, at, min(SIZES_AT_ONCE, upto_seq - at))
            if not sizes:
                break
            total, at = total + sum(sizes), at + len(sizes)
            await asyncio.sleep(0)
        return total

    def checkpoints(self, log: LogRecord, upto_seq: int) -> int:
        """Return how many checkpoints would be removed with the mutations up to a seq."""
        return self._log.read_or_stop(lambda: self._reads.log_lists.count_removable_checkpoints(log, upto_seq))

    def hash_at(self, target: Target, seq: int) -> bytes:
        """Return the hash of a mutation.

        Raises:
            Refused: it was removed.
        """
        page = self._log.read_or_stop(lambda: self._reads.mutations(target, seq - 1, 1))
        return _check_first_seq(page.items, seq)[0].hash

    async def part(self, target: Target, anchor_seq: int, upto_seq: int) -> ArchivePart:
        """Return mutations after `anchor_seq`, up to `upto_seq` or the limit of one archive file, for an archive.

        Raises:
            Refused: the mutations were removed.
        """
        base = await self._log.read_or_stop_async(lambda: self._reads.state(target, AtSeq(anchor_seq)))
        upto_seq = min(upto_seq, anchor_seq + PART_MUTATIONS)
        mutations: list[MutationEvent] = []
        size_bytes, at = 0, anchor_seq
        while at < upto_seq and size_bytes < PART_BYTES:
            await asyncio.sleep(0)
            page = self._mutations(target, at, min(_PAGE, upto_seq - at))
            mutations += page
            size_bytes += sum(len(mutation.raw) for mutation in page)
            at += len(page)
        taken = await self._read_checkpoints(target, anchor_seq, at)
        return ArchivePart(target, anchor_seq, base.hash, base.state, mutations, taken)

    def _mutations(self, target: Target, after_seq: int, limit: int) -> list[MutationEvent]:
        page = self._log.read_or_stop(lambda: self._reads.mutations(target, after_seq, limit))
        return _check_first_seq(page.items, after_seq + 1)

    async def _read_checkpoints(self, target: Target, from_seq: int, upto_seq: int) -> list[CheckpointEvent]:
        found: list[CheckpointEvent] = []
        after = 0
        while True:
            page = self._log.read_or_stop(lambda: self._reads.checkpoints(target, after, _PAGE))  # noqa: B023
            found += [taken for taken in page.items if from_seq <= taken.seq <= upto_seq]
            if not page.more or page.items[-1].seq > upto_seq:
                return found
            after = page.items[-1].position
            await asyncio.sleep(0)

    async def _read_facts(self, log: LogRecord, policy: RetentionPolicy, now_ms: int | None) -> LogFacts:
        anchor = self._log.read_or_stop(lambda: self._reads.retention.anchor(log))
        anchor_seq = anchor.point.seq if anchor is not None else log.fork_seq
        kept_bytes = log.log_bytes - (anchor.size_bytes if anchor is not None else 0)
        excess_bytes = kept_bytes - policy.max_log_bytes if policy.max_log_bytes else 0
        return LogFacts(
            log.target,
            anchor_seq,
            log.seq,
            self._old_seq(log.target, now_ms - policy.max_age_s * 1000) if policy.max_age_s and now_ms else 0,
            await self._excess_seq(log, anchor_seq, excess_bytes) if excess_bytes > 0 else 0,
        )

    def _old_seq(self, target: Target, before_unix_ms: int) -> int:
        try:
            return self._log.read_or_stop(lambda: self._reads.seq_at(target, AtTime(max(0, before_unix_ms))))
        except Compacted:
            return 0
        except NotFound as error:
            if error.reason is Reason.TIME_NOT_FOUND:
                return 0
            raise

    async def _excess_seq(self, log: LogRecord, anchor_seq: int, excess_bytes: int) -> int:
        at = anchor_seq
        while excess_bytes > 0 and at < anchor_seq + SIZES:
            sizes = self._sizes(log, at, SIZES_AT_ONCE)
            if not sizes:
                break
            for size in sizes:
                at, excess_bytes = at + 1, excess_bytes - size
                if excess_bytes <= 0:
                    break
            await asyncio.sleep(0)
        return at

    def _sizes(self, log: LogRecord, after_seq: int, limit: int) -> list[int]:
        return self._log.read_or_stop(lambda: self._reads.log_lists.sizes(log, after_seq, limit))


def _check_first_seq(mutations: list[MutationEvent], first_seq: int) -> list[MutationEvent]:
    """Return the mutations. Raise `Compacted` if they do not start at `first_seq`, because another node removed it."""
    if not mutations or mutations[0].seq != first_seq:
        raise Compacted(f"mutation {first_seq} was already removed")
    return mutations
