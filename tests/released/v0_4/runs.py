"""Open runs with what 0.4.0 added, each with its case. `cases.py` explains the two phases.

The stored runs depend on the name of this file, and on the names and arguments of its steps and workflows. Do not change them.
"""

import asyncio
import threading
from functools import partial

import tallystick
from cases import DECADES_S, Case, hang_if_first, is_first, tell
from checking import equal, until

SLOT = tallystick.Limit("slot", concurrency=1)


@tallystick.step
async def work(who, what):
    return tell(who, what)


@tallystick.step
async def pay(who, what, *, effect_key):
    return tell(who, what, effect_key)


@tallystick.step
async def pay_slowly(who, what, *, effect_key):
    told = tell(who, what, effect_key)
    await hang_if_first()
    return told


@tallystick.step(attempts=1)
async def charge(who):
    told = tell(who, "charge")
    if is_first():
        raise ConnectionError("the bank is down")
    return told


async def until_stored(case: Case, count: int) -> None:
    """Wait until this many steps have stored their results."""

    async def are_stored() -> bool:
        return len([each async for each in case.agent.steps.list(results=True) if "(first)" in str(each.result)]) >= count

    await until(are_stored, f"{count} results are stored")


async def waits(case: Case, workflow, result, first, later) -> None:
    """The case of a run that waits for a message."""
    if is_first():
        await case.start(workflow)
        return await case.until_waiting()
    await case.agent.send("go on")
    await case.ends(result, first, later)


async def is_killed(case: Case, workflow, result, finished, hanging, later) -> None:
    """The case of a run whose worker dies in the step `hanging`."""
    if is_first():
        await case.start(workflow)
        await case.until_told(*finished, hanging)
        return await until_stored(case, len(set(finished) - {"charge"}))
    await case.ends(result, [*finished, hanging], [hanging, *later])


# Parallel and nested steps.


@tallystick.workflow(strict=True)
async def gathers(agent):
    paid = await asyncio.gather(*(pay(agent.name, each) for each in "abc"))
    return [*paid, await agent.receive(), await work(agent.name, "after")]


@tallystick.workflow(strict=True)
async def branches(agent):
    async def branch(step, name):
        return [await work(agent.name, f"check {name}"), await step(agent.name, f"pay {name}"), await work(agent.name, f"mail {name}")]

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(branch(pay_slowly, "a")), group.create_task(branch(pay, "b"))]
    return [each for task in tasks for each in task.result()]


@tallystick.step
def pay_on_thread(who, what, *, effect_key):
    told = tell(who, what, effect_key)
    if is_first() and what == "b":
        threading.Event().wait()
    return told


@tallystick.workflow(strict=True)
def uses_pool(agent):
    with agent.executor() as pool:
        return [*pool.map(partial(pay_on_thread, agent.name), "abc")]


@tallystick.step
async def order(who):
    return [await pay(who, "deposit"), await pay_slowly(who, "rest")]


@tallystick.workflow(strict=True)
async def nests(agent):
    return [*await order(agent.name), await work(agent.name, "after")]


# Handled failures. In the later phase, `charge` would succeed.


@tallystick.workflow(strict=True)
async def falls_back(agent):
    try:
        return [await charge(agent.name)]
    except ConnectionError as error:
        return [str(error), await pay(agent.name, "invoice"), await pay_slowly(agent.name, "fee")]


@tallystick.workflow(strict=True)
async def gathers_errors(agent):
    outcomes = await asyncio.gather(charge(agent.name), pay(agent.name, "invoice"), return_exceptions=True)
    return [*map(str, outcomes), await agent.receive(), await work(agent.name, "after")]


# Races.


@tallystick.workflow(strict=True)
async def has_raced(agent):
    """In the later phase, the loser would be faster."""

    async def winner():
        await agent.sleep(1)
        return await work(agent.name, "winner")

    won = await agent.first(loser=pay_slowly(agent.name, "loser"), winner=winner())
    return [*won, await agent.receive(), await work(agent.name, "after")]


