"""The steps of one agent: the single calls behind `agent.step`, for programs that run side effects in their own way.

- A write gets its idempotency key once, before its first attempt, so a repeated `begin` starts one attempt.
- Only results of completed steps are kept in memory, since they never change.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from typing import Final

from tallystick._model.json import JSONLike, check_text
from tallystick._model.log import Consistency, Operation
from tallystick._model.pickled import reads_older_pickles
from tallystick.errors import NotFound, Reason
from tallystick.payloads.payloads import Payloads
from tallystick.steps.change import ChangeWriter, Migrate, StepChange
from tallystick.steps.large_results import LargeResults
from tallystick.steps.requests import StepRequests
from tallystick.steps.values import Step, StepError, StepStatus, step_of
from tallystick.v1 import step_pb2

PAGE: Final = 1000
"""Maximum number of steps in one response."""

PREFIX_PAGE: Final = 100
"""The same for steps with a prefix, since the last page has others too."""

LOADED_BYTES: Final = 64 * 1024 * 1024
"""Maximum size of the results that `load` keeps in memory."""

FAILURES: Final = 1000
"""Maximum number of failed steps that a supervisor can retry."""

_NAME_CHARS: Final = 200
_ALPHABET: Final = "-./0123456789:@ABCDEFGHIJKLMNOPQRSTUVWXYZ_abcdefghijklmnopqrstuvwxyz"
"""The characters of names, in the order in which names are sorted."""
_FIRST_LETTERS: Final = "".join(filter(str.isalnum, _ALPHABET))


@reads_older_pickles
@dataclass(frozen=True, slots=True)
class BegunStep:
    """The answer to `begin`: the step, and whether the caller may run its side effect.

    Attributes:
        is_granted: this call started the attempt, so its caller runs the side effect. Otherwise the step is completed,
            failed, or was started by another call and has no recorded result.
        may_change_state: `complete` can change the state, since all nodes have this version.
    """

    step: Step
    is_granted: bool
    may_change_state: bool = False

    @property
    def is_ambiguous(self) -> bool:
        """Whether another call started the step and no result is recorded."""
        return not self.is_granted and self.step.status is StepStatus.BEGUN


class Steps:
    """The steps of one agent. Created by `Agent.steps`; `Agent.step` does a whole step at once.

    Every method may raise `Unavailable` (nothing happened). A write may raise `Undecided` (it may have been applied):
    retry it with `error.metadata["idempotency_key"]`. It may also raise `StaleOwner` (another client holds the lease).
    """

    def __init__(self, writer: StepRequests, consistency: Consistency, migrate: Migrate) -> None:
        self._writer = writer
        self._calls, self._ref = writer.calls, writer.ref
        self._consistency = consistency
        self._loaded: dict[str, bytes] = {}
        payloads = Payloads(writer.calls, namespace=writer.ref.namespace, actor=writer.actor, consistency=consistency)
        self.results = LargeResults(payloads, writer.calls.guard)
        self.changes = ChangeWriter(writer, self.results, migrate)
        self.kept_state = writer.kept_state
        self.failures: dict[str, Exception] = {}
        """Exceptions that `Agent.step` raised for failed steps, by step, at most `FAILURES`."""
        self.completions = 0
        """Number of steps whose effect `Agent.step` has run and recorded."""
        self.retries: set[str] = set()
        """Steps that `Agent.step` starts again once after a failure, whatever `on_failed` says."""

    async def begin(
        self,
        name: str,
        *,
        retry_of: int = 0,
        input_digest: bytes = b"",
        cause: str = "",
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> BegunStep:
        """Start a step. If it was started before, return it as it is and write nothing.

        Args:
            retry_of: the attempt that failed or has no result, and that is to be repeated. Of two concurrent retries
                one is granted.
            input_digest: digest of the step's input, for the record; at most 64 bytes.
            cause: the reason for the step, for the record.

        Raises:
            NotFound: `retry_of` is given, but the step was never started.
            Invalid: a name or value breaks a limit.
        """
        check_text(step=name, cause=cause)
        request = step_pb2.BeginStepRequest(name=name, retry_of=retry_of, input_digest=input_digest, cause=cause)
        answer = await self._writer.write(lambda node: node.steps.BeginStep, request, timeout_s, idempotency_key)
        self._calls.session.saw(answer.step.revision)
        step = await self._load_result(step_of(answer.step), timeout_s)
        return BegunStep(step, answer.granted, answer.may_change_state)

    async def complete(
        self,
        name: str,
        attempt: int,
        result: JSONLike = None,
        *,
        change: Sequence[Operation] = (),
        schema_version: int = 0,
        expected_seq: int | None = None,
        cause: str = "",
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Step:
        """Record the result of an attempt, which completes the step permanently.

        A result above 256 KiB is stored as a payload; `begin`, `get` and `Agent.step` return it in full.

        Args:
            change: operations on the state, applied in the same entry of the log: both are done, or none. Later calls
                of `Agent.step` change nothing more.
            schema_version, expected_seq: conditions of the change, as for `Agent.append`.

        Raises:
            Conflict: another attempt is running, or the step has ended; with a change: the log ends elsewhere.
            NotFound: the step was never started.
            Invalid: the result is not JSON, or larger than 64 MiB; an operation does not fit the state.
            QuotaExceeded: the namespace has no space for a large result.
            Unavailable: `BEHIND`, with a change: not all nodes have this version.
        """
        if change:
            return await self.changes.complete(
                (name, attempt),
                result,
                change,
                StepChange(change, schema_version, expected_seq),
                cause=cause,
                idempotency_key=idempotency_key,
                timeout_s=timeout_s,
            )
        text = await self.results.store(result, timeout_s)
        check_text(step=name, cause=cause)
        end = step_pb2.EndStepRequest(name=name, attempt=attempt, result=text, cause=cause)
        return await self._end(end, idempotency_key, timeout_s)

    async def fail(
        self,
        name: str,
        attempt: int,
        error: StepError | BaseException,
        *,
        cause: str = "",
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Step:
        """Record that an attempt failed and its side effect did not happen. The step can be started again.

        Args:
            error: the type and text of an exception are stored; the text is cut to 16 KiB.

        Raises:
            Conflict: another attempt is running, or the step has ended.
            NotFound: the step was never started.
        """
        stored = StepError.of(error, self.results.error)
        message = step_pb2.StepError(type=stored.type, message=stored.message)
        check_text(step=name, cause=cause)
        end = step_pb2.EndStepRequest(name=name, attempt=attempt, error=message, cause=cause)
        return await self._end(end, idempotency_key, timeout_s)

    async def get(self, name: str, *, consistency: Consistency | None = None, timeout_s: float | None = None) -> Step:
        """Return a step with its result.

        Raises:
            NotFound: the agent does not exist, or the step was never started.
        """
        consistency = consistency or self._consistency
        options = self._calls.session.read_options(consistency)
        check_text(step=name)
        request = step_pb2.GetStepRequest(agent=self._ref, options=options, name=name)
        answer = await self._calls.read(
            lambda node: node.steps.GetStep, request, consistency=consistency, timeout_s=timeout_s
        )
        return await self._load_result(step_of(answer.step), timeout_s)

    def list(
        self,
        *,
        prefix: str = "",
        results: bool = False,
        consistency: Consistency | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[Step, None]:
        """Yield all steps that were started, ordered by name. `timeout_s` limits the fetch of each page.

        Args:
            prefix: only steps whose names begin with it.
            results: include results and errors. A large result is only a reference (`Step.payload`).

        Raises:
            NotFound: the agent does not exist.
        """
        return self._list(prefix, results, consistency or self._consistency, timeout_s)

    async def load(self, *, prefix: str = "", timeout_s: float | None = None) -> int:
        """Load the results of completed steps, so that `Agent.step` returns them without a call to a node.

        Call it when an agent resumes, since its program then repeats all its steps. Results beyond 64 MiB are fetched
        when they are needed. Returns the number of loaded results: 0 if the agent does not exist yet.

        Args:
            prefix: only steps whose names begin with it. Results that were loaded before are discarded.
        """
        try:
            self._loaded = await self._load_completed(prefix, timeout_s)
        except NotFound as error:
            if error.reason is not Reason.AGENT_NOT_FOUND:
                raise
            self._loaded = {}
        return len(self._loaded)

    async def first_completed(self, prefix: str, *, timeout_s: float | None = None) -> str:
        """Return the first name of a completed step, in the order of names, that begins with `prefix`; "" if none."""
        try:
            async with aclosing(
                self._pages(self._consistency, timeout_s, results_only=True, prefix=prefix, limit=1)
            ) as pages:
                async for page in pages:
                    return next((name for name in _results_in(page) if name.startswith(prefix)), "")
        except NotFound as error:
            if error.reason is not Reason.AGENT_NOT_FOUND:
                raise
        return ""

    def loaded(self, name: str) -> bytes | None:
        """Return the loaded result of a completed step as JSON text, or None. A large one is a reference."""
        return self._loaded.get(name)

    async def whole(self, text: bytes, *, timeout_s: float | None = None) -> bytes:
        """Return the complete result, as JSON text, for a loaded one.

        Raises:
            NotFound: the result is large, and its payload does not exist any more.
        """
        return await self.results.load(text, timeout_s)

    def failed(self, name: str, error: Exception) -> None:
        """Record the exception that is raised for a failed step."""
        if len(self.failures) < FAILURES:
            self.failures[name] = error

    def forget(self) -> None:
        """Discard the loaded results, for example after the agent was deleted."""
        self._loaded = {}
        self.kept_state.forget()

    async def _load_result(self, step: Step, timeout_s: float | None) -> Step:
        text = await self.results.load(step.result_json, timeout_s)
        return step if text is step.result_json else replace(step, result_json=text)

    async def _end(
        self, request: step_pb2.EndStepRequest, idempotency_key: str | None, timeout_s: float | None
    ) -> Step:
        answer = await self._writer.write(lambda node: node.steps.EndStep, request, timeout_s, idempotency_key)
        self._calls.session.saw(answer.step.revision)
        return step_of(answer.step)

    async def _load_completed(self, prefix: str, timeout_s: float | None) -> dict[str, bytes]:
        """Return the results of completed steps by name, up to `LOADED_BYTES`."""
        loaded: dict[str, bytes] = {}
        size_bytes = 0
        limit = PREFIX_PAGE if prefix else PAGE
        async with aclosing(
            self._pages(self._consistency, timeout_s, results_only=True, prefix=prefix, limit=limit)
        ) as pages:
            async for page in pages:
                results = _results_in(page)
                found = {name: text for name, text in results.items() if name.startswith(prefix)} if prefix else results
                size_bytes += sum(map(len, found.values()))
                if size_bytes > LOADED_BYTES:
                    return loaded
                loaded.update(found)
                if len(found) < len(results):
                    return loaded
        return loaded

    async def _list(
        self, prefix: str, with_results: bool, consistency: Consistency, timeout_s: float | None
    ) -> AsyncGenerator[Step, None]:
        limit = PREFIX_PAGE if prefix else PAGE
        pages = self._pages(consistency, timeout_s, with_results=with_results, prefix=prefix, limit=limit)
        async with aclosing(pages):
            async for page in pages:
                for message in page.steps:
                    if not message.name.startswith(prefix):
                        return
                    yield step_of(message)

    async def _pages(
        self,
        consistency: Consistency,
        timeout_s: float | None,
        *,
        with_results: bool = False,
        results_only: bool = False,
        prefix: str = "",
        limit: int = PAGE,
    ) -> AsyncGenerator[step_pb2.ListStepsResponse, None]:
        """Yield pages of steps by name, from the first with this prefix on. Names without it may follow."""
        check_text(prefix=prefix)
        request = step_pb2.ListStepsRequest(
            agent=self._ref,
            after=name_before(prefix),
            limit=limit,
            with_results=with_results,
            results_only=results_only,
            as_lists=results_only,
        )
        while True:
            request.options.CopyFrom(self._calls.session.read_options(consistency))
            page = await self._calls.read(
                lambda node: node.steps.ListSteps, request, consistency=consistency, timeout_s=timeout_s
            )
            yield page
            if not (page.more and (page.names or page.steps)):
                return
            if consistency is Consistency.LINEARIZABLE:
                consistency = Consistency.SESSION  # later pages only need to include what the first page saw
            request.after = page.names[-1] if page.names else page.steps[-1].name


def name_before(prefix: str) -> str:
    """Return the greatest possible name that comes before all names with this prefix; "" if there is none.

    Nodes list the names after a given one, so this makes them begin with a prefix.
    """
    alphabet = _ALPHABET if len(prefix) > 1 else _FIRST_LETTERS
    place = alphabet.find(prefix[-1:])
    if not prefix or place < 0:
        return prefix  # the node refuses other characters
    if place == 0:
        return prefix[:-1]
    return (prefix[:-1] + alphabet[place - 1]).ljust(_NAME_CHARS, _ALPHABET[-1])


def _results_in(page: step_pb2.ListStepsResponse) -> dict[str, bytes]:
    """Return the results of the completed steps in a page by name."""
    if page.names:
        return dict(zip(page.names[:], page.results[:], strict=True))  # slices are faster than iterators
    # from an older node
    return {each.name: each.result for each in page.steps if each.status == step_pb2.STEP_STATUS_COMPLETED}
