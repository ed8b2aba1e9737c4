"""What becomes of an open run when its code changes: it continues without repeating an effect, or it is held.

Each row has the earlier code, the new code, the holds that follow, and all that has happened when the run has ended.
Unless a row decides a hold, the earlier code comes back and has to finish the run.
"""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import KW_ONLY, dataclass
from unittest.mock import ANY

import pytest

import tallystick
from tallystick import ops
from tests.simulated.workflows import versions
from tests.simulated.workflows.harness import happened, has_status, killed_afterwards, poll, simulated
from tests.simulated.workflows.held_runs import changing, code
from tests.simulated.workflows.versions import (
    asks,
    behind_semaphore,
    cancels_task,
    child,
    counted_pay,
    cut_off,
    dataclass_with,
    declined,
    does,
    drafts_and_pays,
    guarded,
    handled,
    idles,
    in_attempts,
    in_group,
    in_limit,
    in_race,
    in_step,
    model_with,
    named,
    notes,
    nothing,
    only_version,
    outage,
    patched,
    pay,
    pay_by_order,
    plain_child,
    raises,
    reads_key,
    receives,
    remember,
    runs_child,
    seq,
    sleeps,
    slow_read,
    starts_child,
    stuck,
    think,
    thinking,
    together,
    work,
    world,
)

ARGUMENTS, NEW, MISSING, RENAMED = "changed_arguments", "new_call", "missing_call", "renamed_step"
ERROR, RETRIED = "new_error", "retried_call"


# Where the earlier code leaves the run


async def waits(_cluster, client):
    async with client.worker(changing, child):
        await has_status(run := await client.agent("a").start(changing), "waiting")
        await asyncio.sleep(3)  # Its children and its short sleeps end.
    return run


async def is_killed(cluster, client):
    async with killed_afterwards(cluster, changing, child):
        run = await client.agent("a").start(changing)
        await cluster.sleep(2)
    return run


async def is_retried(_cluster, client):
    async with client.worker(changing):
        await has_status(run := await client.agent("a").start(changing), "failed")
    await run.retry()
    return run


async def is_cancelled(cluster, client):
    await (run := await waits(cluster, client)).cancel()
    return run


async def is_killed_and_cancelled(cluster, client):
    await (run := await is_killed(cluster, client)).cancel()
    return run


async def cleans_up(cluster, client):
    run = await is_cancelled(cluster, client)
    async with client.worker(changing):
        await cluster.sleep(3)
        await has_status(run, "waiting")
    return run


def is_declined(then=waits):
    async def prepare(cluster, client):
        run = await then(cluster, client)
        await client.answer(await anext(client.questions()), value=False)
        return run

    return prepare


CANCELS = (is_cancelled, is_killed_and_cancelled, cleans_up)


@dataclass
class Row:
    """A change of the code.

    Attributes:
        holds: the code of each hold, alone or with what follows: "keep", "repeat", or a further version of the code.
        effects: all that has happened in the end.
        result: that of the last version.
        run: brings the run to where it is at the deploy.
    """

    old: object
    new: object
    holds: list
    effects: str
    _: KW_ONLY
    result: object = None
    run: object = waits


def same(body, effects, **options):
    return Row(body, body, [], effects, **options)


PAY, PAY_NEW, PAY_8, PAID = does(pay, 7, "old"), does(pay, 7, "new"), does(pay, 8, "old"), "pay 7 old"
SLOW, SLOW_NEW = does(pay, "slow", "old"), does(pay, "slow", "new")
CHECK, RELEASE, STUCK, OUTAGE = does(versions.check), notes("release"), does(stuck), does(outage)
BOOKED = guarded(receives, RELEASE)
REFUNDS_LATER = guarded(receives, seq(RELEASE, sleeps(30), notes("refund")))
ASKS_MODEL = thinking(tallystick.model_call, identified_by="ticket")


def pays(step, text, *orders):
    return seq(*(does(step, order, text) for order in orders))


def rounds(*parts):
    """The earlier code waits in the second of three rounds."""
    return seq(*(seq(*parts, does(pay, number, "old"), sleeps(100 if number == 2 else 1)) for number in (1, 2, 3)))


def approves(prompt, question="Pay?"):
    async def body(agent):
        draft = await think(prompt)
        return await agent.ask(question) and await pay(7, draft)

    return body


def sends_everywhere(order):
    async def body(agent):
        other = agent.client.agent("b")
        await other.send(order)
        await other.start("unserved", order)
        await agent.save(order)
        await in_step(PAY, order)(agent)

    return body


def quotes(*arguments):
    @tallystick.step
    async def quote(order, currency="EUR", **more):
        happened.append(f"quote {currency}")

    return does(quote, 7, *arguments)


def quotes_in_euros():
    @tallystick.step
    async def quote(order):
        happened.append("quote EUR")

    return does(quote, 7)


def changing_text():
    numbers = itertools.count()
    return lambda _agent: pay(7, f"new {next(numbers)}")


