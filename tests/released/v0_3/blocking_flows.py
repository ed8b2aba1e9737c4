"""The workflows of `flows.py` as plain functions, for the blocking client. The same rules apply to this file."""

import time
from datetime import timedelta

import tallystick
from flows import DECADES_S, IS_FIRST, PHASE, Declined, Parcel, decline, described, shown, tell
from tallystick import ops


def hang_if_first():
    if IS_FIRST:
        time.sleep(3600)


@tallystick.step
def work(who, what):
    tell(who, what)
    return f"{what} by the {PHASE} worker"


@tallystick.step
def hang(who, what):
    tell(who, what)
    hang_if_first()


@tallystick.step
def pack(who, parcel: Parcel) -> Parcel:
    tell(who, "pack")
    return Parcel(parcel.label * 2, parcel.sizes[::-1], parcel.raw)


@tallystick.step()
def count(who, state):
    tell(who, "count")
    state["count"] = state.get("count", 0) + 1


@tallystick.step(attempts=2, backoff=0.01)
def charge(who):
    tell(who, "charge")
    return decline() if IS_FIRST else "charged"


@tallystick.step()
def pay(who, *, effect_key):
    tell(who, "pay", effect_key)
    hang_if_first()
    return "paid"


@tallystick.step(name="blocking-pay-once", once_per="order")
def pay_once(who, order, note, *, effect_key):
    tell(who, "pay", effect_key)
    hang_if_first()
    return f"paid with the note {note}"


@tallystick.step
def think(who, words, is_slow):
    tell(who, "think")
    for word in words:
        tallystick.emit(word)
    if is_slow:
        hang_if_first()
    tallystick.usage(tokens=len(words), dollars=0.25)


@tallystick.step
def echo(who, value):
    tell(who, "echo")
    return value


@tallystick.workflow(name="blocking-sleeps")
def sleeps(agent, how, seconds):
    before, began = work(agent.name, "before"), agent.now()
    wait_s = seconds if IS_FIRST else DECADES_S
    if how == "sleep":
        outcome = agent.sleep(wait_s)
    elif how == "receive":
        outcome = agent.receive(timeout_s=wait_s)
    else:
        try:
            outcome = agent.ask("Is anybody there?", timeout_s=wait_s)
        except TimeoutError:
            outcome = "nobody answered"
    if IS_FIRST:  # On a busy machine, the time can be up before this worker is killed.
        tell(f"{agent.name} woke")
        hang_if_first()
    return [before, outcome, agent.now() - began >= timedelta(seconds=seconds), work(agent.name, "after")]


@tallystick.workflow(name="blocking-holds")
def holds(agent):
    work(agent.name, "hold")
    try:
        agent.sleep(DECADES_S)
    finally:
        work(agent.name, "release")
        hang(agent.name, "refund")
        work(agent.name, "apologize")


@tallystick.workflow(name="blocking-asks")
def asks(agent):
    before = work(agent.name, "before")
    is_known = agent.ask("Is this customer known?", id="known")
    amount = agent.ask("How much do we refund?", response_schema={"type": "integer"}, timeout_s=DECADES_S)
    return [before, is_known, amount, work(agent.name, "after")]


@tallystick.workflow(name="blocking-receives")
def receives(agent, parcel: Parcel):
    packed = pack(agent.name, parcel)
    agent.append(ops.append("/ids", agent.random_id()))
    count(agent.name)
    before = (agent.get_state())["count"]
    agent.update({"count": 10})
    messages = [agent.receive(), agent.receive(), agent.receive(timeout_s=0)]
    count(agent.name)
    return [len(packed.label), repr(packed.sizes), packed.raw.hex(), before, messages]


@tallystick.workflow(name="blocking-child")
def child(agent, role):
    done = work(agent.name, role)
    if role == "fails":
        decline()
    return [done, agent.receive()] if role == "waits" else done


@tallystick.workflow(name="blocking-parent")
def parent(agent):
    children = [agent.client.agent(f"{agent.name}/{role}").start(child, role) for role in ("ends", "fails", "waits")]
    results = []
    for each in children:
        try:
            results.append(each.result())
        except Declined as error:
            results.append(described(error))
    return [*results, work(agent.name, "report")]


@tallystick.workflow(name="blocking-fails")
def fails(agent):
    return [work(agent.name, "before"), charge(agent.name)]


@tallystick.workflow(name="blocking-catches")
def catches(agent):
    try:
        outcome = charge(agent.name)
    except Declined as error:
        outcome = [described(error), work(agent.name, "fall back")]
    return [outcome, agent.receive()]


@tallystick.workflow(name="blocking-pays")
def pays(agent, is_once):
    before = work(agent.name, "before")
    return [before, pay_once(agent.name, 7, PHASE) if is_once else pay(agent.name), work(agent.name, "after")]


@tallystick.workflow(name="blocking-speaks")
def speaks(agent, is_slow):
    tallystick.emit({"begun": True})
    think(agent.name, ["Grüße, ", "世界"], False)
    think(agent.name, ["Bye"], is_slow)


@tallystick.workflow(name="blocking-reveals")
def reveals(agent, value):
    first, echoed = agent.receive(), echo(agent.name, value)
    return [shown(each) for each in (value, first, echoed, agent.receive())]


@tallystick.workflow(name="blocking-greets")
def greets(agent, name, *, greeting):
    return [f"{greeting}, {name}!", work(agent.name, name), agent.receive()]


WORKFLOWS = [sleeps, holds, asks, receives, child, parent, fails, catches, pays, speaks, reveals]
ONLY_LATER = [greets, tallystick.workflow(name="blocking-reveals-later")(reveals.__wrapped__)]
