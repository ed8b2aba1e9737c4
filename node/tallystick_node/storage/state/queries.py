"""Queries of the state database: states, mutations, checkpoints, agents and events.

- A page is limited by items and by bytes, but has at least one item. `more` is True if further items follow.
- Missing objects raise `NotFound` with a reason. Queries change nothing.
- Queries run on the event loop between transactions, so each must be short. Only `state` uses a thread, to rebuild a
  large state.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import closing
from datetime import UTC, datetime
from itertools import pairwise
from typing import Final, NamedTuple

from msgspec import Struct

from tallystick._model.names import QUESTIONS
from tallystick.errors import NotFound, Reason, Unavailable
from tallystick_node.core import checks, limits
from tallystick_node.core.idle_agents import why_kept
from tallystick_node.core.json_values import canonical_json
from tallystick_node.core.logs import CheckpointEvent, MutationEvent
from tallystick_node.core.state_machine import Event
from tallystick_node.core.types import MAIN, LogRecord, Target
from tallystick_node.storage import limits as storage_limits
from tallystick_node.storage.errors import DatabaseDamagedError
from tallystick_node.storage.limits import AGENTS_SORTED_AT_ONCE
from tallystick_node.storage.pages import ALL_NAMES, NameRange, Page, take_page
from tallystick_node.storage.sqlite import MAX_INTEGER, Row, SqliteConnection
from tallystick_node.storage.state.activities import ActivityQueries
from tallystick_node.storage.state.ancestry import (
    AncestrySegment,
    ancestry,
    checkpoint_named,
    checkpoints_after,
    load_log_by_number,
    mutations_after,
    newest_checkpoint,
    newest_seq,
)
from tallystick_node.storage.state.anchors import is_readable, oldest_anchor, oldest_seq, point_at
from tallystick_node.storage.state.caches import CachedHead
from tallystick_node.storage.state.causality import CausalityQueries
from tallystick_node.storage.state.checkpoint_search import Found, Range, Search, search_checkpoints
from tallystick_node.storage.state.contexts import ContextQueries
from tallystick_node.storage.state.ended_questions import ended_questions
from tallystick_node.storage.state.event_gaps import Gap, may_have_events
from tallystick_node.storage.state.events import EVENT_SELECT, event_bytes, event_of, transaction_end
from tallystick_node.storage.state.leases import LeaseQueries
from tallystick_node.storage.state.logs import LOG_SELECT, LogQueries, log_of
from tallystick_node.storage.state.merges import MergeQueries
from tallystick_node.storage.state.past_states import PastStates, is_short, rebuild_cost
from tallystick_node.storage.state.payloads import PayloadQueries
from tallystick_node.storage.state.rebuild import check_end, rebuild
from tallystick_node.storage.state.replays import Replays
from tallystick_node.storage.state.retention import RetentionQueries
from tallystick_node.storage.state.run_figures import RunFigures
from tallystick_node.storage.state.schemas import SchemaQueries
from tallystick_node.storage.state.steps import StepQueries
from tallystick_node.storage.state.tables import SqlTables
from tallystick_node.storage.state.timelines import TimelineQueries

_ATTEMPTS: Final = 2
"""A state that was removed before it could be rebuilt is looked up again."""

__all__ = ["At", "AtCheckpoint", "AtLastTurn", "AtSeq", "AtTime", "Branch", "Head", "StateQueries", "StateRead"]


class _ToRebuild(Struct, frozen=True):
    """A state that is not in memory: the result without its `state`, the log's ancestry, and the approximate cost."""

    read: StateRead
    line: Sequence[AncestrySegment]
    cost_bytes: int


class Branch(NamedTuple):
    """A log of an agent, the branch that it started from (empty for `main`), and the size of its removed mutations."""

    log: LogRecord
    parent: str
    gone_bytes: int


class Head(Struct, frozen=True):
    """The end of the log."""


class AtSeq(Struct, frozen=True):
    """The point after the mutation with this sequence number; 0 is before the first."""

    seq: int


