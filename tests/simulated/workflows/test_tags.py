"""Tags and priorities as programs use them."""

from __future__ import annotations

import asyncio
import itertools

import pytest

import tallystick
from tallystick import Invalid, Limit, Reason, Unavailable, workflow_named
from tallystick.v1 import workflow_pb2
from tallystick_node.api import workflows as api
from tallystick_node.consensus.replica import Replica
from tallystick_node.core import limits
from tallystick_node.versions import Since
from tests.simulated.cli import test_cli_workflows
from tests.simulated.cli.test_cli_workflows import records
from tests.simulated.harness.removal import tables_with, verify_all
from tests.simulated.workflows.harness import happened, has_happened, has_status, note, raises_reason, simulated

pytestmark = pytest.mark.slow
says = test_cli_workflows.says

ACME = {"customer": "acme", "plan": "pro"}
SIXTEEN = {f"tag{at}": "x" for at in range(16)}


@tallystick.workflow
async def ticket(agent, tags=(), priority="low"):
    if priority == "fail":
        raise ValueError("no")
    await note(agent.name)
    return [tags, priority]


@tallystick.workflow
async def delegate(agent, options):
    for at, each in enumerate(options):
        await (await agent.client.agent(f"child/{at}").start(ticket.with_options(**each))).result()


@tallystick.step(limit=Limit("one at a time", concurrency=1))
async def in_turn(name):
    happened.append(name)
    await asyncio.sleep(5)


@tallystick.step(limit=Limit("twelve a minute", rate=12, per_s=60))
async def at_a_rate(name):
    happened.append(name)


@tallystick.workflow
async def limited(agent, has_rate):
    await (at_a_rate if has_rate else in_turn)(agent.name)


async def listed(client, **filters):
    return {run.agent: (run.tags, run.priority) async for run in client.runs(**filters)}


@simulated(nodes=3)
async def test_each_way_to_start_gives_options_and_leaves_the_parameters_to_the_workflow(cluster, client):
    options, arguments = {"tags": ACME, "priority": 7}, {"tags": ["red"], "priority": "high"}
    async with client.worker(ticket):
        await client.agent("plain").start(ticket, **arguments)
        await client.agent("run").run(ticket.with_options(**options), **arguments)
        for way, workflow in (
            ("object", ticket.with_options(**options)),
            ("name", workflow_named("ticket", **options)),
        ):
            await client.agent(way).start(workflow, **arguments)
            set_now = await client.agent(f"schedule/{way}").schedule("s", workflow, cron="*/30 * * * * *", **arguments)
            assert (set_now.tags, set_now.priority) == (ACME, 7)
            await has_happened(f"schedule/{way}")
            await client.agent(f"schedule/{way}").unschedule("s")
    await cluster.restart(*cluster.node_ids)
    agents = "run", "object", "name", "schedule/object", "schedule/name"
    assert await listed(client, tags={"plan": "pro"}) == dict.fromkeys(agents, (ACME, 7))
    assert await listed(client, tags={"plan": "pro", "customer": "other"}) == {}
    assert await listed(client, agent="plain") == {"plain": ({}, 0)}
    assert [run.result async for run in client.runs(values=True)] == [[["red"], "high"]] * 6
    await verify_all(cluster)


@simulated()
async def test_children_inherit_what_they_do_not_set(cluster, client):
    own = [{}, {"tags": {"plan": "free", "part": "2"}, "priority": 0}, {"tags": SIXTEEN}]
    async with client.worker(delegate, ticket):
        run = await client.agent("parent").start(delegate.with_options(tags=ACME, priority=3), own)
        with pytest.raises(Invalid, match="including those of its parent"):
            await run.result()
    changed = {"customer": "acme", "plan": "free", "part": "2"}
    assert await listed(client, prefix="child/") == {"child/0": (ACME, 3), "child/1": (changed, 0)}


@tallystick.workflow
async def hand_over(agent, priority):
    await agent.continue_as(workflow_named("ticket", priority=priority))


