"""Read agents' logs: the state at any point, parts of one or many states, and the mutations."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Iterable, Sequence
from copy import replace
from datetime import datetime
from typing import Final

import orjson

from tallystick._client_state.paged_read import PagedRead
from tallystick._cluster.listings import is_listed
from tallystick._model import convert
from tallystick._model.json import JSON, check_text, decode, to_unix_ms
from tallystick._model.listings import LeaseInfo, NamedState
from tallystick._model.log import (
    MAIN,
    Consistency,
    DecidedMutation,
    Snapshot,
    StateDigest,
)
from tallystick._model.selection import Selection
from tallystick.errors import Invalid, NotFound, Reason
from tallystick.v1 import common_pb2, lease_pb2, reads_pb2, state_pb2

PAGE: Final = 500
"""The number of items that one request of a listing asks for."""
_POINTS_PAGE: Final = 1000
_MAX_COUNT: Final = 2**63 - 1
_MAX_PAGE_ITEMS: Final = 1000


def request_at(
    ref: common_pb2.AgentRef, checkpoint: str | None, seq: int | None, time: datetime | None, *, at_turn: bool = False
) -> state_pb2.ReadRequest:
    """Return a request for the state at one point of a log, or at its end if no point is given."""
    request = state_pb2.ReadRequest(agent=ref)
    if checkpoint is None and seq is None and time is None and not at_turn:
        return request
    if sum(point is not None for point in (checkpoint, seq, time)) + at_turn > 1:
        raise Invalid("use only one of checkpoint, seq, time and at_turn", metadata={"field": "at"})
    if checkpoint is not None:
        check_text(checkpoint=checkpoint)
        request.checkpoint = checkpoint
    elif seq is not None:
        if seq < 0:
            raise Invalid(f"seq {seq} is negative; without it, the newest state is read", metadata={"field": "seq"})
        request.seq = seq
    elif time is not None:
        request.time_unix_ms = to_unix_ms(time)
    elif at_turn:
        request.last_turn = True
    return request


def whole_snapshot(
    read: PagedRead, log: tuple[str, str], answer: state_pb2.ReadResponse, *, is_at_end: bool
) -> Snapshot:
    """Return the snapshot of a whole state, and record that the program has read it. `log` is the agent and branch."""
    snapshot = convert.snapshot(answer)
    _track_state(read, log, snapshot, is_at_end=is_at_end)
    if snapshot.tail:
        read.calls.observing.record_read(*log, snapshot.tail[-1].seq, snapshot.tail[-1].hash)
    return snapshot


async def read_digest(read: PagedRead, request: state_pb2.ReadRequest) -> StateDigest:
    """Return the digest of the state that a request names."""
    request.digest_only = True
    return convert.state_digest(await read.send(lambda node: node.state.Read, request))


async def empty_snapshot(read: PagedRead, ref: common_pb2.AgentRef) -> Snapshot | None:
    """Return an empty snapshot with a revision to watch from, or None if the agent exists now."""
    request = state_pb2.ListAgentsRequest(namespace=ref.namespace, prefix=ref.agent, limit=1)
    answer = await read.send(lambda node: node.state.ListAgents, request)
    if any(info.agent.agent == ref.agent for info in answer.agents):
        return None
    return Snapshot(state={}, seq=0, revision=convert.revision(answer.header.revision))


async def list_mutations(
    read: PagedRead, ref: common_pb2.AgentRef, after_seq: int, limit: int | None, *, raw: bool
) -> AsyncGenerator[DecidedMutation]:
    """Yield the mutations after a seq, at most `limit` if that is given."""
    request = state_pb2.ListMutationsRequest(agent=ref, after_seq=after_seq, raw=raw)
    left = math.inf if limit is None else limit
    while left:
        request.limit = int(min(left, PAGE))
        page = await read.send(lambda node: node.state.ListMutations, request)
        for message in page.mutations:
            track_point(read, ref, message.seq, message.hash)
            yield convert.decided_mutation(message)
        if not (page.more and page.mutations):
            return
        request.after_seq, left = page.mutations[-1].seq, left - len(page.mutations)


class Parts:
    """One part of a state, or several by their paths.

    Raises:
        Invalid: the arguments are not valid.
    """

    def __init__(self, path: str, paths: Iterable[str] | None, last: int | None) -> None:
        if paths is not None and (path or isinstance(paths, str)):
            raise Invalid("use either path='/a' or paths=['/a', '/b']", metadata={"field": "paths"})
        self._is_single = paths is None
        self._paths = [path] if paths is None else list(dict.fromkeys(paths))
        for each in self._paths:
            if not isinstance(each, str):
                raise Invalid(f"a path is a string such as '/a/0', not {each!r:.50}", metadata={"field": "path"})
            check_text(path=each)
        self.message = reads_pb2.Selection(paths=self._paths, last=None if last is None else count("last", last))
        self._selection = Selection(self.message)

    def state(self, agent: str, selected: reads_pb2.SelectedState) -> JSON:
        """Return the part, or a dict of those that exist by their paths.

        Raises:
            NotFound: `PATH_NOT_FOUND`, the only part does not exist.
        """
        if not self._is_single:
            return {path: decode(part) for path, part in zip(self._paths, selected.parts, strict=True) if part}
        (path,), (part,) = self._paths, selected.parts
        if not part:
            raise NotFound(
                f"the state of agent {agent!r} has nothing at {path[:100]!r} at seq {selected.seq}",
                reason=Reason.PATH_NOT_FOUND,
                metadata={"agent": agent, "path": path, "seq": str(selected.seq)},
            )
        return decode(part)

    def select(self, whole: state_pb2.ReadResponse) -> reads_pb2.SelectedState:
        """Select the parts of a whole state, as a node does."""
        return reads_pb2.SelectedState(
            parts=self._selection.parts_of(orjson.loads(whole.state)),
            seq=whole.seq,
            hash=whole.hash,
            time_unix_ms=whole.time_unix_ms,
            state_version=whole.state_version,
            revision=whole.header.revision,
            checkpoint=whole.checkpoint if whole.HasField("checkpoint") else None,
        )


class PartsRead:
    """One read of some parts of a log's states."""

    def __init__(self, read: PagedRead, ref: common_pb2.AgentRef, parts: Parts) -> None:
        self._read = read
        self._ref = ref
        self._log = (ref.agent, ref.branch or MAIN)
        self._parts = parts

    async def one(self, request: state_pb2.ReadRequest) -> Snapshot:
        """Return the parts of the state that a request for the whole state names."""
        at = request.WhichOneof("at")
        if request.tail_limit or at == "last_turn":
            return await self._with_tail(request)
        point = reads_pb2.ReadPoint(**({at: getattr(request, at)} if at else {}))
        page = await self._page([point])
        return self._snapshot(page.states[0], page.header, is_at_end=at is None)

    async def many(self, points: Sequence[reads_pb2.ReadPoint]) -> AsyncGenerator[Snapshot]:
        """Yield the parts at each point."""
        done = 0
        while done < len(points):
            page = await self._page(points[done : done + _POINTS_PAGE])
            for selected in page.states:
                yield self._snapshot(selected, page.header, is_at_end=False)
            done += len(page.states)

    async def _page(self, points: Sequence[reads_pb2.ReadPoint]) -> reads_pb2.ReadStatesResponse:
        """Return the states at the first points, at least one."""
        request = reads_pb2.ReadStatesRequest(agent=self._ref, points=points, selection=self._parts.message)
        return await self._read.send(lambda node: node.reads.ReadStates, request)

    async def _with_tail(self, request: state_pb2.ReadRequest) -> Snapshot:
        """Read the whole state, since only that call returns mutations with it."""
        whole = await self._read.send(lambda node: node.state.Read, request)
        selected = self._parts.select(whole)
        _track_state(self._read, self._log, selected, is_at_end=request.WhichOneof("at") is None)
        whole.ClearField("state")
        snapshot = replace(convert.snapshot(whole), state=self._parts.state(self._ref.agent, selected))
        if snapshot.tail:
            last = snapshot.tail[-1]
            track_point(self._read, self._ref, last.seq, last.hash)
        return snapshot

    def _snapshot(
        self, selected: reads_pb2.SelectedState, header: common_pb2.ResponseHeader, *, is_at_end: bool
    ) -> Snapshot:
        _track_state(self._read, self._log, selected, is_at_end=is_at_end)  # a missing path is knowledge too
        return Snapshot(
            state=self._parts.state(self._ref.agent, selected),
            seq=selected.seq,
            revision=convert.revision(selected.revision),
            hash=selected.hash,
            time_unix_ms=selected.time_unix_ms,
            checkpoint=convert.checkpoint(selected.checkpoint) if selected.HasField("checkpoint") else None,
            age_ms=header.age_ms,
            state_version=selected.state_version,
            given_version=selected.state_version,
        )