@tallystick.workflow(strict=True)
async def races(agent):
    before = await work(agent.name, "before")
    return [before, *await agent.first(reply=agent.receive(), late=agent.sleep(DECADES_S)), await work(agent.name, "after")]


@tallystick.workflow(strict=True)
async def races_for_an_hour(agent):
    """The hour is over when the data is opened, so the message of the later phase comes too late."""
    return [*await agent.first(reply=agent.receive(), late=agent.sleep(3600)), await agent.receive()]


# Children and budgets.


@tallystick.step
async def spend(who, what):
    tallystick.usage(dollars=1)
    return tell(who, what)


@tallystick.workflow(strict=True)
async def member(agent, does_wait):
    spent = [await spend(agent.name, "early")]
    while does_wait and await agent.receive() == "more":
        spent.append(await spend(agent.name, "more"))
    return spent


@tallystick.workflow(strict=True)
async def leads(agent):
    team = [await agent.client.agent(f"{agent.name}/{name}").start(member, name == "waits", id="1") for name in ("ends", "waits")]
    try:
        return await agent.results(team)
    finally:
        await pay(agent.name, "report")


async def begin_team(case: Case, workflow) -> None:
    await case.start(workflow)
    await case.until_waiting()
    await case.below("ends").until_ended()
    await case.below("waits").until_waiting()


async def has_children(case: Case) -> None:
    if is_first():
        return await begin_team(case, leads)
    await case.below("waits").agent.send("stop")
    await case.ends([["early (first)"]] * 2, [], ["report"])
    for name in ("ends", "waits"):
        case.below(name).has_run(["early"], [])


async def has_budget(case: Case) -> None:
    """The team has spent two of its three dollars, and only the stored run knows that budget."""
    if is_first():
        return await begin_team(case, leads.with_options(budget={"dollars": 3}))
    await case.below("waits").agent.send("more")
    for each in (case, case.below("waits")):
        await each.until_ended()
        equal(await each.run.status(), "cancelled")
    equal((await case.run.info()).usage, {"dollars": 3})
    case.has_run([], ["report"])
    case.below("waits").has_run(["early"], ["more"])


# Limits.


@tallystick.workflow(strict=True)
async def takes_slot(agent):
    async with agent.limit(SLOT, key="block"):
        return [await pay(agent.name, "enter"), await agent.receive(), await pay(agent.name, "leave")]


async def has_permit(case: Case) -> None:
    """One run holds the only permit, and another waits for it."""
    waiter = case.below("waiter")
    if is_first():
        for each in (case, waiter):
            await each.start(takes_slot)
            await each.until_waiting()
        return await waiter.agent.send("go on")
    equal([(each.agent, each.is_held) async for each in case.client.permits(SLOT, prefix=case.name)], [(case.name, True), (waiter.name, False)])
    waiter.has_run([], [])
    await case.agent.send("go on")
    await case.ends(["enter (first)", "go on", "leave (later)"], ["enter"], ["leave"])
    await waiter.ends(["enter (later)", "go on", "leave (later)"], [], ["enter", "leave"])
    equal([each async for each in case.client.permits(SLOT, prefix=case.name)], [])


@tallystick.step(limit=tallystick.Limit("provider", concurrency=1, rate=100))
async def ask_provider(who, what):
    told = tell(who, what)
    if what == "second":
        await hang_if_first()
    return told


@tallystick.workflow(strict=True)
async def asks_provider(agent):
    return [await ask_provider(agent.name, each) for each in ("first", "second", "third")]


# Claims and contexts. Each case has a context with the name of its agent.


@tallystick.workflow(strict=True)
async def claims(agent, plan):
    try:
        claim = await agent.claim(plan, "tasks", "t1")
    except tallystick.Conflict:
        return ["taken", await agent.receive()]
    done = [await pay(agent.name, "begin"), await agent.receive(), await pay(agent.name, "end")]
    await claim.finish()
    return done