UNDECLARED = {
    "an argument": Row(PAY, PAY_NEW, [ARGUMENTS], PAID, result="old"),
    "a prompt before a payment": Row(drafts_and_pays("old"), drafts_and_pays("new"), [ARGUMENTS], f"think old, {PAID}"),
    "a prompt before an approval": Row(approves("old"), approves("new"), [ARGUMENTS], f"think old, {PAID}"),
    "the text of an open question": Row(approves("old"), approves("old", "Sure?"), [ARGUMENTS], f"think old, {PAID}"),
    "a question that was declined is removed": Row(
        approves("old"), drafts_and_pays("old"), [NEW], "think old", result=False, run=is_declined()
    ),
    "a step with state": Row(does(remember, "old"), does(remember, "new"), [ARGUMENTS], "remember old"),
    "a step that reads its key": Row(does(reads_key, 7, "old"), does(reads_key, 7, "new"), [ARGUMENTS], PAID),
    "a call whose error was handled": Row(
        handled(does(declined, "old"), PAY), handled(does(declined, "new"), PAY), [ARGUMENTS], f"declined old, {PAID}"
    ),
    "a fallback is replaced": Row(
        handled(does(declined, "old"), PAY), handled(does(declined, "old"), CHECK), [NEW], f"declined old, {PAID}"
    ),
    "a write": Row(lambda a: a.append(ops.set("/n", 1)), lambda a: a.append(ops.set("/n", 2)), [ARGUMENTS], ""),
    "a message": Row(
        lambda a: a.client.agent("b").send("old"), lambda a: a.client.agent("b").send("new"), [ARGUMENTS], ""
    ),
    "the receiver of a message": Row(
        lambda a: a.client.agent("b").send("old"), lambda a: a.client.agent("c").send("old"), [ARGUMENTS], ""
    ),
    "the input of a child": Row(starts_child(7, "old"), starts_child(7, "new"), [ARGUMENTS], PAID),
    "the agent of a child": Row(starts_child(7, "old"), starts_child(7, "old", name="c"), [ARGUMENTS], PAID),
    "a child gets an id": Row(starts_child(7, "old"), starts_child(7, "old", id="c"), [ARGUMENTS], PAID),
    "the input of an unfinished plain child": Row(
        runs_child(plain_child, "slow", "old"),
        runs_child(plain_child, "slow", "new"),
        [ARGUMENTS],
        "pay slow old",
        run=is_killed,
    ),
    "the name in agent.step": Row(named("old"), named("new"), [ARGUMENTS], "step old"),
    "the name of another agent's step": Row(named("old", "b"), named("new", "b"), [ARGUMENTS], "step old"),
    "a step is renamed": Row(only_version(name="charge"), only_version(name="bill"), [RENAMED], PAID),
    "a step gains once_per": Row(
        only_version(name="charge"), only_version(name="charge", once_per="order"), [ARGUMENTS], PAID
    ),
    "a step loses once_per": Row(
        only_version(name="charge", once_per="order"), only_version(name="charge"), [ARGUMENTS], PAID
    ),
    "once_per names more arguments": Row(
        only_version(name="charge", once_per="order"),
        only_version(name="charge", once_per=["order", "text"]),
        [ARGUMENTS],
        PAID,
    ),
    "a step is added": Row(PAY, seq(CHECK, PAY), [NEW], PAID),
    "a step is added before the open wait": Row(PAY, seq(PAY, CHECK), [NEW], PAID),
    "a step is added beside another": Row(PAY, together(CHECK, PAY), [NEW], PAID),
    "a step is added to rounds that are over": Row(rounds(), rounds(CHECK), [NEW], "pay 1 old, pay 2 old, pay 3 old"),
    "a sleep is added": Row(PAY, seq(sleeps(5), PAY), [NEW], PAID),
    "a question is added": Row(PAY, seq(asks("Sure?"), PAY), [NEW], PAID),
    "an item is inserted": Row(pays(pay, "old", 7), pays(pay, "old", 6, 7), [ARGUMENTS], PAID),
    "a step is removed": Row(seq(CHECK, PAY), PAY, [MISSING], f"check, {PAID}"),
    "the last step is removed": Row(seq(CHECK, PAY), CHECK, [MISSING], f"check, {PAID}"),
    "a parallel step is removed": Row(together(does(work, 1), PAY), PAY, [MISSING], PAID),
    "two steps change places": Row(seq(CHECK, PAY), seq(PAY, CHECK), [MISSING], f"check, {PAID}"),
    "a step becomes a child": Row(PAY, starts_child(7, "old"), [NEW], PAID),
    "a child becomes a step": Row(starts_child(7, "old"), PAY, [NEW], PAID),
    "a step moves into another": Row(PAY, in_step(PAY), [NEW], PAID),
    "a step moves out of another": Row(in_step(PAY), PAY, [NEW], PAID),
    "the code raises": Row(seq(CHECK, PAY), seq(CHECK, raises), [ERROR], f"check, {PAID}"),
    "the code raises before its cleanup": Row(
        guarded(seq(PAY, receives), RELEASE), guarded(seq(PAY, raises), RELEASE), [ERROR], f"{PAID}, release"
    ),
    "a handler catches the hold": Row(PAY, handled(PAY_NEW, CHECK), [ARGUMENTS], PAID),
    "a timeout surrounds the hold": Row(PAY, cut_off(PAY_NEW), [ARGUMENTS], PAID),
    "a call in a race": Row(
        in_race(reply=seq(PAY, receives), late=sleeps(1000)),
        in_race(reply=seq(PAY_NEW, receives), late=sleeps(1000)),
        [ARGUMENTS],
        PAID,
        result="reply",
    ),
    "a call in a loser": Row(
        in_race(reply=seq(PAY, receives), late=sleeps(1)),
        in_race(reply=seq(PAY_NEW, receives), late=sleeps(1)),
        [ARGUMENTS],
        PAID,
        result="late",
    ),
    "a field gets another default": Row(
        in_step(PAY, dataclass_with(size=1)), in_step(PAY, dataclass_with(size=2)), [ARGUMENTS], PAID
    ),
    "a new parameter gets a value": Row(quotes_in_euros(), quotes("USD"), [ARGUMENTS], "quote EUR"),
}

