"""Where a run keeps the results of its steps: the steps of its agent.

A plain step needs only one commit, because its begin is deferred and goes with its end. Such a step is repeated if its
outcome is unknown, so nothing depends on knowing that it has begun. The log gets the same two entries as for any step.
The begin is deferred only if all of this holds:

- It is the first attempt, and the run knows that, since it holds the lease and has loaded the names of its steps.
- By this client's clock, half of the lease is left. If it was revoked, the step runs, and its result is refused.
- All nodes support it.

The begin is stored earlier if the step takes long, so that people see what the agent is doing. It is also stored before
anything that belongs to the attempt: its inner calls, and its output in a workflow.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Final, Literal, Protocol, cast

from msgspec import Struct

from tallystick._model.json import JSON
from tallystick._model.log import MAIN, Consistency, Operation, OperationKind
from tallystick.errors import Compacted, Invalid, NotFound, Reason, Refused, TallystickError
from tallystick.runs.agent_step import NOT_BEGUN, not_stored, recording_failure
from tallystick.runs.call_identity.identity import ONCE
from tallystick.runs.call_identity.recorded_arguments import CallArguments
from tallystick.runs.previews import preview_of
from tallystick.runs.retry import GiveUp
from tallystick.runs.step_values import StepError, StepStatus
from tallystick.runs.steps import PAGE, PREFIX_PAGE, LogHasMovedError, StepExtras, StepRequests, name_before
from tallystick.v1 import step_pb2

if TYPE_CHECKING:
    from tallystick.agents.agent import Agent

BEGIN_AFTER_S: Final = 0.1
"""How long a plain step of a run may take before its begin is stored on its own."""

_LONGEST_MS: Final = 2**32 - 1
_NOT_OURS: Final = frozenset({Reason.STEP_CONFLICT, Reason.STEP_NOT_FOUND, Reason.AGENT_NOT_FOUND})
"""A delayed write under the same lease has changed the step, or the node has ignored `begins`."""

_READ_TOGETHER: Final = 200
_FIRST_PAGE: Final = 20

type Effect = Callable[[str], Awaitable[JSON]]
"""The side effect of a step, with the parameter `effect_key`."""

type Change = Callable[[], Sequence[Operation] | None]
"""Returns the operations on the state that belong to a step, after its effect; None if that did not run."""


class StoredStep(Struct, frozen=True):
    """A step that was begun before.

    Attributes:
        result: of a completed step.
        arguments: those that it was begun with, if they were recorded.
        ended_seq: where it was completed; 0 if that is not known.
        has_refused_change: it is completed, but its change of the state is still to be made.
        attempt, begun_seq: the number of the last attempt at a step that isn't completed, and where it began.
        effect_key: that of such a step.
    """

    is_completed: bool
    result: JSON = None
    arguments: Mapping[str, JSON] | None = None
    ended_seq: int = 0
    has_refused_change: bool = False
    attempt: int = 0
    begun_seq: int = 0
    effect_key: str = ""


class EarlierStep(Struct, frozen=True):
    """A step that an earlier execution of a run has begun. Its `epoch` is higher for each later execution.

    Its `cause` is None if the node is of 0.4.0, or if such a node has compacted its begin away.
    """

    name: str
    is_completed: bool
    begun_seq: int
    ended_seq: int
    begun_unix_ms: int
    attempt: int = 1
    epoch: int = 0
    cause: str | None = None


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
            cause: that of its entries.
            may_defer: the step belongs to this run, and its effect needs no key, so its begin can go with its end.
            shown: the arguments for its preview.
        """

    async def store_begin(self, name: str) -> None:
        """Store the begin of a running step, if that was deferred."""

    async def causes(self, seqs: Sequence[int]) -> dict[int, str]:
        """Return the causes of the entries at these ascending seqs, but for those that retention has removed."""

    def ended_seq(self, name: str) -> int:
        """Return where this execution has ended a step, or 0."""

    async def state(self) -> JSON:
        """Return the agent's state."""

    async def find(self, name: str) -> StoredStep | None:
        """Return a step that was begun before, or None."""

    async def used_prefixes(self, prefixes: Sequence[str]) -> list[str]:
        """Return at least those prefixes that the name of a step has."""

    async def first_mark(self, prefix: str) -> bytes:
        """Return the `input_digest` of the first step whose name has this prefix, or b"" if none is known."""