@simulated()
async def test_a_successor_keeps_the_options_of_its_chain(cluster, client):
    async with client.worker(hand_over):
        run = await client.agent("chain").start(hand_over.with_options(tags=ACME, priority=3), None)
        with pytest.raises(Invalid, match="without options"):
            await (await client.agent("changed").start(hand_over, 1)).result()
        await asyncio.sleep(1)
    await client.agent("plain").start(ticket)
    await client.agent("less-urgent").start(ticket.with_options(priority=2))
    async with client.worker(ticket, concurrency=1):
        await run.result()
        await has_happened("plain")
    assert happened == ["chain", "less-urgent", "plain"]
    assert await listed(client, tags=ACME, workflow="ticket") == {"chain": (ACME, 3)}


@pytest.mark.parametrize(
    "wrong",
    [
        *({"tags": each} for each in (["a"], "a=b", {"a": 1}, {1: "a"}, {"a": ""}, {"": "a"}, {"a=": "b"})),
        *({"tags": {"a": each}} for each in ("b\n", "\ud800", "é" * 101)),
        {"tags": SIXTEEN | {"a": "b"}},
        *({"priority": each} for each in (-1, 101, 1.0, True, "high")),
    ],
)
def test_bad_options_are_refused_at_once(wrong):
    for make in (lambda: ticket.with_options(**wrong), lambda: workflow_named("ticket", **wrong)):
        with pytest.raises(Invalid) as refused:
            make()
        assert [refused.value.metadata["field"]] == [*wrong]


@simulated()
async def test_nodes_refuse_bad_options_and_a_known_id_with_others(cluster, client):
    store, agent = client._workflows, client.agent("a")
    for wrong in ({"tags": ["a"]}, {"tags": ["a=1", "a=2"]}, {"priority": 101}):
        given = {"agent": store.ref("a"), "arguments": b"{}", "tagged": {"workflow": "w", **wrong}}
        for method, request in (
            (lambda stub: stub.StartRun, workflow_pb2.StartRunRequest(id="r", **given)),
            (lambda stub: stub.SetSchedule, workflow_pb2.SetScheduleRequest(name="s", cron="@daily", **given)),
        ):
            with pytest.raises(Invalid) as refused:
                await store.write(method, request)
            assert [refused.value.metadata["field"]] == [*wrong]
    with pytest.raises(TypeError, match="with_options"):
        await agent.start(limited, has_rate=True, priority=1)
    for _ in range(2):
        await agent.start(ticket.with_options(tags=ACME), id="r")
    for other in (ticket, ticket.with_options(tags=ACME, priority=1), ticket.with_options(tags={"a": "b"})):
        with raises_reason(Reason.KEY_REUSED):
            await agent.start(other, id="r")


@simulated()
async def test_older_nodes_drop_neither_the_options_nor_the_filter(cluster, client, monkeypatch):
    await client.agent("a").start(ticket, "x")
    monkeypatch.setattr(Replica, "version", Since.ALWAYS)
    async with cluster.connect(timeout_s=1) as hasty:
        for options in ({"tags": ACME}, {"priority": 1}):
            with raises_reason(Reason.BEHIND, Unavailable):
                await hasty.agent("b").start(ticket.with_options(**options))
    start = api.WorkflowServicer._start

    def start_as_before(servicer, request, *others):
        request.ClearField("tagged")
        return start(servicer, request, *others)

    monkeypatch.setattr(api.WorkflowServicer, "_start", start_as_before)
    with raises_reason(Reason.BEHIND, Unavailable):
        await client.agent("b").start(ticket.with_options(priority=1))
    whole = api.RunFilter
    monkeypatch.setattr(api, "RunFilter", lambda *fields: whole(*fields)._replace(tags=()))
    assert await listed(client, tags=ACME) == {}