HARMLESS = {
    "a step is added behind the open wait": Row(seq(PAY, receives), seq(PAY, receives, CHECK), [], f"{PAID}, check"),
    "a call behind the open wait": Row(seq(receives, PAY), seq(receives, PAY_NEW), [], "pay 7 new"),
    "parallel steps change places": Row(together(CHECK, PAY), together(PAY, CHECK), [], f"check, {PAID}"),
    "steps become parallel": Row(seq(CHECK, PAY), together(PAY, CHECK), [], f"check, {PAID}"),
    "a limit is added": Row(PAY, in_limit(PAY), [], PAID),
    "a limit is removed": Row(in_limit(PAY), PAY, [], PAID),
    "the inside of a finished step": Row(in_step(PAY), in_step(seq(CHECK, PAY_NEW)), [], PAID, result="old"),
    "a new optional parameter": Row(quotes_in_euros(), quotes(), [], "quote EUR"),
    **{
        f"new optional fields in a {name}": Row(
            sends_everywhere(make(size=1)), sends_everywhere(make(first=0, size=1, last=0)), [], PAID
        )
        for name, make in (("dataclass", dataclass_with), ("model", model_with))
    },
    "a whole number becomes a float for an unfinished child": Row(
        runs_child(plain_child, "slow", 40), runs_child(plain_child, "slow", 40.0), [], "pay slow 40", run=is_killed
    ),
}

