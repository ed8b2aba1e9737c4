"""A chat backend. Each turn is a workflow, so any server process can stream it, stop it or take it over."""

import asyncio
import json
from contextlib import asynccontextmanager
from contextvars import ContextVar
from pathlib import Path

from fastapi import FastAPI, Request, responses

import tallystick.http
from examples import model

draft = ContextVar("draft")  # The tokens of the reply that a turn is writing.


@tallystick.step
async def track(order):
    """Return where an order is."""
    return f"Order {order} is on its way."


@tallystick.step(name="refund", once_per="order")
async def refund(order, *, effect_key):
    """Pay the money for an order back."""
    print(f"refunding order {order} with key {effect_key}", flush=True)  # Call your bank here, with this key.
    return f"Order {order} is refunded."


@tallystick.model_call(identified_by=())
async def think(messages):
    draft.get().clear()  # An earlier attempt may have left some.
    return await model.complete(messages, [track, refund], draft.get().append)  # It also emits each token.


@tallystick.step
async def stopped_text():
    """This is a step because the draft is only in memory, and a replay has to get the same text."""
    return "".join(draft.get())


@tallystick.workflow
async def review_refund(agent, order):
    """Runs on the order's agent, so `once_per` counts across all chats, and no customer can answer its question."""
    if await refund.done(order):
        return f"Order {order} was refunded before."
    is_approved = await agent.ask(f"Approve the refund of order {order}?", id=f"refund-{order}")  # This may take days.
    try:
        return await refund(order) if is_approved else "The refund was declined."
    except asyncio.CancelledError:  # The bank may have paid already, so a stopped turn still finishes the refund.
        return await refund(order)


async def use_tool(agent, call):
    order = int(json.loads(call["function"]["arguments"])["order"])  # Check here that the order is this customer's.
    if call["function"]["name"] == "track":
        result = await track(order)
    elif await agent.ask(f"Refund order {order}?"):
        review = await agent.client.agent(f"order/{order}").start(review_refund, order)
        result = await review.result()
    else:
        result = "The refund was declined."
    draft.get().append(f"{result}\n")  # If the turn is stopped, the conversation still says what has happened.
    return {"role": "tool", "tool_call_id": call["id"], "content": result}


@tallystick.workflow
async def turn(agent, text: str):
    said = tallystick.ops.append("/messages", {"role": "user", "content": text})
    await agent.append(said, tallystick.ops.set("/turn", tallystick.current_run().id))  # Pages see whose text it is.
    while True:
        draft.set([])
        try:
            reply = await think((await agent.get_state())["messages"])
            draft.set([reply["content"], "\n"] if reply["content"] else [])
            results = await asyncio.gather(*(use_tool(agent, call) for call in reply.get("tool_calls", ())))
        except asyncio.CancelledError:  # The conversation keeps what the user has seen of a stopped reply.
            if content := await stopped_text():
                stopped = {"role": "assistant", "content": content}
                await agent.append(tallystick.ops.append("/messages", stopped))
            raise
        # One write stores the calls with their results, so a stopped turn leaves no call without one.
        await agent.append(*(tallystick.ops.append("/messages", each) for each in (reply, *results)))
        if not results:
            return reply["content"]


@asynccontextmanager
async def lifespan(_app):
    async with client, client.worker(turn, review_refund, concurrency=100, ttl_s=3):
        yield


def user_of(_request):
    """Every visitor is the same user here. Return the id from your own login, or None."""
    return "ann"


policy = tallystick.http.Policy(
    user=user_of,
    agents="chat/{user}/",
    start={turn: ["text"]},
    cancel=[turn],
    answer=lambda _request, question: str(question.value).startswith("Refund order "),
)
PAGE = Path(__file__).with_name("page.html").read_text(encoding="utf-8")
client = tallystick.connect(observe="task", previews=True)  # TALLYSTICK_ENDPOINTS names a folder or a cluster.
app = FastAPI(lifespan=lifespan)
app.mount("/store", tallystick.http.create_app(client, allow=policy))


@app.get("/")
async def page(request: Request):
    if not (user := user_of(request)):
        return responses.PlainTextResponse("Please log in.", 401)
    return responses.HTMLResponse(PAGE.replace("chat/USER/", policy.prefix_of(user)))