@simulated()
async def test_a_listing_with_values_has_large_ones_and_errors(cluster, client, monkeypatch):
    monkeypatch.setattr(api, "_REPLY_BYTES", 1000)
    texts = ["x" * size for size in (1, 600, 600, 300_000)]
    async with client.worker(ticket):
        for text in texts:
            await client.agent("a").start(ticket, text)
        await has_status(await client.agent("a").start(ticket, priority="fail"), "failed")
    failed, *done = [run async for run in client.runs(values=True)]
    assert (failed.error, failed.result) == ("ValueError: no", None)
    assert [(run.arguments["args"], run.result) for run in done] == [([text], [text, "low"]) for text in texts[::-1]]
    assert {run.arguments async for run in client.runs()} == {None}


@simulated()
async def test_a_worker_takes_the_urgent_run_first_also_when_runs_are_pushed(cluster, client):
    async with client.worker(ticket, concurrency=1):
        await (await client.agent("first").start(ticket)).result()
        starts = [client.agent(str(at)).start(ticket.with_options(priority=at // 3)) for at in range(5)]
        for run in await asyncio.gather(*starts):
            await run.result()
    assert happened == ["first", *"34012"]


@pytest.mark.parametrize("has_rate", [False, True])
@simulated()
async def test_a_paying_customer_is_next_at_a_limit(cluster, client, has_rate):
    async with client.worker(limited):
        runs = [await client.agent(f"free/{at}").start(limited, has_rate) for at in range(4)]
        await asyncio.sleep(1)
        for name, priority in (("paying", 1), ("enterprise", 2)):
            runs.append(await client.agent(name).start(limited.with_options(priority=priority), has_rate))
        for run in runs:
            await run.result()
    assert happened == ["free/0", "enterprise", "paying", "free/1", "free/2", "free/3"]
    await verify_all(cluster)


@pytest.mark.parametrize("has_rate", [False, True])
@simulated()
async def test_a_stream_of_urgent_runs_starves_nobody_at_a_limit(cluster, client, has_rate):
    async with client.worker(limited):
        for name in ("first", "free/1", "free/2"):
            await client.agent(name).start(limited, has_rate)
        for at in itertools.takewhile(lambda _: "free/2" not in happened, range(40)):
            await client.agent(f"urgent/{at}").start(limited.with_options(priority=9), has_rate)
            await asyncio.sleep(4)
    assert [happened.index(f"free/{at}") for at in (1, 2)] == [limits.OVERTAKES + 1, 2 * limits.OVERTAKES + 2]
    for name in [run.agent async for run in client.runs(status=["waiting", "queued"])]:
        await client.agent(name).delete()
    await verify_all(cluster)


@simulated()
async def test_an_erasure_leaves_no_tag(cluster, client):
    tagged = ticket.with_options(tags={"customer": "planted"})
    await client.agent("a").start(tagged)
    await client.agent("a").schedule("s", tagged, cron="@daily")
    assert await tables_with(cluster, "planted") == {"tags"}
    await client.agent("a").erase()
    assert await tables_with(cluster, "planted") == set()


@simulated()
async def test_the_command_line_sets_shows_and_selects_tags(cluster, client, says):
    for name in ("acme", "other"):
        start = "run", "start", name, "ticket", "--id", "r", "--kwarg", "priority=fail"
        await says(cluster, *start, "--tag", f"customer={name}", "--tag", "query=a=b", "--priority", "4")
    async with client.worker(ticket):
        await has_status(client.agent("other").get_run("r"), "failed")
    (found,) = records(await says(cluster, "run", "list", "--tag", "customer=acme", "--values", "--json"))
    assert (found["tags"], found["priority"]) == ({"customer": "acme", "query": "a=b"}, 4)
    assert found["arguments"]["kwargs"] == {"priority": "fail"}
    for command in (("list", "--values"), ("show", "acme", "r")):
        assert "customer=acme" in (await says(cluster, "run", *command)).out
    await says(cluster, "run", "retry", "--tag", "query=a=b", "--yes")
    await says(cluster, "run", "cancel", "--tag", "customer=acme", "--force", "--yes")
    for wrong in ("", "customer", "customer="):
        assert (await says(cluster, "run", "cancel", "--tag", wrong, "--yes")).code == 2
    assert {run.agent: run.status async for run in client.runs()} == {"acme": "cancelled", "other": "queued"}