DECLARED = {
    "identified_by": Row(does(pay_by_order, 7, "old"), does(pay_by_order, 7, "new"), [], PAID, result="old"),
    "identified_by comes with the change": Row(PAY, does(pay_by_order, 7, "new"), [], PAID, result="old"),
    "identified_by comes after the hold": Row(PAY, PAY_NEW, [(ARGUMENTS, does(pay_by_order, 7, "new"))], PAID),
    "identified_by is removed": Row(does(pay_by_order, 7, "old"), PAY, [], PAID),
    "identified_by is removed with a change": Row(does(pay_by_order, 7, "old"), PAY_NEW, [ARGUMENTS], PAID),
    "identified_by and another item": Row(PAY, does(pay_by_order, 8, "old"), [ARGUMENTS], PAID),
    "identified_by and a new item": Row(
        seq(pays(pay, "old", 7), receives),
        seq(pays(pay_by_order, "new", 7), receives, does(pay_by_order, 8, "new")),
        [],
        f"{PAID}, pay 8 new",
    ),
    "identified_by and an unfinished call": Row(
        does(pay_by_order, "slow", "old"),
        does(pay_by_order, "slow", "new"),
        [],
        "pay slow old",
        result="old",
        run=is_killed,
    ),
    "identified_by comes for an unfinished call": Row(
        SLOW, does(pay_by_order, "slow", "new"), [], "pay slow old", run=is_killed
    ),
    "identified_by and equal parallel calls": Row(
        together(does(pay_by_order, 7, "a"), does(pay_by_order, 7, "b")),
        together(does(pay_by_order, 7, "b"), does(pay_by_order, 7, "a")),
        [],
        "pay 7 a, pay 7 b",
        result=["b", "a"],
    ),
    "identified_by comes for one of two parallel calls": Row(
        together(does(think, "title"), does(think, "body")),
        together(does(ASKS_MODEL, "title"), does(ASKS_MODEL, "new body")),
        [],
        "think title, think body",
        result=["title", "body"],
    ),
    "counted calls": Row(
        pays(counted_pay, "old", 7, 8), pays(counted_pay, "new", 7, 8), [], f"{PAID}, pay 8 old", result=["old", "old"]
    ),
    "counting comes with the change": Row(
        pays(pay, "old", 7, 8), pays(counted_pay, "new", 7, 8), [], f"{PAID}, pay 8 old", result=["old", "old"]
    ),
    "counted calls continue after a wait": Row(
        seq(does(counted_pay, 7, "old"), receives, does(counted_pay, 8, "old")),
        seq(does(counted_pay, 7, "new"), receives, does(counted_pay, 8, "new")),
        [],
        f"{PAID}, pay 8 new",
    ),
    "counted calls in another order": Row(
        pays(counted_pay, "old", 7, 8), pays(counted_pay, "old", 8, 7), [MISSING], f"{PAID}, pay 8 old"
    ),
    "counting comes with another order": Row(
        pays(pay, "old", 7, 8), pays(counted_pay, "old", 8, 7), [MISSING], f"{PAID}, pay 8 old"
    ),
    "a counted call is inserted": Row(pays(counted_pay, "old", 7), pays(counted_pay, "old", 6, 7), [NEW], PAID),
    "a counted call is removed": Row(
        pays(counted_pay, "old", 7, 8), pays(counted_pay, "old", 8), [MISSING], f"{PAID}, pay 8 old"
    ),
    "name": Row(PAY, does(versions.renamed_pay, 7, "old"), [], PAID, result="old"),
    "name comes after the hold": Row(
        only_version(name="charge"), only_version(name="bill"), [(RENAMED, only_version(name="charge"))], PAID
    ),
    "step becomes model_call": Row(
        drafts_and_pays("old"), drafts_and_pays("old", thinking(tallystick.model_call)), [], f"think old, {PAID}"
    ),
    "step becomes model_call with a new prompt": Row(
        approves("old"),
        seq(does(ASKS_MODEL, "new"), asks("Pay?"), PAY),
        [],
        f"think old, {PAID}",
        result=["old", True, "old"],
    ),
    "model_call without identified_by": Row(
        does(think, "old"), does(thinking(tallystick.model_call), "new"), [ARGUMENTS], "think old"
    ),
    "patched adds a step": Row(PAY, seq(patched(CHECK), PAY), [], PAID),
    "patched adds a step before the open wait": Row(PAY, seq(PAY, patched(CHECK)), [], PAID),
    "patched adds a step behind the open wait": Row(receives, seq(receives, patched(CHECK)), [], "check"),
    "patched removes a step": Row(seq(CHECK, PAY), seq(patched(nothing, CHECK), PAY), [], f"check, {PAID}"),
    "patched reorders steps": Row(seq(CHECK, PAY), patched(seq(PAY, CHECK), seq(CHECK, PAY)), [], f"check, {PAID}"),
    "patched comes after the hold": Row(PAY, seq(CHECK, PAY), [(NEW, seq(patched(CHECK), PAY))], PAID),
    "patched in a loop": Row(rounds(), rounds(patched(CHECK)), [], "pay 1 old, pay 2 old, pay 3 old"),
    "patched moves a step behind the open wait": Row(
        seq(PAY, receives), seq(patched(nothing, PAY), receives, patched(PAY)), [], PAID
    ),
    "patched moves a step before the open wait": Row(
        seq(CHECK, receives, PAY), seq(patched(PAY), CHECK, receives, patched(nothing, PAY)), [], f"check, {PAID}"
    ),
    "patched in parallel tasks": Row(
        together(PAY, PAY_8), together(seq(patched(CHECK), PAY), seq(patched(CHECK), PAY_8)), [], f"{PAID}, pay 8 old"
    ),
    "patched in a task that is ahead": Row(
        together(seq(sleeps(100), PAY_8), PAY),
        together(seq(sleeps(100), patched(CHECK), PAY_8), PAY),
        [],
        f"{PAID}, check, pay 8 old",
    ),
    "two patches": Row(PAY, seq(patched(CHECK), patched(RELEASE, name="other"), PAY), [], PAID),
    "patched guards the wrong call": Row(PAY, seq(patched(CHECK), PAY_NEW), [ARGUMENTS], PAID),
    "patched under a cancel": Row(
        seq(PAY, BOOKED), seq(patched(CHECK), PAY, BOOKED), [], f"{PAID}, release", run=is_cancelled
    ),
    "patched before a cleanup that has begun": Row(
        seq(PAY, REFUNDS_LATER), seq(PAY, patched(CHECK), REFUNDS_LATER), [], f"{PAID}, release, refund", run=cleans_up
    ),
    "patched in a cleanup": Row(
        BOOKED, guarded(receives, seq(patched(CHECK), RELEASE)), [], "check, release", run=is_cancelled
    ),
    "patched inside a step": Row(
        in_step(seq(PAY, STUCK)),
        in_step(seq(patched(CHECK), PAY, STUCK, patched(RELEASE, name="other"))),
        [],
        f"{PAID}, release",
        run=is_killed,
    ),
    "patched stays": same(rounds(patched(CHECK)), "check, pay 1 old, check, pay 2 old, check, pay 3 old"),
    "the if of patched is deleted": Row(seq(patched(CHECK), PAY), seq(CHECK, PAY), [], f"check, {PAID}"),
    "patched is deleted with its call": Row(seq(patched(CHECK), PAY), PAY, [MISSING], f"check, {PAID}"),
    "the if of patched is deleted too early": Row(
        PAY, seq(CHECK, PAY), [(NEW, seq(patched(CHECK), PAY_NEW)), (ARGUMENTS, seq(CHECK, PAY)), NEW], PAID
    ),
}

