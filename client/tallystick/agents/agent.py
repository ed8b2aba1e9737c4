"""`Agent`: one branch of an agent's log, and everything that a program can do with it.

Its methods check and document their arguments. The requests are made in `reads`, `writes`, `checkpoints` and `removal`,
and in the packages of the other features.
"""

from __future__ import annotations

import asyncio
import copy
import hashlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from copy import replace
from datetime import datetime, tzinfo
from functools import cached_property, lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, Final, NoReturn, Self, cast, overload

from tallystick import ops
from tallystick._client_state.calls import ClientCalls
from tallystick._client_state.paged_read import PagedRead
from tallystick._common.call_limits import REFERENCES_KEPT
from tallystick._model import convert
from tallystick._model.causality import Observed
from tallystick._model.json import (
    JSON,
    JSONLike,
    Key,
    ObjectLike,
    check_text,
    decode,
    encode,
    key_text,
    pointer,
    to_time,
)
from tallystick._model.limit import Limit
from tallystick._model.listings import BranchInfo, LeaseInfo
from tallystick._model.log import (
    MAIN,
    Appended,
    Checkpoint,
    Consistency,
    DecidedMutation,
    Mutation,
    Operation,
    Revision,
    Snapshot,
    StateDigest,
)
from tallystick._model.names import QUESTIONS
from tallystick._model.owned_names import owner_of
from tallystick._model.serialize import encode_object
from tallystick._util.must_await import must_await
from tallystick.agents import checkpoints, graph_threads, reads, removal, writes
from tallystick.agents.append_stream import DEFAULT_WINDOW, AppendStream
from tallystick.agents.reads import Parts, PartsRead, count
from tallystick.agents.seen_states import SeenStates
from tallystick.agents.timeline import Timeline, read_timeline
from tallystick.erasure import Erasure
from tallystick.errors import AlreadyExists, Conflict, Invalid, NotFound, Reason, StaleOwner, TallystickError, Undecided
from tallystick.history.agent_like import Point
from tallystick.history.apply_merge import ATTEMPTS
from tallystick.history.branches import Branches
from tallystick.history.diff import StateChange, same
from tallystick.history.diff_operations import mutations
from tallystick.history.history import History
from tallystick.history.save_state import StateSaver
from tallystick.leases.lease import DEFAULT_TTL_S, DEFAULT_WAIT_S, Lease, release_lease
from tallystick.leases.write_epoch import NO_LEASE, BorrowedEpoch, WriteEpoch
from tallystick.outbox.apply_operations import apply_operation
from tallystick.outbox.log_client import LogClient
from tallystick.outbox.outbox import DEFAULT_PATIENCE_S, Outbox
from tallystick.retention import CompactedLog
from tallystick.runs.agent_step import Effect, OnAmbiguous, OnFailed, StepArguments, StepPolicy, run_step, warn_of_wait
from tallystick.runs.call_identity.disguised_inputs import check_options
from tallystick.runs.call_identity.identity import LABEL_CHARS
from tallystick.runs.lifecycle import Runs
from tallystick.runs.limits.limit_block import LimitBlock
from tallystick.runs.named_steps import watch_step
from tallystick.runs.outliving_steps import marking
from tallystick.runs.pause import Pause, PauseLeases
from tallystick.runs.questions import Questions
from tallystick.runs.races.first import first
from tallystick.runs.refusals import refuse
from tallystick.runs.retries.step_writes import Repeat, write_once, writing_step
from tallystick.runs.scope import CURRENT
from tallystick.runs.serialization.arguments_and_results import reader
from tallystick.runs.serialization.large_results import looks_like_reference
from tallystick.runs.step_function import check_not_generator, is_async
from tallystick.runs.steps import StepChange, StepOperations, StepRequests, Steps
from tallystick.runs.threads import RunExecutor
from tallystick.runs.turn import OnOpen, Turn
from tallystick.runs.unrecorded import check_in_step, refuse_repeated
from tallystick.schemas.compatible_versions import check_comparable
from tallystick.schemas.migration_results import Brought
from tallystick.schemas.pydantic_models import Model, ModelInstance, TypedSnapshot, as_model, as_state
from tallystick.schemas.version_cache import has_no_state
from tallystick.v1 import common_pb2, reads_pb2
from tallystick.workflows import handle
from tallystick.workflows.chains import Continued
from tallystick.workflows.decorator import Startable, Workflow, budget_of, stored_call
from tallystick.workflows.execution import Execution, current_execution
from tallystick.workflows.handle import RunHandle
from tallystick.workflows.results import results
from tallystick.workflows.run_claims import RunClaim, claim
from tallystick.workflows.store import Duration, IfBusy, WorkflowStore, start_request
from tallystick.workflows.tagging import tagging_of
from tallystick.workflows.value_waits import WaitTarget, wait_for
from tallystick.workflows.values import ScheduleInfo

if TYPE_CHECKING:
    from tallystick._client import Client
    from tallystick.contexts.run_replica import Draft

DEFAULT_TAIL: Final = 100
_ENDS_AT_WAITS: Final = "A wait would also end it. Hold it within one step, or use agent.claim or agent.limit"