class AtCheckpoint(Struct, frozen=True):
    """The point of the checkpoint with this name."""

    name: str


class AtTime(Struct, frozen=True):
    """The point after the last mutation at or before this time."""

    time_unix_ms: int


class AtLastTurn(Struct, frozen=True):
    """The end of the last completed turn, or the oldest retained point if that is later."""


type At = Head | AtSeq | AtCheckpoint | AtTime | AtLastTurn


class StateRead(NamedTuple):
    """A state as canonical JSON, with the mutation at `seq` and the newest checkpoint up to it.

    `hash` and `time_unix_ms` are those of the mutation, empty and 0 at seq 0. `oldest_seq` is the point from which on
    the log is complete; 0 if nothing was removed.
    """

    seq: int
    state: bytes
    hash: bytes
    time_unix_ms: int
    checkpoint: CheckpointEvent | None
    oldest_seq: int = 0

    @property
    def digest(self) -> bytes:
        """SHA-256 of the state, as in checkpoints."""
        return hashlib.sha256(self.state).digest()


class StateQueries:
    """Queries on the connection of the thread that applies entries.

    Attributes:
        contexts: queries of shared contexts.
        leases: queries of leases.
        steps: queries of steps.
        teams: queries of team checkpoints.
        access: the access document.
        erasures: queries of erasures.
        payloads: queries of payloads.
        causality: queries whether one mutation happened before another.
        merges: queries of merges of branches.
        retention: queries of retention.
        log_lists: queries of many logs.
        registry: queries of schemas.
        replays: reads of many states of a log.
        activities: queries for overviews.
        timelines: summaries of ranges of logs.
    """

    def __init__(self, sql: SqliteConnection, tables: SqlTables, past_states: PastStates) -> None:
        self._sql = sql
        self._tables = tables
        self._past_states = past_states
        self._head_times: OrderedDict[bytes, int] = OrderedDict()
        """Times of the newest mutations of logs by their hashes, which cover them."""
        self.contexts = ContextQueries(sql, tables.contexts)
        self.leases = LeaseQueries(sql, tables.leases)
        self.steps = StepQueries(sql, tables, tables.steps)
        self.teams = tables.teams
        self.access = tables.access
        self.erasures = tables.erasures
        self.workflows = tables.workflows
        self.payloads = PayloadQueries(sql, tables.payloads)
        self.causality = CausalityQueries(sql, tables)
        self.merges = MergeQueries(sql, tables, tables.merges)
        self.retention = RetentionQueries(sql, tables)
        self.log_lists = LogQueries(sql)
        self.registry = SchemaQueries(sql, tables, tables.schemas)
        self.replays = Replays(sql, tables, past_states)
        self.activities = ActivityQueries(sql)
        self.run_figures = RunFigures(sql, tables.workflows)
        self.timelines = TimelineQueries(sql, self.leases)

    def idle_agents(
        self, namespace: str, prefix: str, after: str, before_unix_ms: int, limit: int
    ) -> tuple[dict[str, str], str]:
        """Return the next agents with a prefix, each with what keeps it or "", and the `after` of a further page."""
        found, size_bytes = {}, 0
        for log in self._tables.agent_deletions.matching(namespace, prefix, after, QUESTIONS, limit):
            found[log.target.agent] = why_kept(self._tables, log.target, before_unix_ms)
            size_bytes += log.state_bytes  # The check may have to rebuild the state.
            if len(found) == limit or size_bytes >= storage_limits.REBUILT_AT_ONCE_BYTES:
                return found, log.target.agent
        return found, ""

    def drop_states(self) -> None:
        """Drop the cached states of earlier points."""
        self._past_states.clear()
        self.replays.clear()

    @property
    def agent_count(self) -> int:
        """Number of agents in all namespaces."""
        return self._tables.agents

    @property
    def position(self) -> int:
        """Global position of the newest event; 0 before the first."""
        return self._tables.position

    async def state(self, target: Target, at: At) -> StateRead:
        """Return a state as `read_state` does, but rebuild a large one on a thread.

        Raises:
            NotFound, Compacted: as `read_state`.
            Overloaded: too many states are being rebuilt.
            Unavailable: `BEHIND`, this node is installing a copy of the state.
        """
        for _ in range(_ATTEMPTS):
            found = self._find_state(target, at)
            if isinstance(found, StateRead):
                return found
            if found.cost_bytes <= storage_limits.REBUILT_AT_ONCE_BYTES:
                return self._rebuilt(found)
            read = found.read
            self._sql.prepare()  # The thread sees only committed rows.
            state = await self._past_states.get(found.line[0].log.number, read.seq, read.hash)
            if state is not None:
                return read._replace(state=state)
        raise Unavailable("this node is installing a copy of the state; retry", reason=Reason.BEHIND)

    def is_head_quick(self, target: Target) -> bool:
        """Return whether reading the newest state is fast: it is in memory, or the log is short or does not exist."""
        log = self._tables.log(target)
        return log is None or is_short(log) or self._tables.cached_document(log) is not None

    def read_state(self, target: Target, at: At) -> StateRead:
        """Return the state at a point of a log. Blocks while the state is rebuilt.

        Raises:
            NotFound: the log or the point does not exist.
            Compacted: the state was removed by retention.
        """
        found = self._find_state(target, at)
        return found if isinstance(found, StateRead) else self._rebuilt(found)

    def quick_state(self, log: LogRecord) -> StateRead | None:
        """Return the newest state if it is in memory or its log is short, else None."""
        return self._in_memory(log) or self._of_short_log(log)

    def _in_memory(self, log: LogRecord) -> StateRead | None:
        known, document = self._tables.heads.get(log), self._tables.cached_document(log)
        if known is None or document is None:
            return None
        return StateRead(log.seq, canonical_json(document.root), log.hash, log.time_unix_ms, *known)

    def _of_short_log(self, log: LogRecord) -> StateRead | None:
        """Return the newest state of a short log without checkpoints, or None. It only queries the mutations."""
        if log.checkpoint or not is_short(log) or self._tables.cached_document(log) is not None:
            return None
        document = self._tables.document_of_whole_log(log)
        if document is None:
            return None
        self._tables.heads.put(log, CachedHead(checkpoint=None, oldest_seq=0))
        return self._in_memory(log)

    def _find_state(self, target: Target, at: At) -> StateRead | _ToRebuild:
        log = checks.find_log(self._tables, target)
        if isinstance(at, Head):
            read = self.quick_state(log)
            if read is not None:
                return read
        read = self.point(log, at)
        cached = self._tables.cached_document(log) if read.seq == log.seq else None
        if cached is not None:
            return read._replace(state=canonical_json(cached.root))
        line = ancestry(self._sql, log)
        return _ToRebuild(read, line, rebuild_cost(self._sql, log, line))

    def point(self, log: LogRecord, at: At) -> StateRead:
        """Return a point of a log without its `state`. Raises as `read_state`."""
        known = self._tables.heads.get(log) if isinstance(at, Head) else None
        if known is not None:
            return StateRead(log.seq, b"", log.hash, log.time_unix_ms, *known)
        line = ancestry(self._sql, log)
        seq = self._resolve(line, at)
        oldest = oldest_seq(self._sql, line)
        if not is_readable(self._sql, line, seq):
            raise checks.compacted(oldest)
        checkpoint = newest_checkpoint(self._sql, line, seq) if log.checkpoint else None
        if seq == log.seq:
            if (time_unix_ms := self._head_time(line)) == log.time_unix_ms:  # A cached head has the record's time.
                self._tables.heads.put(log, CachedHead(checkpoint, oldest))
            return StateRead(seq, b"", log.hash, time_unix_ms, checkpoint, oldest)
        point = point_at(self._sql, line, seq)
        return StateRead(seq, b"", point.hash, point.time_unix_ms, checkpoint, oldest)

    def _head_time(self, line: Sequence[AncestrySegment]) -> int:
        """Return the time of a log's newest mutation, which may be large, and so is loaded only once."""
        log = line[0].log
        if log.hash not in self._head_times:
            point = point_at(self._sql, line, log.seq)
            if point.hash != log.hash:
                raise DatabaseDamagedError(self._sql.path, f"log {log.number} does not match its last mutation")
            self._head_times[log.hash] = point.time_unix_ms
            if len(self._head_times) > storage_limits.LOGS_IN_MEMORY:
                self._head_times.popitem(last=False)
        return self._head_times[log.hash]

    def _rebuilt(self, wanted: _ToRebuild) -> StateRead:
        log, read = wanted.line[0].log, wanted.read
        if read.seq == log.seq:
            return read._replace(state=canonical_json(self._tables.document(log).root))
        rebuilt = rebuild(self._sql, wanted.line, read.seq)
        check_end(self._sql, log.number, rebuilt, read.hash)
        self._tables.replayed += rebuilt.replayed
        return read._replace(state=canonical_json(rebuilt.document.root))

    def seq_at(self, target: Target, at: At) -> int:
        """Return the sequence number of a point of a log.

        Raises:
            NotFound: the log or the point does not exist.
        """
        return self._resolve(ancestry(self._sql, checks.find_log(self._tables, target)), at)

    def log(self, target: Target) -> LogRecord:
        """Return the record of a log.

        Raises:
            NotFound: it does not exist.
        """
        return checks.find_log(self._tables, target)

    def mutations(self, target: Target, after_seq: int, limit: int) -> Page[MutationEvent]:
        """Return a log's mutations after a sequence number, oldest first; after 0, from the oldest retained one.

        Raises:
            NotFound: the log does not exist.
            Compacted: some of these mutations were removed by retention.
        """
        log = checks.find_log(self._tables, target)
        line = ancestry(self._sql, log)
        oldest = oldest_seq(self._sql, line)
        if 0 < after_seq < oldest:
            raise checks.compacted(oldest)
        after_seq = max(after_seq, oldest)
        with closing(mutations_after(self._sql, line, after_seq, limit + 1)) as events:
            page = take_page(events, limit, limits.PAGE_BYTES, event_bytes)
        seqs = [event.seq for event in page.items]
        if seqs != list(range(after_seq + 1, after_seq + 1 + len(seqs))) or page.more != (
            after_seq + len(seqs) < log.seq
        ):
            raise DatabaseDamagedError(self._sql.path, f"log {log.number} has no mutations after {after_seq}")
        return page

    def checkpoint(self, target: Target, name: str) -> CheckpointEvent:
        """Return a checkpoint by its name.

        Raises:
            NotFound: the log or the checkpoint does not exist.
        """
        return self._checkpoint(ancestry(self._sql, checks.find_log(self._tables, target)), name)

    def checkpoints(self, target: Target, after_position: int, limit: int) -> Page[CheckpointEvent]:
        """Return a log's checkpoints after a global position, oldest first.

        Raises:
            NotFound: the log does not exist.
        """
        line = ancestry(self._sql, checks.find_log(self._tables, target))
        with closing(checkpoints_after(self._sql, line, after_position, limit + 1)) as taken:
            page = take_page(taken, limit, limits.PAGE_BYTES, event_bytes)
        self._check_order([checkpoint.position for checkpoint in page.items], after_position)
        return page

    def search_checkpoints(self, target: Target, before: str, search: Search) -> Found:
        """Return a page of a search of a log's checkpoints; with a name, of those created before that one.

        Raises:
            NotFound: the log or the named checkpoint does not exist.
        """
        line = ancestry(self._sql, checks.find_log(self._tables, target))
        if before:
            end = min(search.within.before, self._checkpoint(line, before).position)
            search = search._replace(within=Range(search.within.after, end))
        return search_checkpoints(self._sql, line, search)

    def logs_created_after(self, number: int, limit: int) -> list[tuple[int, Target]]:
        """Return the numbers and names of the next logs, which are verified when the logs are looked up."""
        query = "SELECT number, namespace, agent, branch FROM logs WHERE number > ? ORDER BY number LIMIT ?"
        return [(row[0], Target(*row[1:])) for row in self._sql.rows(query, (number, limit))]

    def agent_names(
        self, namespace: str, prefix: str, after: str, limit: int, within: NameRange = ALL_NAMES
    ) -> Page[str]:
        """Return the names that `agents` returns. They are verified when their logs are looked up."""
        rows = self._agent_rows(
            "SELECT agent FROM logs", namespace, within.cut(*NameRange.with_prefix(prefix)), after, limit + 1
        )
        return Page([name for (name,) in rows[:limit]], len(rows) > limit)

    def agents(
        self, namespace: str, prefix: str, after: str, limit: int, within: NameRange = ALL_NAMES
    ) -> Page[LogRecord]:
        """Return the `main` logs of the agents whose names start with `prefix` and sort after `after`, by name."""
        rows = self._agent_rows(LOG_SELECT, namespace, within.cut(*NameRange.with_prefix(prefix)), after, limit + 1)
        return Page([log_of(self._sql, row).record for row in rows[:limit]], len(rows) > limit)

    def has_agents(self, namespace: str, prefix: str) -> bool:
        """Return whether the name of an agent starts with `prefix`. For questions, that seldom needs a commit."""
        return bool(self._tables.agent_deletions.matching(namespace, prefix, "", "", 1))

    def ended_questions(self, namespace: str, name: str) -> tuple[int, list[str]]:
        """See `ended_questions.ended_questions`."""
        return ended_questions(self._sql, namespace, name)

    def newest_agents(
        self, namespace: str, before: int | None, names: NameRange, limit: int
    ) -> tuple[list[LogRecord], str]:
        """Look at the first agents of a range, and return the `main` logs that were written last before a position.

        Also return the name at which the search has stopped.
        """
        within = "WHERE namespace = ? AND agent >= ? AND agent < ? AND branch = ?"
        beyond = self._sql.row(
            f"SELECT agent FROM logs {within} ORDER BY agent LIMIT 1 OFFSET ?",  # noqa: S608 - no value is in the text
            (namespace, *names, MAIN, AGENTS_SORTED_AT_ONCE),
        )
        end = names.end if beyond is None else beyond[0]
        rows = self._sql.rows(
            f"{LOG_SELECT} {within} AND l.position < coalesce(?, l.position + 1) ORDER BY l.position DESC LIMIT ?",
            (namespace, names.first, end, MAIN, before, limit),
        )
        return [log_of(self._sql, row).record for row in rows], end

    def _agent_rows(self, select: str, namespace: str, names: NameRange, after: str, limit: int) -> list[Row]:
        # One lower bound, since SQLite would search by one of two and scan up to the other.
        return self._sql.rows(
            f"{select} WHERE namespace = ? AND agent >= ? AND agent < ? AND agent != ? AND branch = ?"
            " ORDER BY agent LIMIT ?",
            (namespace, *names.cut(first=after), after, MAIN, limit),
        )

    def branches(self, target: Target, after: str, limit: int) -> Page[Branch]:
        """Return the branches of an agent, including `main`, whose names sort after `after`, by name.

        Raises:
            NotFound: the agent does not exist.
        """
        checks.find_log(self._tables, target._replace(branch=MAIN))
        rows = self._sql.rows(
            f"{LOG_SELECT} WHERE namespace = ? AND agent = ? AND branch > ? ORDER BY branch LIMIT ?",
            (target.namespace, target.agent, after, limit + 1),
        )
        logs = [log_of(self._sql, row).record for row in rows[:limit]]
        names = {0: ""} | {log.number: log.target.branch for log in logs}
        for log in logs:
            if log.parent not in names:
                names[log.parent] = load_log_by_number(self._sql, log.parent).target.branch
        anchors = [self.retention.anchor(log) for log in logs]
        gone = [anchor.size_bytes if anchor is not None else 0 for anchor in anchors]
        listed = [Branch(log, names[log.parent], size_bytes) for log, size_bytes in zip(logs, gone, strict=True)]
        return Page(listed, len(rows) > limit)

    def events(self, after_position: int, limit: int, max_bytes: int = limits.PAGE_BYTES) -> list[Event]:
        """Return the events of all namespaces after a global position, oldest first. Empty only if there are none.

        Of a deleted agent, only the event of its deletion remains.
        """
        rows = self._sql.each(
            f"{EVENT_SELECT} WHERE e.position > ? ORDER BY e.position LIMIT ?",
            (min(after_position, MAX_INTEGER), limit),
        )
        with closing(rows):
            page = take_page((event_of(self._sql, row) for row in rows), limit, max_bytes, event_bytes).items
        self._check_order([event.position for event in page], after_position)
        return page

    def transaction_end(self, position: int) -> int:
        """Return the position of the last mutation that was appended together with the one at `position`, if any."""
        return transaction_end(self._sql, position)

    def newest_gone(self, namespace: str, agent: str | None, prefix: str | None) -> int:
        """Return the global position of the newest mutation removed by retention, among the watched agents, or 0."""
        return self.retention.newest_gone(namespace, agent, prefix)

    def may_have_events(
        self, namespace: str, agent: str | None, prefix: str | None, after_position: int, upto: int
    ) -> bool:
        """Return False if the watched agents have no events after a global position, up to another."""
        return may_have_events(self._sql, namespace, agent, prefix, Gap(after_position, upto))

    def _check_order(self, positions: Sequence[int], after_position: int) -> None:
        """Raise DatabaseDamagedError if positions are not ascending: a damaged page may return wrong rows."""
        if any(before >= after for before, after in pairwise([after_position, *positions])):
            raise DatabaseDamagedError(self._sql.path, f"positions after {after_position} are not in order")

    def _resolve(self, line: Sequence[AncestrySegment], at: At) -> int:
        head_seq = line[0].last_seq
        match at:
            case Head():
                return head_seq
            case AtSeq():
                if at.seq > head_seq:
                    raise checks.seq_not_found(head_seq)
                return at.seq
            case AtCheckpoint():
                return self._checkpoint(line, at.name).seq
            case AtTime():
                return self._seq_at_time(line, at.time_unix_ms)
            case AtLastTurn():
                return max(self._tables.steps.last_turn_end(line[0].log), oldest_seq(self._sql, line))

    def _seq_at_time(self, line: Sequence[AncestrySegment], time_unix_ms: int) -> int:
        oldest = oldest_anchor(self._sql, line)
        if oldest is not None and oldest.point.time_unix_ms > time_unix_ms:
            raise checks.compacted(oldest.point.seq)
        first = oldest.point.seq if oldest is not None else 0
        seq = newest_seq(self._sql, line, lambda mutation: mutation.time_unix_ms <= time_unix_ms, first)
        if seq == 0:
            raise NotFound(f"the log starts after {_time_text(time_unix_ms)}", reason=Reason.TIME_NOT_FOUND)
        return seq

    def _checkpoint(self, line: Sequence[AncestrySegment], name: str) -> CheckpointEvent:
        taken = checkpoint_named(self._sql, line, name)
        if taken is None:
            raise checks.checkpoint_not_found(line[0].log.target, name)
        return taken


def _time_text(time_unix_ms: int) -> str:
    try:
        return f"{datetime.fromtimestamp(time_unix_ms / 1000, UTC):%Y-%m-%dT%H:%M:%S}.{time_unix_ms % 1000:03}Z"
    except ValueError, OverflowError, OSError:  # a request may have any number
        return f"{time_unix_ms} ms since 1970"