DECIDED = {
    "keep": Row(
        drafts_and_pays("old"), drafts_and_pays("new"), [(ARGUMENTS, "keep")], f"think old, {PAID}", result="old"
    ),
    "keep pays the approved draft": Row(approves("old"), approves("new"), [(ARGUMENTS, "keep")], f"think old, {PAID}"),
    "keep leaves each item its result": Row(
        seq(does(pay, 7, "a"), does(pay, 8, "b")),
        pays(pay, "new", 7, 8),
        [(ARGUMENTS, "keep")],
        "pay 7 a, pay 8 b",
        result=["a", "b"],
    ),
    "keep lets later calls have the new argument": Row(
        seq(PAY, receives, PAY_8),
        seq(PAY_NEW, receives, does(pay, 8, "new")),
        [(ARGUMENTS, "keep")],
        f"{PAID}, pay 8 new",
    ),
    "keep uses the key of an unfinished call": Row(
        SLOW, SLOW_NEW, [(ARGUMENTS, "keep")], "pay slow old", run=is_killed
    ),
    "keep uses the key that a step has read": Row(
        does(reads_key, "slow", "old"),
        does(reads_key, "slow", "new"),
        [(ARGUMENTS, "keep")],
        "pay slow old",
        run=is_killed,
    ),
    "keep for an argument that differs in each replay": Row(
        seq(PAY, sleeps(100)), seq(changing_text(), sleeps(100)), [(ARGUMENTS, "keep")], PAID
    ),
    "keep for a child": Row(starts_child(7, "old"), starts_child(7, "new"), [(ARGUMENTS, "keep")], PAID, result="old"),
    "keep for agent.step": Row(named("old"), named("new"), [(ARGUMENTS, "keep")], "step old"),
    "keep for a reworded question": Row(
        approves("old"), approves("old", "Sure?"), [(ARGUMENTS, "keep")], "think old", result=False, run=is_declined()
    ),
    "keep for two steps": Row(
        seq(does(think, "old"), PAY), seq(does(think, "new"), PAY_NEW), [(ARGUMENTS, "keep")] * 2, f"think old, {PAID}"
    ),
    "keep does not hide an inserted item": Row(
        pays(pay, "old", 7), pays(pay, "old", 6, 7), [(ARGUMENTS, "keep"), NEW], PAID
    ),
    "repeat": Row(PAY, PAY_NEW, [(ARGUMENTS, "repeat")], f"{PAID}, pay 7 new", result="new"),
    "repeat outlasts later replays": Row(
        seq(PAY, sleeps(100), sleeps(200)),
        seq(PAY_NEW, sleeps(100), sleeps(200)),
        [(ARGUMENTS, "repeat")],
        f"{PAID}, pay 7 new",
    ),
    "repeat gives an unfinished call a new key": Row(
        SLOW, SLOW_NEW, [(ARGUMENTS, "repeat")], "pay slow old, pay slow new", run=is_killed
    ),
    "repeat passes only one difference": Row(
        drafts_and_pays("old"),
        drafts_and_pays("new"),
        [(ARGUMENTS, "repeat"), (ARGUMENTS, "keep")],
        f"think old, {PAID}, think new",
        result="old",
    ),
    "repeat makes an added call": Row(PAY, seq(CHECK, PAY), [(NEW, "repeat")], f"{PAID}, check"),
    "repeat makes an added call in a loop": Row(
        rounds(), rounds(CHECK), [(NEW, "repeat")] * 2, "pay 1 old, pay 2 old, check, check, check, pay 3 old"
    ),
    "repeat begins an added wait": Row(PAY, seq(sleeps(100), PAY), [(NEW, "repeat")], PAID),
    "repeat makes an inserted item and no other": Row(
        pays(pay, "old", 7), pays(pay, "old", 6, 7), [(ARGUMENTS, "repeat")], f"{PAID}, pay 6 old"
    ),
    "repeat drops a removed call": Row(seq(CHECK, PAY), PAY, [(MISSING, "repeat")], f"check, {PAID}"),
    "repeat replaces a step": Row(PAY, CHECK, [(NEW, "repeat"), (MISSING, "repeat")], f"{PAID}, check"),
    "repeat begins another plain child": Row(
        runs_child(plain_child, "slow", "old"),
        runs_child(plain_child, "slow", "new"),
        [(ARGUMENTS, "repeat")],
        "pay slow old, pay slow new",
        run=is_killed,
    ),
}

NESTED = {
    name: Row(in_step(seq(old, STUCK)), in_step(seq(new, STUCK)), holds, effects, run=is_killed)
    for name, (old, new, holds, effects) in {
        "an argument": (PAY, PAY_NEW, [ARGUMENTS], PAID),
        "identified_by": (PAY, does(pay_by_order, 7, "new"), [], PAID),
        "keep": (drafts_and_pays("old"), drafts_and_pays("new"), [(ARGUMENTS, "keep")], f"think old, {PAID}"),
        "repeat": (PAY, PAY_NEW, [(ARGUMENTS, "repeat")], f"{PAID}, pay 7 new"),
        "a step is added": (PAY, seq(CHECK, PAY), [NEW], PAID),
        "a step is removed": (seq(CHECK, PAY), PAY, [MISSING], f"check, {PAID}"),
        "two levels down": (in_step(SLOW, 2), in_step(SLOW_NEW, 2), [ARGUMENTS], "pay slow old"),
        "the inside of a finished step": (in_step(PAY, 2), in_step(PAY_NEW, 2), [], PAID),
    }.items()
} | {
    "the step fails early": Row(
        in_step(seq(PAY, STUCK)), handled(in_step(raises, attempts=1), CHECK), [], f"{PAID}, check", run=is_killed
    ),
    "the step returns early": Row(in_step(seq(PAY, STUCK)), in_step(nothing), [MISSING], PAID, run=is_killed),
    "the step's own argument": Row(
        in_step(SLOW, "old"), in_step(SLOW, "new"), [ARGUMENTS], "pay slow old", run=is_killed
    ),
    "keep for the step's own argument": Row(
        in_step(SLOW, "old"), in_step(SLOW, "new"), [(ARGUMENTS, "keep")], "pay slow old", run=is_killed
    ),
    "a question that was declined is removed": Row(
        in_step(approves("old")),
        in_step(drafts_and_pays("old")),
        [NEW],
        "think old",
        result=False,
        run=is_declined(is_killed),
    ),
}

