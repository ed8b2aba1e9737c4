"""A client as the routes use it, with what its requests share."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from tallystick._client import Client
from tallystick._client_state.calls import calls_of
from tallystick._model.json import JSON, check_text, decode
from tallystick.errors import Conflict, NotFound, Reason
from tallystick.history.earlier_attempt import pinned_key
from tallystick.http import limits
from tallystick.http.sharing import ReadQueue
from tallystick.http.watches import Watches
from tallystick.runs.questions import Question, Questions
from tallystick.runs.serialization.large_results import payload_reference
from tallystick.v1 import workflow_pb2
from tallystick.workflows.arguments import Input, without_details
from tallystick.workflows.decorator import stored_call
from tallystick.workflows.handle import RunHandle
from tallystick.workflows.store import WorkflowStore, has_status, status_numbers
from tallystick.workflows.values import STATUSES, RunInfo, RunStatus, run_info

type OnProgress = Callable[[workflow_pb2.RunInfo, int], Awaitable[None]]
"""Gets a run, and the seq up to which its output has been yielded."""


class _FollowedRun(RunHandle[Any]):
    on_progress: OnProgress

    async def _has_yielded(self, run: workflow_pb2.RunInfo, seq: int, /) -> None:
        await self.on_progress(run, seq)


class OpenRun(NamedTuple):
    """A run that has not ended. Later runs have higher numbers."""

    agent: str
    id: str
    number: int
    workflow: str
    is_due: bool
    has_begun: bool


class Store:
    """A client and its shared watches. It also makes the calls for which `Client` lacks an argument."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.run_reads = ReadQueue()
        calls = calls_of(client)
        self._questions = Questions(calls, client.namespace, client.agent)
        self._workflows = WorkflowStore(calls, client.namespace, calls.actor, has_secrets=False)
        self._starts = WorkflowStore(calls, client.namespace, calls.actor)
        self.watches = Watches(calls, client.namespace, self.run_reads)

    def run_to_read(self, agent: str, run_id: str) -> RunHandle[Any]:
        """Return a run whose values keep their references, since the host's secrets must not reach its callers."""
        return RunHandle(self._workflows, self.client.agent(agent).name, run_id)

    def followed_run(self, agent: str, run_id: str, on_progress: OnProgress) -> RunHandle[Any]:
        """Return such a run, whose `output` also reports each change of its status."""
        run = _FollowedRun(self._workflows, agent, run_id)
        run.on_progress = on_progress
        return run

    async def start(
        self,
        request: workflow_pb2.StartRunRequest,
        args: Iterable[JSON],
        kwargs: Mapping[str, JSON],
        trace: JSON,
        *,
        is_large: bool,
    ) -> str:
        """Store a run and return its id. Converting large arguments takes seconds, so a thread does that."""

        def convert() -> tuple[bytes, bytes]:
            named = {name: Input(value) for name, value in kwargs.items()}
            return self._starts.texts_of(stored_call(request.workflow, [Input(each) for each in args], named)[1], trace)

        request.id = request.id or self._starts.calls.runtime.new_key()[-20:]
        texts = await asyncio.to_thread(convert) if is_large else convert()
        return (await self._starts.start_with_texts(request, *texts)).run.id

    async def run(self, agent: str, run_id: str) -> workflow_pb2.RunInfo:
        """Read a run without its arguments and result."""
        check_text(agent=agent, id=run_id)
        return (await self.run_reads.run(lambda: self._workflows.get(agent, run_id, is_brief=True))).run

    async def run_with_arguments(self, agent: str, run_id: str) -> tuple[workflow_pb2.RunInfo, JSON]:
        """Read a whole run, and its arguments as `RunInfo` has them."""
        run = (await self._workflows.get(agent, run_id)).run
        return run, without_details(await self._workflows.load(run.arguments))

    async def failures(self, run: workflow_pb2.RunInfo) -> AsyncGenerator[tuple[dict[str, Any], int]]:
        """Yield the failures of a run and of the descendants that are retried with it, each with the count so far.

        Raises:
            Conflict: one of them hasn't ended, so it may yet fail and be retried with the run.
        """
        names = [(run.agent, run.id)]
        for at, name in enumerate(names):
            found = None if at else run
            with suppress(NotFound):  # A child that was deleted isn't retried.
                found = found or (await self._workflows.get(*name)).run
            if found and not STATUSES[found.status].has_ended:
                text = f"run {run.id!r} has a child that is still at work. Retry the run when its children have ended"
                raise Conflict(text, reason=Reason.RUN_CONFLICT, metadata={"run": run.id})
            failure = await self._workflows.failure(found) if found else {}
            names += [(each[0], each[1]) for key in ("children", "unawaited") for each in failure.get(key, ())]
            yield failure, len(names)

    async def retry(self, run: workflow_pb2.RunInfo, key: str) -> None:
        """Retry the failure with which a run was read and no later one, once for a key."""
        await self._workflows.queue_again(run.agent, run.id, run.retries, key)

    async def retry_or_wake(self, agent: str, run_id: str, key: str) -> None:
        """Do what `RunHandle.retry` does, once for a key."""
        run = await self.run(agent, run_id)
        await self._workflows.retry_or_wake(run, run.retries, key)

    async def open_runs(self, prefix: str) -> list[OpenRun]:
        """Return the runs of the agents with a prefix that have not ended, newest first."""
        found = []
        async for page in self._workflows.pages(prefix, "", "", [each for each in RunStatus if not each.has_ended]):
            for run in page.runs:
                has_begun = bool(run.started_unix_ms or run.link.number)
                is_due = has_begun or run.due_unix_ms <= page.now_unix_ms
                found.append(OpenRun(run.agent, run.id, run.number, run.workflow, is_due, has_begun))
        return found

    async def question(self, agent: str, question_id: str) -> Question:
        """Read a question, which may have its answer already."""
        return await self._questions.get(agent, question_id)

    async def runs(
        self,
        agent: str,
        prefix: str,
        workflow: str,
        statuses: Collection[str],
        below: int,
        limit: int,
        *,
        tags: Sequence[str],
        values: bool,
    ) -> tuple[list[RunInfo], int]:
        """Return one page of `Client.runs`, and the `below` of the next page or 0."""
        check_text(agent=agent, prefix=prefix, workflow=workflow)
        request = workflow_pb2.ListRunsRequest(
            namespace=self.client.namespace,
            agent=agent,
            prefix=prefix,
            workflow=workflow,
            statuses=status_numbers(statuses),
            below=below,
            limit=limits.PAGE_ITEMS if "held" in statuses else limit,  # Few of the waiting runs are held.
            tags=tags,
            with_values=values,
        )
        page = await self._workflows.page(request)
        runs = [run for run in page.runs if has_status(run, statuses)]
        below = runs[limit - 1].number if len(runs) > limit else page.next_below
        listed, left_bytes = list[RunInfo](), limits.BODY_BYTES
        for run in runs[:limit]:
            info = run_info(run, page.now_unix_ms, is_paused=page.is_paused)
            info = await self._workflows.with_hold(info, is_paused=page.is_paused)
            listed.append(await self.run_reads.run(partial(self._workflows.with_values, info, run)) if values else info)
            payloads = [payload_reference(decode(text)) for text in (run.arguments, run.result) if text]
            if (left_bytes := left_bytes - sum(each.size_bytes for each in payloads if each)) < 0:
                return listed, run.number
        return listed, below

    async def until_ended(self, run: RunHandle[Any]) -> None:
        """Wait for the end of a run. Unlike `result`, this does not raise the run's own error."""
        await self._workflows.ended(run.agent, run.id)

    async def answer(
        self, agent: str, question: str, value: JSON, cause: str, key: str | None, tags: Iterable[str | None]
    ) -> None:
        """Answer a question with a key that the caller has chosen, or with the one that `Undecided` has named."""
        is_named = key is not None and key == pinned_key(
            key.rpartition(":")[0], "answer", self.client.namespace, question
        )
        named, own = (key, None) if is_named else (None, key)
        await self._questions.answer(question, value, agent, None, cause, named, own_key=own, tags=tags)
