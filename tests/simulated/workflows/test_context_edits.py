"""An edit of a shared context that a workflow makes happens once."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest

import tallystick
from tallystick._connection.calls import Calls
from tallystick.contexts import run_edits
from tallystick.v1 import context_pb2
from tallystick_node.contexts.documents import epochs
from tallystick_node.contexts.limits import TURN_S
from tests.simulated.workflows.harness import happened, has_status, killed_afterwards, simulated

pytestmark = pytest.mark.slow

ONE = {"findings": ["disk"], "dollars": 5}


def add_finding(plan):
    happened.append("called")
    plan.list("findings").append("disk")
    plan.counter("dollars").add(5)
    return len(plan.list("findings"))


@tallystick.workflow
async def investigate(agent):
    return await agent.edit_context("plan", add_finding)


@tallystick.workflow
async def take_first(agent):
    return await agent.edit_context("plan", lambda plan: plan.list("findings").pop(0))


@tallystick.workflow
async def take_first_too(agent):
    return await agent.edit_context("plan", lambda plan: plan.list("findings").pop(0))


@tallystick.workflow
async def edit_around_wait(agent):
    first = await agent.edit_context("plan", add_finding)
    seen = await agent.read_context("plan")
    await agent.receive()
    return [first, seen, await agent.edit_context("plan", add_finding)]


@tallystick.workflow
async def read_plan(agent):
    return await agent.read_context("plan")


async def content(client):
    return await client.agent("reader").run(read_plan)


@asynccontextmanager
async def killed_in_edit(cluster, client, workflow, *, was_sent):
    """Kill a worker that has stored its update. After the block, a worker of another actor ends the run."""
    change, reached = Calls.change, asyncio.Event()

    async def hanging(calls, method, request, retry):
        assert isinstance(request, context_pb2.EditForRunRequest)
        if was_sent:
            await change(calls, method, request, retry)
        reached.set()
        await asyncio.Event().wait()

    run = await client.agent("ann").start(workflow)
    with patch.object(Calls, "change", hanging):
        async with killed_afterwards(cluster, workflow):
            await reached.wait()
    yield run
    async with cluster.connect(actor="successor") as other, other.worker(workflow):
        await asyncio.gather(run.result(timeout_s=60), return_exceptions=True)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("was_sent", [False, True])
@pytest.mark.parametrize("meanwhile", ["", "trim", "compact", "compact compact"])
@simulated(contexts=True)
async def test_an_interrupted_edit_happens_once(cluster, client, was_sent, meanwhile):
    async with killed_in_edit(cluster, client, investigate, was_sent=was_sent) as run:
        for maintenance in meanwhile.split():
            await getattr(client.stored_context("plan"), maintenance)()
    assert await run.result() == 1
    assert await content(client) == ONE
    assert len(happened) == (2 if "compact" in meanwhile and not was_sent else 1)


def count_up(plan):
    plan.map("doc")["total"] = plan.map("doc").get("total", 0) + 1
    return plan.map("doc")["total"]


@tallystick.workflow
async def draw_numbers(agent):
    return [await agent.edit_context("plan", count_up, key=str(number)) for number in range(4)]


@simulated(nodes=3, contexts=True)
async def test_edits_through_different_nodes_take_turns(cluster, client):
    async with cluster.connect_via("a") as a, cluster.connect_via("b") as b, cluster.connect_via("c") as c:
        drawn = await asyncio.gather(*(each.agent(f"a{n}").run(draw_numbers) for n, each in enumerate((a, b, c))))
    assert sorted(number for numbers in drawn for number in numbers) == [*range(1, 13)]


@tallystick.workflow
async def add_findings(agent):
    for number in range(10):
        await agent.edit_context("plan", add_finding, key=str(number))


@pytest.mark.parametrize("findings", [1, 7])
@simulated(nodes=3, contexts=True)
async def test_each_edit_happens_once_if_the_leader_dies_with_the_turns(cluster, client, findings):
    async with cluster.connect() as one, cluster.connect() as other:
        runs = asyncio.gather(one.agent("ann").run(add_findings), other.agent("bob").run(add_findings))
        while len(happened) < findings:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        cluster.kill(leader := await cluster.wait_for_leader())
        await runs
    await cluster.start(leader)
    await cluster.sleep(30)
    assert await content(client) == {"findings": ["disk"] * 20, "dollars": 100}


@pytest.mark.parametrize("was_sent", [False, True])
@pytest.mark.parametrize("is_node_down", [False, True])
@simulated(nodes=3, contexts=True)
async def test_an_edit_that_has_lost_its_turn_is_made_again_if_no_node_has_it(cluster, client, was_sent, is_node_down):
    async with client.context("plan", seed={"findings": [1, 2, 3]}):
        pass
    async with killed_in_edit(cluster, client, take_first, was_sent=was_sent) as run:
        other = await client.agent("bob").run(take_first_too)
        if is_node_down:
            await cluster.stop("c")
    taken = sorted([await run.result(), other])
    expected = ([1, 1], [2, 3]) if is_node_down and not was_sent else ([1, 2], [3])  # That node might have had it.
    assert (taken, (await content(client))["findings"]) == expected


@tallystick.workflow
async def edit_in_vain(agent):
    await agent.edit_context("plan", lambda plan: len(plan.list("findings")), key="nothing")
    with pytest.raises(IndexError):
        await agent.edit_context("plan", lambda plan: plan.list("findings").pop(), key="error")


@simulated(contexts=True)
async def test_an_edit_without_an_update_ends_its_turn(cluster, client):
    await client.agent("ann").run(edit_in_vain)
    async with cluster.connect() as other, asyncio.timeout(TURN_S / 2):
        assert await other.agent("bob").run(investigate) == 1


@pytest.mark.parametrize("was_sent", [False, True])
@simulated(contexts=True)
async def test_an_edit_that_only_deletes_happens_once_across_a_compaction(cluster, client, was_sent):
    async with client.context("plan", seed={"findings": [1, 2, 3]}):
        pass
    async with killed_in_edit(cluster, client, take_first, was_sent=was_sent) as run:
        await client.stored_context("plan").compact()
    assert (await run.result(), await content(client)) == (1, {"findings": [2, 3]})


@simulated(contexts=True)
async def test_an_edit_whose_epoch_is_forgotten_is_undecided(cluster, client, monkeypatch):
    monkeypatch.setattr(epochs, "SEALS_KEPT", 1)
    async with killed_in_edit(cluster, client, investigate, was_sent=True) as run:
        for _ in range(3):
            await client.stored_context("plan").compact()
    with pytest.raises(tallystick.Undecided, match="may have been stored"):
        await run.result()
    assert await content(client) == ONE


@simulated(contexts=True)
async def test_an_interrupted_edit_does_not_reach_a_new_context_of_the_same_name(cluster, client):
    async with killed_in_edit(cluster, client, investigate, was_sent=False) as run:
        await client.delete_context("plan")
        await client.create_context("plan")
    with pytest.raises(tallystick.NotFound):
        await run.result()
    assert await content(client) == {}


@simulated(contexts=True)
async def test_a_replay_gets_the_first_results(cluster, client):
    async with client.worker(edit_around_wait):
        run = await client.agent("ann").start(edit_around_wait)
        await has_status(run, "waiting")
        await client.agent("bob").run(investigate)
        await client.stored_context("plan").compact()
        await client.agent("ann").send("go on")
        assert await run.result() == [1, ONE, 3]
    assert len(happened) == 3


@simulated(contexts=True)
async def test_a_run_does_not_create_a_deleted_context_again(cluster, client):
    async with client.worker(edit_around_wait):
        run = await client.agent("ann").start(edit_around_wait)
        await has_status(run, "waiting")
        await client.delete_context("plan")
        await client.agent("ann").send("go on")
        with pytest.raises(tallystick.NotFound):
            await run.result()


@tallystick.workflow
async def edit_badly(agent):
    def give_up(plan):
        add_finding(plan)
        raise KeyError("no")

    async def waiting(plan):
        add_finding(plan)

    await agent.edit_context("plan", add_finding)
    for function, error in (
        (give_up, KeyError),
        (waiting, tallystick.Invalid),
        (lambda plan: add_finding(plan) and object(), tallystick.Invalid),
        (lambda plan: plan.list("findings").extend(["x" * 100_000] * 11), tallystick.Invalid),
    ):
        with pytest.raises(error):
            await agent.edit_context("plan", function)
    await agent.edit_context("plan", lambda plan: happened.append(plan.list("findings")))
    with pytest.raises(tallystick.Invalid, match="until the function returns"):
        happened[-1].append("late")
    return await agent.edit_context("plan", add_finding)


@pytest.mark.parametrize("replicas", [0, 1])
@simulated(contexts=True)
async def test_failed_edits_change_nothing_and_a_worker_keeps_one_writer_id(cluster, client, monkeypatch, replicas):
    monkeypatch.setattr(run_edits, "KEPT_REPLICAS", replicas)
    assert await client.agent("ann").run(edit_badly) == 2
    assert await client.agent("bob").run(investigate) == 3
    assert (await client.stored_context("plan").measure()).writers == 1


@tallystick.workflow
async def edit_in_parallel(agent, in_step, has_keys):
    async def edit(number):
        await asyncio.sleep(number)
        await agent.edit_context("plan", add_finding, key=str(number) if has_keys else "same" * in_step)

    async def edit_twice():
        await asyncio.gather(edit(1), edit(2))

    await (tallystick.step(edit_twice) if in_step else edit_twice)()


@pytest.mark.parametrize("in_step", [False, True])
@simulated(contexts=True)
async def test_edits_whose_order_is_chance_need_keys(cluster, client, in_step):
    await client.agent("ann").run(edit_in_parallel, in_step, has_keys=True)
    assert (await content(client))["dollars"] == 10
    with pytest.raises(tallystick.Invalid, match="Give each a `key`"):
        await client.agent("bob").run(edit_in_parallel, in_step, has_keys=False)


@simulated(nodes=3, contexts=True)
async def test_a_node_that_has_missed_an_edit_fetches_it_before_a_read(cluster, client):
    await client.create_context("plan")
    async with cluster.connect_via("a") as first, cluster.connect_via("c") as second:
        with cluster.partitioned(["a", "b"], ["c"]):
            await first.agent("ann").run(investigate)
        with cluster.partitioned(["a"], ["b", "c"]):
            assert await second.agent("bob").run(investigate) == 2


@tallystick.workflow
def investigate_blocking(agent):
    return [agent.edit_context("plan", add_finding), agent.read_context("plan")]


def test_the_blocking_client_edits_and_reads(tmp_path):
    with tallystick.sync.connect(tmp_path / "agents") as client:
        assert client.agent("ann").run(investigate_blocking) == [1, ONE]


@simulated(contexts=True)
async def test_an_edit_whose_repetition_is_refused_is_not_made_again(cluster, client, monkeypatch):
    async def refusing(*_):
        raise tallystick.Denied("the worker may not write")

    async with killed_in_edit(cluster, client, investigate, was_sent=True) as run:
        monkeypatch.setattr(Calls, "change", refusing)
    with pytest.raises(tallystick.Undecided, match="may have been stored"):
        await run.result()
    assert happened == ["called"]


@tallystick.workflow
async def edit_and_clean_up(agent):
    try:
        await agent.edit_context("plan", add_finding)
    finally:
        await agent.edit_context("plan", lambda plan: plan.list("findings").append("end"))


@pytest.mark.parametrize("was_sent", [False, True])
@simulated(contexts=True)
async def test_the_cleanup_of_a_cancelled_run_follows_its_interrupted_edit(cluster, client, was_sent):
    async with killed_in_edit(cluster, client, edit_and_clean_up, was_sent=was_sent) as run:
        await run.cancel()
    assert (await content(client))["findings"] == ["disk", "end"]


@tallystick.workflow
async def is_cleaning_up(agent):
    try:
        await agent.now()
    finally:
        try:
            await agent.edit_context("plan", add_finding)
        except asyncio.CancelledError:
            happened.append("interrupted")
            raise


@simulated(contexts=True)
async def test_a_cancel_that_comes_during_the_cleanup_is_raised_after_its_edit(cluster, client):
    async with killed_in_edit(cluster, client, is_cleaning_up, was_sent=False) as run:
        await run.cancel()
        happened.clear()
    assert (await run.status(), happened[-1], await content(client)) == ("cancelled", "interrupted", ONE)