async def list_states(
    read: PagedRead, namespace: str, prefix: str, after: str, parts: Parts, limit: int | None
) -> AsyncGenerator[NamedState]:
    """Yield the newest states of the agents that `list_agents` yields, if they have any of the parts."""
    check_text(prefix=prefix, after=after)
    left = None if limit is None else count("limit", limit)
    request = reads_pb2.ListStatesRequest(namespace=namespace, prefix=prefix, after=after, selection=parts.message)
    while left != 0:
        request.limit = min(left or PAGE, PAGE)
        page = await read.send(lambda node: node.reads.ListStates, request)
        listed = [each for each in page.states if is_listed(each.agent, prefix)][:left]
        for each in listed:
            _track_state(read, (each.agent, MAIN), each, is_at_end=True)
            state, revision = parts.state(each.agent, each), convert.revision(each.revision)
            yield NamedState(each.agent, state, each.seq, each.hash, each.time_unix_ms, revision, each.state_version)
        if not page.next_after:
            return
        request.after = page.next_after
        left = None if left is None else left - len(listed)


def log_points(at: Iterable[int | str | datetime]) -> list[reads_pb2.ReadPoint]:
    """Return the messages of seqs, names of checkpoints and times.

    Raises:
        Invalid: one is none of these.
    """
    if isinstance(at, str | bytes) or not isinstance(at, Iterable):
        raise Invalid("at must be a list, for example at=[3, 'checkpoint-1']", metadata={"field": "at"})
    return [_log_point(each) for each in at]


