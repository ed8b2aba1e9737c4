"""Appends, reads, checkpoints, deletes and watches agents' logs. A good place to start reading the node.

A write is validated, checked against the JSON Schemas of its namespace, encoded and proposed to the replicated log.
Refusals that depend on state come from `core`, after the commit, and are raised here. A read waits until this node
satisfies the requested consistency, then queries the database.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple, TypeVar

from tallystick.errors import Refused
from tallystick.v1 import state_pb2
from tallystick_node.core.checks import check_name, check_target
from tallystick_node.core.logs import (
    Append,
    AppendResult,
    Checkpoint,
    CheckpointEvent,
    CheckpointResult,
    DeleteAgent,
    DeleteResult,
    MutationEvent,
)
from tallystick_node.core.state_machine import Outcome
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.encoding.mutations import admit_mutations
from tallystick_node.feed.feed import Batch, EventFilter, Feed
from tallystick_node.services import visible
from tallystick_node.services.add_operations import catch_up_for_adds, check_adds
from tallystick_node.services.replicated_log import ReadOptions, ReplicatedLog, page_items, unwrap_outcome
from tallystick_node.services.schema_checks import Asked, SchemaChecks
from tallystick_node.services.visible import Rights, VisibleLogs, unrestricted, visible_page
from tallystick_node.storage.errors import DatabaseDamagedError, DiskFailedError
from tallystick_node.storage.pages import Page
from tallystick_node.storage.state.queries import At, AtLastTurn, StateQueries, StateRead

OutcomeT = TypeVar("OutcomeT", CheckpointResult, DeleteResult)


class WriteOptions(NamedTuple):
    """Fields that all writes have.

    Attributes:
        key: idempotency key, or empty.
        expected_seq: sequence number at which the log must end, or None.
        actor: name that is stored as the author.
        checkpoint: checkpoint to take after an append, both or none. Its target, time and conditions are those of the
            append. Ignored until every member of the cluster can read it.
    """

    target: Target
    key: str
    expected_seq: int | None
    actor: str
    timeout_s: float
    checkpoint: Checkpoint | None = None


@dataclass(frozen=True, slots=True)
class RehydratedState:
    """A state, and the mutations that led to it since its newest checkpoint.

    Attributes:
        tail: those mutations, up to the requested limit, without the ones that retention removed. For a read at the end
            of the last turn, the mutations since then.
        open_turn: sequence number that began the open turn, or 0. Set only by reads at the end of the last turn.
        state_version: version of the schema that the state follows, or 0 if it has no schema.
    """

    state: StateRead
    tail: list[MutationEvent]
    tail_truncated: bool
    open_turn: int = 0
    state_version: int = 0


class LogService:
    """Use cases of an agent's log.

    Args:
        clock_ms: Unix time in milliseconds. It only sets timestamps; no decision depends on it.
        new_key: returns a new idempotency key.
        version: newest version of commands that every member reads.
    """

    def __init__(
        self,
        log: ReplicatedLog,
        reads: StateQueries,
        feed: Feed,
        checks: SchemaChecks,
        clock_ms: Callable[[], int],
        new_key: Callable[[], str],
        version: Callable[[], int],
    ) -> None:
        self._version = version
        self._log = log
        self._checks = checks
        self._reads = reads
        self._visible = VisibleLogs(reads)
        self._feed = feed
        self._clock_ms = clock_ms
        self._new_key = new_key

    @property
    def position(self) -> int:
        """Global position that this node has applied."""
        return self._log.position

    async def ready(self, read_from: ReadOptions) -> None:
        """Wait until this node can serve reads with these options. Raises as `read`."""
        await self._log.ready(read_from)

    def has_schema(self, target: Target) -> bool:
        """Return whether the states of an agent have a schema."""
        return self._log.read_or_stop(lambda: self._reads.registry.schema_for_agent(target)) is not None

    def has_schemas(self, namespace: str) -> bool:
        """Return whether a namespace has schemas, of states or of events."""
        return self._log.read_or_stop(lambda: self._reads.registry.position(namespace)) > 0

    def is_head_quick(self, target: Target) -> bool:
        """Return whether reading an agent's newest state is fast."""
        return self._log.read_or_stop(lambda: self._reads.is_head_quick(target))

    # Writes

    async def append(self, write: WriteOptions, mutations: Sequence[state_pb2.Mutation], epoch: int) -> AppendResult:
        """Append mutations to an agent's log, all or none.

        Raises:
            Refused: Invalid, Conflict, StaleOwner, NotFound (branch), QuotaExceeded.
            Unavailable: nothing was written.
            Undecided: the write may have been committed; retry with the same key.
        """
        if write.checkpoint is not None:
            await self._log.wait_begun(write.timeout_s)
        await catch_up_for_adds(self._log, self._version, _operations(mutations), write.timeout_s)
        (decided,) = await self._checks.decide([self._encode_append(write, mutations, epoch)], write.timeout_s)
        return _unwrap_append(decided)

    async def checkpoint(self, command: Checkpoint, key: str, timeout_s: float) -> CheckpointResult:
        """Create a checkpoint at the end of the log. The time of the command is set here.

        Raises:
            Refused: AlreadyExists, NotFound, Conflict, StaleOwner, Invalid.
            Unavailable, Undecided: as `append`.
        """
        command = replace(command, time_unix_ms=self._clock_ms())
        return await self._log.submit(command, timeout_s, CheckpointResult, key=key)

    async def delete_agent(self, write: WriteOptions, epoch: int) -> DeleteResult:
        """Delete an agent with its log, states and checkpoints.

        Raises:
            Refused: NotFound, Conflict, StaleOwner, Invalid.
            Unavailable, Undecided: as `append`.
        """
        command = DeleteAgent(
            time_unix_ms=self._clock_ms(),
            target=write.target,
            expected_seq=write.expected_seq,
            actor=write.actor,
            epoch=epoch,
        )
        key = write.key or self._new_key()  # deletions are counted by their keys, for the effects of steps
        return await self._log.submit(command, write.timeout_s, DeleteResult, key=key)

    async def append_in_order(
        self, appends: Sequence[tuple[WriteOptions, Sequence[state_pb2.Mutation], int]], timeout_s: float
    ) -> list[AppendResult | Refused]:
        """Commit the appends of one stream (options, mutations, fencing token) in order; return a result for each.

        Raises:
            Unavailable, Undecided: as `append`, for all appends that were not refused before the proposal.
        """
        if any(write.checkpoint is not None for write, _, _ in appends):
            await self._log.wait_begun(timeout_s)
        operations = _operations(mutation for _, mutations, _ in appends for mutation in mutations)
        await catch_up_for_adds(self._log, self._version, operations, timeout_s)
        admitted = [self._encode_or_refuse(*append) for append in appends]
        outcomes = await self._checks.decide([each for each in admitted if isinstance(each, Asked)], timeout_s)
        decided = iter(outcomes)
        return [_unwrap_append_or_refusal(next(decided)) if isinstance(each, Asked) else each for each in admitted]

    def _encode_or_refuse(
        self, write: WriteOptions, mutations: Sequence[state_pb2.Mutation], epoch: int
    ) -> Asked | Refused:
        try:
            return self._encode_append(write, mutations, epoch)
        except Refused as error:
            return error

    def _encode_append(self, write: WriteOptions, mutations: Sequence[state_pb2.Mutation], epoch: int) -> Asked:
        check_adds(self._version(), _operations(mutations))
        command = Append(
            time_unix_ms=self._clock_ms(),
            target=write.target,
            mutations=admit_mutations(mutations),
            expected_seq=write.expected_seq,
            epoch=epoch,
            actor=write.actor,
        )
        if write.checkpoint is not None and self._version() >= 2:
            command = replace(command, checkpoint=self._checkpoint_of(command, write.checkpoint))
        return Asked(command, mutations, write.key)

    @staticmethod
    def _checkpoint_of(command: Append, taken: Checkpoint) -> Checkpoint:
        """Return the checkpoint that an append takes."""
        return replace(
            taken,
            time_unix_ms=command.time_unix_ms,
            target=command.target,
            expected_seq=None,
            epoch=0,
        )

    # Reads

    def quick_state(self, target: Target) -> tuple[StateRead, int] | None:
        """Return the newest state with the version of its schema if it is read quickly, else None. See `ready`.

        Raises:
            NotFound: the agent or branch does not exist.
        """
        return self._log.read_or_stop(lambda: self._quick_state(target))

    def _quick_state(self, target: Target) -> tuple[StateRead, int] | None:
        check_target(target)
        log = self._reads.log(target)
        state = self._reads.quick_state(log)
        return None if state is None else (state, self._reads.registry.version_at_head(log))

    async def read(self, target: Target, at: At, read_from: ReadOptions, tail_limit: int) -> RehydratedState:
        """Return the state at a point of the log, with the newest checkpoint before it and the mutations since.

        Raises:
            NotFound: the agent, branch, seq, checkpoint or time does not exist.
            Compacted: retention removed it; `metadata["oldest_seq"]` is the oldest seq that is left.
            Unavailable, Undecided: this node cannot provide the requested consistency.
        """
        check_target(target)
        tail_limit = page_items("tail_limit", tail_limit) if tail_limit else 0
        await self._log.ready(read_from)
        state = await self._log.read_or_stop_async(lambda: self._reads.state(target, at))
        version = self._log.read_or_stop(lambda: self._reads.registry.version_at(target, state.seq))
        return replace(self._with_tail(target, at, state, tail_limit), state_version=version)

    def _with_tail(self, target: Target, at: At, state: StateRead, tail_limit: int) -> RehydratedState:
        if isinstance(at, AtLastTurn):
            return self._log.read_or_stop(lambda: self._since_turn(target, state, tail_limit))
        if not tail_limit:
            return RehydratedState(state, [], tail_truncated=False)
        first = state.checkpoint.seq if state.checkpoint is not None else 0
        if state.seq < state.oldest_seq:  # only the state is left; its mutations were removed
            return RehydratedState(state, [], tail_truncated=first < state.seq)
        first = max(first, state.oldest_seq)
        page = self._log.read_or_stop(lambda: self._reads.mutations(target, first, tail_limit))
        tail = [mutation for mutation in page.items if mutation.seq <= state.seq]
        reached = tail[-1].seq if tail else first
        return RehydratedState(state, tail, tail_truncated=reached < state.seq)

    def _since_turn(self, target: Target, state: StateRead, tail_limit: int) -> RehydratedState:
        log = self._reads.log(target)
        page = (
            self._reads.mutations(target, state.seq, tail_limit) if tail_limit else Page([], more=log.seq > state.seq)
        )
        return RehydratedState(state, page.items, page.more, self._reads.steps.open_turn(log))

    async def mutations(
        self, target: Target, after_seq: int, limit: int, read_from: ReadOptions
    ) -> Page[MutationEvent]:
        """Return a page of a log's mutations. Raises as `read`."""
        check_target(target)
        await self._log.ready(read_from)
        items = page_items("limit", limit)
        return self._log.read_or_stop(lambda: self._reads.mutations(target, after_seq, items))

    async def get_checkpoint(self, target: Target, name: str, read_from: ReadOptions) -> CheckpointEvent:
        """Return a checkpoint. Raises as `read`."""
        check_target(target)
        check_name("name", name)
        await self._log.ready(read_from)
        return self._log.read_or_stop(lambda: self._reads.checkpoint(target, name))

    async def checkpoints(
        self, target: Target, after_position: int, limit: int, read_from: ReadOptions
    ) -> Page[CheckpointEvent]:
        """Return a page of a log's checkpoints, oldest first. Raises as `read`."""
        check_target(target)
        await self._log.ready(read_from)
        items = page_items("limit", limit)
        return self._log.read_or_stop(lambda: self._reads.checkpoints(target, after_position, items))

    async def agents(
        self, namespace: str, prefix: str, after: str, limit: int, read_from: ReadOptions, rights: Rights = unrestricted
    ) -> Page[LogRecord]:
        """Return a page of a namespace's agents that the caller may read, by name. Raises as `read`."""
        check_name("namespace", namespace)
        if prefix:
            check_name("prefix", prefix)
        await self._log.ready(read_from)
        narrow = self._visible.agents(rights, namespace, prefix)
        read = partial(self._reads.agents, namespace, prefix, after)
        return await visible_page(self._log, prefix, after, limit, narrow, read)

    def asker(self, log: LogRecord) -> str:
        """Return the agent that a question of a filtered listing belongs to, else ""."""
        return self._visible.known_asker(log.target.agent)

    async def namespaces(
        self, after: str, limit: int, read_from: ReadOptions, rights: Rights = unrestricted
    ) -> Page[str]:
        """Return a page of the namespaces that have agents or contexts, and a grant to read. Raises as `read`."""
        await self._log.ready(read_from)
        read = partial(self._reads.log_lists.namespaces, after)
        return await visible_page(self._log, "", after, limit, visible.namespaces(rights), read)

    def state_version(self, log: LogRecord) -> int:
        """Return the version of the schema that a log's newest state follows, or 0 if it has no schema."""
        return self._log.read_or_stop(lambda: self._reads.registry.version_at_head(log))

    # Watches

    async def watch(
        self, watched: EventFilter, after: int | None, timeout_s: float, rights: Rights = unrestricted
    ) -> AsyncIterator[Batch]:
        """Yield the events committed after a global position (None: from now on), each once and in order.

        A watch of several agents has the events that the caller may read when they are sent.

        Raises:
            Compacted: the position is older than the events that this node keeps, or newer than the cluster's history.
            Invalid: a name is invalid.
            Unavailable: this node did not reach the position in time, has too many watches, or is stopping.
        """
        check_name("namespace", watched.namespace)
        for field, name in (("agent", watched.agent), ("agent_prefix", watched.prefix)):
            if name:
                check_name(field, name)
        if watched.agent is None:
            shown = partial(self._visible.events, rights, watched.namespace, watched.prefix or "")
            watched = replace(watched, visible=shown)
        if after is not None:
            await self._log.reach(after, timeout_s)
        async with contextlib.aclosing(self._feed.watch(watched, after)) as batches:
            try:
                async for batch in batches:
                    yield batch
            except (DatabaseDamagedError, DiskFailedError) as error:
                raise self._log.stop_for_damage(error) from error


def _operations(mutations: Iterable[state_pb2.Mutation]) -> Iterator[state_pb2.Operation]:
    for mutation in mutations:
        yield from mutation.operations


def _unwrap_append(outcome: Outcome | Refused) -> AppendResult:
    if isinstance(outcome, Refused):
        raise outcome
    return unwrap_outcome(outcome, AppendResult)


def _unwrap_append_or_refusal(outcome: Outcome | Refused) -> AppendResult | Refused:
    try:
        return _unwrap_append(outcome)
    except Refused as error:
        return error
