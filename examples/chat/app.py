"""A chat backend. Each turn is a workflow, so any server process can stream it, stop it or take it over."""

import asyncio
import json
from contextlib import asynccontextmanager
from pathlib import Path

from fastapi import FastAPI, responses

import tallystick.http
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


def allow(_request, need):
    """Everyone may use every chat here. Check the user's session in your own application."""
    return need.is_within("chat/") and need.action != "write" and need.workflow in ("", "turn")


client = tallystick.connect(observe="task", previews=True)  # TALLYSTICK_ENDPOINTS names a folder or a cluster.
app = FastAPI(lifespan=lifespan)
app.mount("/store", tallystick.http.create_app(client, allow=allow))


@app.get("/")
async def page():
    return responses.FileResponse(Path(__file__).with_name("page.html"))
