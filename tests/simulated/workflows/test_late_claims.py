"""The answer to a worker's claim can be slower than the news about the runs in it."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick.testing import eventually
from tallystick.v1 import workflow_pb2
from tallystick.workflows.store import WorkflowStore
from tests.simulated.workflows.harness import has_status, simulated


@tallystick.workflow
async def busy(agent):
    await asyncio.sleep(1)  # The run keeps its worker, so only the news can cancel it.


@pytest.mark.slow
@simulated()
async def test_a_cancel_whose_news_comes_before_the_answer_to_the_claim_reaches_the_run(cluster, client, monkeypatch):
    async def answering_late(store, *args, **options):
        answer = await write(store, *args, **options)
        if isinstance(answer, workflow_pb2.ClaimRunsResponse) and answer.runs:
            await may_answer.wait()
        return answer

    async def has_news():
        return bool(worker._cancelled)

    write, may_answer = WorkflowStore.write, asyncio.Event()
    monkeypatch.setattr(WorkflowStore, "write", answering_late)
    async with client.worker(busy) as worker:
        run = await client.agent("a").start(busy)
        await has_status(run, "running")
        await run.cancel()
        await eventually(has_news, within_s=1, what="the worker knows of the cancel")
        may_answer.set()
        assert [event.value async for event in run.output()] == ["cancelled"]
