"""The parts from which `test_changed_code.py` builds versions of a workflow. Each takes the agent, and is awaited."""

from __future__ import annotations

import asyncio
import dataclasses
from contextlib import suppress
from types import SimpleNamespace

import pydantic

import tallystick
from tallystick.runs.call_identity.identity import STEP_LABELS
from tests.simulated.workflows.harness import happened, note

world = SimpleNamespace(is_deployed=False, keys=set())
ONE = tallystick.Limit("one-booking", concurrency=1)


# Steps


def paying(**options):
    """Return a payment at a bank that ignores a key which it knows. Until the deploy, it never confirms "slow"."""

    @tallystick.step(**options)
    async def pay(order, text, *, effect_key):
        if effect_key not in world.keys:
            world.keys.add(effect_key)
            happened.append(f"pay {order} {text}")
        if order == "slow" and not world.is_deployed:
            await asyncio.Future()
        return text

    return pay


def thinking(decorator=tallystick.step, **options):
    @decorator(**options)
    async def think(prompt, ticket=1):
        happened.append(f"think {prompt}")
        return prompt

    return think


pay, think = paying(), thinking()
pay_by_order, counted_pay = paying(identified_by="order"), paying(identified_by=())


@tallystick.step
async def check():
    happened.append("check")


@tallystick.step
async def work(seconds, name=""):
    await asyncio.sleep(seconds)
    return name


@tallystick.step
async def stuck():
    """Never returns before the deploy."""
    if not world.is_deployed:
        await asyncio.Future()


@tallystick.step(attempts=1)
async def outage(item=""):
    """Fails before the deploy."""
    if not world.is_deployed:
        raise ConnectionError


@tallystick.step(attempts=1)
async def declined(text):
    happened.append(f"declined {text}")
    raise ValueError


@tallystick.step
async def remember(text, state):
    happened.append(f"remember {text}")


@tallystick.step
async def reads_key(order, text):
    return await pay.__wrapped__(order, text, effect_key=tallystick.current_run().effect_key)


def only_version(**options):
    """Return a payment as a new process would define it, which knows no other version of it."""

    def call(_agent):
        for name in ("charge", "bill"):
            STEP_LABELS.discard(name)
        return paying(**options)(7, "old")

    return call


@tallystick.step(name="versions.pay")
async def renamed_pay(order, text, *, effect_key):
    happened.append("renamed")


async def plain_child(_agent, order, text):
    return await pay(order, text)


@tallystick.workflow
async def child(_agent, order, text):
    return await pay(order, text)


def dataclass_with(**defaults):
    fields = [(name, int, dataclasses.field(default=value)) for name, value in defaults.items()]
    return dataclasses.make_dataclass("Order", [("number", int), *fields])(number=7)


def model_with(**defaults):
    fields = {name: (int, pydantic.Field(value, alias=name.upper())) for name, value in defaults.items()}
    return pydantic.create_model("Order", number=(int, ...), **fields)(number=7)


# Calls


def does(step, *arguments):
    return lambda _agent: step(*arguments)


def notes(text):
    return does(note, text)


def sleeps(seconds, **options):
    return lambda agent: agent.sleep(seconds, **options)


def idles(seconds):
    """Wait outside steps, so that each replay waits too."""
    return does(asyncio.sleep, seconds)


def asks(text, **options):
    return lambda agent: agent.ask(text, **options)


def receives(agent):
    return agent.receive()


def named(name, other=None):
    async def effect():
        happened.append(f"step {name}")

    return lambda agent: (agent.client.agent(other) if other else agent).step(name, effect)


def runs_child(function, *arguments, name="b"):
    return lambda agent: agent.client.agent(name).run(function, *arguments)


def starts_child(*arguments, name="b", **options):
    async def call(agent):
        started = await agent.client.agent(name).start(child, *arguments, **options)
        return await started.result()

    return call


async def nothing(_agent):
    pass


async def raises(_agent):
    raise KeyError("cost")


# Control flow


def seq(*parts):
    async def body(agent):
        return [await each(agent) for each in parts]

    return body


def together(*parts):
    return lambda agent: asyncio.gather(*(each(agent) for each in parts))


def in_group(*parts):
    async def body(agent):
        async with asyncio.TaskGroup() as group:
            for each in parts:
                group.create_task(each(agent))

    return body


def behind_semaphore(*parts, places=1):
    async def body(agent):
        semaphore = asyncio.Semaphore(places)

        async def one(part):
            async with semaphore:
                return await part(agent)

        return await asyncio.gather(*map(one, parts))

    return body


def in_step(part, *arguments, **options):
    @tallystick.step(name="outer", **options)
    async def outer(*_arguments):
        return await part(tallystick.current_run().agent)

    return does(outer, *arguments)


def in_limit(part, limit=ONE):
    async def body(agent):
        async with agent.limit(limit):
            return await part(agent)

    return body


def in_race(**parts):
    async def body(agent):
        return (await agent.first(**{name: each(agent) for name, each in parts.items()}))[0]

    return body


def cut_off(part, after_s=0.5):
    async def body(agent):
        with suppress(TimeoutError):
            return await asyncio.wait_for(part(agent), after_s)
        return "late"

    return body


def patched(new, old=nothing, name="change"):
    async def body(agent):
        return await (new if await agent.patched(name) else old)(agent)

    return body


def guarded(part, cleanup):
    async def body(agent):
        try:
            return await part(agent)
        finally:
            await cleanup(agent)

    return body


def handled(part, handler, *, raises=False):
    async def body(agent):
        try:
            return await part(agent)
        except Exception:
            result = await handler(agent)
            if raises:
                raise
            return result

    return body


def in_attempts(*parts):
    """Return a step whose attempts make these calls, and fail afterwards except for the last one."""

    async def attempt(agent):
        number = min(tallystick.current_run().attempt, len(parts))
        await parts[number - 1](agent)
        if number < len(parts):
            raise ConnectionError

    return in_step(attempt, attempts=len(parts) + 1)


def drafts_and_pays(prompt, step=think):
    async def body(_agent):
        return await pay(7, await step(prompt))

    return body


# Code that leaves calls open, or whose calls depend on timers


async def left_wait(agent):
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.ensure_future(agent.receive()), 0.5)
    await work(0)


async def background_wait(agent):
    task = asyncio.ensure_future(agent.sleep(1000))
    await asyncio.wait([task], timeout=0.5)
    await work(0)
    task.cancel()


async def unanswered_question(agent):
    with suppress(TimeoutError):
        await agent.ask("Sure?", timeout_s=0)
    await work(0)


async def heartbeat(_agent):
    async def beat():
        while True:
            await asyncio.sleep(0.1)
            await work(0)

    task = asyncio.create_task(beat())
    await work(0.6)
    task.cancel()


async def polled_step(_agent):
    task = asyncio.ensure_future(work(0.6))
    while not task.done():
        await asyncio.sleep(0.1)
        await work(0)


async def first_completed(_agent):
    tasks = [asyncio.ensure_future(work(seconds)) for seconds in (0.1, 0.5)]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)


async def as_completed(_agent):
    for each in asyncio.as_completed([work(0.3, "a"), work(0.1, "b"), work(0.2, "c")]):
        await work(0, await each)


async def slow_read(_agent):
    """After the deploy, wait as for a socket."""
    if world.is_deployed:
        loop = asyncio.get_running_loop()
        loop.call_later(20, (answer := loop.create_future()).cancel)
        await asyncio.wait([answer])


def cancels_task(part):
    async def body(agent):
        task = asyncio.create_task(part(agent))
        await agent.receive()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    return body
