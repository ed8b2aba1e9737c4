"""The stream of one run: its output, and on request its status, its failure and its open questions.

The last three say how things stand, so they have no ids, and a reader that connects again gets them again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import aclosing
from functools import partial
from typing import Final, Literal, TypeAlias

from starlette.requests import Request

from tallystick._common.cancellation import cancel_all
from tallystick._model import json_records
from tallystick._model.json_records import Record
from tallystick._model.owned_names import prefix_of_questions
from tallystick.http.answers import encoded
from tallystick.http.auth import auth_of
from tallystick.http.event_stream import END, Put, frame
from tallystick.http.need import Reads
from tallystick.http.store import Store
from tallystick.runs.questions import Question
from tallystick.v1 import workflow_pb2
from tallystick.workflows.values import STATUSES, RunStatus, steps_name

Include: TypeAlias = Literal["status", "questions"]

READS: Final[Mapping[Include, Reads]] = {"status": "run", "questions": "questions"}
"""What a caller must be allowed to read, besides the output, to get these events."""


class RunStream:
    """The events of a run for one reader."""

    def __init__(
        self, request: Request, store: Store, agent: str, run_id: str, after: int, include: Collection[Include]
    ) -> None:
        self._request, self._auth, self._store = request, auth_of(request), store
        self._agent, self._id, self._after, self._include = agent, run_id, after, include
        self._reported: dict[str, bytes] = {}
        self._has_advanced, self._questions_changed = asyncio.Event(), asyncio.Event()
        self._question_tasks: list[asyncio.Task[None]] = []

    async def follow(self, put: Put) -> None:
        """Put the events up to the end of the run."""
        run = await self._store.run(self._agent, self._id)
        if not STATUSES[run.status].has_ended:  # Otherwise the first frame waits, since the output may be gone.
            await put(frame(self._after))
            if "questions" in self._include:
                watching = self._store.watches.notify(prefix_of_questions(self._agent), self._questions_changed)
                self._question_tasks = [asyncio.create_task(each) for each in (watching, self._follow_questions(put))]
        tasks = [asyncio.create_task(self._read(put)), *self._question_tasks]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
        finally:
            await cancel_all(tasks)

    async def _read(self, put: Put) -> None:
        run = self._store.followed_run(self._agent, self._id, partial(self._advance, put))
        async with aclosing(run.output(after=self._after)) as events:
            async for event in events:
                if event.kind == "end":
                    await self._report_end(put, RunStatus(str(event.value)))
                record: Record = {"seq": event.seq, "value": event.value, "step": event.step, "attempt": event.attempt}
                data = encoded(self._auth.redacted("output", record))
                await put(frame(END if event.kind == "end" else event.seq, event.kind, data))
                self._after = event.seq

    async def _advance(self, put: Put, run: workflow_pb2.RunInfo, seq: int) -> None:
        self._after = max(self._after, seq)
        self._has_advanced.set()
        if "status" in self._include and seq >= run.outputs and not STATUSES[run.status].has_ended:
            await self._report(put, "status", {"status": STATUSES[run.status].value})

    async def _questions(self) -> list[Question]:
        return [each async for each in self._store.client.questions(agent=self._agent)]

    async def _follow_questions(self, put: Put) -> None:
        while await self._questions_changed.wait():
            self._questions_changed.clear()
            asked = await self._store.run_reads.run(self._questions)
            run = await self._store.run(self._agent, self._id)
            items = [
                self._auth.redacted("questions", json_records.question(each))
                for each in asked
                if each.run == steps_name(run.token) and await self._auth.shows(self._request, each)
            ]
            while self._after < run.outputs:  # A question follows the text that leads up to it.
                self._has_advanced.clear()
                await self._has_advanced.wait()
            await self._report(put, "questions", {"items": items})

    async def _report_end(self, put: Put, status: RunStatus) -> None:
        if "questions" in self._include:
            await cancel_all(self._question_tasks)
            await self._report(put, "questions", {"items": []})
        if "status" in self._include:
            await self._report(put, "status", {"status": status.value})
            if status is RunStatus.FAILED:
                info = await self._store.run_reads.run(self._store.run_to_read(self._agent, self._id).info)
                run = json_records.whole_run(info)
                await self._report(put, "failure", {"error": self._auth.redacted("run", run)["error"]})

    async def _report(self, put: Put, name: str, record: Record) -> None:
        """Put an event unless it repeats the last one, which would reveal that something hidden changed."""
        if (data := encoded(record)) != self._reported.get(name):
            await put(frame(None, name, data))
            self._reported[name] = data