ATTEMPTS = {
    name: Row(receives, seq(receives, new), [(hold, seq(receives, in_attempts(PAY)))] if hold else [], effects)
    for name, (new, hold, effects) in {
        "the same way": (in_attempts(PAY, PAY), None, PAID),
        "a longer way": (in_attempts(PAY, seq(PAY, CHECK)), None, f"{PAID}, check"),
        "another argument": (in_attempts(PAY, PAY_NEW), ARGUMENTS, PAID),
        "another step": (in_attempts(PAY, CHECK), NEW, PAID),
        "a shorter way": (in_attempts(PAY, nothing), MISSING, PAID),
        "one that fails earlier": (in_attempts(PAY, nothing, PAY), None, PAID),
    }.items()
}

CUT_WORK = cut_off(does(work, 100))
CUT = {
    "a step": same(seq(CUT_WORK, PAY), PAID, result=["late", "old"]),
    "an effect is not made again": same(seq(cut_off(SLOW), PAY), f"pay slow old, {PAID}", result=["late", "old"]),
    "a wait": same(seq(cut_off(receives), PAY), PAID, result=["late", "old"]),
    "inside a step": same(
        in_step(seq(cut_off(SLOW), PAY, STUCK)), f"pay slow old, {PAID}", result=["late", "old", None], run=is_killed
    ),
    "the call is removed": Row(seq(CUT_WORK, PAY), PAY, [], PAID),
    "its timeout is shorter": Row(seq(CUT_WORK, PAY), seq(cut_off(does(work, 100), 0.1), PAY), [], PAID),
    "its timeout is longer": Row(seq(CUT_WORK, PAY), seq(cut_off(does(work, 100), 30), PAY), [], PAID),
    "its timeout is removed": Row(seq(cut_off(SLOW), PAY), seq(SLOW, PAY), [MISSING], f"pay slow old, {PAID}"),
    "its argument": Row(seq(cut_off(SLOW), PAY), seq(cut_off(SLOW_NEW), PAY), [ARGUMENTS], f"pay slow old, {PAID}"),
    "a later call of the same step": same(
        seq(CUT_WORK, receives, does(work, 0, "quick")), "", result=["late", "go on", "quick"]
    ),
    "a task that the code cancels": same(cancels_task(seq(PAY, guarded(sleeps(1000), RELEASE))), f"{PAID}, release"),
    "a task that changes before the code cancels it": Row(
        cancels_task(seq(PAY, guarded(sleeps(1000), RELEASE))),
        cancels_task(seq(PAY_NEW, guarded(sleeps(1000), RELEASE))),
        [ARGUMENTS],
        f"{PAID}, release",
    ),
}


def reports(report, done):
    return seq(handled(OUTAGE, report, raises=True), done)


def batch(step, text):
    """The code goes on after the error of one item, and raises that in the end."""

    async def body(_agent):
        failed = None
        try:
            await outage()
            await step(7, text)
        except ConnectionError as error:
            failed = error
        await step(8, text)
        if failed:
            raise failed

    return body


def gathered_batch(step):
    return together(seq(OUTAGE, does(step, 7, "old")), does(step, 8, "old"))


SPARE = {
    name: Row(old, new or old, holds, effects, run=is_retried)
    for name, (old, new, holds, effects) in {
        "a report is left out": (reports(notes("failed"), PAY), None, [], f"failed, {PAID}"),
        "done follows failed": (reports(notes("failed"), notes("done")), None, [], "failed, done"),
        "a write follows that of a handler": (
            reports(lambda a: a.update({"status": "failed"}), lambda a: a.update({"status": "done"})),
            None,
            [],
            "",
        ),
        "an append follows that of a handler": (
            reports(lambda a: a.append(ops.increment("/n", 1)), lambda a: a.append(ops.increment("/n", 2))),
            None,
            [(RETRIED, "repeat")],
            "",
        ),
        "an effect follows that of a handler": (
            reports(PAY, PAY_NEW),
            None,
            [(RETRIED, "repeat")],
            f"{PAID}, pay 7 new",
        ),
        "the effect names its item": (
            reports(does(pay_by_order, 7, "old"), does(pay_by_order, 8, "old")),
            None,
            [],
            f"{PAID}, pay 8 old",
        ),
        "the effect names the same item": (
            reports(does(pay_by_order, 7, "old"), does(pay_by_order, 7, "new")),
            None,
            [(RETRIED, "repeat")],
            f"{PAID}, pay 7 new",
        ),
        "a cleanup is not repeated": (guarded(OUTAGE, PAY), None, [], PAID),
        "a cleanup changes": (guarded(OUTAGE, PAY), guarded(OUTAGE, PAY_NEW), [RETRIED], PAID),
        "a cleanup that names its item changes": (
            guarded(OUTAGE, does(pay_by_order, 7, "old")),
            guarded(OUTAGE, does(pay_by_order, 7, "new")),
            [RETRIED],
            PAID,
        ),
        "the failed call gets another argument": (seq(PAY, OUTAGE), seq(PAY, does(outage, "mended")), [], PAID),
        "the failed call is removed": (seq(PAY, OUTAGE), seq(PAY, CHECK), [], f"{PAID}, check"),
        "the code no longer raises": (seq(PAY, raises), seq(PAY, CHECK), [], f"{PAID}, check"),
        "a call before the error changes": (seq(PAY, OUTAGE), seq(PAY_NEW, OUTAGE), [ARGUMENTS], PAID),
        "a fallback is skipped": (
            seq(handled(does(declined, "old"), PAY), OUTAGE),
            OUTAGE,
            [MISSING],
            f"declined old, {PAID}",
        ),
        "a fallback is replaced": (
            handled(does(declined, "old"), seq(PAY, OUTAGE)),
            handled(does(declined, "old"), seq(CHECK, OUTAGE)),
            [NEW],
            f"declined old, {PAID}",
        ),
        "a batch that names its items": (batch(pay_by_order, "old"), None, [], f"pay 8 old, {PAID}"),
        "a batch that doesn't": (batch(pay, "old"), None, [(RETRIED, "repeat")], f"pay 8 old, {PAID}"),
        "a parallel batch": (gathered_batch(pay), None, [], f"pay 8 old, {PAID}"),
        "inside the failed step": (in_step(seq(PAY, OUTAGE), attempts=1), None, [], PAID),
        "a call inside the failed step changes": (
            in_step(seq(PAY, OUTAGE), attempts=1),
            in_step(seq(PAY_NEW, OUTAGE), attempts=1),
            [ARGUMENTS],
            PAID,
        ),
    }.items()
}