def count(field: str, value: object) -> int:
    """Return an argument that must be a whole number from 0 on.

    Raises:
        Invalid: it is none.
    """
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= _MAX_COUNT:
        raise Invalid(f"{field} must be a whole number from 0 on, not {value!r:.50}", metadata={"field": field})
    return value


def page_size(field: str, items: int) -> int:
    """Return a number of items, or raise `Invalid` if a page cannot have it."""
    if not 1 <= count(field, items) <= _MAX_PAGE_ITEMS:
        raise Invalid(f"{field} must be 1 to {_MAX_PAGE_ITEMS}, not {items}", metadata={"field": field})
    return items


def track_point(read: PagedRead, ref: common_pb2.AgentRef, seq: int, hash_: bytes) -> None:
    """Record that the program has read a log up to a mutation, for causality."""
    read.calls.observing.record_read(ref.agent, ref.branch or MAIN, seq, hash_)


def _track_state(
    read: PagedRead, log: tuple[str, str], state: Snapshot | reads_pb2.SelectedState, *, is_at_end: bool
) -> None:
    """Record that the program has got a state as it is stored, for causality and for schema versions."""
    is_head = is_at_end and read.consistency is Consistency.LINEARIZABLE
    read.calls.observing.record_read(*log, state.seq, state.hash, is_head=is_head)
    read.calls.versions.mark_raw_read(log)


def _log_point(at: int | str | datetime) -> reads_pb2.ReadPoint:
    if isinstance(at, str):
        check_text(checkpoint=at)
        return reads_pb2.ReadPoint(checkpoint=at)
    if isinstance(at, datetime):
        return reads_pb2.ReadPoint(time_unix_ms=to_unix_ms(at))
    return reads_pb2.ReadPoint(seq=count("seq", at))


async def describe_lease(read: PagedRead, ref: common_pb2.AgentRef) -> LeaseInfo:
    """Return the lease of a log, with its holder."""
    answer = await read.send(lambda node: node.leases.DescribeLease, lease_pb2.DescribeLeaseRequest(agent=ref))
    return convert.lease_info(answer.lease)
