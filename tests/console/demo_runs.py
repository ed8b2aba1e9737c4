"""A chat agent with two runs of a workflow, for tests and for the picture in the README.

The first run is done. The second calls three tools in parallel, of which one fails once, has a child, and then waits
for a person. The models are made up.
"""

from __future__ import annotations

import asyncio

import tallystick
from tallystick import ops

AGENT = "support/ann"
QUESTION = "Refund 240 EUR for order 5531?"
_FAILED = set()


@tallystick.step
async def think(about, reply):
    for word in reply.split(" "):
        await asyncio.sleep(0.06)
        await tallystick.emit(f"{word} ")
    tallystick.usage(input_tokens=40 * len(about), output_tokens=3 * len(reply), dollars=len(reply) / 10_000)
    return reply


@tallystick.step
async def find_order(order):
    await asyncio.sleep(0.5)
    return {"item": "linen armchair", "eur": 240}


@tallystick.step(attempts=2)
async def track_parcel(order):
    await asyncio.sleep(0.4)
    if (key := id(asyncio.get_running_loop())) not in _FAILED:
        _FAILED.add(key)
        raise ConnectionError("the carrier did not answer")
    _FAILED.remove(key)
    return "delivered on Monday, box dented"


@tallystick.step
async def read_policy(topic):
    await asyncio.sleep(0.9)
    return "Refunds above 200 EUR need approval."


@tallystick.workflow
async def check_photo(agent, order):
    return await think(f"the photo of order {order}", "The photo shows a broken leg on the left side.")


async def _say(agent, role, content, **more):
    await agent.append(ops.append("/messages", {"role": role, "content": content, **more}))


@tallystick.workflow
async def turn(agent, text):
    await _say(agent, "user", text)
    if "5531" not in text:
        await _say(agent, "assistant", await think(text, "I am sorry to hear that. What is the number of your order?"))
        return
    plan = await think(text, "Let me look at the order and the delivery.")
    tools = {find_order: 5531, track_parcel: 5531, read_policy: "refunds"}
    calls = [{"function": {"name": tool.__name__, "arguments": str(given)}} for tool, given in tools.items()]
    await _say(agent, "assistant", plan, tool_calls=calls)
    child = await agent.client.agent(f"{agent.name}/photo").start(check_photo, 5531)
    *results, _ = await asyncio.gather(*(tool(given) for tool, given in tools.items()), child.result())
    for result in results:
        await _say(agent, "tool", str(result))
    reply = "The chair was damaged on its way. I have asked a colleague to approve a full refund."
    await _say(agent, "assistant", await think("the results of the tools", reply))
    await agent.ask(QUESTION)


async def write(client):
    """Start both runs, and return when the second one waits."""
    agent = client.agent(AGENT)
    async with asyncio.timeout(60), client.worker(turn, check_photo):
        await agent.start(turn, "My armchair arrived broken.", id="turn-1")
        run = await agent.start(turn, "It is order 5531. Here is a photo.", id="turn-2")
        while not (await run.info()).questions:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