ITEMS = [seq(does(work, 0.1 * (4 - number)), does(pay, number, "old")) for number in (1, 2, 3)]
ALL_PAID = "pay 1 old, pay 2 old, pay 3 old"
LOCKS = {
    "one place": same(behind_semaphore(*ITEMS), ALL_PAID),
    "two places": same(behind_semaphore(*ITEMS, places=2), "pay 2 old, pay 1 old, pay 3 old"),
    "interrupted": same(behind_semaphore(ITEMS[0], STUCK, *ITEMS[1:]), ALL_PAID, run=is_killed),
    "inside a step": same(in_step(seq(behind_semaphore(*ITEMS), STUCK)), ALL_PAID, run=is_killed),
    "tasks come in another order": Row(behind_semaphore(*ITEMS), behind_semaphore(*ITEMS[::-1]), [], ALL_PAID),
    "it is added": Row(together(*ITEMS), behind_semaphore(*ITEMS), [], "pay 3 old, pay 2 old, pay 1 old"),
    "it is removed": Row(behind_semaphore(*ITEMS), together(*ITEMS), [], ALL_PAID),
    "a new call still waits": Row(behind_semaphore(*ITEMS), behind_semaphore(CHECK, *ITEMS), [NEW], ALL_PAID),
    "tasks share a limit": same(together(*map(in_limit, ITEMS)), ALL_PAID),
    "a new call has the permit": Row(
        together(in_limit(PAY), in_limit(PAY_8)),
        together(in_limit(PAY_NEW), in_limit(PAY_8)),
        [ARGUMENTS],
        f"{PAID}, pay 8 old",
    ),
}

BEFORE_CLEANUP = {
    "an argument": (PAY_NEW, [ARGUMENTS]),
    "keep": (PAY_NEW, [(ARGUMENTS, "keep")]),
    "a step is added": (seq(PAY, CHECK), [NEW]),
    "a question is added": (seq(PAY, asks("Sure?")), [NEW]),
    "the code raises": (seq(PAY, raises), [ERROR]),
    "a limit is added": (in_limit(PAY), []),
    "the replay is slow": (seq(slow_read, PAY, slow_read), []),
}
CANCELLED = {
    **{
        name: Row(seq(PAY, BOOKED), seq(new, BOOKED), holds, f"{PAID}, release", run=is_cancelled)
        for name, (new, holds) in BEFORE_CLEANUP.items()
    },
    **{
        f"{name}, and the cleanup has begun": Row(
            seq(PAY, REFUNDS_LATER), seq(new, REFUNDS_LATER), holds, f"{PAID}, release, refund", run=cleans_up
        )
        for name, (new, holds) in BEFORE_CLEANUP.items()
    },
    "a sleep is added": Row(
        seq(PAY, BOOKED), seq(sleeps(1000), PAY, BOOKED), [NEW], f"{PAID}, release", run=is_cancelled
    ),
    "an argument beside a wait": Row(
        in_group(sleeps(1000), seq(PAY, BOOKED)),
        in_group(sleeps(1000), seq(PAY_NEW, BOOKED)),
        [ARGUMENTS],
        f"{PAID}, release",
        run=is_cancelled,
    ),
    "an argument after a kill": Row(
        seq(PAY, BOOKED), seq(PAY_NEW, BOOKED), [ARGUMENTS], f"{PAID}, release", run=is_killed_and_cancelled
    ),
    "the cleanup changes before it begins": Row(BOOKED, guarded(receives, PAY), [], PAID, run=is_cancelled),
    "the cleanup changes after it has begun": Row(
        REFUNDS_LATER, guarded(receives, seq(PAY, sleeps(30))), [NEW], "release, refund", run=cleans_up
    ),
    "a slow task": same(in_group(sleeps(1000), seq(idles(10), PAY, BOOKED)), f"{PAID}, release", run=is_cancelled),
    "a slow replay beside a later result": same(
        in_group(seq(slow_read, PAY, BOOKED), seq(idles(1), does(work, 0), sleeps(1000))),
        f"{PAID}, release",
        run=is_cancelled,
    ),
    "a slow replay without stored calls": same(seq(slow_read, BOOKED), "release", run=is_cancelled),
    "a timer without stored calls": same(seq(idles(5), BOOKED), "release", run=is_cancelled),
    "a wait in a handler": same(guarded(handled(raises, receives), RELEASE), "release", run=is_cancelled),
    "a step in a handler": same(
        guarded(handled(raises, does(work, 1000)), RELEASE), "release", run=is_killed_and_cancelled
    ),
    "a heartbeat that goes on": same(
        in_group(seq(*[seq(idles(0.3), does(work, 0))] * 100), BOOKED), "release", run=is_killed_and_cancelled
    ),
}

