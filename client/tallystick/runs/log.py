"""Where a run keeps the results of its steps: the steps of its agent."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, Protocol, TypeAlias, cast

from tallystick._model.json import JSON
from tallystick._model.log import Consistency, Operation, OperationKind
from tallystick.errors import Compacted, Invalid, NotFound, Reason
from tallystick.runs.agent_step import NOT_BEGUN
from tallystick.runs.deferred import DeferredBegin, DeferredSteps
from tallystick.runs.previews import preview_of
from tallystick.runs.recorded_arguments import CallArguments
from tallystick.runs.retry import GiveUp
from tallystick.runs.step_values import StepStatus
from tallystick.runs.steps import LogHasMovedError, StepExtras

if TYPE_CHECKING:
    from tallystick.agents.agent import Agent

Effect: TypeAlias = "Callable[[str], Awaitable[JSON]]"
"""The side effect of a step, with the parameter `effect_key`."""

Change: TypeAlias = "Callable[[], Sequence[Operation] | None]"
"""Returns the operations on the state that belong to a step, after its effect; None if that did not run."""


@dataclass(frozen=True, slots=True)
class StoredStep:
    """A step that was begun before.

    Attributes:
        result: of a completed step.
        arguments: those that it was begun with, if they were recorded.
        ended_seq: where it was completed; 0 if that is not known.
        has_refused_change: it is completed, but its change of the state is still to be made.
    """

    is_completed: bool
    result: JSON = None
    arguments: Mapping[str, JSON] | None = None
    ended_seq: int = 0
    has_refused_change: bool = False


@dataclass(frozen=True, slots=True)
class EarlierStep:
    """A step that an earlier execution of a run has begun."""

    name: str
    is_completed: bool
    begun_seq: int
    ended_seq: int
    begun_unix_ms: int
    attempt: int = 1


class RunLog(Protocol):
    """Stores the steps of a run."""

    async def step(
        self,
        name: str,
        effect: Effect,
        *,
        repeats: bool,
        arguments: Mapping[str, JSON] | None = None,
        change: Change | None = None,
        cause: str = "",
        may_defer: bool = False,
        shown: Mapping[str, JSON] | None = None,
    ) -> JSON:
        """Return the result of a step; run its effect if there is none.

        Args:
            repeats: also run it if it failed, or if its outcome is unknown. Otherwise raise `Conflict`.
            arguments: recorded before the effect, for `find`.
            change: changes the state in the entry that completes the step.
            cause: that of its entries, unless it has `arguments`.
            may_defer: the step belongs to this run, and its effect needs no key, so its begin can go with its end.
            shown: the arguments for its preview.
        """

    async def store_begin(self, name: str) -> None:
        """Store the begin of a running step, if that was deferred."""

    async def cause(self, seq: int) -> str | None:
        """Return the cause of an entry; None if retention has removed it."""

    async def state(self) -> JSON:
        """Return the agent's state."""

    async def find(self, name: str) -> StoredStep | None:
        """Return a step that was begun before, or None."""