class DeferredBegin:
    """The begin of the first attempt at a step, whose function already runs."""

    is_stored = False
    _storing: asyncio.Lock | None = None
    _task: asyncio.Task[None] | None = None

    def __init__(self, writer: StepRequests, name: str, cause: str, preview: str = "") -> None:
        self.name: Final = name
        self.cause: Final = cause
        self.preview: Final = preview
        self._writer = writer
        self._since_s = writer.calls.runtime.clock()

    @property
    def elapsed_ms(self) -> int:
        """The time since the function was called."""
        return min(int((self._writer.calls.runtime.clock() - self._since_s) * 1000), _LONGEST_MS)

    async def store(self) -> None:
        """Store it now. The end may be on its way too: whichever arrives first begins the step."""
        self._storing = self._storing or asyncio.Lock()
        async with self._storing:
            if not self.is_stored:
                request = step_pb2.BeginStepRequest(name=self.name, cause=self.cause, elapsed_ms=self.elapsed_ms)
                sending = self._writer.write(lambda node: node.steps.BeginStep, request, None)
                await self._writer.calls.background.complete(sending, self._writer.ref.agent)
                self.is_stored = True

    async def during(self, work: Awaitable[JSON]) -> JSON:
        """Return the result of the step's function, and store the begin beside it if it takes long."""
        timer = self._writer.calls.slow_steps
        timer.call_later(BEGIN_AFTER_S, self._start_storing)
        try:
            return await work
        finally:
            timer.cancel(self._start_storing)
            if self._task is not None:
                self._task.cancel()  # A request that was sent finishes in the background.

    def _start_storing(self) -> None:
        async def store() -> None:
            with suppress(TallystickError):  # The end of the step tries again, and raises the error.
                await self.store()

        self._task = asyncio.create_task(store())


class _OvertakenError(Exception):
    """The end of a step was refused for one of `_NOT_OURS`. It is stored as any other, unless it has a result."""

    def __init__(self, result: JSON) -> None:
        self.result = result


