"""Begins and ends steps and turns of agents, and reads steps with their results.

Each write appends a mutation of a reserved kind, which is built here; `core` decides whether the log accepts it. A
change of the state is validated as an append is.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol, TypeVar

from tallystick.errors import Invalid, Reason, Unavailable
from tallystick.v1 import common_pb2, state_pb2
from tallystick_node.core.checks import check_name, check_target
from tallystick_node.core.steps import (
    BeginStep,
    BeginTurn,
    EndStep,
    EndTurn,
    StepCommand,
    StepRecord,
    StepResult,
    TurnResult,
    effect_key,
)
from tallystick_node.core.types import Target
from tallystick_node.encoding.steps import (
    Failure,
    completed_mutation,
    failed_mutation,
    step_begun_mutation,
    turn_begun_mutation,
    turn_ended_mutation,
)
from tallystick_node.services.add_operations import catch_up_for_adds, check_adds
from tallystick_node.services.logs import WriteOptions
from tallystick_node.services.replicated_log import Consistency, ReadOptions, ReplicatedLog, page_items, unwrap_outcome
from tallystick_node.services.schema_checks import SchemaChecks
from tallystick_node.storage.pages import Page
from tallystick_node.storage.state.steps import StepQueries, StepRead, StepReturnValue

OutcomeT = TypeVar("OutcomeT", StepResult, TurnResult)

_NEW_SINCE: Final = 2
"""Version of the cluster since which a step can change the state, and effect keys are made of the names of steps."""


class ClusterNumbers(Protocol):
    """The part of `Replica` that steps depend on."""

    @property
    def version(self) -> int: ...

    @property
    def effects_id(self) -> bytes: ...


@dataclass(frozen=True, slots=True)
class Completion:
    """The result of a step, and its change of the state.

    Attributes:
        result: JSON text; so is `refused_change`.
        operations: applied in the same entry; `write.expected_seq` is a condition for them.
        refused_change: a change that was refused and can be made later; empty for none.
    """

    result: bytes
    operations: Sequence[state_pb2.Operation] = ()
    schema_version: int = 0
    refused_change: bytes = b""


class StepService:
    """Use cases of steps and turns.

    Every write may raise `Unavailable` (nothing was written) or `Undecided` (retry with the same key).

    Args:
        clock_ms: Unix time in milliseconds. It only sets timestamps; no decision depends on it.
        cluster: its version, and its id for effect keys.
    """

    def __init__(
        self,
        log: ReplicatedLog,
        reads: StepQueries,
        checks: SchemaChecks,
        clock_ms: Callable[[], int],
        cluster: ClusterNumbers,
    ) -> None:
        self._log = log
        self._reads = reads
        self._checks = checks
        self._clock_ms = clock_ms
        self._cluster = cluster

    @property
    def may_change_state(self) -> bool:
        """Whether the completion of a step can change the state, since every node reads that."""
        return self._cluster.version >= _NEW_SINCE

    def effect_key(self, target: Target, record: StepRecord) -> str:
        """Return the idempotency key for the side effect of a step."""
        return effect_key(self._cluster.effects_id, target, record)

    async def begin(
        self,
        write: WriteOptions,
        name: str,
        *,
        retry_of: int,
        input_digest: bytes,
        cause: str,
        epoch: int,
        observed: common_pb2.Observed | None = None,
    ) -> StepResult:
        """Begin an attempt at a step. If the step is running or completed, return it unchanged.

        Args:
            retry_of: number of the attempt that this one follows; 0 begins the step only if it has no attempt.
            input_digest: digest of the step's input; it is only stored.

        Raises:
            Refused: NotFound (a retry of a step that was never begun, or the branch), StaleOwner, Invalid.
        """
        await self._log.wait_begun(write.timeout_s)
        mutation = step_begun_mutation(name, retry_of + 1, input_digest, cause, observed)
        command = BeginStep(
            self._clock_ms(),
            write.target,
            name,
            retry_of,
            mutation,
            epoch=epoch,
            actor=write.actor,
            has_named_effect=self._cluster.version >= _NEW_SINCE,
        )
        return await self._decide(command, write, StepResult)

    async def end(
        self,
        write: WriteOptions,
        name: str,
        attempt: int,
        end: bytes | Failure,
        *,
        cause: str,
        epoch: int,
        observed: common_pb2.Observed | None = None,
    ) -> StepResult:
        """End the current attempt at a step with its result as JSON text, or with its failure.

        Raises:
            Refused: NotFound, Conflict (the attempt is not running), StaleOwner, Invalid.
        """
        has_failed = isinstance(end, Failure)
        if isinstance(end, Failure):
            mutation = failed_mutation(name, attempt, end, cause, observed)
        else:
            mutation = completed_mutation(name, attempt, end, cause, observed)
        time_unix_ms = self._clock_ms()
        command = EndStep(
            time_unix_ms, write.target, name, attempt, has_failed, mutation, epoch=epoch, actor=write.actor
        )
        return await self._decide(command, write, StepResult)

    async def complete(
        self,
        write: WriteOptions,
        name: str,
        attempt: int,
        end: Completion,
        *,
        cause: str,
        epoch: int,
        observed: common_pb2.Observed | None = None,
    ) -> StepResult:
        """End the current attempt at a step with its result, and change the state in the same entry.

        Raises:
            Refused: as `end` and `ReplicatedLog.submit`.
            Unavailable: `BEHIND`, a member of the cluster has an older version.
        """
        if end.operations and end.refused_change:
            raise Invalid("a change is either made or refused", metadata={"field": "refused_change"})
        await self._wait_may_change_state(write.timeout_s)
        await catch_up_for_adds(self._log, lambda: self._cluster.version, end.operations, write.timeout_s)
        check_adds(self._cluster.version, end.operations)
        mutation = completed_mutation(
            name,
            attempt,
            end.result,
            cause,
            observed,
            operations=end.operations,
            schema_version=end.schema_version,
            refused_change=end.refused_change,
        )
        command = EndStep(
            time_unix_ms=self._clock_ms(),
            target=write.target,
            name=name,
            attempt=attempt,
            has_failed=False,
            mutation=mutation,
            epoch=epoch,
            actor=write.actor,
            expected_seq=write.expected_seq,
            is_change_refused=bool(end.refused_change),
        )
        if not end.operations:
            return await self._decide(command, write, StepResult)
        return unwrap_outcome(await self._checks.end_step(command, write.key, write.timeout_s), StepResult)

    async def _wait_may_change_state(self, timeout_s: float) -> None:
        """Raise `Unavailable` if an older node is a member. This node may not have applied the newest version yet."""
        if not self.may_change_state:
            await self._log.ready(ReadOptions(Consistency.LINEARIZABLE, 0, timeout_s))
        if not self.may_change_state:
            raise Unavailable(
                "a step can change the state only once all nodes are upgraded to this version", reason=Reason.BEHIND
            )

    async def begin_turn(
        self,
        write: WriteOptions,
        *,
        abandons: int,
        note: bytes,
        cause: str,
        epoch: int,
        observed: common_pb2.Observed | None = None,
    ) -> TurnResult:
        """Begin a turn. `abandons` is the open turn that it replaces, or 0 if none is open.

        Raises:
            Refused: Conflict (`abandons` is not the open turn), NotFound (branch), StaleOwner, Invalid.
        """
        mutation = turn_begun_mutation(abandons, note, cause, observed)
        command = BeginTurn(self._clock_ms(), write.target, abandons, mutation, epoch=epoch, actor=write.actor)
        return await self._decide(command, write, TurnResult)

    async def end_turn(
        self,
        write: WriteOptions,
        turn: int,
        *,
        note: bytes,
        cause: str,
        epoch: int,
        observed: common_pb2.Observed | None = None,
    ) -> TurnResult:
        """End the open turn that began at seq `turn`.

        Raises:
            Refused: Conflict (it is not open), NotFound, StaleOwner, Invalid.
        """
        mutation = turn_ended_mutation(turn, note, cause, observed)
        command = EndTurn(self._clock_ms(), write.target, turn, mutation, epoch=epoch, actor=write.actor)
        return await self._decide(command, write, TurnResult)

    async def step(self, target: Target, name: str, read_from: ReadOptions) -> StepRead:
        """Return a step.

        Raises:
            NotFound: the agent or the step does not exist.
            Unavailable, Undecided: this node cannot provide the requested consistency.
        """
        check_target(target)
        check_name("name", name)
        await self._log.ready(read_from)
        return self._log.read_or_stop(lambda: self._reads.step(target, name))

    async def steps(
        self, target: Target, after: str, limit: int, read_from: ReadOptions, *, with_ends: bool
    ) -> Page[StepRead]:
        """Return a page of a log's steps, by name. Raises as `step`."""
        check_target(target)
        if after:
            check_name("after", after)
        await self._log.ready(read_from)
        items = page_items("limit", limit)
        return self._log.read_or_stop(lambda: self._reads.steps(target, after, items, with_ends=with_ends))

    async def results(self, target: Target, after: str, limit: int, read_from: ReadOptions) -> Page[StepReturnValue]:
        """Return a page of the results of a log's completed steps, by name. Raises as `step`."""
        check_target(target)
        if after:
            check_name("after", after)
        await self._log.ready(read_from)
        items = page_items("limit", limit)
        return self._log.read_or_stop(lambda: self._reads.results(target, after, items))

    async def _decide(self, command: StepCommand, write: WriteOptions, expected: type[OutcomeT]) -> OutcomeT:
        return await self._log.submit(command, write.timeout_s, expected, key=write.key)