async def has_claim(case: Case) -> None:
    """One run has the task, and another was refused it. A third is refused after the upgrade."""
    refused, newer = case.below("refused"), case.below("newer")
    if is_first():
        async with case.client.context(case.name) as plan:
            plan.board("tasks").add("t1")
            await plan.flush()
        for each in (case, refused):
            await each.start(claims, case.name)
            await each.until_waiting()
        return
    await newer.start(claims, case.name)
    for each in (newer, refused):
        await each.agent.send("go on")
        await each.ends(["taken", "go on"], [], [])
    await case.agent.send("go on")
    await case.ends(["begin (first)", "go on", "end (later)"], ["begin"], ["end"])


@tallystick.workflow(strict=True)
async def edits(agent):
    await agent.edit_context(agent.name, lambda plan: plan.list("notes").append("early"), key="early")
    before = await agent.read_context(agent.name)
    state = await agent.wait_for(agent.client.context(agent.name), path="/review/state", equals="done")
    await agent.edit_context(agent.name, lambda plan: plan.list("notes").append("late"), key="late")
    return [before["notes"], state, (await agent.read_context(agent.name))["notes"]]


async def has_edited(case: Case) -> None:
    if is_first():
        await case.start(edits)
        return await case.until_waiting()
    async with case.client.context(case.name) as plan:
        with plan.transaction():
            plan.list("notes").append("reviewed")
            plan.map("review")["state"] = "done"
        await plan.flush()
    await case.ends([["early"], "done", ["early", "reviewed", "late"]], [], [])


# Changed code. Changing an agent's entry of `notes` stands for a deploy.

notes = {}


@tallystick.step(identified_by="who")
async def draft(who, prompt):
    return tell(who, "draft")


@tallystick.workflow(strict=True)
async def rewords(agent):
    return [await draft(agent.name, "early" if is_first() else "late"), await agent.receive()]


@tallystick.workflow(strict=True)
async def refunds(agent):
    default = "old" if agent.name == "held-then-rolled-back" else "new"
    paid = await pay(agent.name, notes.get(agent.name, default))
    return [paid, await agent.receive(), await agent.receive(), await work(agent.name, "after")]


refunds_leniently = tallystick.workflow(name="refunds-leniently")(refunds.__wrapped__)


async def deploy(case: Case, workflow) -> None:
    """Let a run pay, change the argument of that payment, and wake the run."""
    notes[case.name] = "old"
    await case.start(workflow)
    await case.until_waiting()
    notes[case.name] = "new"
    await case.agent.send("one")


async def is_held(case: Case, paid: str, later: list[str], decision: str | None) -> None:
    if is_first():
        await deploy(case, refunds)
        return await case.until_info(lambda info: info.hold, "it is held")
    await case.agent.send("two")
    if decision is None:  # The hold stays visible until the worker has replayed the run.
        await case.until_told("after")
    await case.ends([paid, "one", "two", "after (later)"], ["old"], [*later, "after"], decision)


async def was_held(case: Case, decision: str) -> None:
    """A person has decided under 0.4.0, and isn't asked again."""
    if is_first():
        await is_held(case, "", [], None)
        await case.run.resolve(decision)
        return await case.until_info(lambda info: info.status == "waiting" and info.wants_message and not info.hold, "it waits again")
    await case.agent.send("two")
    paid = ["old"] if decision == "keep" else ["old", "new"]
    await case.ends([f"{paid[-1]} (first)", "one", "two", "after (later)"], paid, ["after"])


async def has_paid_twice(case: Case) -> None:
    """The run has a stored call that its code no longer makes. A later version may ask about it, but pays nothing more."""
    if is_first():
        await deploy(case, refunds_leniently)
        await case.until_told("new")
        return await case.until_waiting()
    await case.agent.send("two")
    await case.ends(["new (first)", "one", "two", "after (later)"], ["old", "new"], ["after"], "repeat")


# Runs that ask `done()`.


@tallystick.step(name="reply", once_per="ticket")
async def reply(who, ticket, text, *, effect_key):
    told = tell(who, f"reply {ticket}", effect_key)
    if ticket == 3:
        await hang_if_first()
    return told


