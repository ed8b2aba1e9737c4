"""Through the SDK's request handler. Each handler stands for a server."""

import asyncio
import uuid
from contextlib import aclosing

import pytest
from a2a.helpers import get_artifact_text, get_message_text, new_task_from_user_message
from a2a.server.agent_execution import AgentExecutor
from a2a.server.request_handlers import DefaultRequestHandler
from a2a.server.tasks import TaskUpdater
from a2a.types import (
    AgentCard,
    CancelTaskRequest,
    GetTaskRequest,
    ListTasksRequest,
    Message,
    Part,
    Role,
    SendMessageRequest,
    SubscribeToTaskRequest,
)
from a2a.utils.errors import TaskNotFoundError

from tallystick.integrations.a2a import TallystickTaskStore
from tests.integrations.a2a.harness import ANN, BOB, CANCELED, COMPLETED, WAITING, WORKING, log_bytes

pytestmark = pytest.mark.long

CARD = AgentCard(
    name="writer",
    description="Writes lines.",
    version="1",
    supported_interfaces=[
        {"url": "http://127.0.0.1:1/unused", "protocol_binding": "JSONRPC", "protocol_version": "1.0"}
    ],
    capabilities={"streaming": True},
    default_input_modes=["text/plain"],
    default_output_modes=["text/plain"],
    skills=[{"id": "write", "name": "write", "description": "Writes lines.", "tags": ["text"]}],
)


class Writer(AgentExecutor):
    """Asks for a number unless it got one, and streams that many lines once `go` is set."""

    def __init__(self):
        self.go = asyncio.Event()
        self.go.set()

    async def execute(self, context, event_queue):
        if context.current_task is None:
            await event_queue.enqueue_event(new_task_from_user_message(context.message))
        updater = TaskUpdater(event_queue, context.task_id, context.context_id)
        if not context.get_user_input().isdecimal():
            await updater.requires_input(updater.new_agent_message([Part(text="how many?")]))
            return
        await updater.start_work()
        await self.go.wait()
        for n in range(int(context.get_user_input())):
            await updater.add_artifact([Part(text=f"{n:100}")], artifact_id="lines", append=n > 0)
        await updater.complete()

    async def cancel(self, context, event_queue):
        await TaskUpdater(event_queue, context.task_id, context.context_id).cancel()


@pytest.fixture
async def serve():
    handlers = []

    def start(store, writer=None):
        stream = getattr(store, "event_stream", None)
        handlers.append(DefaultRequestHandler(writer or Writer(), store, CARD, event_stream=stream))
        return handlers[-1]

    yield start
    for handler in handlers:
        await handler.aclose()


@pytest.fixture(params=["plain", "versioned"])
def two(request, store, other, client):
    return (
        (store, other) if request.param == "versioned" else (TallystickTaskStore(client), TallystickTaskStore(client))
    )


def request(text, task_id=""):
    message = Message(message_id=str(uuid.uuid4()), role=Role.ROLE_USER, parts=[Part(text=text)], task_id=task_id)
    return SendMessageRequest(message=message)


def lines(task):
    return get_artifact_text(task.artifacts[0]).split()


async def started(stream):
    """Returns the id of a streamed task once it is working."""
    task_id = (await anext(stream)).id
    assert (await anext(stream)).status.state == WORKING
    return task_id


async def test_servers_take_turns_with_a_task_that_waits_for_input(serve, two):
    first, second = map(serve, two)
    asked = await first.on_message_send(request("write"), ANN)
    assert (await second.on_message_send(request("some", asked.id), ANN)).status.state == WAITING
    with pytest.raises(TaskNotFoundError):
        await second.on_message_send(request("2", asked.id), BOB)
    done = await first.on_message_send(request("2", asked.id), ANN)
    assert (done.status.state, lines(done)) == (COMPLETED, ["0", "1"])
    assert [get_message_text(each) for each in done.history] == ["write", "how many?", "some", "how many?", "2"]
    assert await second.on_get_task(GetTaskRequest(id=asked.id), ANN) == done
    page = await second.on_list_tasks(ListTasksRequest(status=COMPLETED, include_artifacts=True), ANN)
    assert list(page.tasks) == [done]


async def test_streamed_chunks_are_not_stored_again_with_each_save(serve, two, client):
    done = await serve(two[0]).on_message_send(request("100"), ANN)
    assert await serve(two[1]).on_get_task(GetTaskRequest(id=done.id), ANN) == done
    assert len(lines(done)) == 100
    assert await log_bytes(client) < 100 * 900  # the whole task has 5,000 bytes on average


async def test_a_caller_follows_a_task_at_another_server(serve, store, other):
    writer = Writer()
    writer.go.clear()
    async with asyncio.timeout(60), aclosing(serve(store, writer).on_message_send_stream(request("5"), ANN)) as local:
        remote = serve(other).on_subscribe_to_task(SubscribeToTaskRequest(id=await started(local)), ANN)
        assert (await anext(remote)).status.state == WORKING
        writer.go.set()
        followed = [each async for each in remote]
        assert followed == [each async for each in local]
    assert len(followed) == 6


async def test_another_server_cancels_a_running_task(serve, store, other):
    writer = Writer()
    writer.go.clear()
    async with asyncio.timeout(60), aclosing(serve(store, writer).on_message_send_stream(request("5"), ANN)) as local:
        task_id = await started(local)
        await serve(other).on_cancel_task(CancelTaskRequest(id=task_id), ANN)
        writer.go.set()
        assert [each.status.state async for each in local] == [CANCELED]
    stored = (await store.get(task_id, ANN)).task
    assert (stored.status.state, len(stored.artifacts)) == (CANCELED, 0)


def test_the_page(run_page):
    run_page("docs/integrations/a2a.md")


def test_the_example_continues_a_task_of_a_folder_in_another_process(run_example):
    assert "TASK_STATE_INPUT_REQUIRED: For how many people?" in run_example("integrations/a2a_booking.py")
    assert "TASK_STATE_COMPLETED: A table for 4 is booked." in run_example("integrations/a2a_booking.py", "4")
