"""A shop's agents, for tests and for the picture in the README.

| agents | state |
|---|---|
| `support/triage`, `research/prices`, `ops/migration` | working: a run holds the lease |
| `billing/refunds`, `support/replies` | waiting: a run asks yes or no, and for an object |
| `billing/invoices`, `ops/backup-check` | stopped: the lease expired; the first has an unsettled step, `pay-1043` |
| `planner`, `research/summary`, `writer/blog`, `writer/changelog`, `qa/links` | idle |

`planner` has turns, steps, checkpoints, the branch `cheaper-plan`, and has read `research/summary`. The context
`launch-plan` has two authors, one of whom is present.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from concurrent.futures import Future

import tallystick
from tallystick import ops
from tallystick.v1 import lease_pb2

NAMESPACE = "shop"
CONTEXT = "launch-plan"
REPLY_SCHEMA = {
    "type": "object",
    "properties": {"tone": {"enum": ["formal", "friendly"]}, "discount_percent": {"type": "integer", "maximum": 30}},
    "required": ["tone"],
}
_TTL_S = 120


@contextlib.contextmanager
def running(endpoints):
    """Write the data, and keep the runs alive on a thread during the block."""
    ready, done = Future(), threading.Event()

    def run():
        try:
            asyncio.run(_live(endpoints, ready, done))
        except BaseException as error:
            if ready.done():
                raise
            ready.set_exception(error)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        ready.result(120)
        yield
    finally:
        done.set()
        thread.join()


async def _live(endpoints, ready, done):
    async with contextlib.AsyncExitStack() as stack:

        async def connect(actor):
            client = tallystick.connect(endpoints, namespace=NAMESPACE, actor=actor, timeout_s=60)
            return await stack.enter_async_context(client)

        worker, planner, editor = await connect("worker-1"), await connect("planner"), await connect("editor")
        await _stopped(endpoints)
        await _idle(editor)
        plan = await stack.enter_async_context(planner.context(CONTEXT))
        await _context(plan, editor)
        await _planner(planner, editor)
        runs = await _start_runs(worker)
        try:
            await _settled(editor)
            ready.set_result(None)
            await asyncio.to_thread(done.wait)
        finally:
            for run in runs:
                run.cancel()
            await asyncio.gather(*runs, return_exceptions=True)


async def _settled(client):
    async with asyncio.timeout(60):
        while True:
            questions = [question async for question in client.questions()]
            expired = [lease async for lease in client.leases() if lease.change is tallystick.LeaseChange.EXPIRED]
            if len(questions) == len(expired) == 2:
                return
            await asyncio.sleep(0.1)


async def _stopped(endpoints):
    """Leave two leases behind, as a killed program does."""
    async with tallystick.connect(endpoints, namespace=NAMESPACE, actor="worker-2", timeout_s=60) as client:
        invoices, check = client.agent("billing/invoices"), client.agent("ops/backup-check")
        await invoices.append(ops.replace({"open": [1041, 1042, 1043], "paid_eur": 0}), cause="inbox")
        for number, amount in ((1041, 380), (1042, 1250)):
            begun = await invoices.steps.begin(f"pay-{number}")
            change = [ops.delete("/open/0"), ops.increment("/paid_eur", amount)]
            await invoices.steps.complete(f"pay-{number}", begun.step.attempt, {"eur": amount}, change=change)
        await invoices.steps.begin("pay-1043")
        await check.append(ops.replace({"checked": 17, "of": 40}), cause="schedule")
        for agent in (invoices, check):
            await abandon_lease(client, agent.name, "worker-2")


async def abandon_lease(client, name, holder):
    """Acquire a lease of one second that nobody renews or releases."""
    request = lease_pb2.AcquireLeaseRequest(holder=holder, ttl_ms=1000, actor=holder)
    request.agent.namespace, request.agent.agent = client.namespace, name
    await client._calls.write(lambda node: node.leases.AcquireLease, request, key=holder, timeout_s=None)


async def _idle(client):
    states = {
        "research/summary": {"finding": "Two of five rivals ship for free above 40 EUR.", "sources": 5},
        "writer/blog": {"title": "The spring range", "words": 840, "status": "published"},
        "writer/changelog": {"entries": ["Gift cards", "Faster checkout"]},
        "qa/links": {"checked": 1284, "broken": ["/sale/2024", "/help/returns-old"]},
    }
    for name, state in states.items():
        await client.agent(name).append(ops.replace(state), cause="task")
        await client.agent(name).checkpoint("done")


async def _context(plan, editor):
    plan.register("goal").set("Launch the spring range on 3 March")
    plan.map("tasks").set_many({"prices": "in progress", "photos": "done", "newsletter": "open"})
    plan.text("notes").append("Photos are in. Prices wait for the comparison.\n")
    plan.counter("tokens").add(18_400)
    plan.presence.set({"doing": "planning the newsletter"})
    await plan.flush()
    async with editor.context(CONTEXT) as same:
        same.map("tasks")["blog post"] = "done"
        same.list("risks").append("The supplier of linen is two weeks late.")
        await same.flush()


async def _planner(client, editor):
    agent = client.agent("planner")
    await agent.append(
        ops.replace({"goal": "Launch the spring range", "budget_eur": 12_000, "tasks": []}), cause="user"
    )
    await agent.checkpoint("start")
    await client.agent("research/summary").read()
    async with agent.lease(ttl_s=_TTL_S, holder="planner"):
        for index, (task, cost) in enumerate((("photos", 2400), ("newsletter", 600), ("ads", 7000)), 1):
            async with agent.turn(note={"plan": task}):
                await agent.record("llm.reply", {"text": f"Next: {task}, about {cost} EUR.", "tokens": 310 * index})
                begun = await agent.steps.begin(f"quote-{task}")
                await agent.steps.complete(f"quote-{task}", begun.step.attempt, {"eur": cost})
                await agent.append(
                    ops.append("/tasks", {"name": task, "cost_eur": cost}),
                    ops.increment("/budget_eur", -cost),
                    cause=f"tool:quote#{index}",
                )
            await agent.checkpoint(f"after-{task}", step=index)
    cheaper = await agent.fork("cheaper-plan", at="after-newsletter")
    await cheaper.append(ops.append("/tasks", {"name": "flyers", "cost_eur": 900}), ops.increment("/budget_eur", -900))
    await editor.agent("planner").append(ops.set("/deadline", "3 March"), cause="review")


@tallystick.step()
async def handle(item, state):
    state.setdefault("done", []).append(item)
    return {"item": item, "ok": True}


async def _start_runs(client):
    busy = asyncio.Semaphore(0)

    async def work(agent, items, question, schema):
        for item in items:
            await handle(item)
        busy.release()
        await (agent.ask(question, response_schema=schema) if question else asyncio.Event().wait())

    jobs = (
        ("support/triage", ["ticket-881", "ticket-882", "ticket-884", "ticket-885"], "", None),
        ("research/prices", ["linen shirts", "straw hats"], "", None),
        ("ops/migration", ["batch-1", "batch-2", "batch-3"], "", None),
        ("billing/refunds", ["order-5512"], "Refund 240 EUR for order 5531? The parcel arrived damaged.", None),
        ("support/replies", ["ticket-879"], "Ticket 883 is a third complaint. How should I reply?", REPLY_SCHEMA),
    )
    runs = [asyncio.create_task(client.agent(name).run(work, *rest, ttl_s=_TTL_S)) for name, *rest in jobs]
    async with asyncio.timeout(60):
        for _ in runs:
            await busy.acquire()
    return runs