class AgentLog:
    """The steps of an agent."""

    def __init__(self, agent: Agent, writer: StepRequests) -> None:
        self.agent = agent
        self._arguments = CallArguments(agent)
        self._steps, self._writer, self.fence = agent.steps, writer, writer.fence
        self._key = writer.ref.namespace, writer.ref.agent, writer.ref.branch or MAIN
        self._begun: set[str] | None = None
        self._unstored: dict[str, DeferredBegin] = {}
        """The deferred begins of the attempts whose end is not stored, by the name of their step."""

    @property
    def writer(self) -> StepRequests:
        return self._writer

    def defer_begins(self, begun: Iterable[str]) -> None:
        """Store plain steps with one commit from now on. `begun` has the names of all that the run has begun."""
        self._begun, self._writer.ended_seqs = set(begun), {}

    def ended_seq(self, name: str) -> int:
        """Return where this execution has ended a step, or 0."""
        return (self._writer.ended_seqs or {}).get(name, 0)

    def deferred_begin(self, name: str) -> DeferredBegin | None:
        """Return the begin of a step's attempt if it was deferred, until its end is stored. Any thread may ask."""
        return self._unstored.get(name)

    async def store_begin(self, name: str) -> None:
        """Store the begin of a running step, if that was deferred."""
        if (begin := self.deferred_begin(name)) is not None:
            await begin.store()

    async def end_run(self, name: str, *, releases_lease: bool) -> int:
        """Store the step that ends a run. Return the epoch of the lease if the same commit has released it, else 0."""
        if self._note_attempt(name):
            request = step_pb2.EndStepRequest(result=b"null", releases_lease=releases_lease)
            try:
                await self._end(DeferredBegin(self._writer, name, ""), request)
            except Refused as error:
                if error.reason not in _NOT_OURS:
                    raise
            else:
                return request.epoch if releases_lease else 0
        await self._in_two_commits(name, returning(None), repeats=True, change=None, cause="")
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
        writer = self._writer
        preview = preview_of(shown, writer.calls.guard) if shown and writer.calls.has_previews else ""
        # If a task that an earlier run has left behind still makes this call, the begin waits for it and is looked up.
        running, key = writer.calls.running_steps, (*self._key, name)
        if self._note_attempt(name) and may_defer and running.take(key):
            try:
                return await self._in_one_commit(DeferredBegin(writer, name, cause, preview), effect)
            except _OvertakenError as overtaken:
                effect, repeats = returning(overtaken.result), True
            finally:
                running.release(key)
            self._unstored.pop(name)
        with writer.adding(name, StepExtras(preview)) if preview else nullcontext():
            await self.store_begin(name)  # An attempt that was cancelled counts too.
            if arguments is None or self._steps.loaded(name) is not None:
                return await self._in_two_commits(name, effect, repeats, change, cause)

            async def after_arguments(where: str, event: bytes = b"", last_seq: int = 0) -> JSON:
                # 0.3.0 can't continue a step with `once_per` if the cause of its begin says anything else.
                with writer.adding(name, StepExtras(preview, event, last_seq, where if name.startswith(ONCE) else "")):
                    return await self._in_two_commits(name, effect, repeats, change, f"{where} {cause}".rstrip())

            last_seq = writer.likely_seq()
            if last_seq is not None and (call := self._arguments.with_begin(name, arguments, last_seq)):
                with suppress(LogHasMovedError):
                    return await after_arguments(call[1], call[0], last_seq)
            return await after_arguments(await self._arguments.record(name, arguments))

    def _note_attempt(self, name: str) -> bool:
        """Record that an attempt at a step is made now, and return whether its begin can be deferred."""
        if self._begun is None:
            return False
        is_first = name not in self._begun
        self._begun.add(name)
        return is_first and self.fence.deferring_s() > BEGIN_AFTER_S and not self._writer.calls.closed

    async def _in_one_commit(self, begin: DeferredBegin, effect: Effect) -> JSON:
        """Make an attempt whose begin is deferred. It returns and raises what `Agent.step` would."""
        name, results = begin.name, self._steps.results
        self._unstored[name] = begin
        with self.fence.renewed_in_step(name):
            try:
                result = await begin.during(effect(""))
            except Exception as error:
                await self._fail(begin, error, error)
                raise
            try:
                text = results.text(result)
                await self._end(begin, step_pb2.EndStepRequest(result=await results.store_text(text, None)))
            except Refused as error:
                if error.reason in _NOT_OURS:
                    raise _OvertakenError(result) from None
                await self._fail(begin, error, not_stored(name, error))
                raise
            return await results.restored(text)  # It has passed through JSON, as a kept one has.

    async def _fail(self, begin: DeferredBegin, error: Exception, reason: StepError | Exception) -> None:
        stored = StepError.of(reason, self._steps.results.error)
        with recording_failure(begin.name, error):
            message = step_pb2.StepError(type=stored.type, message=stored.message)
            await self._end(begin, step_pb2.EndStepRequest(error=message))

    async def _end(self, begin: DeferredBegin, request: step_pb2.EndStepRequest) -> None:
        request.name, request.attempt, request.cause, request.preview = begin.name, 1, begin.cause, begin.preview
        if not begin.is_stored:
            request.begins, request.elapsed_ms = True, begin.elapsed_ms
        await self._writer.write(lambda node: node.steps.EndStep, request, None)
        begin.is_stored = True
        self._unstored.pop(begin.name, None)

    async def _in_two_commits(
        self, name: str, effect: Effect, repeats: bool, change: Change | None, cause: str
    ) -> JSON:
        policy: Literal["retry", "raise"] = "retry" if repeats else "raise"

        async def operations(_: JSON) -> Sequence[Operation]:
            made = change() if change is not None else None
            return await self._refused_operations(name) if made is None else made

        return await self.agent.step(
            name,
            effect,
            on_ambiguous=policy,
            on_failed=policy,
            change=None if change is None else operations,
            cause=cause,
        )

    async def earlier(self, run: str) -> list[EarlierStep]:
        """Return the steps that a run has begun."""
        found, prefix = list[EarlierStep](), f"{run}:"
        request = step_pb2.ListStepsRequest(after=name_before(prefix), limit=PREFIX_PAGE, with_causes=True)
        while True:
            page = await self._list(request)
            for step in page.steps:
                if not step.name.startswith(prefix):
                    return found
                is_completed = step.status == step_pb2.STEP_STATUS_COMPLETED
                times, cause = (
                    (step.begun_seq, step.ended_seq, step.begun_unix_ms),
                    step.cause if step.HasField("cause") else None,
                )
                found.append(EarlierStep(step.name, is_completed, *times, step.attempt, step.epoch, cause))
            if not (page.more and page.steps):
                return found
            request.after = page.steps[-1].name

    async def causes(self, seqs: Sequence[int]) -> dict[int, str]:
        """Return the causes of the entries at these ascending seqs, but for those that retention has removed."""
        causes: dict[int, str] = {}
        for at, seq in enumerate(seqs):
            if seq not in causes:
                last = max(each for each in seqs[at : at + _READ_TOGETHER] if each < seq + _READ_TOGETHER)
                with suppress(Compacted):
                    entries = self.agent.log(after_seq=seq - 1, limit=last - seq + 1)
                    causes |= {each.seq: each.cause async for each in entries}
        return causes

    async def lasting_steps(self, since_unix_ms: int) -> AsyncGenerator[Sequence[step_pb2.StepInfo]]:
        """Yield pages of the attempts at steps that outlive their runs, the newest first. No page is empty."""
        wanted = step_pb2.LastingSteps(since_unix_ms=since_unix_ms)
        request = step_pb2.ListStepsRequest(lasting=wanted, limit=_FIRST_PAGE)
        while True:
            page = await self._list(request)
            if not page.steps:
                return
            yield page.steps
            if not page.more:
                return
            request.lasting.before_seq = page.steps[-1].begun_seq
            request.limit = min(PAGE, 4 * request.limit)

    async def epoch_of(self, name: str) -> int:
        """Return the epoch of the lease under which a step began, without reading its result."""
        page = await self._list(step_pb2.ListStepsRequest(after=name_before(name), limit=1))
        return page.steps[0].epoch if page.steps else 0

    async def used_prefixes(self, prefixes: Sequence[str]) -> list[str]:
        """Return those prefixes that the name of a step has."""
        page = await self._list(step_pb2.ListStepsRequest(first_with=prefixes, limit=1))
        return [each for each in prefixes if any(at.name.startswith(each) for at in page.steps)]

    async def first_mark(self, prefix: str) -> bytes:
        """Return the `input_digest` of the first step whose name has this prefix, or b"" if none is known."""
        page = await self._list(step_pb2.ListStepsRequest(first_with=[prefix], limit=1))
        if not page.steps:
            return b""
        only_that = step_pb2.LastingSteps(before_seq=page.steps[0].begun_seq + 1)  # Only this listing has the digests.
        page = await self._list(step_pb2.ListStepsRequest(lasting=only_that, limit=1))
        return next((each.input_digest for each in page.steps if each.name.startswith(prefix)), b"")

    async def _list(self, request: step_pb2.ListStepsRequest) -> step_pb2.ListStepsResponse:
        calls = self._writer.calls
        request.agent.CopyFrom(self._writer.ref)
        request.options.CopyFrom(calls.session.read_options(Consistency.SESSION))
        try:
            return await calls.read(
                lambda node: node.steps.ListSteps, request, consistency=Consistency.SESSION, timeout_s=None
            )
        except NotFound as error:
            if error.reason is not Reason.AGENT_NOT_FOUND:
                raise
        return step_pb2.ListStepsResponse(is_selected=True)

    async def state(self) -> JSON:
        """Return the agent's state, in the schema version of the program."""
        return await self._steps.kept_state.get(lambda: self.agent._aside().rehydrate(tail=0))  # noqa: SLF001

    async def find(self, name: str) -> StoredStep | None:
        """Return a step that was begun before; None if there is none, or if its effect surely did not happen.

        Only the holder of the lease writes steps, so a read that includes its own writes is enough.
        """
        if self._steps.loaded(name) is not None:
            return StoredStep(is_completed=True, result=await self.agent.step(name, _unreachable))
        try:
            step = await self._steps.get(name, consistency=Consistency.SESSION)
        except NotFound as error:
            if error.reason not in (Reason.STEP_NOT_FOUND, Reason.AGENT_NOT_FOUND):
                raise
            return None
        if step.status is StepStatus.COMPLETED:
            result = await self._steps.results.restored(step.result_json)
            is_refused = bool(step.refused_change_json)
            return StoredStep(is_completed=True, result=result, ended_seq=step.ended_seq, has_refused_change=is_refused)
        if step.error is not None and (step.error == NOT_BEGUN or step.error.type == GiveUp.__name__):
            return None
        arguments = await self._arguments.read(name, step.begun_seq)
        return StoredStep(
            is_completed=False,
            arguments=arguments,
            attempt=step.attempt,
            begun_seq=step.begun_seq,
            effect_key=step.effect_key,
        )

    async def _refused_operations(self, name: str) -> list[Operation]:
        """Return the operations of a completed step whose change was refused, to try them again.

        Raises:
            Invalid: they were too large to be kept.
        """
        refused = (await self._steps.get(name)).refused_change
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
