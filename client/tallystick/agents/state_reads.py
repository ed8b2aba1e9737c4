"""Read parts of a log's states at one or many points. From older nodes, each state is read whole."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Final

from tallystick._model import convert
from tallystick._model.json import check_text, to_unix_ms
from tallystick._model.log import MAIN, Consistency, Snapshot
from tallystick._rpc.paged_read import PagedRead
from tallystick.agents.parts import Parts, count
from tallystick.errors import Invalid
from tallystick.v1 import common_pb2, reads_pb2, state_pb2

_PAGE: Final = 1000


def log_points(at: Iterable[int | str | datetime]) -> list[reads_pb2.ReadPoint]:
    """Return the messages of seqs, names of checkpoints and times.

    Raises:
        Invalid: one is none of these.
    """
    if isinstance(at, str | bytes) or not isinstance(at, Iterable):
        raise Invalid("at must be a list, for example at=[3, 'checkpoint-1']", metadata={"field": "at"})
    return [_log_point(each) for each in at]


def _log_point(at: int | str | datetime) -> reads_pb2.ReadPoint:
    if isinstance(at, str):
        check_text(checkpoint=at)
        return reads_pb2.ReadPoint(checkpoint=at)
    if isinstance(at, datetime):
        return reads_pb2.ReadPoint(time_unix_ms=to_unix_ms(at))
    return reads_pb2.ReadPoint(seq=count("seq", at))


class StateReads:
    """One read of some parts of a log's states."""

    def __init__(self, read: PagedRead, ref: common_pb2.AgentRef, parts: Parts) -> None:
        self._read = read
        self._ref = ref
        self._parts = parts

    async def one(self, request: state_pb2.ReadRequest) -> Snapshot:
        """Return the parts of the state that a request for the whole state names."""
        at = request.WhichOneof("at")
        if request.tail_limit or at == "last_turn":
            return await self._with_tail(request)
        point = reads_pb2.ReadPoint(**({at: getattr(request, at)} if at else {}))
        page = await self._page([point])
        return self._snapshot(page.states[0], page.header, is_at_end=at is None)

    async def many(self, points: Sequence[reads_pb2.ReadPoint]) -> AsyncGenerator[Snapshot, None]:
        """Yield the parts at each point."""
        done = 0
        while done < len(points):
            page = await self._page(points[done : done + _PAGE])
            for selected in page.states:
                yield self._snapshot(selected, page.header, is_at_end=False)
            done += len(page.states)

    async def _page(self, points: Sequence[reads_pb2.ReadPoint]) -> reads_pb2.ReadStatesResponse:
        """Return the states at the first points, at least one."""
        request = reads_pb2.ReadStatesRequest(agent=self._ref, points=points, selection=self._parts.message)
        page = await self._read.send_if_supported(lambda node: node.reads.ReadStates, request)
        if page is not None:
            return page
        at = {field.name: value for field, value in points[0].ListFields()}
        whole = await self._read.send(lambda node: node.state.Read, state_pb2.ReadRequest(agent=self._ref, **at))
        return reads_pb2.ReadStatesResponse(header=whole.header, states=[self._parts.select(whole)])

    async def _with_tail(self, request: state_pb2.ReadRequest) -> Snapshot:
        """Read the whole state, since only that call returns mutations with it."""
        whole = await self._read.send(lambda node: node.state.Read, request)
        selected = self._parts.select(whole)
        track_read(self._read, self._ref, selected, is_at_end=request.WhichOneof("at") is None)
        whole.ClearField("state")
        snapshot = replace(convert.snapshot(whole), state=self._parts.state(self._ref.agent, selected))
        if snapshot.tail:
            last = snapshot.tail[-1]
            self._read.calls.observing.record_read(self._ref.agent, self._ref.branch or MAIN, last.seq, last.hash)
        return snapshot

    def _snapshot(
        self, selected: reads_pb2.SelectedState, header: common_pb2.ResponseHeader, *, is_at_end: bool
    ) -> Snapshot:
        track_read(self._read, self._ref, selected, is_at_end=is_at_end)  # a missing path is knowledge too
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


def track_read(
    read: PagedRead, ref: common_pb2.AgentRef, selected: reads_pb2.SelectedState, *, is_at_end: bool
) -> None:
    """Record that the program has got a state as it is stored, for causality and for schema versions."""
    log = (ref.agent, ref.branch or MAIN)
    is_head = is_at_end and read.consistency is Consistency.LINEARIZABLE
    read.calls.observing.record_read(*log, selected.seq, selected.hash, is_head=is_head)
    read.calls.versions.mark_raw_read(log)
