"""Brings runs into every open state, and later to their ends. The data of 0.3.0 and of 0.4.0 has these runs.

    scenarios.py work ENDPOINTS NAMESPACE TTL_S                      is the worker, until its input ends
    scenarios.py drive ENDPOINTS NAMESPACE PREFIX WAIT_S [SKIP...]   is the client of the agents with this prefix

`FLOWS_PHASE` is `first` or `later`. In the first phase, each scenario starts its run and waits until the run is in the
state that it is about. In the later phase, it lets the run end, and compares the result and the steps that really ran.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))

import blocking_flows
import flows
import tallystick
import tallystick.sync
from checking import WITHIN_S, Findings, connect, environment, equal, reported, until
from flows import IS_FIRST, Declined, Parcel, shown
from nodes import Failed
from tallystick.secrets import Env

KEY = os.environ["CRM_KEY"] = "an example of a key"
SOURCES = [Env("CRM_*")]
DECLINED = ["Declined", "the card is declined", 402, "ConnectionError('the bank is down')"]
BEFORE, AFTER = "before by the first worker", "after by the later worker"


class Case:
    """The agent of one scenario, and its run with the id "1".

    Attributes:
        bare: the same agent, through a client that has no sources of secrets.
        wait_s: the length of the timers that are to be over in the later phase.
    """

    def __init__(self, client: tallystick.Client, bare: tallystick.Client, name: str, kind: str, wait_s: float) -> None:
        self.client, self.agent, self.bare = client, client.agent(name), bare.agent(name)
        self.name, self.kind, self.wait_s = name, kind, wait_s
        self.run = self.agent.get_run("1")

    async def start(self, workflow: str, *args: Any, id: str = "1", **options: Any) -> None:
        await self.agent.start(self.kind + workflow, *args, id=id, **options)

    async def until(self, holds: Any, what: str) -> None:
        await until(holds, what, pause_s=0.5)  # About fifty scenarios poll at a time.

    async def until_status(self, status: str, run: Any = None) -> None:
        async def has_status() -> bool:
            return await (run or self.run).status() == status

        await self.until(has_status, f"the run is {status}")

    async def until_told(self, what: str) -> None:
        await self.until(lambda: any(each.startswith(what) for each in self.told("first")), f"the step {what} runs")

    async def questions(self) -> list[Any]:
        return [each async for each in self.client.questions(agent=self.name)]

    def told(self, phase: str, suffix: str = "") -> list[str]:
        """Return the steps that really ran in a phase."""
        lines = [line for line in Path("events.jsonl").read_text().split("\n")[:-1] if self.name + suffix in line]
        return [what for who, when, what in map(json.loads, lines) if (who, when) == (self.name + suffix, phase)]

    def has_run(self, first: list[str], later: list[str], suffix: str = "") -> None:
        equal({phase: self.told(phase, suffix) for phase in ("first", "later")}, {"first": first, "later": later})

    async def ends(self, result: Any, first: list[str], later: list[str]) -> None:
        equal(await self.run.result(timeout_s=WITHIN_S), result)
        self.has_run(first, later)

    async def raises(self, kind: type[Exception]) -> Exception:
        await self.until_status("cancelled" if kind is tallystick.RunCancelled else "failed")
        try:
            result = await self.run.result()
        except kind as error:
            return error
        raise AssertionError(f"the run returned {result!r}")


# Waits.


async def sleeps(case: Case, how: str) -> None:
    if IS_FIRST:

        async def is_asleep() -> bool:
            return await case.run.status() == "waiting" or bool(case.told("first", " woke"))

        await case.start("sleeps", how, case.wait_s)
        return await case.until(is_asleep, "the run sleeps")
    await case.ends([BEFORE, "nobody answered" if how == "ask" else None, True, AFTER], ["before"], ["after"])
    equal(await case.questions(), [])


async def asks(case: Case) -> None:
    if IS_FIRST:

        async def waits_for_amount() -> bool:
            return (await case.run.info()).questions not in ((), ("known",))

        await case.start("asks")
        await case.until(case.questions, "the run asks")
        await case.client.answer("known", True, agent=case.name)
        return await case.until(waits_for_amount, "the run waits for its second answer")
    (question,) = await case.questions()
    equal([question.value, question.response_schema], ["How much do we refund?", {"type": "integer"}])
    await case.client.answer(question.id, 30, agent=case.name)
    await case.ends([BEFORE, True, 30, AFTER], ["before"], ["after"])
    equal(await case.questions(), [])


async def receives(case: Case) -> None:
    """Its argument and the result of a step are so large that they are payloads."""
    await case.agent.send({"item": "soup"}, key="order-1")  # The later phase repeats both calls, to no effect.
    await case.start("receives", Parcel("label " * 50_000, (3, 4), b"\x00\xff"))
    if IS_FIRST:
        return await case.until_status("waiting")
    await case.agent.send(b"\x00tea")
    await case.ends([600_000, "(4, 3)", "00ff", 1, [{"item": "soup"}, b"\x00tea", None]], ["pack", "count"], ["count"])
    state = await case.agent.get_state()
    equal([len(state["ids"]), state["count"]], [1, 11])


async def has_children(case: Case) -> None:
    async def children() -> list[str]:
        return sorted([each.agent async for each in case.client.runs(prefix=f"{case.name}/") if each.parent == (case.name, "1")])

    if IS_FIRST:

        async def waits_for_last_child() -> bool:
            awaited = (await case.run.info()).awaited
            last = [each for each in awaited if each.agent.endswith("/waits")]
            return bool(last) and await case.client.agent(last[0].agent).get_run(last[0].id).status() == "waiting"

        await case.start("parent")
        return await case.until(waits_for_last_child, "the parent and its last child wait")
    await case.client.agent(f"{case.name}/waits").send("found")
    results = ["ends by the first worker", DECLINED, ["waits by the first worker", "found"], "report by the later worker"]
    await case.ends(results, [], ["report"])
    equal(await children(), [f"{case.name}/{role}" for role in ("ends", "fails", "waits")])
    for role in ("ends", "fails", "waits"):
        case.has_run([role], [], f"/{role}")


async def is_queued(case: Case) -> None:
    """Three runs keep their order, and take the messages that were waiting in the inbox."""
    names = {"1": "Ann", "2": "Bob", "delayed": "Eve"}
    if IS_FIRST:
        for run_id, name in names.items():
            await case.start("greets", name, id=run_id, greeting="Hello", at=case.wait_s if run_id == "delayed" else None)
            await case.agent.send(f"for {name}")
        return
    for run_id, name in names.items():
        equal(await case.agent.get_run(run_id).result(timeout_s=WITHIN_S), [f"Hello, {name}!", f"{name} by the later worker", f"for {name}"])
    case.has_run([], list(names.values()))


async def scheduled_run(case: Case) -> Any:
    """End the schedule after it has fired. It fires only once meanwhile, since its run waits for a message."""

    async def runs() -> list[Any]:
        return [each async for each in case.client.runs(agent=case.name)]

    await case.until(runs, "the schedule fires")
    await case.agent.unschedule("often")
    (run,) = await runs()
    equal(run.schedule, "often")
    return case.agent.get_run(run.id)


async def is_scheduled(case: Case) -> None:
    if IS_FIRST:
        await case.agent.schedule("often", f"{case.kind}greets", "Ann", cron="* * * * * *", timezone="Europe/Berlin", greeting="Morning")
        return
    case.run = await scheduled_run(case)
    await case.agent.send("news")
    await case.ends(["Morning, Ann!", "Ann by the later worker", "news"], [], ["Ann"])


# Errors, cancels and kills.


async def fails(case: Case) -> None:
    if IS_FIRST:
        await case.start("fails")
        return await case.until_status("failed")
    equal(flows.described(await case.raises(Declined)), DECLINED)
    await case.run.retry()
    await case.ends([BEFORE, "charged"], ["before", "charge", "charge"], ["charge"])


async def catches(case: Case) -> None:
    if IS_FIRST:
        await case.start("catches")
        return await case.until_status("waiting")
    await case.agent.send("go on")
    await case.ends([[DECLINED, "fall back by the first worker"], "go on"], ["charge", "charge", "fall back"], [])


async def catches_timeouts(case: Case) -> None:
    if IS_FIRST:
        await case.start("times_out", True)
        return await case.until_status("waiting")
    await case.agent.send("go on")
    await case.ends(["timed out"] * 3 + ["go on"], ["fetch", "wait for", "fetch in time"], [])


async def fails_by_timeout(case: Case) -> None:
    if IS_FIRST:
        await case.start("times_out", False)
        return await case.until_status("failed")
    await case.raises(TimeoutError)
    assert (await case.run.info()).error.startswith("TimeoutError")
    await case.run.retry()
    await case.agent.send("go on")
    await case.ends(["fetched", "go on"], ["fetch"], ["fetch"])


async def is_cancelled_later(case: Case) -> None:
    if IS_FIRST:
        await case.start("holds")
        return await case.until_status("waiting")
    equal(await case.run.status(), "waiting")
    await case.run.cancel()
    await case.raises(tallystick.RunCancelled)
    case.has_run(["hold"], ["release", "refund", "apologize"])


async def is_half_cancelled(case: Case) -> None:
    if IS_FIRST:
        await case.start("holds")
        await case.until_status("waiting")
        await case.run.cancel()
        return await case.until_told("refund")
    await case.raises(tallystick.RunCancelled)
    case.has_run(["hold", "release", "refund"], ["refund", "apologize"])


async def is_killed(case: Case, *, is_once: bool) -> None:
    """The step runs again with the same effect key. With `once_per`, it also gets the arguments of its first attempt."""
    if IS_FIRST:
        await case.start("pays", is_once)
        return await case.until_told("pay")
    pay = case.told("first")[-1]
    await case.ends([BEFORE, "paid with the note first" if is_once else "paid", AFTER], ["before", pay], [pay, "after"])


async def speaks(case: Case, *, is_killed: bool) -> None:
    if IS_FIRST:
        await case.start("speaks", is_killed)
        async with contextlib.aclosing(case.run.output()) as events:
            while (await anext(events)).value != ("Bye" if is_killed else "done"):
                pass
        return
    await case.ends(None, ["think", "think"], ["think"] if is_killed else [])
    spoken = [["value", {"begun": True}], ["value", "Grüße, "], ["value", "世界"]]
    last = [["reset", None], ["value", "Bye"]] if is_killed else [["value", "Bye"]]  # A reset removes the first attempt's output.
    equal([[each.kind, each.value] async for each in case.run.output()], [*spoken, *last, ["end", "done"]])
    equal((await case.run.info()).usage, {"tokens": 3, "dollars": 0.5})


async def is_plain(case: Case) -> None:
    """A plain run has caught an error, and waits for an answer."""
    if IS_FIRST:
        with contextlib.suppress(TimeoutError):
            await case.agent.run(flows.plain)
        return
    (question,) = await case.questions()
    await case.client.answer(question.id, True, agent=case.name)
    equal(await case.agent.run(flows.plain), [[DECLINED, "fall back by the first worker"], True, AFTER])
    case.has_run(["charge", "charge", "fall back"], ["after"])


# Secrets.


async def has_secrets(case: Case, *, has_sources: bool, is_scheduled: bool) -> None:
    """Secrets arrive as they did in 0.3.0: in an argument, in a message of each phase, and in a step's result.

    A `Secret` arrives as its value if the sender has no sources, and as its reference if the sender has some. Such a
    sender also takes the values that it knows out of a text, and the worker puts them back.
    """
    reference, text = {"$secret": "env:CRM_KEY"}, "Bearer {{secret:env:CRM_KEY}}"
    key, header = await case.client.secrets.resolve([reference, text])
    if has_sources:
        sender = case.agent
        sent = {"Secret": [key, header], "redacted": [key.reveal(), header.reveal()], "only text": [reference, text]}
        arrives = {"Secret": [reference, text], "redacted": [KEY, f"Bearer {KEY}"], "only text": [reference, text]}
    else:
        sender, sent, arrives = case.bare, {"Secret": [key, header]}, {"Secret": [KEY, f"Bearer {KEY}"]}

    if IS_FIRST and is_scheduled:
        await sender.schedule("often", f"{case.kind}reveals-later", sent, cron="* * * * * *")
    elif is_scheduled:
        case.run = await scheduled_run(case)
    else:
        await sender.start(f"{case.kind}reveals", sent, id="1")  # In the later phase, this must find the same run.
    await sender.send(sent)
    if IS_FIRST:
        return None if is_scheduled else await case.until_status("waiting")
    equal([each[::-1] for each in await case.run.result(timeout_s=WITHIN_S)], [shown(arrives)[::-1]] * 4)
    case.has_run(*(([], ["echo"]) if is_scheduled else (["echo"], [])))


OF_BOTH_KINDS = {
    **{f"waits-in-{how}": partial(sleeps, how=how) for how in ("sleep", "receive", "ask")},
    "asks": asks, "receives": receives, "parent": has_children, "queued": is_queued, "scheduled": is_scheduled,
    "failed": fails, "caught": catches, "sleeps-for-decades": is_cancelled_later, "half-cancelled": is_half_cancelled,
    "killed": partial(is_killed, is_once=False), "killed-once-per": partial(is_killed, is_once=True),
    "spoke": partial(speaks, is_killed=False), "killed-speaking": partial(speaks, is_killed=True),
    "secret": partial(has_secrets, has_sources=False, is_scheduled=False),
    "secret-scheduled": partial(has_secrets, has_sources=False, is_scheduled=True),
    "redacted": partial(has_secrets, has_sources=True, is_scheduled=False),
    "redacted-scheduled": partial(has_secrets, has_sources=True, is_scheduled=True),
}  # fmt: skip
SCENARIOS = {
    "": {**OF_BOTH_KINDS, "caught-timeouts": catches_timeouts, "failed-by-timeout": fails_by_timeout, "plain": is_plain},
    "blocking-": OF_BOTH_KINDS,
}
"""The scenarios for each beginning of the names of workflows."""


# The two programs.


async def drive(endpoints: str, namespace: str, prefix: str, wait_s: str, *skipped: str) -> int:
    found = Findings(None)
    Path("events.jsonl").touch()
    async with connect(endpoints, namespace=namespace, secrets=SOURCES, observe=False) as client, connect(endpoints, namespace=namespace) as bare:

        async def one(kind: str, name: str) -> None:
            async with reported(found, f"{namespace}, {prefix}{kind}{name}, {flows.PHASE} phase"):
                await SCENARIOS[kind][name](Case(client, bare, f"{prefix}{kind}{name}", kind, float(wait_s)))

        await asyncio.gather(*(one(kind, name) for kind, names in SCENARIOS.items() for name in names if name not in skipped))
    return 1 if found.count else 0


def work(endpoints: str, namespace: str, ttl_s: str) -> None:
    options = {"namespace": namespace, "secrets": SOURCES, "timeout_s": WITHIN_S, "previews": True}
    first, second = ([*module.WORKFLOWS, *([] if IS_FIRST else module.ONLY_LATER)] for module in (flows, blocking_flows))

    async def work_async() -> None:
        async with tallystick.connect(endpoints, **options) as client, client.worker(*first, concurrency=100, ttl_s=float(ttl_s)):
            await asyncio.to_thread(sys.stdin.read)

    with tallystick.sync.connect(endpoints, **options) as blocking, blocking.worker(*second, concurrency=100, ttl_s=float(ttl_s)):
        asyncio.run(work_async())


# How the checks start them.


def _start(python: str, folder: Path, phase: str, words: Sequence[Any], **options: Any) -> Any:
    variables = environment() | {"FLOWS_PHASE": phase}
    return asyncio.create_subprocess_exec(python, __file__, *map(str, words), cwd=folder, env=variables, stderr=subprocess.STDOUT, **options)


@contextlib.asynccontextmanager
async def working(python: str, folder: Path, phase: str, endpoints: str, namespace: str, ttl_s: float = 300) -> AsyncIterator[None]:
    """Run a worker during the block, and kill it afterwards. Its leases are long, so a busy machine repeats no step."""
    with (folder / f"worker-{phase}.log").open("w+") as log:
        worker = await _start(python, folder, phase, ("work", endpoints, namespace, ttl_s), stdin=subprocess.PIPE, stdout=log)
        try:
            yield
        finally:
            if (code := worker.returncode) is None:
                worker.kill()
            await worker.wait()
        if code is not None:
            log.seek(0)
            raise Failed(f"the {phase} worker ended by itself with {code}: {log.read()[-600:]}")


async def driven(found: Findings, python: str, folder: Path, phase: str, *words: Any) -> None:
    """Run a phase of all scenarios, and add what it finds."""
    client = await _start(python, folder, phase, ("drive", *words), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
    try:
        output = (await client.communicate())[0].decode()
    finally:
        if client.returncode is None:
            client.kill()
            await client.wait()
    lines = [line.removeprefix("DIFFERENT ") for line in output.splitlines() if line.startswith("DIFFERENT ")]
    for line in lines or ([f"the {phase} client ended with {client.returncode}: {output[-600:]}"] if client.returncode else []):
        found.add(line)


if __name__ == "__main__":
    sys.exit(work(*sys.argv[2:]) if sys.argv[1] == "work" else asyncio.run(drive(*sys.argv[2:])))
