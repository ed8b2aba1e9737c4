"""An A2A agent asks a question, and another process continues its task. It needs no model and no key.

    pip install '.[a2a]'
    python examples/integrations/a2a_booking.py        # begins a task, which asks for input
    python examples/integrations/a2a_booking.py 4      # finds that task, and answers

The program calls the request handler itself, as the routes of a server do. The tasks are in the folder `./agents`.
"""

import asyncio
import sys

from a2a.helpers import get_message_text, new_task_from_user_message, new_text_message
from a2a.server.agent_execution import AgentExecutor, RequestContext
from a2a.server.context import ServerCallContext
from a2a.server.events import EventQueue
from a2a.server.request_handlers import DefaultRequestHandler
from a2a.server.tasks import TaskUpdater
from a2a.types import AgentCard, ListTasksRequest, Part, Role, SendMessageRequest, TaskState

from tallystick.integrations.a2a import TallystickVersionedTaskStore

CARD = AgentCard(
    name="booking",
    description="Books tables.",
    version="1",
    supported_interfaces=[{"url": "http://127.0.0.1:8000", "protocol_binding": "JSONRPC", "protocol_version": "1.0"}],
    capabilities={"streaming": True},
    default_input_modes=["text/plain"],
    default_output_modes=["text/plain"],
    skills=[{"id": "book", "name": "book", "description": "Books a table.", "tags": ["restaurant"]}],
)


class Booking(AgentExecutor):
    async def execute(self, context: RequestContext, event_queue: EventQueue) -> None:
        updater = TaskUpdater(event_queue, context.task_id, context.context_id)
        if context.current_task is None:
            await event_queue.enqueue_event(new_task_from_user_message(context.message))
            await updater.requires_input(updater.new_agent_message([Part(text="For how many people?")]))
        else:
            answer = f"A table for {context.get_user_input()} is booked."
            await updater.complete(updater.new_agent_message([Part(text=answer)]))

    async def cancel(self, context: RequestContext, event_queue: EventQueue) -> None:
        await TaskUpdater(event_queue, context.task_id, context.context_id).cancel()


async def main(answer: str) -> None:
    async with TallystickVersionedTaskStore("./agents") as tasks:
        handler = DefaultRequestHandler(Booking(), tasks, CARD, event_stream=tasks.event_stream)
        caller = ServerCallContext()
        waiting = await handler.on_list_tasks(ListTasksRequest(status=TaskState.TASK_STATE_INPUT_REQUIRED), caller)
        if answer and waiting.tasks:
            message = new_text_message(answer, role=Role.ROLE_USER, task_id=waiting.tasks[0].id)
        else:
            message = new_text_message("Book a table.", role=Role.ROLE_USER)
        task = await handler.on_message_send(SendMessageRequest(message=message), caller)
        print(f"{TaskState.Name(task.status.state)}: {get_message_text(task.status.message)}")
        await handler.aclose()


if __name__ == "__main__":
    asyncio.run(main(" ".join(sys.argv[1:])))
