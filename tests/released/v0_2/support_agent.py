"""A program of 0.2.0 whose runs were interrupted. The installed version continues them.

    support_agent.py STORE start|continue AGENT...

Each step prints a line when it really runs. With `start`, the agent `killed` dies inside a step, and `asking` dies while
it waits for an answer.

The stored names of the steps depend on the name of this file, and on the names and arguments of its functions. Do not
change them.
"""

import asyncio
import json
import os
import signal
import sys
from datetime import date

from pydantic import BaseModel

import tallystick

STORE, MODE, *AGENTS = sys.argv[1:]
WAIT_S = None if MODE == "start" else 0  # A continued run must find all of its answers.


class Ticket(BaseModel):
    id: int | str
    text: str
    day: date = date(2026, 1, 31)


TICKETS = [Ticket(id=1, text="Grüße, 世界"), Ticket(id="an id / that needs a digest", text="Cancel."), Ticket(id=3, text="Why?")]


def tell(*words):
    print(json.dumps(words), flush=True)


@tallystick.step
async def look_up(word, *, options=None):
    tell("look_up", word)
    return {"word": word, "raw": b"\x00\xff"}


@tallystick.step
async def draft(ticket: Ticket) -> Ticket:
    tell("draft", ticket.id)
    found = await look_up(ticket.text, options={"z": 1.5, "a": [None, True, b"\x01"]})
    return Ticket(id=ticket.id, text=f"About {found['word']}")


@tallystick.step(name="tick")
async def tick():
    tell("tick")


@tallystick.step(name="answer", once_per="ticket")
async def send(ticket, text, *, effect_key):
    tell("send", ticket, text, effect_key)
    if (MODE, ticket) == ("start", 3):
        os.kill(os.getpid(), signal.SIGKILL)
    return f"sent {ticket}"


@tallystick.step()
async def close(ticket, state):
    tell("close", ticket)
    state.setdefault("closed", []).append(ticket)


async def support(agent, tickets):
    results = []
    for ticket in tickets:
        await tick()  # Equal calls are counted.
        answer = await draft(ticket)
        results.append([await send(ticket.id, answer.text), answer.day.isoformat()])
        await close(ticket.id)
    return results


async def refund(agent, order):
    found = await look_up(order)
    is_known = await agent.ask("Is this customer known?", timeout_s=WAIT_S)
    amount = await agent.ask(f"How much do we refund for {order}?", response_schema={"type": "integer"}, timeout_s=WAIT_S)
    return [found["raw"].hex(), is_known, amount, await send(order, f"We refund {amount}.")]


RUNS = {"ended": (support, TICKETS[:2]), "killed": (support, TICKETS), "asking": (refund, "order-7")}


async def main():
    async with tallystick.connect(STORE, timeout_s=90) as client:
        for name in AGENTS:
            agent = client.agent(name)
            tell("result", name, await agent.run(*RUNS[name]), await agent.get_state())


asyncio.run(main())