async def support(agent, tickets):
    for ticket in tickets:
        if not await reply.done(ticket):
            await reply(agent.name, ticket, await work(agent.name, f"draft {ticket}"))
    return await work(agent.name, f"close {len(tickets)}")


supports = tallystick.workflow(name="supports", strict=True)(support)
background = []


async def asks_done(case: Case, function) -> None:
    """An earlier run has replied to ticket 1. This one has replied to 2, and dies in its reply to 3."""
    tickets = [1, 2, 3, 4]
    if is_first():
        await case.agent.run(function, tickets[:1])
        background.append(asyncio.create_task(case.agent.run(function, tickets)))
        return await case.until_told("reply 3")
    if function is support:
        equal(await case.agent.run(support, tickets), "close 4 (later)")
    else:
        newest = max([each async for each in case.client.runs(agent=case.name)], key=lambda each: each.created)
        case.run = case.agent.get_run(newest.id)
        await case.until_ended()
        equal(await case.run.result(), "close 4 (later)")
    case.has_run(["draft 1", "reply 1", "close 1", "draft 2", "reply 2", "draft 3", "reply 3"], ["reply 3", "draft 4", "reply 4", "close 4"])


def case(function, *args):
    return lambda each: function(each, *args)


DOWN, AFTER = "the bank is down", "after (later)"
CASES = {
    "parallel": case(waits, gathers, ["a (first)", "b (first)", "c (first)", "go on", AFTER], ["a", "b", "c"], ["after"]),
    "parallel-killed": case(
        is_killed, branches, ["check a (first)", "pay a (later)", "mail a (later)", "check b (first)", "pay b (first)", "mail b (first)"],
        ["check a", "check b", "pay b", "mail b"], "pay a", ["mail a"],
    ),
    "pool-killed": case(is_killed, "uses_pool", ["a (first)", "b (later)", "c (first)"], ["a", "c"], "b", []),
    "nested-killed": case(is_killed, nests, ["deposit (first)", "rest (later)", AFTER], ["deposit"], "rest", ["after"]),
    "killed-in-handler": case(is_killed, falls_back, [DOWN, "invoice (first)", "fee (later)"], ["charge", "invoice"], "fee", []),
    "parallel-failure": case(waits, gathers_errors, [DOWN, "invoice (first)", "go on", AFTER], ["charge", "invoice"], ["after"]),
    "race-decided": case(waits, has_raced, ["winner", "winner (first)", "go on", AFTER], ["loser", "winner"], ["after"]),
    "race-open": case(waits, races, ["before (first)", "reply", "go on", AFTER], ["before"], ["after"]),
    "race-expired": case(waits, races_for_an_hour, ["late", None, "go on"], [], []),
    "children": has_children,
    "budget": has_budget,
    "permit": has_permit,
    "limited-step-killed": case(is_killed, asks_provider, ["first (first)", "second (later)", "third (later)"], ["first"], "second", ["third"]),
    "claim": has_claim,
    "context": has_edited,
    "reworded": case(waits, rewords, ["draft (first)", "go on"], ["draft"], []),
    "held-then-kept": case(is_held, "old (first)", [], "keep"),
    "held-then-repeated": case(is_held, "new (later)", ["new"], "repeat"),
    "held-then-rolled-back": case(is_held, "old (first)", [], None),
    "kept": case(was_held, "keep"),
    "repeated": case(was_held, "repeat"),
    "paid-twice": has_paid_twice,
    "done-plain": case(asks_done, support),
    "done-workflow": case(asks_done, supports),
}  # fmt: skip
WORKFLOWS = [
    gathers, branches, nests, falls_back, gathers_errors, has_raced, races, races_for_an_hour, member, leads, takes_slot,
    asks_provider, claims, edits, rewords, refunds, refunds_leniently, supports,
]  # fmt: skip
BLOCKING_WORKFLOWS = [uses_pool]
