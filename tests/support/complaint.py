"""What a person does after a complaint, for each way to write the agent. `code` has the deployed prompt."""

from __future__ import annotations

import asyncio
import json

from tallystick.testing import replay_run
from tallystick_node.cli.run import evaluation
from tallystick_node.cli.run.selection import Selection

PAST_RUNS = 50


async def evaluated(client, workflow, budget=None, limit=PAST_RUNS, live=()):
    """Return the rows of `tallystick run eval`, and what it has spent."""
    rows, spending = [], evaluation.Spending(budget or {})
    options = {"selection": Selection((), workflow.name, "", "", None, None, "", "", {}), "live": live, "limit_s": 600}
    report = lambda row, _total: rows.append(row)  # noqa: E731
    await evaluation.try_runs(client, [workflow], spending, report, limit=limit, concurrency=5, **options)
    return rows, spending


async def check_complaint(client, ticket, code, made, folder):
    async with client.worker(ticket):
        runs = [await client.agent(f"users/{each}").start(ticket, "Where is it?") for each in range(PAST_RUNS + 1)]
        await asyncio.gather(*(each.result() for each in runs))
        made.clear()
        code["prompt"] = "kind"

        (found,) = [each async for each in client.runs(agent="users/7", status="done")]
        run = client.agent(found.agent).get_run(found.id)
        call = [each for each in await run.calls() if each.kind == "model"][-1]
        assert "curt" in json.dumps(call.request)
        trial = await run.fork(at=call, agent="trial/1")
        assert "kind" in await trial.result()
        await trial.export(folder / "case.json")
    assert made == ["model"]
    assert "kind" in (await replay_run(ticket, folder / "case.json")).result
    assert made == ["model"]

    before = (await client.agent("users/7").read()).revision
    rows, _ = await evaluated(client, ticket)
    seen = [("curt" in each["old_result"], "kind" in each["result"], each["difference"]) for each in rows]
    assert seen == [(True, True, "")] * PAST_RUNS
    assert (await client.agent("users/7").read()).revision == before
    assert set(made) == {"model"}
