"""A document worker that starts with the first request."""

from __future__ import annotations

import asyncio

from tallystick._generated import worker_pb2
from tallystick_node.contexts.interfaces import OnEarly, WorkerStatus
from tallystick_node.contexts.runtime import StartedOnDemand


class SlowWorker:
    """Takes a moment to start, and records the requests."""

    def __init__(self) -> None:
        self.is_up = False
        self.status = WorkerStatus(pid=7)
        self.asked: list[int] = []

    async def ask(self, request: worker_pb2.Request, on_early: OnEarly | None = None) -> worker_pb2.Response:
        del on_early
        assert self.is_up
        self.asked.append(request.id)
        return worker_pb2.Response(id=request.id)

    async def run(self) -> None:
        await asyncio.sleep(0.03)
        self.is_up = True
        await asyncio.Event().wait()


async def test_the_first_requests_start_the_worker_and_keep_their_order() -> None:
    worker = SlowWorker()
    documents = StartedOnDemand(worker)
    running = asyncio.create_task(documents.run())
    await asyncio.sleep(0.05)
    assert documents.status.is_idle
    assert not documents.is_up
    requests = []
    for number in range(1, 20):
        requests.append(asyncio.create_task(documents.ask(worker_pb2.Request(id=number))))
        await asyncio.sleep(0.003)
    await asyncio.gather(*requests)
    assert worker.asked == list(range(1, 20))
    assert documents.status.pid == 7
    running.cancel()
