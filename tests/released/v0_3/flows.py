"""The async workflows that a first worker begins and a later worker continues. `blocking_flows.py` has their twins.

Each step appends a line to the file `events.jsonl` when it really runs. In the first worker, some steps fail or hang.

The stored runs depend on the name of this file, and on the names and arguments of its functions. Do not change them.
"""

import asyncio
import json
import os
from dataclasses import dataclass
from datetime import timedelta

import tallystick
from tallystick import ops

PHASE = os.environ.get("FLOWS_PHASE", "")
IS_FIRST = PHASE == "first"
DECADES_S = 50 * 365 * 86400


@dataclass
class Parcel:
    label: str
    sizes: tuple[int, int]
    raw: bytes


class Declined(Exception):
    def __init__(self, message, code):
        super().__init__(message)
        self.code = code


def tell(who, *words):
    with open("events.jsonl", "a") as file:
        file.write(json.dumps([who, PHASE, " ".join(map(str, words))]) + "\n")


def shown(value):
    """Return a value as reversed JSON, in which redaction finds no secret and a reader finds no reference."""
    return json.dumps(value, default=repr, sort_keys=True)[::-1]


def described(error):
    return [type(error).__name__, str(error), getattr(error, "code", None), repr(error.__cause__)]


def decline():
    raise Declined("the card is declined", 402) from ConnectionError("the bank is down")


async def hang_if_first():
    if IS_FIRST:
        await asyncio.sleep(3600)


@tallystick.step
async def work(who, what):
    tell(who, what)
    return f"{what} by the {PHASE} worker"


@tallystick.step
async def hang(who, what):
    tell(who, what)
    await hang_if_first()


@tallystick.step
async def pack(who, parcel: Parcel) -> Parcel:
    tell(who, "pack")
    return Parcel(parcel.label * 2, parcel.sizes[::-1], parcel.raw)


@tallystick.step()
async def count(who, state):
    tell(who, "count")
    state["count"] = state.get("count", 0) + 1


@tallystick.step(attempts=2, backoff=0.01)
async def charge(who):
    tell(who, "charge")
    return decline() if IS_FIRST else "charged"


@tallystick.step()
async def pay(who, *, effect_key):
    tell(who, "pay", effect_key)
    await hang_if_first()
    return "paid"


@tallystick.step(name="pay-once", once_per="order")
async def pay_once(who, order, note, *, effect_key):
    tell(who, "pay", effect_key)
    await hang_if_first()
    return f"paid with the note {note}"


@tallystick.step
async def think(who, words, is_slow):
    tell(who, "think")
    for word in words:
        await tallystick.emit(word)
    if is_slow:
        await hang_if_first()
    tallystick.usage(tokens=len(words), dollars=0.25)


@tallystick.step
async def echo(who, value):
    tell(who, "echo")
    return value


@tallystick.step(attempts=1)
async def fetch(who):
    tell(who, "fetch")
    async with asyncio.timeout(0.01):
        await hang_if_first()
    return "fetched"


@tallystick.step(attempts=1)
async def wait_for_fetch(who):
    """The cause of this error is a `CancelledError`. That of `asyncio.timeout` is one only from Python 3.11.3 on."""
    tell(who, "wait for")
    await asyncio.wait_for(asyncio.sleep(3600), 0.01)


@tallystick.step(attempts=1, timeout_s=0.01)
async def fetch_in_time(who):
    tell(who, "fetch in time")
    await asyncio.sleep(3600)


@tallystick.workflow
async def sleeps(agent, how, seconds):
    """The later worker would wait for decades, so the run ends only if that worker finds the stored deadline."""
    before, began = await work(agent.name, "before"), await agent.now()
    wait_s = seconds if IS_FIRST else DECADES_S
    if how == "sleep":
        outcome = await agent.sleep(wait_s)
    elif how == "receive":
        outcome = await agent.receive(timeout_s=wait_s)
    else:
        try:
            outcome = await agent.ask("Is anybody there?", timeout_s=wait_s)
        except TimeoutError:
            outcome = "nobody answered"
    if IS_FIRST:  # On a busy machine, the time can be up before this worker is killed.
        tell(f"{agent.name} woke")
        await hang_if_first()
    return [before, outcome, await agent.now() - began >= timedelta(seconds=seconds), await work(agent.name, "after")]


