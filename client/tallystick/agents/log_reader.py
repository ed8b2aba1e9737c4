"""Reads of an agent's log: its state at any point, its mutations and its checkpoints."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Awaitable, Iterable
from datetime import datetime
from functools import lru_cache
from typing import Final

from tallystick._model import convert
from tallystick._model.causality import Observed
from tallystick._model.json import ObjectLike, check_text, encode, to_unix_ms
from tallystick._model.log import MAIN, Checkpoint, Consistency, DecidedMutation, Snapshot, StateDigest
from tallystick._model.owned_names import owner_of
from tallystick._rpc.call_limits import REFERENCES_KEPT
from tallystick._rpc.calls import Calls
from tallystick._rpc.paged_read import PagedRead
from tallystick.agents.checkpoint_search import CheckpointSearch, conditions
from tallystick.agents.parts import Parts, count
from tallystick.agents.state_reads import StateReads, log_points
from tallystick.errors import Invalid, NotFound, Reason
from tallystick.runs.scope import record_use
from tallystick.schemas.compatible_versions import check_comparable
from tallystick.schemas.pydantic_models import ModelT, TypedSnapshot, as_model
from tallystick.schemas.version_cache import has_no_state
from tallystick.v1 import common_pb2, reads_pb2, state_pb2

PAGE: Final = 500
DEFAULT_TAIL: Final = 100


def _reference(namespace: str, name: str, branch: str) -> tuple[common_pb2.AgentRef, str, str]:
    """Return the message that names a log, with the agent and the branch in it."""
    check_text(namespace=namespace, agent=name, branch=branch)
    ref = common_pb2.AgentRef(
        namespace=namespace, agent=name, branch=branch if branch != MAIN else "", owner=owner_of(name)
    )
    return ref, ref.agent, ref.branch or MAIN


_shared_reference = lru_cache(maxsize=REFERENCES_KEPT)(_reference)
"""For programs that make an `Agent` for each call. Nothing may change these messages."""


class LogReader:
    """One branch of an agent, with methods to read it. Holds no connection."""

    def __init__(
        self, calls: Calls, *, namespace: str, name: str, consistency: Consistency, branch: str = MAIN
    ) -> None:
        self._calls = calls
        make = _shared_reference if type(name) is str else _reference  # equal names may have different owners
        self._ref, self._name, self._branch = make(namespace, name, branch)
        self._consistency = consistency
        self._seen_state = b"{}"
        """The state that was last read at the end of the log, as JSON text."""

    def __repr__(self) -> str:
        return f"Agent({self.name!r}, namespace={self.namespace!r}, branch={self.branch!r})"

    @property
    def name(self) -> str:
        """The agent's name."""
        return self._name

    @property
    def namespace(self) -> str:
        """The namespace of the agent."""
        return self._ref.namespace

    @property
    def branch(self) -> str:
        """The branch that this object reads."""
        return self._branch

    @property
    def observed(self) -> Observed:
        """The other logs and contexts that this client has read. Later mutations carry those not yet recorded."""
        return self._calls.observing.all(besides=(self.name, self.branch))

    async def read(
        self,
        *,
        checkpoint: str | None = None,
        seq: int | None = None,
        time: datetime | None = None,
        at_turn: bool = False,
        tail: int = 0,
        path: str = "",
        paths: Iterable[str] | None = None,
        last: int | None = None,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> Snapshot:
        """Return the state at the head, or at one of: a checkpoint, a seq, a time (last mutation not after it), a turn.

        The state is returned as it is stored; `rehydrate` and `upcast` migrate it to the program's schema version.

        Example:
            newest = (await agent.read(path="/messages", last=10)).state

        Args:
            at_turn: read at the end of the last completed turn; the tail has the later mutations. See `rehydrate`.
            tail: also return the mutations after the newest checkpoint, at most this many (limit 1000).
            path: a JSON Pointer; `state` is only this part. A part is not for `upcast`, and `save(merge=True)` does not
                count it as read.
            paths: several JSON Pointers instead; `state` is a dict of the parts by path, without the missing ones.
            last: of each part that is a list, only this many items at its end.
            consistency: consistency of this read; None: the client's default.

        Raises:
            NotFound: the agent, or the point of its log, does not exist; or, with `PATH_NOT_FOUND`, the state at
                `metadata["seq"]` has nothing at `path`.
            Compacted: retention has removed that point; `metadata["oldest_seq"]` is the oldest one left.
        """
        request = self._at(checkpoint, seq, time, at_turn=at_turn)
        if request.WhichOneof("at") != "seq":  # The state at a seq is the same in every execution of a run.
            record_use(self.namespace, self._name, self._branch)
        request.tail_limit = tail
        if path or paths is not None or last is not None:
            return await StateReads(self._paged(consistency, timeout_s), self._ref, Parts(path, paths, last)).one(
                request
            )
        answer = await self._read(request, consistency, timeout_s)
        snapshot = convert.snapshot(answer)
        is_at_end = request.WhichOneof("at") is None
        if is_at_end:
            self._seen_state = answer.state
        is_head = is_at_end and (consistency or self._consistency) is Consistency.LINEARIZABLE
        self._track_read(snapshot.seq, snapshot.hash, is_head=is_head)
        if snapshot.tail:
            self._track_read(snapshot.tail[-1].seq, snapshot.tail[-1].hash)
        self._calls.versions.mark_raw_read((self._name, self._branch))
        return snapshot

    def states(
        self,
        at: Iterable[int | str | datetime],
        *,
        path: str = "",
        paths: Iterable[str] | None = None,
        last: int | None = None,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[Snapshot, None]:
        """Yield the states at many points, in the order given. In ascending or descending order they cost one replay.

        Example:
            async for snapshot in agent.states(at=["turn-2", "turn-1", 0]):
                print(snapshot.seq, snapshot.state)

        Args:
            at: seqs, names of checkpoints, and times.
            path, paths, last: the parts of each state, as in `read`.
            timeout_s: limits the fetch of each page.

        Raises:
            NotFound, Compacted: as `read`, after the states before that point were yielded.
        """
        return StateReads(self._paged(consistency, timeout_s), self._ref, Parts(path, paths, last)).many(log_points(at))

    def upcast(self, snapshot: Snapshot) -> Snapshot:
        """Return the snapshot with its state migrated to the program's schema version. A newer state is left as it is.

        Raises:
            Invalid: an upcaster is missing.
        """
        return self._calls.versions.upcast((self.name, self.branch), snapshot)

    async def check_versions(self, *snapshots: Snapshot, timeout_s: float | None = None) -> None:
        """Check that states of this agent can be compared and merged, although some may have an older schema version.

        Raises:
            Conflict: `STATE_VERSION`, an older one needs an upcaster, which this program does not have.
        """
        await check_comparable(self._calls, self._ref, snapshots, timeout_s)

    async def state_digest(
        self,
        *,
        checkpoint: str | None = None,
        seq: int | None = None,
        time: datetime | None = None,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> StateDigest:
        """Return the digest of the state at the head, a checkpoint, a seq or a time. The state itself is not sent.

        Raises:
            NotFound: the agent, or the point of its log, does not exist.
            Compacted: retention has removed that point; `metadata["oldest_seq"]` is the oldest one left.
        """
        request = self._at(checkpoint, seq, time)
        request.digest_only = True
        return convert.state_digest(await self._read(request, consistency, timeout_s))

    async def rehydrate(
        self,
        *,
        checkpoint: str | None = None,
        seq: int | None = None,
        time: datetime | None = None,
        at_turn: bool = False,
        tail: int = DEFAULT_TAIL,
        missing_ok: bool = True,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> Snapshot:
        """Return what a starting agent needs: its state, the newest checkpoint, and the mutations since.

        An agent without a log starts at seq 0 with the state `{}`; with `missing_ok=False` that is `NotFound`. The
        client's upcasters migrate an older state to the program's schema version.

        Args:
            at_turn: return the state at the end of the last completed turn (seq 0 if there is none), and all later
                mutations as the tail. `Snapshot.open_turn` is the turn that was left open.

        Raises:
            NotFound: the point of the log does not exist.
        """
        at_head = checkpoint is None and seq is None and time is None and self.branch == MAIN
        while True:
            try:
                snapshot = await self.read(
                    checkpoint=checkpoint,
                    seq=seq,
                    time=time,
                    at_turn=at_turn,
                    tail=tail,
                    consistency=consistency,
                    timeout_s=timeout_s,
                )
                return self._migrate_read(snapshot, is_at_end=not (checkpoint or seq is not None or time or at_turn))
            except NotFound as error:
                if not (missing_ok and at_head and error.reason is Reason.AGENT_NOT_FOUND):
                    raise
            empty = await self._empty(consistency or self._consistency, timeout_s)
            if empty is not None:
                self._seen_state = b"{}"
                return empty

    async def rehydrate_as(
        self,
        model: type[ModelT],
        *,
        initial: ModelT | None = None,
        checkpoint: str | None = None,
        seq: int | None = None,
        time: datetime | None = None,
        at_turn: bool = False,
        tail: int = DEFAULT_TAIL,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> TypedSnapshot[ModelT]:
        """Do the same as `rehydrate`, and return the state as a Pydantic model.

        A later `save` of the model keeps fields of the stored state that the model does not know.

        Example:
            plan = await agent.rehydrate_as(Plan, initial=Plan(goal="ship it"))
            print(plan.state.goal, plan.seq)

        Args:
            initial: the state of an agent that has none yet; None: the model validated from `{}`.

        Raises:
            NotFound: the point of the log does not exist.
            Invalid: `SCHEMA_VIOLATION`, the state does not fit the model; the metadata have path, rule and version.
        """
        snapshot = await self.rehydrate(
            checkpoint=checkpoint,
            seq=seq,
            time=time,
            at_turn=at_turn,
            tail=tail,
            consistency=consistency,
            timeout_s=timeout_s,
        )
        self._calls.versions.saw_model((self.name, self.branch), model)
        if initial is not None and has_no_state(snapshot):
            return TypedSnapshot(initial, snapshot)
        return TypedSnapshot(as_model(model, snapshot.state, snapshot.given_version), snapshot)

    def log(
        self,
        *,
        after_seq: int = 0,
        limit: int | None = None,
        raw: bool = False,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[DecidedMutation, None]:
        """Yield the mutations after a seq, oldest first, up to the end of the log.

        `after_seq=0` begins with the oldest mutation that retention has kept; see `tallystick.history.beginning`.

        Args:
            limit: at most this many; no more are fetched.
            raw: include the hashed bytes, to verify the hash chain (`tallystick.history.Chain`).
            timeout_s: limits the fetch of each page.

        Raises:
            NotFound: the agent does not exist.
            Compacted: retention has removed mutations after this seq; `metadata["oldest_seq"]` is the oldest one left.
        """
        left = math.inf if limit is None else count("limit", limit)
        return self._log(after_seq, left, raw, consistency or self._consistency, timeout_s)

    def checkpoints(
        self,
        *,
        newest_first: bool = False,
        before: str | None = None,
        limit: int | None = None,
        where: ObjectLike | None = None,
        prefix: str = "",
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[Checkpoint, None]:
        """Yield the checkpoints in the order of their creation, oldest first. The nodes apply the filters.

        Example:
            async for checkpoint in agent.checkpoints(newest_first=True, where={"by": "planner"}, limit=10):
                print(checkpoint.name)

        Args:
            before: only those created before the checkpoint of this name.
            limit: at most this many.
            where: only those whose metadata has all these members with equal values; `True` is not 1, and a missing
                member is not `None`. A key that begins with `/` is a JSON Pointer.
            prefix: only those whose names begin with it.
            timeout_s: limits the fetch of each page.

        Raises:
            NotFound: the agent, or the checkpoint `before`, does not exist.
        """
        if not (newest_first or where or prefix) and before is None and limit is None:
            return self._checkpoints(consistency or self._consistency, timeout_s)
        if before == "":
            raise Invalid("before must be the name of a checkpoint, or None", metadata={"field": "before"})
        check_text(before=before, prefix=prefix)
        request = reads_pb2.FindCheckpointsRequest(
            agent=self._ref,
            newest_first=newest_first,
            before=before or "",
            prefix=prefix,
            where=conditions(where or {}),
        )
        most = None if limit is None else count("limit", limit)
        return CheckpointSearch(self._paged(consistency, timeout_s), request, most).results()

    async def get_checkpoint(
        self, name: str, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> Checkpoint:
        """Return the checkpoint of this name.

        Raises:
            NotFound: the agent or the checkpoint does not exist.
        """
        check_text(checkpoint=name)
        consistency = consistency or self._consistency
        request = state_pb2.GetCheckpointRequest(
            agent=self._ref, options=self._calls.session.read_options(consistency), name=name
        )
        answer = await self._calls.read(
            lambda node: node.state.GetCheckpoint, request, consistency=consistency, timeout_s=timeout_s
        )
        self._track_read(answer.checkpoint.seq, answer.checkpoint.hash)
        return convert.checkpoint(answer.checkpoint)

    def _migrate_read(self, snapshot: Snapshot, *, is_at_end: bool) -> Snapshot:
        migrated = self.upcast(snapshot)
        if is_at_end and migrated.given_version != snapshot.given_version:
            self._seen_state = encode(migrated.state)
        return migrated

    def _at(
        self, checkpoint: str | None, seq: int | None, time: datetime | None, *, at_turn: bool = False
    ) -> state_pb2.ReadRequest:
        request = state_pb2.ReadRequest(agent=self._ref)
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

    def _read(
        self, request: state_pb2.ReadRequest, consistency: Consistency | None, timeout_s: float | None
    ) -> Awaitable[state_pb2.ReadResponse]:
        consistency = consistency or self._consistency
        request.options.CopyFrom(self._calls.session.read_options(consistency))
        return self._calls.read(lambda node: node.state.Read, request, consistency=consistency, timeout_s=timeout_s)

    def _paged(self, consistency: Consistency | None, timeout_s: float | None) -> PagedRead:
        return PagedRead(self._calls, consistency or self._consistency, timeout_s)

    def _track_read(self, seq: int, hash_: bytes, *, is_head: bool = False) -> None:
        self._calls.observing.record_read(self._name, self._branch, seq, hash_, is_head=is_head)

    async def _empty(self, consistency: Consistency, timeout_s: float | None) -> Snapshot | None:
        """Return an empty snapshot with a revision to watch from, or None if the agent exists now."""
        request = state_pb2.ListAgentsRequest(
            namespace=self.namespace,
            options=self._calls.session.read_options(consistency),
            prefix=self.name,
            limit=1,
        )
        answer = await self._calls.read(
            lambda node: node.state.ListAgents, request, consistency=consistency, timeout_s=timeout_s
        )
        if any(info.agent.agent == self.name for info in answer.agents):
            return None
        return Snapshot(state={}, seq=0, revision=convert.revision(answer.header.revision))

    async def _log(
        self, after_seq: int, left: float, raw: bool, consistency: Consistency, timeout_s: float | None
    ) -> AsyncGenerator[DecidedMutation, None]:
        request = state_pb2.ListMutationsRequest(agent=self._ref, after_seq=after_seq, raw=raw)
        while left:
            request.limit = int(min(left, PAGE))
            request.options.CopyFrom(self._calls.session.read_options(consistency))
            page = await self._calls.read(
                lambda node: node.state.ListMutations, request, consistency=consistency, timeout_s=timeout_s
            )
            for message in page.mutations:
                self._track_read(message.seq, message.hash)
                yield convert.decided_mutation(message)
            if not (page.more and page.mutations):
                return
            request.after_seq, left = page.mutations[-1].seq, left - len(page.mutations)

    async def _checkpoints(self, consistency: Consistency, timeout_s: float | None) -> AsyncGenerator[Checkpoint, None]:
        request = state_pb2.ListCheckpointsRequest(agent=self._ref, limit=PAGE)
        while True:
            request.options.CopyFrom(self._calls.session.read_options(consistency))
            page = await self._calls.read(
                lambda node: node.state.ListCheckpoints, request, consistency=consistency, timeout_s=timeout_s
            )
            for message in page.checkpoints:
                self._track_read(message.seq, message.hash)
                yield convert.checkpoint(message)
            if not (page.more and page.checkpoints):
                return
            request.after_revision = page.checkpoints[-1].revision.position
