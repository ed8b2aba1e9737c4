"""A chat backend. Each turn is a workflow, so any server process can stream it, stop it or take it over."""

import asyncio
import json
from contextlib import asynccontextmanager

from fastapi import Body, Depends, FastAPI, Header, responses, sse

import tallystick
from examples import model


@tallystick.step
async def track(order):
    """Return where an order is."""
    return f"Order {order} is on its way."


@tallystick.step
async def refund(order, *, effect_key):
    """Pay the money for an order back."""
    print(f"refunding order {order} with key {effect_key}", flush=True)  # Call your bank here, with this key.
    return f"Order {order} is refunded."


TOOLS = {"track": track, "refund": refund}


@tallystick.step
async def think(messages):
    return await model.complete(messages, TOOLS.values())  # It passes each token to tallystick.emit.


async def use_tool(agent, call):
    name, arguments = call["function"]["name"], json.loads(call["function"]["arguments"])
    is_allowed = name != "refund" or await agent.ask(f"Refund order {arguments['order']}?")  # This may take days.
    result = await TOOLS[name](**arguments) if is_allowed else "The refund was declined."
    return {"role": "tool", "tool_call_id": call["id"], "content": result}


@tallystick.workflow
async def turn(agent, text):
    await agent.append(tallystick.ops.append("/messages", {"role": "user", "content": text}))
    while True:
        reply = await think((await agent.get_state())["messages"])
        results = await asyncio.gather(*(use_tool(agent, call) for call in reply.get("tool_calls", ())))
        # One write stores the calls with their results, so a stopped turn leaves no call without one.
        await agent.append(*(tallystick.ops.append("/messages", each) for each in (reply, *results)))
        if not results:
            return reply["content"]


@asynccontextmanager
async def lifespan(_app):
    async with client, client.worker(turn, concurrency=100, ttl_s=3):
        yield


client = tallystick.connect()  # The variable TALLYSTICK_ENDPOINTS names a folder or a cluster.
app = FastAPI(lifespan=lifespan)
app.add_exception_handler(tallystick.Refused, lambda _, error: responses.JSONResponse(error.message, 400))


@app.put("/chats/{chat}/turns/{turn_id}")
async def say(chat: str, turn_id: str, text: str = Body(embed=True), if_busy: str = "queue"):
    await client.agent(chat).start(turn, text, id=turn_id, if_busy=if_busy)


@app.get("/chats/{chat}/turns/{turn_id}")
async def status(chat: str, turn_id: str):
    return await client.agent(chat).get_run(turn_id).status()


# The dependency refuses an unknown turn before the stream has begun.
@app.get("/chats/{chat}/turns/{turn_id}/events", response_class=sse.EventSourceResponse, dependencies=[Depends(status)])
async def tokens(chat: str, turn_id: str, last_event_id: str = Header("0")):
    async for event in client.agent(chat).get_run(turn_id).output(after=last_event_id):
        yield sse.ServerSentEvent(id=str(event.seq), event=event.kind, data={"step": event.step, "value": event.value})


@app.delete("/chats/{chat}/turns/{turn_id}")
async def stop(chat: str, turn_id: str):
    await client.agent(chat).get_run(turn_id).cancel()


@app.get("/chats/{chat}")
async def show(chat: str):
    questions = {question.id: question.value async for question in client.questions(agent=chat)}
    return {**await client.agent(chat).get_state(), "questions": questions}


@app.put("/chats/{chat}/questions/{question}")
async def answer(chat: str, question: str, yes: bool):
    await client.answer(question, yes, agent=chat)