@tallystick.workflow
async def holds(agent):
    await work(agent.name, "hold")
    try:
        await agent.sleep(DECADES_S)
    finally:
        await work(agent.name, "release")
        await hang(agent.name, "refund")
        await work(agent.name, "apologize")


@tallystick.workflow
async def asks(agent):
    before = await work(agent.name, "before")
    is_known = await agent.ask("Is this customer known?", id="known")
    amount = await agent.ask("How much do we refund?", response_schema={"type": "integer"}, timeout_s=DECADES_S)
    return [before, is_known, amount, await work(agent.name, "after")]


@tallystick.workflow
async def receives(agent, parcel: Parcel):
    packed = await pack(agent.name, parcel)
    await agent.append(ops.append("/ids", await agent.random_id()))
    await count(agent.name)
    before = (await agent.get_state())["count"]
    await agent.update({"count": 10})
    messages = [await agent.receive(), await agent.receive(), await agent.receive(timeout_s=0)]
    await count(agent.name)
    return [len(packed.label), repr(packed.sizes), packed.raw.hex(), before, messages]


@tallystick.workflow
async def child(agent, role):
    done = await work(agent.name, role)
    if role == "fails":
        decline()
    return [done, await agent.receive()] if role == "waits" else done


@tallystick.workflow
async def parent(agent):
    children = [await agent.client.agent(f"{agent.name}/{role}").start(child, role) for role in ("ends", "fails", "waits")]
    results = []
    for each in children:
        try:
            results.append(await each.result())
        except Declined as error:
            results.append(described(error))
    return [*results, await work(agent.name, "report")]


@tallystick.workflow
async def fails(agent):
    return [await work(agent.name, "before"), await charge(agent.name)]


@tallystick.workflow
async def catches(agent):
    try:
        outcome = await charge(agent.name)
    except Declined as error:
        outcome = [described(error), await work(agent.name, "fall back")]
    return [outcome, await agent.receive()]


@tallystick.workflow
async def pays(agent, is_once):
    before = await work(agent.name, "before")
    return [before, await (pay_once(agent.name, 7, PHASE) if is_once else pay(agent.name)), await work(agent.name, "after")]


@tallystick.workflow
async def speaks(agent, is_slow):
    await tallystick.emit({"begun": True})
    await think(agent.name, ["Grüße, ", "世界"], False)
    await think(agent.name, ["Bye"], is_slow)


@tallystick.workflow
async def reveals(agent, value):
    first, echoed = await agent.receive(), await echo(agent.name, value)
    return [shown(each) for each in (value, first, echoed, await agent.receive())]


@tallystick.workflow
async def greets(agent, name, *, greeting):
    return [f"{greeting}, {name}!", await work(agent.name, name), await agent.receive()]


@tallystick.workflow
async def times_out(agent, is_caught):
    outcomes = []
    for step in (fetch, wait_for_fetch, fetch_in_time) if is_caught else (fetch,):
        try:
            outcomes.append(await step(agent.name))
        except TimeoutError:
            if not is_caught:
                raise
            outcomes.append("timed out")
    return [*outcomes, await agent.receive()]


async def plain(agent):
    """This function is no workflow. A client runs it with `agent.run`."""
    try:
        outcome = await charge(agent.name)
    except Declined as error:
        outcome = [described(error), await work(agent.name, "fall back")]
    return [outcome, await agent.ask("Shall we go on?", timeout_s=0), await work(agent.name, "after")]


WORKFLOWS = [sleeps, holds, asks, receives, child, parent, fails, catches, pays, speaks, reveals, times_out]
ONLY_LATER = [greets, tallystick.workflow(name="reveals-later")(reveals.__wrapped__)]
"""The first worker lacks these, so their runs stay queued and their schedules don't fire."""