class Agent:
    """An agent's JSON state, with the log of its changes, its checkpoints and its runs. `Client.agent` returns it.

    The object stands for one branch of the agent, and holds no connection of its own.

    Every method may raise `Unavailable`, which means that nothing has happened. A write may also raise `Undecided`,
    which means that it may have been applied. To retry such a write safely, pass `error.metadata["idempotency_key"]` as
    its `idempotency_key`.
    """

    def __init__(
        self, calls: ClientCalls, *, namespace: str, name: str, actor: str, consistency: Consistency, branch: str = MAIN
    ) -> None:
        self._calls = calls
        make = _shared_reference if type(name) is str else _reference  # equal names may have different owners
        self._ref, self._name, self._branch = make(namespace, name, branch)
        self._actor = actor
        self._consistency = consistency
        self._fence = WriteEpoch()
        self._writer = writes.Writer(calls, self._ref, self._name, self._branch, self._fence, actor)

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
    def client(self) -> Client:
        """The client that this object came from. A workflow reaches other agents and contexts through it."""
        return self._calls.client

    @property
    def observed(self) -> Observed:
        """The other logs and contexts that this client has read. Later mutations carry those not yet recorded."""
        return self._calls.observing.all(besides=(self.name, self.branch))

    @property
    def epoch(self) -> int:
        """The epoch of the lease that writes of this object carry now; 0: none.

        Raises:
            StaleOwner: the lease was lost.
        """
        return self._fence.epoch

    @property
    def steps(self) -> Steps:
        """The agent's steps: begin, complete, fail, list and load them one by one. `step` does a whole step."""
        return self._steps

    @property
    def history(self) -> History:
        """The agent's history: differences, reverts, undo and redo."""
        return History(self._aside(), self._branches, self._calls.key, partial(self._calls.redacted, self.name))

    # Reading the state and the log

    async def get_state(self, *, consistency: Consistency | None = None, timeout_s: float | None = None) -> Any:
        """Return the agent's current state, or `{}` if the agent doesn't exist yet.

        You get your own copy, so changing it stores nothing. Use `read` if you also need the seq, or if you want an
        earlier state or only a part of it.

        Example:
            messages = (await agent.get_state()).get("messages", [])
        """
        return (await self.rehydrate(tail=0, consistency=consistency, timeout_s=timeout_s)).state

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
        """Read the agent's state, either as it is now or as it was at an earlier point (time travel).

        To read an earlier state, pass one of `checkpoint`, `seq`, `time` and `at_turn`. The state is returned as it is
        stored, whereas `rehydrate` and `upcast` convert it to your program's schema version. If the agent may not exist
        yet, use `get_state` or `rehydrate`, which return `{}` for a new agent.

        Example:
            snapshot = await agent.read()
            print(snapshot.seq, snapshot.state)
            newest = (await agent.read(path="/messages", last=10)).state

        Args:
            checkpoint: Read the state at the checkpoint with this name.
            seq: Read the state after the mutation with this sequence number.
            time: Read the state after the last mutation at or before this time, which needs a time zone.
            at_turn: Read the state at the end of the last completed turn. The tail then has the later mutations.
            tail: Also return the mutations after the newest checkpoint, up to this many. The maximum is 1,000.
            path: Return only the part of the state at this JSON Pointer. You can't pass such a part to `upcast`, and
                `save` doesn't count it as read.
            paths: Return several parts. `Snapshot.state` is then a dict of the parts by path, without missing parts.
            last: Of each part that is a list, return only this many items from its end.

        Returns:
            A `Snapshot` with the `state`, its `seq`, and the `revision` after which a watch can continue.

        Raises:
            NotFound: The agent or the requested point doesn't exist. With the reason `PATH_NOT_FOUND`, the state at
                `metadata["seq"]` has nothing at `path`.
            Compacted: Retention has removed the requested point. The oldest seq left is in `metadata["oldest_seq"]`.
        """
        request = reads.request_at(self._ref, checkpoint, seq, time, at_turn=at_turn)
        at = request.WhichOneof("at")
        request.tail_limit = tail
        read = self._paged(consistency, timeout_s)
        if path or paths is not None or last is not None:
            return await PartsRead(read, self._ref, Parts(path, paths, last)).one(request)
        answer = await read.send(lambda node: node.state.Read, request)
        snapshot = reads.whole_snapshot(read, (self._name, self._branch), answer, is_at_end=at is None)
        if at is None:
            self._seen.note(answer.state, snapshot.state)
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
    ) -> AsyncGenerator[Snapshot]:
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
        read = PartsRead(self._paged(consistency, timeout_s), self._ref, Parts(path, paths, last))
        return read.many(reads.log_points(at))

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
        request = reads.request_at(self._ref, checkpoint, seq, time)
        return await reads.read_digest(self._paged(consistency, timeout_s), request)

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
                return self.upcast(snapshot)
            except NotFound as error:
                if not (missing_ok and at_head and error.reason is Reason.AGENT_NOT_FOUND):
                    raise
            empty = await reads.empty_snapshot(self._paged(consistency, timeout_s), self._ref)
            if empty is not None:
                self._seen.note(b"{}", empty.state)
                return empty

    async def rehydrate_as[ModelT: Model](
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
            state = initial
        else:
            state = as_model(model, snapshot.state, snapshot.given_version)
        if seen := self._seen.find(snapshot.state):
            seen.given = state
        return TypedSnapshot(state, snapshot)

    def log(
        self,
        *,
        after_seq: int = 0,
        limit: int | None = None,
        raw: bool = False,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[DecidedMutation]:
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
        most = None if limit is None else count("limit", limit)
        return reads.list_mutations(self._paged(consistency, timeout_s), self._ref, after_seq, most, raw=raw)

    async def timeline(
        self,
        *,
        first_seq: int = 1,
        last_seq: int | None = None,
        samples: int = 200,
        limit: int = 200,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> Timeline:
        """Summarize a range of the log of any length in one call: times, checkpoints, turns, steps, leases, forks.

        Example:
            for step in (await agent.timeline()).open_steps:
                print(step.name, "began at seq", step.begun_seq)

        Args:
            first_seq, last_seq: both are included; None: the end of the log. Cut to the retained mutations.
            samples: maximum number of mutations whose time is returned, up to 1000.
            limit: maximum length of each other list, up to 1000.

        Raises:
            NotFound: the agent or the branch does not exist.
        """
        return await read_timeline(
            self._paged(consistency, timeout_s), self._ref, (first_seq, last_seq), samples, limit
        )

    async def drift(self, state: JSONLike, *, at: Point = None, timeout_s: float | None = None) -> list[StateChange]:
        """Return the differences between a state in memory and the stored one; see `History.drift`.

        Example:
            paths = [change.path for change in await agent.drift(self.state, at=self.seq)]
        """
        return await self.history.drift(state, at=at, timeout_s=timeout_s)

    # Writing

    async def append(
        self,
        *operations: Operation,
        cause: str = "",
        trace_id: str = "",
        schema_version: int = 0,
        checkpoint: str | None = None,
        metadata: ObjectLike | None = None,
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Appended:
        """Change the agent's state by appending one mutation to its log.

        When the call returns, the mutation is on the disks of a majority of the nodes. The first append creates the
        agent.

        Example:
            from tallystick import ops

            await agent.append(ops.set("/status", "busy"), ops.append("/messages", "Hello"))
            await agent.append(ops.increment("/batches"), checkpoint="batch-1", metadata={"rows": 500})

        Args:
            operations: Up to 10,000 operations from `tallystick.ops`. They are applied in order, and if one of them is
                refused, none is applied.
            cause: Why you made the change. This text is stored with the mutation.
            trace_id: An id of your own, such as that of a request, which is stored with the mutation.
            schema_version: The schema version that the state has from this mutation on. You rarely need it, since the
                client sets the version that your program supports.
            checkpoint: Also create a checkpoint with this name, atomically with the mutation.
            metadata: A JSON object to store with the checkpoint.
            expected_seq: Refuse the write unless the log ends at this seq. Pass 0 to require an empty log.
            idempotency_key: A string of at most 64 bytes. Repeating the call with the same key returns the first result
                and changes nothing. By default, the client makes a key for its own retries.

        Returns:
            An `Appended` with the `seq` and the `revision` of the new mutation.

        Raises:
            Invalid: An operation doesn't fit the state, or a limit is exceeded.
            Conflict: The log doesn't end at `expected_seq`.
            StaleOwner: Another client holds the agent's lease.
            AlreadyExists: The agent already has a checkpoint with this name.
        """
        mutation = Mutation.of(*operations, cause=cause, trace_id=trace_id, schema_version=schema_version)
        return await self.append_many(
            (mutation,),
            checkpoint=checkpoint,
            metadata=metadata,
            expected_seq=expected_seq,
            idempotency_key=idempotency_key,
            timeout_s=timeout_s,
        )

    async def append_many(
        self,
        mutations: Sequence[Mutation],
        *,
        checkpoint: str | None = None,
        metadata: ObjectLike | None = None,
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Appended:
        """Append several mutations next to each other in the log, all or none, with a checkpoint if that has a name.

        If this program has a schema for the state, the mutations carry its version. A state of an older version is
        migrated first, by a mutation of its own.

        Raises:
            AlreadyExists: a checkpoint has this name.
            Conflict: the log does not end at `expected_seq`; `STATE_VERSION`, the state has a newer version than this
                program supports.
            Invalid: an operation does not fit the state, or a limit is exceeded; `SCHEMA_VIOLATION`.
        """
        if metadata is not None and checkpoint is None:
            raise Invalid("metadata belong to a checkpoint: give it a name", metadata={"field": "metadata"})
        if idempotency_key is None and expected_seq is None and (step := writing_step()):
            listed = [*mutations]
            operations = [operation for each in listed for operation in each.operations]

            def again(made: list[Operation]) -> Awaitable[Appended]:
                mutation = replace(next(each for each in listed if each.operations), operations=tuple(made), id=b"")
                return writes.append(self._writer, [mutation], None, None, None, None, timeout_s)

            return await write_once(
                step,
                (self.namespace, self._name, self._branch),
                # The `repr` of a mutation is shortened.
                [repr(listed), repr(operations), [repr(each.payload_json) for each in listed], checkpoint, metadata],
                lambda key: writes.append(self._writer, listed, checkpoint, metadata, None, key, timeout_s),
                Repeat(lambda _: operations, apply_operation, self._aside, again, timeout_s) if operations else None,
            )
        return await writes.append(
            self._writer, mutations, checkpoint, metadata, expected_seq, idempotency_key, timeout_s
        )

    async def record(
        self,
        kind: str,
        payload: object = None,
        *,
        cause: str = "",
        trace_id: str = "",
        schema_version: int = 0,
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Appended:
        """Append a custom event, for example `record("tool_result", {...})`. It does not change the state.

        Raises:
            Conflict: the log does not end at `expected_seq`.
            Invalid: the kind is empty or `state`, or the payload is not JSON.
        """
        mutation = Mutation.event(kind, payload, cause=cause, trace_id=trace_id, schema_version=schema_version)
        return await self.append_many(
            (mutation,), expected_seq=expected_seq, idempotency_key=idempotency_key, timeout_s=timeout_s
        )

    async def update(
        self,
        members: ObjectLike,
        *,
        cause: str = "",
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Appended:
        """Set top-level keys of the agent's state and leave the other keys alone, as `dict.update` does.

        To change something deeper in the state, or to add to a list, use `append`.

        Example:
            await agent.update({"status": "done", "answer": 42})

        Args:
            members: The keys to set, with their new values.
            cause, expected_seq, idempotency_key: These work as for `append`.

        Raises:
            Invalid: The state is not a JSON object, or `members` is empty or too large.
            Conflict: The log doesn't end at `expected_seq`.
            StaleOwner: Another client holds the agent's lease.
        """
        made = [ops.set(pointer(key), value) for key, value in members.items()]
        return await self.append_many(
            mutations(made, cause=cause),
            expected_seq=expected_seq,
            idempotency_key=idempotency_key,
            timeout_s=timeout_s,
        )

    async def save(
        self,
        state: JSONLike | ModelInstance,
        *,
        merge: bool = True,
        cause: str = "",
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Appended | None:
        """Store what you have changed in the agent's state, which you pass as a whole value or Pydantic model.

        Change the object that a read has returned, and pass that. It is compared with that read, or with its own last
        save, and only the differences are sent. What other writers or steps have changed meanwhile stays. If you read
        the state with `rehydrate_as`, fields that your model doesn't know stay too, and `ops.delete` removes them.

        This `Agent` recognizes the last 8 objects that it has read or saved. Any other value, such as a copy, is
        compared with what the calling task, thread or tool has last read or saved.

        Example:
            state = await agent.get_state()
            state["messages"].append({"role": "user", "content": text})
            await agent.save(state)

        Args:
            merge: Pass False to replace the whole state, whatever others have written.
            cause: Why the state changed, for the record.
            expected_seq: Replace the whole state, but only if the log ends here. Pass 0 to require an empty log.
            idempotency_key: If a save of this state with this key was applied, return its result and change nothing.

        Returns:
            The result of the append, or None if you have changed nothing.

        Raises:
            Conflict: With the reason `MERGE_CONFLICT`, another write has changed the place in `metadata["path"]` too,
                even if to the same value, or this object hasn't read the values that it would replace, or no read has
                returned the value and it is unclear whether it is meant to undo another write. Otherwise, the log
                doesn't end at `expected_seq`, or other writers kept appending.
            Invalid: The state is not JSON or is too large, or the difference is larger than an append may be (2 MB).
        """
        plain, states = as_state(state), self._seen
        saved = self._calls.redacted(self.name, encode_object(plain), is_model=plain is not state)
        try:
            async with states.saving:
                origin = states.origin_of(state)
                base = origin.base()

                def write(key: str | None) -> Awaitable[Appended | None]:
                    return self._saver.save(
                        saved,
                        base=base if merge and expected_seq is None else None,
                        cause=cause,
                        expected_seq=expected_seq,
                        key=key,
                        timeout_s=timeout_s,
                    )

                def replacement(stored: JSON) -> list[Operation]:
                    is_whole = not merge or (base.text is not None and same(decode(base.text), stored))
                    return [ops.replace(decode(saved))] if is_whole else []

                try:
                    if idempotency_key is None and expected_seq is None and (step := writing_step()):
                        content = hashlib.sha256(saved).hexdigest()
                        repeat = Repeat(replacement, apply_operation, self._aside, lambda _: write(None), timeout_s)
                        agent = self.namespace, self._name, self._branch
                        done = await write_once(step, agent, content, write, repeat)
                    else:
                        done = await write(key_text(idempotency_key))
                except Undecided, asyncio.CancelledError:
                    if origin.seen:
                        origin.seen.is_in_doubt = True
                    raise
                states.note_saved(saved, state, origin)
                return done
        except Conflict as error:
            if error.reason is Reason.MERGE_CONFLICT:
                states.note_refused()
                if scope := CURRENT.get():
                    await refuse(scope, error)
            raise

    async def edit(
        self,
        state: JSONLike,
        *,
        cause: str = "",
        wait_s: float = DEFAULT_WAIT_S,
        force: bool = False,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Appended | None:
        """Change the state of an agent that may be running, for example to correct it by hand.

        Read the state with this object, change it, and pass it to `edit`. The call pauses the agent's run between two
        steps, saves only what you have changed since your read, and lets the run continue. The run sees the change at
        its next step. If this object already holds the lease, no pause is needed.

        Example:
            state = await agent.get_state()
            state["limit"] = 100
            await agent.edit(state, cause="by ann")

        Args:
            state: The whole state, with your changes.
            wait_s: How many seconds to wait for the run to pause.
            force: Write at once, even if another client holds the lease. That client may overwrite your changes.
            cause, idempotency_key: These work as for `save`.

        Returns:
            The result of the append, or None if you have changed nothing.

        Raises:
            Conflict: The agent hasn't paused in time, or another writer has changed the same place, as for `save`.
            Invalid: The state is not JSON, the difference is too large, or this object runs the agent in another task.
        """
        if self._fence.gate is not None and CURRENT.get() is None:
            self._fence.check_free()  # the run reads with this object too, so the person's changes cannot be told

        async def save(editor: Agent) -> Appended | None:
            editor._seen = self._seen
            return await editor.save(state, cause=cause, idempotency_key=idempotency_key, timeout_s=timeout_s)

        if self.epoch != NO_LEASE:
            return await save(self)
        if not force:
            editor = self._editor()
            async with editor.pause(wait_s=wait_s):
                return await save(editor)
        for _ in range(ATTEMPTS):
            lease = await self.describe_lease(consistency=Consistency.LINEARIZABLE, timeout_s=timeout_s)
            with suppress(StaleOwner):  # the lease has just changed hands
                return await save(self._editor(lease))
        raise Conflict(f"the lease of agent {self.name!r} changed during each of {ATTEMPTS} attempts")

    def stream(self, *, window: int = DEFAULT_WINDOW, timeout_s: float | None = None) -> AppendStream:
        """Open a pipeline of appends, for high throughput: `async with agent.stream() as stream: ...`.

        Args:
            window: maximum number of unanswered appends, up to 4,096. Together they can have up to 16 MiB.
            timeout_s: the stream fails when no answer arrives for this long.
        """
        return AppendStream(self._calls, self._ref, self._fence, actor=self._actor, window=window, timeout_s=timeout_s)

    def turn(
        self, *, note: JSONLike = None, on_open: OnOpen = "raise", cause: str = "", timeout_s: float | None = None
    ) -> Turn:
        """Group the writes of one round of work: `async with agent.turn(): ...`. An agent has one open turn at most.

        Leaving the block ends the turn; an exception, or the death of the program, leaves it open.
        `rehydrate(at_turn=True)` returns the state at the end of the last completed turn, and the later mutations
        beside it.

        Args:
            note: a JSON value for the record.
            on_open: if an earlier turn is still open: `"raise"`, `"resume"` (continue it) or `"abandon"` (leave it
                incomplete and begin another).

        Raises, when the block is entered:
            Conflict: `TURN_CONFLICT`, another turn is open; the metadata have the seq of its first mutation.
            StaleOwner: another client holds the lease.
        """
        return Turn(self._step_requests, note=note, on_open=on_open, cause=cause, timeout_s=timeout_s)

    def outbox(
        self,
        path: str | Path,
        *,
        patience_s: float = DEFAULT_PATIENCE_S,
        auto_offline: bool = True,
        write_back: bool = False,
        assume_new: bool = False,
    ) -> Outbox:
        """Let the agent work offline: `async with agent.outbox("migrator.outbox") as box: ...`.

        The agent must be the only writer of its log, or hold its lease. Concurrent writes are found when it is online
        again, and `Outbox.reconcile` then decides what happens to the offline ones.

        A workflow can't use an outbox even in a step, because a crash or a partition repeats the step and its entries.
        Return the data from the step, and write them with `append`.

        Args:
            path: the outbox file, which outlives the process. Use one for each log, in one process at a time.
            patience_s: how long an append waits for a majority before the agent goes offline.
            auto_offline: go offline when no majority can be reached; otherwise such an append fails.
            write_back: appends return once they are on the local disk and are sent in the background; `Outbox.flush`
                waits for them.
            assume_new: if the file is new and no majority answers, start with the state `{}` instead of failing.
        """
        if (scope := CURRENT.get()) and scope.run.workflow:
            refuse_repeated(scope, "an outbox", "Return its data from a step, and write them with agent.append")
        check_in_step("an outbox")
        return Outbox(
            self._log_client(),
            path,
            patience_s=patience_s,
            auto_offline=auto_offline,
            write_back=write_back,
            assume_new=assume_new,
        )

    # Schema versions

    def upcast(self, snapshot: Snapshot) -> Snapshot:
        """Return the snapshot with its state migrated to the program's schema version. A newer state is left as it is.

        Raises:
            Invalid: an upcaster is missing.
        """
        given = self._calls.versions.upcast((self.name, self.branch), snapshot)
        if given is not snapshot and (seen := self._seen.find(snapshot.state)):
            seen.text, seen.given = encode(given.state), given.state
        return given

    async def check_versions(self, *snapshots: Snapshot, timeout_s: float | None = None) -> None:
        """Check that states of this agent can be compared and merged, although some may have an older schema version.

        Raises:
            Conflict: `STATE_VERSION`, an older one needs an upcaster, which this program does not have.
        """
        await check_comparable(self._calls, self._ref, snapshots, timeout_s)

    async def migrate(self, *, timeout_s: float | None = None) -> Brought | None:
        """Migrate the stored state to the schema version of this program, as its next write would do.

        Returns:
            The result of the migration; None if the agent does not exist, or the program has no schema for its state.

        Raises:
            Conflict: other writers kept appending.
            NotFound: `SCHEMA_NOT_FOUND`, that version is not registered.
            Invalid: an upcaster is missing; `SCHEMA_VIOLATION`, the migrated state is not valid.
        """
        return await writes.migrate(self._writer, timeout_s)

    # Checkpoints

    async def checkpoint(
        self,
        name: str,
        *,
        step: int = 0,
        metadata: ObjectLike | None = None,
        pending_calls: Sequence[JSONLike] = (),
        expected_seq: int | None = None,
        exist_ok: bool = False,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Checkpoint:
        """Create a named checkpoint at the end of the log. The state is not copied.

        Args:
            step: a counter of the caller's own.
            metadata: a JSON object.
            pending_calls: calls that have started and not returned yet.
            exist_ok: if a checkpoint of this name exists, return it, wherever it is.

        Raises:
            AlreadyExists: a checkpoint at another point has this name.
            NotFound: the agent does not exist.
            Conflict: the log does not end at `expected_seq`.
        """
        observed = self._calls.observing.record(self.name, self.branch)
        request = writes.checkpoint_request(name, metadata, observed, step=step, pending_calls=pending_calls)
        try:
            return await checkpoints.create(self._writer, request, expected_seq, idempotency_key, timeout_s)
        except AlreadyExists as error:
            if not exist_ok or error.reason is not Reason.CHECKPOINT_EXISTS:
                raise
            return await self.get_checkpoint(name, timeout_s=timeout_s)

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
    ) -> AsyncGenerator[Checkpoint]:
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
            return checkpoints.list_all(self._paged(consistency, timeout_s), self._ref)
        if before == "":
            raise Invalid("before must be the name of a checkpoint, or None", metadata={"field": "before"})
        check_text(before=before, prefix=prefix)
        request = reads_pb2.FindCheckpointsRequest(
            agent=self._ref,
            newest_first=newest_first,
            before=before or "",
            prefix=prefix,
            where=checkpoints.conditions(where or {}),
        )
        most = None if limit is None else count("limit", limit)
        return checkpoints.CheckpointSearch(self._paged(consistency, timeout_s), request, most).results()

    async def get_checkpoint(
        self, name: str, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> Checkpoint:
        """Return the checkpoint of this name.

        Raises:
            NotFound: the agent or the checkpoint does not exist.
        """
        return await checkpoints.get(self._paged(consistency, timeout_s), self._ref, name)

    async def pin(self, checkpoint: str, *, timeout_s: float | None = None) -> Revision:
        """Keep a checkpoint and its state permanently, even when retention removes the mutations around it.

        Raises:
            NotFound: there is no checkpoint of that name.
            Compacted: retention has already removed its state.
        """
        return await checkpoints.set_pinned(self._writer, checkpoint, timeout_s, is_pinned=True)

    async def unpin(self, checkpoint: str, *, timeout_s: float | None = None) -> Revision:
        """Unpin a checkpoint, so that retention may remove it.

        Raises:
            NotFound: there is no checkpoint of that name.
        """
        return await checkpoints.set_pinned(self._writer, checkpoint, timeout_s, is_pinned=False)

    async def delete_checkpoint(
        self,
        name: str,
        *,
        missing_ok: bool = False,
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Revision:
        """Delete a checkpoint with its metadata, also if it is pinned. The name can be used again.

        Branches that share the checkpoint lose it too. The state there can still be read by its seq, until `compact`
        or retention removes it.

        Example:
            await agent.delete_checkpoint("draft-1")

        Raises:
            NotFound: the agent does not exist; or the checkpoint does not, and `missing_ok` is False.
            Invalid: this branch only shares the checkpoint; delete it on the branch that the error names.
            Conflict: the log does not end at `expected_seq`.
            StaleOwner: another client holds the lease.
        """
        answer = await checkpoints.delete(
            self._writer, [name], expected_seq, idempotency_key, timeout_s, missing_ok=missing_ok
        )
        return convert.revision(answer.revision)

    async def delete_checkpoints(
        self,
        names: Iterable[str],
        *,
        missing_ok: bool = False,
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> int:
        """Delete up to 10,000 checkpoints, all or none, and return their number. Otherwise as `delete_checkpoint`.

        Example:
            await agent.delete_checkpoints(["draft-1", "draft-2"], missing_ok=True)
        """
        if isinstance(names, str):
            raise Invalid("names is one text: pass a list, or call delete_checkpoint", metadata={"field": "names"})
        answer = await checkpoints.delete(
            self._writer, list(names), expected_seq, idempotency_key, timeout_s, missing_ok=missing_ok
        )
        return answer.deleted

    # Runs and steps

    @overload
    async def run[ResultT](
        self, function: Callable[..., Awaitable[ResultT]], *args: object, resume: bool,
        ttl_s: float = ..., **kwargs: object,
    ) -> ResultT: ...  # fmt: skip
    @overload
    async def run[ResultT](
        self, function: Callable[..., Awaitable[ResultT]], *args: object, resume: bool = ...,
        ttl_s: float, **kwargs: object,
    ) -> ResultT: ...  # fmt: skip
    @overload
    async def run[**P, ResultT](
        self, function: Callable[Concatenate[Any, P], Awaitable[ResultT]], *args: P.args,
        **kwargs: P.kwargs,
    ) -> ResultT: ...  # fmt: skip
    async def run[ResultT](  # type: ignore[misc]
        self,
        function: Callable[..., Awaitable[ResultT]],
        *args: object,
        resume: bool = True,
        ttl_s: float = DEFAULT_TTL_S,
        **kwargs: object,
    ) -> ResultT:
        """Call a function so that it can continue after a crash, without repeating the steps that had finished.

        The function gets this agent and the arguments. If an earlier run of the same function with the same arguments
        hasn't ended, this call continues it. The function then runs again from the top (a replay), and its steps,
        questions and child runs return or raise what they did before. So put every side effect, and everything that can
        differ between two executions, into a function decorated with `tallystick.step`.

        If the function raises an error, the next call tries the failed step again. To end a run for good, use
        `raise tallystick.GiveUp(error)`.

        Example:
            @tallystick.workflow
            async def support(agent, tickets):
                for ticket in tickets:
                    await send(ticket["id"], await draft(ticket["text"]))  # Both functions are steps.

            await client.agent("support").run(support, tickets)

        A run holds the agent's lease, and waits without a time limit while another process has it. Inside a `lease`
        block, the run uses the lease that is already held.

        If the function is a `tallystick.workflow`, its run is stored as by `start`, and this process executes the run
        until it ends. The call continues an open run with the same arguments once that run's caller is gone. It retries
        the newest such run if that has failed without `GiveUp`. To give each call its own run, use `start`.

        Args:
            args, kwargs: The arguments for the function. They must be JSON, or values that Pydantic converts to JSON.
            resume: Pass False to begin a new run, which keeps only the results of steps that have `once_per`. For a
                workflow, this also interrupts the agent's other runs.
            ttl_s: The duration of the lease in seconds. The lease is renewed in the background.

        Returns:
            What the function returns. The result of a plain function is stored only if another run has called this one.

        Raises:
            Conflict: The workflow's run with these arguments has a living caller (`RUN_SHARED`). Or it has failed, and
                then made a call after its error or the agent was written to (`RUN_OUTDATED`). If it had done no work,
                a new run begins instead.
            StaleOwner: Another client has taken over the agent.
            Invalid: The function has no name, an argument is not JSON, or the function is of the wrong kind for this
                client. The asyncio client runs coroutine functions, and the blocking client runs plain functions.
        """
        check_options("run", function, args, resume=resume is not True, ttl_s=ttl_s != DEFAULT_TTL_S)
        if isinstance(function, Workflow):
            run = self.client._run_workflow  # noqa: SLF001
            ran = run(self._ref, self._fence, function, args, kwargs, resume=resume, ttl_s=ttl_s)
            return cast("ResultT", await ran)
        check_not_generator(function)
        if not is_async(function):
            raise Invalid(
                "the function of a run must be an `async def`; for a plain one, use tallystick.sync",
                metadata={"field": "function"},
            )
        async with self._runs.begin(function, args, kwargs, resume=resume, ttl_s=ttl_s) as call:
            if call.scope is not None:
                await call.run(call.scope, lambda: function(self, *args, **kwargs))
        return cast("ResultT", call.result)

    async def step(
        self,
        name: str,
        effect: Effect,
        *args: object,
        on_ambiguous: OnAmbiguous = "raise",
        on_failed: OnFailed = "raise",
        change: StepOperations | None = None,
        schema_version: int = 0,
        expected_seq: int | None = None,
        cause: str = "",
        timeout_s: float | None = None,
    ) -> JSON:
        """Run a side effect once. Its start is logged before it runs, and its result afterwards.

        When a restarted program calls its steps again, a completed step returns its recorded result without running.
        The outcome of a step that was started and has no result is unknown; `on_ambiguous` says what to do then. An
        exception of the effect is recorded and raised. Steps may run concurrently.

        Example:
            rows = await agent.step("copy-2", copy_batch, 2)

        Args:
            name: unique among the agent's steps.
            effect: called with `args`; may be a coroutine function. If it has a parameter `effect_key`, it gets a key
                that is the same for all attempts: pass it to the service that is called. The result is JSON of at most
                64 MiB, and is returned as it is read back from the log; above 256 KiB it is stored as a payload.
            on_ambiguous: for a step whose outcome is unknown: `"raise"`; `"retry"` (if the effect may happen twice);
                `"fail"` (record it as failed, and raise); or a function that gets the `Step`, checks, and returns
                `Happened(result)`, or None if the effect did not happen, which runs it again.
            on_failed: for a step that failed before: `"raise"` or `"retry"`.
            change: operations on the state, or a function that returns them for the result. They are applied in the
                entry that completes the step, so once. If they are refused, the result is stored all the same, and the
                refusal is raised; the next call tries the change again, as that call gives it, without the effect.
            schema_version, expected_seq: conditions of the change, as for `append` before this call.
            timeout_s: time limit of each call to the nodes; the effect itself has none.

        A second call of a step that runs in the same client waits for the first. While a plain function runs, the
        event loop is blocked; the agent's lease is renewed meanwhile. It is also renewed, with a warning, if a
        coroutine function blocks the loop.

        Raises:
            Conflict: `STEP_AMBIGUOUS` or `STEP_FAILED`, if the arguments say `"raise"`.
            Invalid: the effect happened, but its result is not JSON or too large. The step fails with the error type
                `ResultNotStored`, and is repeated only if a look-up function says that the effect did not happen.
                With `KEY_REUSED`, this object has already called the completed step with other arguments.
            Refused: the change was refused. The step is completed.
            StaleOwner: another client holds the lease.
        """
        key, call, loaded = (self._ref.namespace, self.name, self.branch), None, None
        if (scope := CURRENT.get()) is not None:
            call, name, loaded = await watch_step(scope, key, self._steps, name)
        loaded = loaded or self._steps.loaded(name)
        if loaded is not None:
            self._arguments.check(name, args)
            if looks_like_reference(loaded):
                loaded = await self._steps.whole(loaded, timeout_s=timeout_s)
            return await self._steps.results.restored(loaded, timeout_s)
        wanted = None if change is None else StepChange(change, schema_version, expected_seq)
        background, block = self._calls.background, self._fence.renewed_while_blocked
        rules = StepPolicy(on_ambiguous, on_failed, cause, timeout_s, background, self.name, wanted, block)
        async with self._calls.running_steps.hold((*key, name), warn_of_wait):
            with self._fence.renewed_in_step(name), marking(call) if call else nullcontext():
                result, has_run = await run_step(self._steps, name, effect, args, rules)
        if has_run:
            self._arguments.record(name, args)
        else:
            self._arguments.check(name, args)
        return await self._steps.results.restored(result, timeout_s)

    @overload
    async def ask(
        self, question: JSONLike, *, response_schema: None = ..., id: Key | None = ...,
        timeout_s: float | None = ...,
    ) -> bool: ...  # fmt: skip
    @overload
    async def ask[ScalarT: (bool, int, float, str)](
        self, question: JSONLike, *, response_schema: type[ScalarT], id: Key | None = ...,
        timeout_s: float | None = ...,
    ) -> ScalarT: ...  # fmt: skip
    @overload
    async def ask[ResultT](
        self, question: JSONLike, *, as_type: type[ResultT], response_schema: object = ..., id: Key | None = ...,
        timeout_s: float | None = ...,
    ) -> ResultT: ...  # fmt: skip
    @overload
    async def ask(
        self, question: JSONLike, *, as_type: object = ..., response_schema: object = ..., id: Key | None = ...,
        timeout_s: float | None = ...,
    ) -> Any: ...  # fmt: skip
    @must_await  # type: ignore[misc]
    async def ask(
        self,
        question: JSONLike,
        *,
        id: Key | None = None,  # noqa: A002 - as LangGraph, MCP and others call it
        response_schema: Mapping[str, JSONLike] | type | None = None,
        as_type: type | None = None,
        timeout_s: float | None = None,
    ) -> Any:
        """Ask a person a question and wait for the answer (human in the loop), also across restarts of the program.

        The question is stored, so any client can answer it: with `Client.answer`, in the console, or with the command
        `tallystick answer ID yes`, which this call logs at the level INFO. In a run, each call needs its own answer,
        also if an equal one has had a timeout. An answer that `as_type` refuses is dropped, and the call keeps waiting.

        Example:
            if await agent.ask(f"Refund order {order}?"):
                await refund(order)

        With `timeout_s=0`, the call only looks for an answer, and the next equal call is about the same question. If
        there is no answer, a plain run gets `TimeoutError`, so that other runs of the agent can continue meanwhile.
        A workflow gets `TimeoutError` only if the call is inside a
        `try` that has an `except` clause, inside a `with` block, or in a further task, thread or step. Anywhere else,
        the workflow is suspended until the answer comes. In that case, `Agent.run` raises `TimeoutError` to its caller,
        and continues the run when it is called again.

        Args:
            question: A text or any other JSON value. The question and its answer can each have up to 256 KiB.
            id: A name of up to 150 characters for the question, which is required outside a run. There, a repeated
                call gets the same answer until you call `Client.withdraw` or delete the agent. In a run, further
                equal questions get the id with a suffix. A workflow's question ends with its run, and that of a plain
                run lasts until a run has taken its answer.
            response_schema: A JSON Schema, or a type that Pydantic knows, for the answer. The default is yes or no.
            as_type: Return the answer as this type, such as a Pydantic model. It is also the default `response_schema`.
            timeout_s: How many seconds to wait, counted across restarts. By default, there is no limit. After a
                timeout, the question stays open until the run ends or asks the same again. A replay of the run gets
                the same timeout, and a workflow logs a late answer without using it.

        Returns:
            `True` or `False`, a JSON value that fits `response_schema`, or a value of `as_type`.

        Raises:
            TimeoutError: No answer has come in time.
            NotFound: The question was withdrawn.
            AlreadyExists: The agent is already asking a different question with this id.
        """
        schema = as_type if response_schema is None else response_schema
        fill = None
        if as_type is not None and (scope := CURRENT.get()) is not None:
            asked: JSON = [self.name, decode(encode_object(question)), key_text(id), ""]
            fill = partial(scope.first_defaults, asked)
        read = reader("an answer", as_type)
        return read(await self._runs.ask(question, key_text(id), schema, timeout_s, read), fill)

    def executor(self, max_workers: int | None = None) -> ThreadPoolExecutor:
        """Return a pool of threads whose tasks belong to the run, and to the step, that submitted them.

        The threads of an ordinary pool are outside the run, so a step there is refused.

        A blocking workflow is suspended if all tasks only wait, while it waits for their futures or for the end of the
        pool. The end of the `with` block and `shutdown` then raise `Suspended`, as `result` does.

        If the run is cancelled, each task gets `Cancelled` once. Unless the tasks catch it, the workflow's function
        then gets it too. Tasks that the function submits after that are cleanup, and run as usual.

        Example:
            with agent.executor(8) as pool:
                summaries = list(pool.map(summarize, pages))

        Args:
            max_workers: the number of threads, as for `ThreadPoolExecutor`.
        """
        return RunExecutor(max_workers)

    def limit(self, limit: Limit, *, key: object = "", units: float = 1) -> LimitBlock:
        """In a run, wait for a permit of a limit, and hold it for as long as a block lasts.

        In a workflow, the block keeps its permit during waits and after a crash. Inside a step or a plain run, the
        permit ends with the lease.

        A run that fails gives up its permits. If the limit has a concurrency of 1, another run may then change what
        this one has read in the block. So before the retry continues there with stored outcomes, the run is held. The
        same holds for the inner steps of a step or a tool with such a limit. If they continue after a kill, in a
        further attempt, or after a wait of the tool, the run gets a warning instead.

        If the code leaves the block while one of its steps is still in an attempt, as after a cancel or an error in
        `asyncio.gather`, the permit is kept for that attempt for up to ten minutes. Attempts that begin later don't
        have it, so use `asyncio.TaskGroup` in the block if the code continues after such an error.

        If a deploy adds the block around a run's stored effects and that run is cancelled, its `except` and `finally`
        blocks clean up without this permit. Any other new call in the block waits for it.

        Example:
            async with agent.limit(TENANT, key=tenant):
                await write_report(tenant)

        Args:
            key: A text, an integer or a UUID. Each key is counted separately.
            units: How much of the limit's rate the block uses up.

        Raises:
            Invalid: A workflow enters the block outside a step, on another thread than that of its function.
            Conflict: `RUN_CIRCLE`, the holders all wait for this block or for each other.
            QuotaExceeded: `PERMIT_QUOTA`, the store has too many waiters or keys.
        """
        return LimitBlock(limit, key, units)

    def use_run(self) -> None:
        """Make this thread part of the agent's run, for threads that `executor` has not started.

        Its calls then belong to the run itself, even if a step has started the thread.

        Raises:
            RuntimeError: the agent has no run.
        """
        self._runs.use()

    # Workflows

    # Typing can't add keywords to a ParamSpec, so each option has three forms, which check up to two arguments.
    @overload
    async def start[ResultT](
        self, workflow: Workflow[ResultT], /, *, id: Key | None, at: datetime | Duration | None = ...,
        timeout: Duration | None = ..., if_busy: IfBusy = ..., **kwargs: object,  # noqa: ASYNC109
    ) -> RunHandle[ResultT]: ...  # fmt: skip
    @overload
    async def start[FirstT, ResultT](
        self, workflow: Startable[Concatenate[FirstT, ...], ResultT], first: FirstT, /, *, id: Key | None,
        at: datetime | Duration | None = ..., timeout: Duration | None = ..., if_busy: IfBusy = ...,  # noqa: ASYNC109
        **kwargs: object,
    ) -> RunHandle[ResultT]: ...  # fmt: skip
    @overload
    async def start[FirstT, SecondT, ResultT](
        self, workflow: Startable[Concatenate[FirstT, SecondT, ...], ResultT], first: FirstT, second: SecondT, /,
        *args: object, id: Key | None, at: datetime | Duration | None = ...,
        timeout: Duration | None = ..., if_busy: IfBusy = ..., **kwargs: object,  # noqa: ASYNC109
    ) -> RunHandle[ResultT]: ...  # fmt: skip
    @overload
    async def start[ResultT](
        self, workflow: Workflow[ResultT], /, *, id: Key | None = ..., at: datetime | Duration | None,
        timeout: Duration | None = ..., if_busy: IfBusy = ..., **kwargs: object,  # noqa: ASYNC109
    ) -> RunHandle[ResultT]: ...  # fmt: skip
    @overload
    async def start[FirstT, ResultT](
        self, workflow: Startable[Concatenate[FirstT, ...], ResultT], first: FirstT, /, *, id: Key | None = ...,
        at: datetime | Duration | None, timeout: Duration | None = ..., if_busy: IfBusy = ...,  # noqa: ASYNC109
        **kwargs: object,
    ) -> RunHandle[ResultT]: ...  # fmt: skip
    @overload
    async def start[FirstT, SecondT, ResultT](
        self, workflow: Startable[Concatenate[FirstT, SecondT, ...], ResultT], first: FirstT, second: SecondT, /,
        *args: object, id: Key | None = ..., at: datetime | Duration | None,
        timeout: Duration | None = ..., if_busy: IfBusy = ..., **kwargs: object,  # noqa: ASYNC109
    ) -> RunHandle[ResultT]: ...  # fmt: skip
    @overload
    async def start[ResultT](
        self, workflow: Workflow[ResultT], /, *, id: Key | None = ..., at: datetime | Duration | None = ...,
        timeout: Duration | None, if_busy: IfBusy = ..., **kwargs: object,  # noqa: ASYNC109
    ) -> RunHandle[ResultT]: ...  # fmt: skip
    @overload
    async def start[FirstT, ResultT](
        self, workflow: Startable[Concatenate[FirstT, ...], ResultT], first: FirstT, /, *, id: Key | None = ...,
        at: datetime | Duration | None = ..., timeout: Duration | None, if_busy: IfBusy = ...,  # noqa: ASYNC109
        **kwargs: object,
    ) -> RunHandle[ResultT]: ...  # fmt: skip
    @overload
    async def start[FirstT, SecondT, ResultT](
        self, workflow: Startable[Concatenate[FirstT, SecondT, ...], ResultT], first: FirstT, second: SecondT, /,
        *args: object, id: Key | None = ..., at: datetime | Duration | None = ...,
        timeout: Duration | None, if_busy: IfBusy = ..., **kwargs: object,  # noqa: ASYNC109
    ) -> RunHandle[ResultT]: ...  # fmt: skip
    @overload
    async def start[ResultT](
        self, workflow: Workflow[ResultT], /, *, id: Key | None = ..., at: datetime | Duration | None = ...,
        timeout: Duration | None = ..., if_busy: IfBusy, **kwargs: object,  # noqa: ASYNC109
    ) -> RunHandle[ResultT]: ...  # fmt: skip
    @overload
    async def start[FirstT, ResultT](
        self, workflow: Startable[Concatenate[FirstT, ...], ResultT], first: FirstT, /, *, id: Key | None = ...,
        at: datetime | Duration | None = ..., timeout: Duration | None = ..., if_busy: IfBusy,  # noqa: ASYNC109
        **kwargs: object,
    ) -> RunHandle[ResultT]: ...  # fmt: skip
    @overload
    async def start[FirstT, SecondT, ResultT](
        self, workflow: Startable[Concatenate[FirstT, SecondT, ...], ResultT], first: FirstT, second: SecondT, /,
        *args: object, id: Key | None = ..., at: datetime | Duration | None = ...,
        timeout: Duration | None = ..., if_busy: IfBusy, **kwargs: object,  # noqa: ASYNC109
    ) -> RunHandle[ResultT]: ...  # fmt: skip
    @overload
    async def start[**P, ResultT](
        self, workflow: Startable[P, ResultT], /, *args: P.args, **kwargs: P.kwargs,
    ) -> RunHandle[ResultT]: ...  # fmt: skip
    @overload
    async def start(
        self, workflow: str, /, *args: object, id: Key | None = ..., at: datetime | Duration | None = ...,
        timeout: Duration | None = ..., if_busy: IfBusy = ..., **kwargs: object,  # noqa: ASYNC109
    ) -> RunHandle[Any]: ...  # fmt: skip
    async def start[ResultT](  # type: ignore[misc]
        self,
        workflow: Workflow[ResultT] | str,
        /,
        *args: object,
        id: Key | None = None,  # noqa: A002 - as other systems call it
        at: datetime | Duration | None = None,
        timeout: Duration | None = None,  # noqa: ASYNC109 - that of the run, and not of this call
        if_busy: IfBusy = "queue",
        **kwargs: object,
    ) -> RunHandle[ResultT]:
        """Store a run of a workflow for this agent, so that any worker can execute it.

        The call returns as soon as the run is stored, and the run stays queued until a `Client.worker` takes it. An
        agent executes one run at a time, in the order in which the runs became due. If you call `start` inside a
        workflow, the new run becomes its child, and a replay doesn't start it again. If a child fails, call its
        `RunHandle.retry`. A second child is a new run, which repeats the effects of the first.

        Example:
            run = await client.agent("chat/ann").start(turn, "Hello", id=request_id)
            print(await run.result())

        Args:
            workflow: The workflow, or its name if this program doesn't import it. To give the run tags or a
                priority, use `Workflow.with_options` or `tallystick.workflow_named`.
            args, kwargs: The arguments for the workflow. They must be JSON, or values that Pydantic converts to JSON.
            id: An idempotency key for the run. Starting the same id again returns the same run, for as long as the
                store keeps that run. By default, each call makes a new id.
            at: When the run is due: at a `datetime` with a time zone, or after a `timedelta` or a number of seconds.
            timeout: Cancel the run if it hasn't ended this long after a worker first took it. Pass a `timedelta` or a
                number of seconds.
            if_busy: What to do if the agent has a run that is due or has begun. `"queue"` waits behind that run,
                `"reject"` raises `Conflict`, and `"interrupt"` cancels that run and those queued behind it.
                `"replace"` cancels the agent's runs of this workflow that haven't begun, also those that are due later.

        Returns:
            A `RunHandle`, with which you can wait for the result, follow the output or cancel the run.

        Raises:
            Invalid: The id belongs to a run of another workflow, or to one with other arguments or options
                (`KEY_REUSED`). Durations are compared as they were given.
            Conflict: The agent is busy, and `if_busy` is `"reject"` (`AGENT_BUSY`).
            QuotaExceeded: The agent already has 1,000 runs that haven't ended.
            Undecided: The run may have been stored. Repeat the call with `id=error.metadata["idempotency_key"]`.
        """
        name, arguments = stored_call(workflow, args, kwargs)
        is_own = not isinstance(workflow, str) and workflow.has_own_budget
        request = start_request(self._ref, name, id, at, timeout, if_busy, budget_of(workflow), is_own_budget=is_own)
        if tagging := tagging_of(workflow):
            tagging.add_to(request)
        agent, run_id = await handle.start(self._workflows, request, arguments)
        return RunHandle(self._workflows, agent, run_id, None if isinstance(workflow, str) else workflow.types)

    @overload
    async def continue_as[**P](self, workflow: Startable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> NoReturn: ...
    @overload
    async def continue_as(self, workflow: str, /, *args: object, **kwargs: object) -> NoReturn: ...
    async def continue_as(self, workflow: Workflow[Any] | str, /, *args: object, **kwargs: object) -> NoReturn:  # type: ignore[misc]
        """In a workflow of this agent, end the function, and let the run continue as a new call of a workflow.

        The successor begins with an empty history, so such a chain can make any number of calls. One write ends this
        link and stores the next. The whole chain is one run with one id, which ends when a link returns, fails or is
        cancelled. Its handle, output, timeout, budget, children and waiting messages carry over, and the agent's other
        runs wait for its end. A retry continues the link that has failed.

        The call never returns. It leaves the function with a `BaseException`, so `finally` blocks run first. So do
        `except BaseException` blocks, which must raise it again, and shouldn't undo anything. The running steps of
        other tasks get ten minutes to finish before the successor begins. If the code has caught the run's cancel,
        the run ends as cancelled instead. A cancel that comes between two links is raised in the later one.

        Example:
            @tallystick.workflow
            async def migrate(agent, cursor=0):
                for _ in range(100):
                    if (cursor := await copy_batch(cursor)) is None:
                        return "done"
                await agent.continue_as(migrate, cursor)

        Args:
            workflow: The successor, or its name. Its declared budget applies only if the run has none so far.
            args, kwargs: The arguments for the workflow, as for `start`. This call has no options of its own.

        Raises:
            Invalid: The calling code is in a step or a tool, or belongs to no workflow of this agent.
        """
        self._execution("continue_as").continue_as(Continued(workflow, args, kwargs, self._calls.trace_of_start()))

    def get_run(self, id: Key) -> RunHandle[Any]:  # noqa: A002
        """Return the handle of one of this agent's runs. Nothing is sent, and its result is plain JSON."""
        return RunHandle(self._workflows, self.name, key_text(id) or "")

    async def send(self, message: object, *, key: Key | None = None) -> None:
        """Add a message to the agent's inbox, where it stays until a workflow of the agent calls `receive`.

        Any client can send a message without holding the lease. Sending a message starts no run. Whichever run
        calls `receive` next gets it, so use `RunHandle.send` for a reply to one run.

        Example:
            await client.agent("table/7").send("soup", key="order-1")

        Args:
            message: JSON of at most 512 KiB, or a value that Pydantic converts to JSON. It can't be None.
            key: An idempotency key, which is a text, a number or a UUID. Another message with the same key is dropped,
                until 30 days after the first one was received.

        Raises:
            QuotaExceeded: The inbox already has 1,000 messages.
            Undecided: The message may have been stored. Repeat the call with `key=error.metadata["idempotency_key"]`.
        """
        await handle.send(self._workflows, self._ref, message, key_text(key))

    @overload
    async def receive(self, *, timeout_s: float | None = ...) -> JSON: ...
    @overload
    async def receive[ResultT](self, *, as_type: type[ResultT], timeout_s: None = ...) -> ResultT: ...
    @overload
    async def receive[ResultT](self, *, as_type: type[ResultT], timeout_s: float | None) -> ResultT | None: ...
    @overload
    async def receive(self, *, as_type: object, timeout_s: float | None = ...) -> Any: ...
    @must_await
    async def receive(self, *, as_type: object = None, timeout_s: float | None = None) -> Any:
        """In a workflow, wait for a message that `send` has put into the agent's inbox, and take it.

        Each message is taken once, and the oldest comes first. A replay of the run gets the same message again. A run
        that waits for long is suspended, so it holds no worker.

        Example:
            while (message := await agent.receive(timeout_s=3600)) is not None:
                await agent.append(ops.append("/messages", message))

        Args:
            as_type: Return the message as this type, such as a Pydantic model or a union of dataclasses. An object then
                arrives as it was sent, though a subclass inside a model needs `SerializeAsAny`. By default, the
                message is JSON.
            timeout_s: How many seconds to wait, counted across restarts. By default, there is no limit. With 0, the
                call only looks into the inbox.

        Returns:
            The message, or None if no message has come in time.

        Raises:
            Invalid: The call is not made in a workflow of this agent. With the reason `SCHEMA_VIOLATION`, the call
                has taken a message that doesn't fit `as_type`.
        """
        return await self._execution("receive").waits.receive(timeout_s, reader("a message", as_type))

    async def sleep(self, until: datetime | Duration, /, *, key: str = "") -> None:
        """In a workflow, wait for a duration or until a certain time, with a timer that survives restarts.

        The time to wake up is stored, so a restart doesn't move it. A run that sleeps for long is suspended, so it
        holds no worker.

        Example:
            await agent.sleep(timedelta(days=3))

        Args:
            until: A `timedelta`, a number of seconds, or a `datetime` with a time zone.
            key: Distinguishes this call from equal sleeps in parallel threads or tasks, as for `random_id`.

        Raises:
            Invalid: The call is not made in a workflow of this agent, or the `datetime` has no time zone.
        """
        await self._execution("sleep").sleep(until, key)

    @must_await
    async def edit_context(self, name: str, function: Callable[[Draft], object], /, *, key: str = "") -> Any:
        """In a workflow, edit a shared context exactly once, and return the function's result as JSON.

        The call returns once a majority of the nodes has the edit. It creates the context if there is none.

        The edits that runs make to one context take turns, so the function sees all earlier ones, and a check in it
        still holds when its change is stored. Edits through `Client.context` don't wait for a turn, and merge with it.
        So does an edit that was interrupted while a node that may have it is out of reach. If a worker dies in its
        turn, the others wait for up to 10 seconds.

        The function can't replace a value that someone else has changed since the run's last `read_context`, unless it
        reads that value itself. That covers the keys of a map, the fields of a task, a register, and a whole text or
        list. It isn't checked after a `wait_for` on the context or an edit that has a result.

        Example:
            await agent.edit_context("plan", lambda plan: plan.list("findings").append("the disk is full"))

        Args:
            function: A plain function that gets the current content and changes it. If it raises, nothing changes. It
                runs on the client's event loop and may be called again after a crash, so it should do nothing else.
                `tallystick.current_run()` is None in it.
            key: Identifies this edit in a replay, in place of a lambda's text and the values that were captured. The
                name of a function still counts. Each lambda needs its own key, and so does each edit in a step, tool
                or graph node. A retry doesn't take a different edit of its error handler for its own. The
                captured values include the public attributes of an object, but not those of further objects in it. If
                a step runs again and its edit has other values, the earlier edit stays.

        Raises:
            Invalid: The call is not made in a workflow of this agent or lacks a needed key, the function changes a
                captured variable, or the edit is larger than 1 MiB.
            Conflict: The edit would undo a change that the run hasn't seen (`MERGE_CONFLICT`), or would open a task
                whose claim is finished (`TASK_CLAIMED`). Nothing was changed.
            NotFound: The context was deleted after this run had begun to use it.
            Undecided: The edit was interrupted, and the nodes can no longer find out whether they have it.
        """
        return await self._calls.run_edits().edit(self._execution("edit_context"), name, function, key)

    @must_await
    async def read_context(self, name: str, /, *, key: str = "") -> dict[str, Any]:
        """In a workflow, return the content of a shared context as JSON.

        The content has every edit that a majority of the nodes had before the call, whichever run has made it.
        A replay gets the same content, but each attempt at a step reads again.

        Example:
            findings = (await agent.read_context("plan"))["findings"]

        Args:
            key: Distinguishes this call from equal reads in parallel threads or tasks, or under a lost claim.

        Raises:
            Invalid: The call is not made in a workflow of this agent.
            NotFound: The context doesn't exist.
        """
        return await self._calls.run_edits().read(self._execution("read_context"), name, key)

    async def first(self, key: str = "", /, **coroutines: Coroutine[Any, Any, Any]) -> tuple[str, Any]:
        """In a run, let coroutines race, and return the name and the result of the first one that ends.

        The winner is stored, so every replay has the same one. The others are cancelled, and the call returns once
        they have cleaned up. If the winner ends with an error, that error is raised. The blocking client takes only
        waits, which you pass uncalled: `agent.receive` or `functools.partial(agent.sleep, 3600)`.

        A loser leaves its last message for the next `receive`, unless it has called `receive` again, or has begun a
        write or a step with `effect_key` or `once_per` since it got the message.

        If a worker continues the run after a sleep has ended, a rival of that sleep still gets the answers, messages
        and results that came in time, but it begins no step or write. So it wins only if it needs none, which is never
        the case for the turn of a framework's agent. The run gets a warning if a loser couldn't act on an answer, or
        if it was suspended inside a tool, whose cleanup then doesn't run. To put a deadline on an answer alone, let
        only `agent.ask` take part in the race, and act afterwards. A loser can also be cancelled at a step in a
        `finally` block that it has entered by itself, so put a cleanup that must happen around the race.

        Nothing can interrupt a step that works on a thread. In a workflow, the loser's cleanup waits up to ten minutes
        for such a step, which gets no further attempt. If the step has `effect_key` or `once_per`, the run's later
        effects wait for it too. The race itself doesn't. The thread's further steps are made, and an effect among them
        gives the run a warning.

        A loser's cleanup continues after a crash, unless it is inside a step or on a thread. In that case the run gets
        a warning, as it does if a cancel of the whole race interrupts a cleanup. It also gets one if a loser has
        finished a step with `effect_key` or `once_per`, and is cancelled before it gets that result, or just as a later
        step is to begin.

        Example:
            name, value = await agent.first(reply=reply, reminder=reminder)

        Args:
            key: Distinguishes this race from races with the same names in parallel tasks.
            coroutines: Calls of steps, waits, or other `async def` functions, which you haven't awaited, such as
                `agent.receive()` in the async client.

        Raises:
            Invalid: The call is not made in a run, or an argument can't take part in a race.
        """
        return await first(key, coroutines)

    @must_await
    async def results(self, children: Iterable[RunHandle[Any]], *, return_exceptions: bool = False) -> list[Any]:
        """Wait for several runs, and return their results in the same order, as `asyncio.gather` would.

        A workflow that waits here for its children is woken once, and not for each of them. The first error is raised
        as soon as it happens, and the other runs continue. In a run that is no workflow, and for runs of another
        namespace, the runs are awaited one after the other. While the workflow waits here, deleting the agent
        of a child that has ended raises `Conflict`.

        Example:
            children = [await agent.client.agent(f"page/{n}").start(summarize, n) for n in range(300)]
            summaries = await agent.results(children)

        Args:
            children: The runs, as `start` or `get_run` has returned them. A workflow can pass up to 10,000.
            return_exceptions: Wait for all runs, and put the error of a run in the place of its result.

        Raises:
            RunCancelled: A run was cancelled.
            Conflict: `RUN_CIRCLE`, the calling workflow would wait for itself.
        """
        return await results(list(children), return_exceptions=return_exceptions)

    @must_await
    async def wait_for(
        self,
        target: WaitTarget,
        *,
        path: str,
        equals: object = ...,
        differs_from: object = ...,
        timeout_s: float | None = None,
    ) -> Any:
        """In a workflow, wait for a value in a context or in another agent's state, and return that value as JSON.

        A replay gets the same value. A run that waits for long is suspended, so it holds no worker, and it is woken
        within two seconds of the change. A value that is replaced before the run has looked at it is missed.

        Example:
            await agent.wait_for(agent.client.context("plan"), path="/tasks/t1/status", equals="done")

        Args:
            target: A context or an agent of the run's namespace. It need not be open, or exist yet.
            path: A JSON Pointer into the state, or into what `Context.to_json` returns. A missing value counts as None.
            equals: Wait until the value is this one.
            differs_from: Wait until the value is any other one. Pass either this or `equals`.
            timeout_s: How many seconds to wait, counted across restarts. By default, there is no limit.

        Raises:
            TimeoutError: The value has not come in time.
            NotFound: The target was deleted during the wait.
            Invalid: The call is not made in a workflow of this agent, or the value is larger than 512 KiB.
        """
        return await wait_for(self._execution("wait_for"), target, path, equals, differs_from, timeout_s)

    @must_await
    async def claim(self, context: str, board: str, task: str) -> RunClaim:
        """In a workflow, claim a task of a context's board for this run. The task need not be on the board.

        The claim lasts through waits and changes of worker, and ends when the run does. A failed run that is retried
        takes the task again, unless someone else has claimed it in between. A run that takes over from a failed or
        cancelled one gets a warning, since it may repeat that run's effects with its own keys.

        Example:
            async with await agent.claim("plan", "tasks", "t1") as claim:
                await write_draft()
                await agent.ask("Is the draft good?")
                await claim.finish()

        Raises:
            Conflict: `TASK_CLAIMED`, the task is claimed or finished. A replay gets the same error.
            StaleOwner: The run was retried, and has lost the task since it failed.
            NotFound: The context doesn't exist.
            Invalid: The call is made inside a step or `first`, or not in a workflow of this agent.
        """
        return await claim(self._execution("claim"), context, board, task)

    async def now(self, *, key: str = "") -> datetime:
        """In a workflow of this agent, return the cluster's time in UTC. A later execution gets the same time.

        Args:
            key: distinguishes this call from those of parallel threads or tasks, as in `random_id`.
        """
        return to_time(await self._execution("now").recorded_now(key))

    async def patched(self, name: str) -> bool:
        """Return True, unless this run has already passed this place with code that lacked the call.

        Use it to add, remove or reorder calls while runs are open. The answer is stored, so a replay takes the same
        way. A run that has got False gets it wherever it asks with that name, so one change can have several places. To
        let the later rounds of a loop use the new code, put the number of the round into the name. Once no open run has
        passed the place with the earlier code, you can delete the `if`.

        Example:
            if await agent.patched("fraud-check"):
                await check(order)

        Args:
            name: Distinguishes this change from others in the same workflow.

        Raises:
            Invalid: The calling code belongs to no run of this agent, or the name isn't a string.
        """
        scope = CURRENT.get()
        if scope is None or scope.run.agent != (self.namespace, self.name, self.branch):
            raise Invalid("agent.patched belongs in a run: call it on the agent that the function gets")
        if not (isinstance(name, str) and 0 < len(name) <= LABEL_CHARS):
            raise Invalid(f"a patch needs a name of 1 to {LABEL_CHARS} characters", metadata={"field": "name"})
        return await scope.run.patched(scope, name)

    async def random_id(self, *, key: str = "") -> str:
        """In a workflow of this agent, return 32 random hex digits. A later execution gets the same ones.

        Args:
            key: distinguishes this call from others, which are otherwise known by their order. Parallel threads need
                one each, and so do parallel tasks that use `asyncio.sleep` or `asyncio.to_thread` between their calls.
                In a loop whose items can change, as they can when a step reads them again, pass the item.

        Raises:
            Invalid: such a thread or task has made an equal call at about the same time.
        """
        return await self._execution("random_id").random_id(key)

    @overload
    async def schedule(
        self, name: str, workflow: Workflow[Any], /, *, cron: str, timezone: str | tzinfo = ..., **kwargs: object,
    ) -> ScheduleInfo: ...  # fmt: skip
    @overload
    async def schedule[FirstT](
        self, name: str, workflow: Startable[Concatenate[FirstT, ...], Any], first: FirstT, /, *,
        cron: str, timezone: str | tzinfo = ..., **kwargs: object,
    ) -> ScheduleInfo: ...  # fmt: skip
    @overload
    async def schedule[FirstT, SecondT](
        self, name: str, workflow: Startable[Concatenate[FirstT, SecondT, ...], Any], first: FirstT,
        second: SecondT, /, *args: object, cron: str, timezone: str | tzinfo = ..., **kwargs: object,
    ) -> ScheduleInfo: ...  # fmt: skip
    @overload
    async def schedule(
        self, name: str, workflow: str, /, *args: object, cron: str, timezone: str | tzinfo = ...,
        **kwargs: object,
    ) -> ScheduleInfo: ...  # fmt: skip
    async def schedule(  # type: ignore[misc]
        self,
        name: str,
        workflow: Workflow[Any] | str,
        /,
        *args: object,
        cron: str,
        timezone: str | tzinfo = "UTC",
        **kwargs: object,
    ) -> ScheduleInfo:
        """Start a run of a workflow for this agent at regular times. Setting a name again replaces its schedule.

        Times that were missed start one run together, and none is added while the last one has not ended. If you
        change `cron` or `timezone` before a missed time has got its run, that time is dropped with a warning.

        Example:
            await agent.schedule("morning", summarize, "inbox", cron="0 7 * * MON-FRI", timezone="Europe/Berlin")

        Args:
            cron: minute, hour, day of the month, month and day of the week. A sixth field in front has the seconds.
            timezone: the name of a time zone, or its `ZoneInfo`.

        Raises:
            Invalid: the cron text or the time zone is not valid, or the calling run is under a budget.
            QuotaExceeded: the agent has 100 schedules.
        """
        timezone = str(timezone) if isinstance(timezone, tzinfo) else timezone
        check_text(name=name, cron=cron, timezone=timezone)
        if isinstance(workflow, Workflow):
            check_options("schedule", workflow, args, cron=True, timezone=timezone != "UTC")
        return await handle.schedule(
            self._workflows, self._ref, name, *stored_call(workflow, args, kwargs), cron, timezone, workflow
        )

    async def unschedule(self, name: str) -> None:
        """Delete a schedule of this agent, if it exists. The runs that it has started stay."""
        await handle.unschedule(self._workflows, self._ref, name)

    async def pause_schedule(self, name: str) -> ScheduleInfo:
        """Let a schedule start no runs until `resume_schedule`, even if `schedule` sets it again.

        A run that it has already started continues.

        Raises:
            NotFound: `SCHEDULE_NOT_FOUND`.
        """
        return await handle.change_schedule(self._workflows, self._ref, name, "pause")

    async def resume_schedule(self, name: str) -> ScheduleInfo:
        """Let a paused schedule start runs again, from its next time on. One that isn't paused stays as it is.

        Raises:
            NotFound: `SCHEDULE_NOT_FOUND`.
            Invalid: The calling run is under a budget.
        """
        return await handle.change_schedule(self._workflows, self._ref, name, "resume")

    async def trigger_schedule(self, name: str) -> RunHandle[JSON]:
        """Start a run of a schedule now, even if it is paused. The schedule keeps its times.

        Example:
            run = await agent.trigger_schedule("morning")
            print(await run.result())

        Raises:
            NotFound: `SCHEDULE_NOT_FOUND`.
            Conflict: `RUN_CONFLICT`, the schedule's last run hasn't ended.
            Invalid: The calling run is under a budget.
            Undecided: The run may have been started. Look at the `last_run` of `Client.schedules` before you repeat it.
        """
        return self.get_run((await handle.change_schedule(self._workflows, self._ref, name, "trigger")).last_run)

    def pause(self, *, wait_s: float = DEFAULT_WAIT_S) -> Pause:
        """Ask for the agent's lease: its run hands it over between two steps, and continues after the block.

        Within the block, this object can write, and no run of the agent begins a step. If this program dies, the run
        continues after 10 s.

        Writes that a workflow makes outside steps wait during the pause. If this program freezes for 10 s, the run or a
        waiting worker takes the lease, and later writes in the block raise `StaleOwner`.

        Example:
            async with agent.pause():
                await agent.update({"limit": 100})

        Args:
            wait_s: how long to wait for running steps, and for the pause of another client.

        Raises, when the block is entered:
            Conflict: `LEASE_HELD`, they took longer, or a program holds the lease outside a run.
            Invalid: this object runs the agent, or holds its lease.
        """
        check_in_step("a pause", _ENDS_AT_WAITS, only_workflows=True)
        return Pause(PauseLeases(self._calls, self._ref, self._actor), self._fence, wait_s)

    # Leases

    def lease(
        self, *, ttl_s: float = DEFAULT_TTL_S, wait_s: float = DEFAULT_WAIT_S, holder: str | None = None
    ) -> Lease:
        """Become the only writer of this agent for as long as an `async with` block lasts.

        Entering the block acquires the lease, which is renewed in the background and released at the end, also if the
        task is cancelled. Inside the block, all writes of this object carry the lease's epoch as a fencing token, and
        the writes of everyone else are refused with `StaleOwner`. If the lease runs out, for example because your
        process was frozen, your own writes raise `StaleOwner` too.

        The agent doesn't have to exist yet, and reads need no lease. `Agent.run` and workers take the lease for you.

        Wall clocks play no part, and a new leader gives each holder the full time again, so a lease may end late but
        never early. Choose a `ttl_s` that is longer than a failover.

        Example:
            async with agent.lease():
                state = await agent.get_state()
                await agent.update({"visits": state.get("visits", 0) + 1})

        Args:
            ttl_s: How long the lease lasts without a renewal, from 1 to 3,600 seconds. Choose more than the longest
                pause of your program. If your process dies, others wait for up to this long.
            wait_s: How many seconds to wait while another client holds the lease. With 0, the call doesn't wait.
            holder: A name that no other holder uses at the same time. By default, the client makes one.

        Raises, when the block is entered:
            Conflict: Another client held the lease for all of `wait_s` (`LEASE_HELD`). The metadata name its holder.
            QuotaExceeded: Too many leases are held in the cluster.
            Unavailable: No majority of the nodes answers.
            Undecided: The lease may have been acquired. If so, it expires after `ttl_s`.
        """
        check_text(holder=holder or "")
        check_in_step("a lease", _ENDS_AT_WAITS, only_workflows=True)
        return Lease(
            self._calls.leases,
            self._ref,
            self._fence,
            actor=self._actor,
            holder=holder or f"{self._actor or 'client'}#{self._calls.runtime.new_key()[:16]}",
            ttl_s=ttl_s,
            wait_s=wait_s,
        )

    async def describe_lease(
        self, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> LeaseInfo:
        """Return the agent's lease, with its holder; `epoch` is 0 if there never was one."""
        return await reads.describe_lease(self._paged(consistency, timeout_s), self._ref)

    async def release_lease(self, epoch: int, *, timeout_s: float | None = None) -> LeaseInfo:
        """End a lease by its epoch, whoever holds it. Meant for operators, when the holder is known to be dead.

        Raises:
            StaleOwner: the lease of this epoch has expired, or a newer one is held.
        """
        return await release_lease(self._calls, self._ref, epoch, self._actor, timeout_s)

    # Branches and copies

    async def fork(
        self,
        branch: str,
        *,
        at: Point = None,
        at_turn: bool = False,
        exist_ok: bool = False,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Agent:
        """Create a branch of this one, which shares the log up to a point. No data is copied.

        Later appends to one branch do not affect the other. The new branch also has the checkpoints and steps of the
        shared part.

        Example:
            trial = await agent.fork("try-b", at="batch-1")
            await trial.append(ops.set("/plan", "b"))

        Args:
            branch: name of the new branch, unique among the agent's branches.
            at: a seq, the name of a checkpoint, or a time; None: the end of the log.
            at_turn: branch at the end of the last completed turn instead.
            exist_ok: if a branch of this name exists, return the agent on it, wherever it began.

        Returns:
            The agent on the new branch, as `client.agent(name, branch=branch)` returns it.

        Raises:
            AlreadyExists: the agent has a branch of that name.
            NotFound: the agent, this branch, or the point does not exist.
            QuotaExceeded: the agent has too many branches, or they are nested too deeply.
        """
        if at is not None and at_turn:
            raise Invalid("use only one of at and at_turn", metadata={"field": "at"})
        try:
            await self._branches.fork(branch, at, at_turn=at_turn, idempotency_key=idempotency_key, timeout_s=timeout_s)
        except AlreadyExists as error:
            if not exist_ok or error.reason is not Reason.BRANCH_EXISTS:
                raise
        return self.on_branch(branch)

    async def copy_to(
        self,
        name: str,
        *,
        expected_seq: int | None = None,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Agent:
        """Copy this branch to a new agent of the namespace, atomically. The two are independent afterwards.

        The copy has the state and the retained history with the same seqs, and the checkpoints, pins and turns. Its
        steps have their status and results, but effect keys of their own. Other branches, the lease and open questions
        are not copied.

        Example:
            twin = await agent.copy_to("support-2")

        Returns:
            The new agent, as `client.agent(name)` returns it.

        Raises:
            AlreadyExists: an agent of that name exists.
            NotFound: this agent or branch does not exist.
            Conflict: the log does not end at `expected_seq`; or `SCHEMA_CONFLICT`, the new name has another schema.
            QuotaExceeded: the history has more than 30,000 records or 64 MiB: `compact` it first.
            StaleOwner: a lease is held on the new name.
        """
        await self._branches.copy(name, expected_seq, idempotency_key, timeout_s)
        return self._other(name)

    def on_branch(self, branch: str) -> Agent:
        """Return the agent on another branch, which need not exist. Nothing is sent."""
        return self._other(self.name, branch)

    def branches(
        self, *, consistency: Consistency | None = None, timeout_s: float | None = None
    ) -> AsyncGenerator[BranchInfo]:
        """Yield the agent's branches ordered by name, `main` included. `timeout_s` limits the fetch of each page.

        Raises:
            NotFound: the agent does not exist.
        """
        return self._branches.list(consistency or self._consistency, timeout_s)

    # Removal

    async def compact(
        self, *, before: int | None = None, idempotency_key: str | None = None, timeout_s: float | None = None
    ) -> CompactedLog:
        """Remove the history before a seq now, so that the state at that seq is the oldest that can be read.

        Removed are the mutations up to and including `before`, and the checkpoints before it that are not pinned. The
        state and the seq at the end of the log do not change. If the retention policy of the namespace names an
        archive, the history is written there first. A long history is removed in several commands.

        Example:
            kept = await agent.get_checkpoint("turn-40")
            done = await agent.compact(before=kept.seq)
            assert not done.held, "a branch, a turn or a lease needs older history"

        Args:
            before: a seq; None: the end of the log.
            idempotency_key: only the key that `Undecided` of an earlier call has named. The call then ends at the same
                mutation as that one, whatever was appended since.
            timeout_s: limits the removal of each 2,000 mutations.

        Raises:
            NotFound: the agent does not exist, or its log ends before that seq.
            Unavailable: `ARCHIVE_FAILED`, the archive cannot be written; history that is not there stays.
            Conflict: the agent was deleted and created again meanwhile.
            Invalid: the key does not come from `Undecided` of this call.
        """
        if before is not None and (isinstance(before, bool) or not isinstance(before, int) or not 0 <= before < 2**63):
            raise Invalid("before must be a seq: a whole number, at least 0", metadata={"field": "before"})
        return await removal.compact(self._writer, before, idempotency_key, timeout_s)

    async def delete_branch(
        self, *, expected_seq: int | None = None, idempotency_key: str | None = None, timeout_s: float | None = None
    ) -> Revision:
        """Delete this branch. The part of the log that it shares with other branches stays.

        Raises:
            NotFound: the agent or the branch does not exist.
            Conflict: `BRANCH_IN_USE`, another branch was forked from this one; or the log does not end at
                `expected_seq`.
            Invalid: the branch is `main`, which only `delete` removes.
        """
        revision = await removal.delete_branch(self._writer, expected_seq, idempotency_key, timeout_s)
        self._forget_log()
        await self._withdraw_questions(self.branch)
        return revision

    async def delete(
        self, *, expected_seq: int | None = None, idempotency_key: str | None = None, timeout_s: float | None = None
    ) -> Revision:
        """Delete the agent with its log, state, checkpoints and all branches.

        The conversations of frameworks stay, even if they are named after the agent. Delete them through their own
        stores, or the next agent of this name will continue them.

        Raises:
            NotFound: the agent does not exist.
            Conflict: the log does not end at `expected_seq`.
            Invalid: this object is on a branch; use `delete_branch` to delete only the branch.
            StaleOwner: a run or another holder has the agent's lease. Cancel that run first, and wait for its end.
        """
        revision = await removal.delete_agent(self._writer, expected_seq, idempotency_key, timeout_s)
        self._forget_log()
        await self._withdraw_questions(None)
        return revision

    async def erase(
        self,
        *,
        keep: Iterable[str] = (),
        wait_s: float = 300.0,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Erasure:
        """Delete the agent with its branches, questions and payloads, and remove its data from the files of all nodes.

        It also works for an agent that was deleted or erased before. Each node rewrites its database for it. Backups,
        archives, copies of the agent and shared contexts are not changed. Other agents that its workflows have written
        to are listed in `written`, and the erasure isn't complete until you have erased them or passed them in `keep`.

        Example:
            done = await client.agent("customer-812").erase()
            assert done.is_complete, (done.unfinished, done.leftovers, done.written)

        Args:
            keep: agents that may keep what its runs have written. A name that ends in `/` stands for all below it.
            wait_s: maximum time to wait for the nodes. They finish by themselves afterwards.
            idempotency_key: a repetition with the same key does not erase an agent that was created in between.
            timeout_s: limits the deletion, and the removal of each 1,000 payloads or chunks.

        Raises:
            NotFound: there never was such an agent.
            StaleOwner: another client holds the lease.
            Invalid: this object is on a branch.
        """
        if not wait_s >= 0:
            raise Invalid("wait_s must be at least 0 seconds", metadata={"field": "wait_s"})
        kept = [keep] if isinstance(keep, str) else list(keep)
        for each in kept:
            check_text(keep=each)
        threads = await graph_threads.find(self.client, self.name, timeout_s)
        kept += sorted(graph_threads.prefixes(threads))
        erasure = await removal.erase(self._writer, kept, idempotency_key, timeout_s)
        self._forget_log()
        others = await graph_threads.erase(self.client, self.name, threads, wait_s, timeout_s)
        return graph_threads.combined(await erasure.result(0 if others else wait_s), others)

    # These parts are made at their first use: programs make an object for each call, and only the garbage collector
    # frees one that its parts refer to.

    @cached_property
    def _step_requests(self) -> StepRequests:
        return StepRequests(self._calls, self._ref, self._fence, self._actor)

    @cached_property
    def _steps(self) -> Steps:
        return Steps(self._step_requests, self._consistency, partial(writes.migrate_for_step, self._writer))

    @cached_property
    def _arguments(self) -> StepArguments:
        return StepArguments(partial(self._calls.redacted, self.name))

    @cached_property
    def _saver(self) -> StateSaver:
        keep = partial(self._calls.versions.keep_unknown_fields, (self.name, self.branch))
        redact = None if self._calls.guard is None else partial(self._calls.redacted, self.name)
        return StateSaver(self._aside(), keep, redact)

    @cached_property
    def _seen(self) -> SeenStates:
        return SeenStates()

    @cached_property
    def _branches(self) -> Branches:
        return Branches(self._calls, self._ref, self._actor)

    @cached_property
    def _questions(self) -> Questions:
        return Questions(self._calls, self.namespace, self._other)

    @cached_property
    def _runs(self) -> Runs:
        return Runs(self, self._step_requests, self._questions)

    @cached_property
    def _workflows(self) -> WorkflowStore:
        return WorkflowStore(self._calls, self.namespace, self._actor)

    def _execution(self, method: str) -> Execution:
        execution = current_execution()
        if (
            execution is None
            or execution.agent != (self.namespace, self.name, self.branch)
            or execution.store.calls is not self._calls
        ):
            raise Invalid(f"agent.{method} belongs in a workflow: call it on the agent that the function gets")
        return execution

    def _paged(self, consistency: Consistency | None, timeout_s: float | None) -> PagedRead:
        return PagedRead(self._calls, consistency or self._consistency, timeout_s)

    def _other(self, name: str, branch: str = MAIN) -> Agent:
        """Return a new object, which has no lease, for a log of this namespace."""
        return Agent(
            self._calls,
            namespace=self.namespace,
            name=name,
            actor=self._actor,
            consistency=self._consistency,
            branch=branch,
        )

    def _editor(self, under: LeaseInfo | None = None) -> Agent:
        """Return another object for this log, so that other writes of this one do not get the edit's lease."""
        editor = self._other(self.name, self.branch)
        if under is not None and under.is_held:
            editor._fence.take(BorrowedEpoch(under.epoch))  # noqa: SLF001 - it is of this class
        return editor

    def _aside(self) -> Self:
        """Return a twin with the same lease, whose reads don't count as seen by the callers of this object."""
        twin = copy.copy(self)
        twin._seen = SeenStates()  # noqa: SLF001 - it is of this class
        return twin

    def _forget_log(self) -> None:
        """Drop what this object knows of its log, which was deleted."""
        self._steps.forget()
        self._saver.forget()
        self._seen = SeenStates()

    async def _append_after(
        self, seq: int, entry_hash: bytes, mutation: Mutation, key: str, timeout_s: float | None
    ) -> None:
        """Append only if the log ends with this entry."""
        await writes.append(self._writer, [mutation], None, None, seq, key, timeout_s, entry_hash)

    async def _withdraw_questions(self, branch: str | None) -> None:
        if not self.name.startswith(QUESTIONS):
            with suppress(TallystickError):  # the deletion has succeeded
                await self._questions.withdraw(self.name, branch=branch)

    def _log_client(self) -> LogClient:
        return LogClient(
            self._aside(), self._calls, self._ref, self._actor, lambda: self._fence.epoch, Agent._log_client
        )


def _reference(namespace: str, name: str, branch: str) -> tuple[common_pb2.AgentRef, str, str]:
    """Return the message that names a log, with the agent and the branch in it."""
    check_text(namespace=namespace, agent=name, branch=branch)
    ref = common_pb2.AgentRef(
        namespace=namespace, agent=name, branch=branch if branch != MAIN else "", owner=owner_of(name)
    )
    return ref, ref.agent, ref.branch or MAIN


_shared_reference = lru_cache(maxsize=REFERENCES_KEPT)(_reference)
"""For programs that make an `Agent` for each call. Nothing may change these messages."""