class AgentLog:
    """The steps of an agent."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._arguments = CallArguments(agent)
        self._writer, self._fence = agent._step_requests, agent._fence  # noqa: SLF001 - no part of the public class
        self._has_previews = agent.client._previews  # noqa: SLF001
        self._deferred: DeferredSteps | None = None

    def defer_begins(self, begun: Iterable[str]) -> None:
        """Store plain steps with one commit from now on. `begun` has the names of all that the run has begun."""
        self._deferred = DeferredSteps(self._agent.steps, self._writer, self._fence, begun, self._store_again)

    def deferred_begin(self, name: str) -> DeferredBegin | None:
        """Return the begin of a step's attempt if it was deferred, until its end is stored. Any thread may ask."""
        return None if self._deferred is None else self._deferred.unstored.get(name)

    async def store_begin(self, name: str) -> None:
        """Store the begin of a running step, if that was deferred."""
        if (begin := self.deferred_begin(name)) is not None:
            await begin.store()

    async def end_run(self, name: str, *, releases_lease: bool) -> int:
        """Store the step that ends a run. Return the epoch of the lease if the same commit has released it, else 0."""
        if self._deferred is not None and self._deferred.take(name):
            return await self._deferred.end_run(name, releases_lease=releases_lease)
        await self._store_again(name, None, "")
        return 0

    async def step(
        self,
        name: str,
        effect: Effect,
        *,
        repeats: bool,
        arguments: Mapping[str, JSON] | None = None,
        change: Change | None = None,
        cause: str = "",
        may_defer: bool = False,
        shown: Mapping[str, JSON] | None = None,
    ) -> JSON:
        """Return the result of a step; run its effect if there is none. See `RunLog`."""
        writer, is_supported = self._writer, self._fence.deferring_s() is not None
        preview = preview_of(shown, writer.calls.guard) if shown and self._has_previews and is_supported else ""
        with writer.adding(name, StepExtras(preview)) if preview else nullcontext():
            if self._deferred is not None and self._deferred.take(name) and may_defer:
                return await self._deferred.run(name, lambda: effect(""), cause)
            await self.store_begin(name)  # An attempt that was cancelled counts too.
            if arguments is None or self._agent.steps.loaded(name) is not None:
                return await self._step(name, effect, repeats, change, cause)
            last_seq = writer.likely_seq() if is_supported else None
            if last_seq is not None and (call := self._arguments.with_begin(name, arguments, last_seq)):
                with suppress(LogHasMovedError), writer.adding(name, StepExtras(preview, call[0], last_seq)):
                    return await self._step(name, effect, repeats, change, call[1])
            return await self._step(name, effect, repeats, change, await self._arguments.record(name, arguments))

    async def _step(self, name: str, effect: Effect, repeats: bool, change: Change | None, cause: str) -> JSON:
        if not repeats:
            self._agent.steps.retries.discard(name)  # a supervisor would let it run again
        policy: Literal["retry", "raise"] = "retry" if repeats else "raise"

        async def operations(_: JSON) -> Sequence[Operation]:
            made = change() if change is not None else None
            return await self._refused_operations(name) if made is None else made

        return await self._agent.step(
            name,
            effect,
            on_ambiguous=policy,
            on_failed=policy,
            change=None if change is None else operations,
            cause=cause,
        )

    async def earlier(self, run: str) -> list[EarlierStep]:
        """Return the steps that a run has begun."""
        found: list[EarlierStep] = []
        try:
            async for step in self._agent.steps.list(prefix=f"{run}:", consistency=Consistency.SESSION):
                is_completed = step.status is StepStatus.COMPLETED
                found.append(
                    EarlierStep(
                        step.name, is_completed, step.begun_seq, step.ended_seq, step.begun_unix_ms, step.attempt
                    )
                )
        except NotFound as error:
            if error.reason is not Reason.AGENT_NOT_FOUND:
                raise
        return found

    async def cause(self, seq: int) -> str | None:
        """Return the cause of an entry; None if retention has removed it."""
        with suppress(Compacted):
            entries = [each async for each in self._agent.log(after_seq=seq - 1, limit=1)]
            if entries and entries[0].seq == seq:  # With `after_seq=0`, the log begins at its oldest retained entry.
                return entries[0].cause
        return None

    async def state(self) -> JSON:
        """Return the agent's state, in the schema version of the program."""
        return await self._agent.steps.kept_state.get(lambda: self._agent.rehydrate(tail=0))

    async def find(self, name: str) -> StoredStep | None:
        """Return a step that was begun before; None if there is none, or if its effect surely did not happen.

        Only the holder of the lease writes steps, so a read that includes its own writes is enough.
        """
        if self._agent.steps.loaded(name) is not None:
            return StoredStep(is_completed=True, result=await self._agent.step(name, _unreachable))
        try:
            step = await self._agent.steps.get(name, consistency=Consistency.SESSION)
        except NotFound as error:
            if error.reason not in (Reason.STEP_NOT_FOUND, Reason.AGENT_NOT_FOUND):
                raise
            return None
        if step.status is StepStatus.COMPLETED:
            result = await self._agent.steps.results.restored(step.result_json)
            is_refused = bool(step.refused_change_json)
            return StoredStep(is_completed=True, result=result, ended_seq=step.ended_seq, has_refused_change=is_refused)
        if step.error is not None and (step.error == NOT_BEGUN or step.error.type == GiveUp.__name__):
            return None
        return StoredStep(is_completed=False, arguments=await self._arguments.read(name, step.begun_seq))

    async def _store_again(self, name: str, result: JSON, cause: str) -> JSON:
        return await self._agent.step(name, returning(result), on_ambiguous="retry", on_failed="retry", cause=cause)

    async def _refused_operations(self, name: str) -> list[Operation]:
        """Return the operations of a completed step whose change was refused, to try them again.

        Raises:
            Invalid: they were too large to be kept.
        """
        refused = (await self._agent.steps.get(name)).refused_change
        listed = refused.get("operations") if isinstance(refused, dict) else None
        if not isinstance(listed, list):
            raise Invalid(
                f"step {name!r} has happened, but its change of the state was refused and is too large to be kept",
                metadata={"step": name},
            )
        kept = cast("list[dict[str, str]]", listed)
        return [Operation(OperationKind(each["kind"]), each["path"], each["value_json"].encode()) for each in kept]


def returning(result: JSON) -> Effect:
    """Return the effect of a step that only stores a value."""

    async def effect(effect_key: str) -> JSON:  # noqa: ARG001 - the signature of an effect
        return result

    return effect


async def _unreachable() -> JSON:
    raise AssertionError("the step has a result")