TIMED = {
    "a wait that is left": versions.left_wait,
    "a wait in the background": versions.background_wait,
    "an unanswered question": versions.unanswered_question,
    "a wait that loses a race": in_race(message=receives, step=does(work, 0)),
    "a loser with a cleanup": in_race(message=guarded(receives, does(work, 0.3)), late=sleeps(0.3)),
    "a heartbeat": versions.heartbeat,
    "a step that is polled": versions.polled_step,
    "the first of two steps": versions.first_completed,
    "steps as they complete": versions.as_completed,
}
TIMED_ROWS = {
    f"{name} ({run.__name__})": same(seq(part, PAY, REFUNDS_LATER), f"{PAID}, release, refund", run=run)
    for name, part in TIMED.items()
    for run in (waits, is_killed, *CANCELS)
}
UNCHANGED = {
    **TIMED_ROWS,
    "tasks with a timer and a sleep": same(
        seq(in_step(PAY), together(seq(idles(5), CHECK), seq(sleeps(20), in_step(PAY_8, 8), RELEASE))),
        f"{PAID}, check, pay 8 old, release",
    ),
    "an effect inside a step and then outside": same(seq(in_step(PAY), receives, PAY_8), f"{PAID}, pay 8 old"),
    "parallel plain children": same(
        together(*(runs_child(plain_child, "slow", name, name=name) for name in "bcb")),
        "pay slow b, pay slow c, pay slow b",
        run=is_killed,
    ),
    "named steps": same(
        seq(
            lambda agent: agent.step("outer", lambda: named("inner")(agent)),
            together(named("twin", "b"), named("twin", "b")),
            in_step(named("inside", "b")),
            guarded(receives, named("later")),
        ),
        "step inner, step twin, step inside, step later",
    ),
    "equal calls of parallel tasks": same(
        together(*(seq(does(work, seconds), lambda agent: agent.random_id(), CHECK) for seconds in (1, 0))),
        "check, check",
    ),
    "waits inside a mutex": same(
        together(*(in_limit(seq(does(pay, each, "old"), sleeps(20, key=each), notes(each))) for each in "ab")),
        "pay a old, a, pay b old, b",
    ),
}

TABLE = {
    f"{topic}: {name}": row
    for topic, rows in {
        "undeclared": UNDECLARED,
        "harmless": HARMLESS,
        "declared": DECLARED,
        "decided": DECIDED,
        "nested": NESTED,
        "next attempt": ATTEMPTS,
        "cut off": CUT,
        "retried": SPARE,
        "semaphore": LOCKS,
        "cancelled": CANCELLED,
        "unchanged": UNCHANGED,
    }.items()
    for name, row in rows.items()
}
# Every third of these rows has each part and each kind of run, so the others are only further combinations.
FURTHER = {f"unchanged: {name}" for at, name in enumerate(TIMED_ROWS) if at % 3}
CASES = [pytest.param(row, id=name, marks=[pytest.mark.long] * (name in FURTHER)) for name, row in TABLE.items()]


async def until_held_or_ended(client, run, last_hold):
    """Give the run the messages and the approvals that it waits for."""

    async def look():
        info = await run.info()
        if info.status == "waiting" and not info.is_held:
            for question in info.questions:
                await client.answer(question, value=True)
            if info.wants_message:
                await client.agent("a").send("go on")
        return (info.status in ("done", "failed", "cancelled") or (info.is_held and info.hold != last_hold)) and info

    return await poll(look, within_s=500, what="the run is held or has ended", growth=0.4)  # These states last.


@pytest.mark.slow(keep=6)
@pytest.mark.parametrize("row", CASES)
@simulated()
async def test_a_run_continues_or_is_held(cluster, client, row):
    code.body = row.old
    run = await row.run(cluster, client)
    assert not (await run.info()).is_held
    code.body, world.is_deployed = row.new, True
    async with client.worker(changing, child):
        info = await until_held_or_ended(client, run, None)
        for hold in row.holds:
            expected, remedy = (hold, row.old) if isinstance(hold, str) else hold
            assert info.divergence, (info.status, happened)
            assert info.divergence.code == expected, info.divergence
            if callable(remedy):
                code.body = remedy
                await run.retry()
            else:
                await run.resolve(remedy, hold=info.hold)
            info = await until_held_or_ended(client, run, info.hold)
    assert (info.divergence, ", ".join(happened)) == (None, row.effects)
    if row.run in CANCELS:
        assert info.status == "cancelled"
    else:
        assert await run.result() == (ANY if row.result is None else row.result)
    assert [each async for each in client.questions(holds=True)] == []
