"""What a run can't record is refused before it happens."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
import tallystick.testing
from tallystick import Reason, ops
from tallystick.integrations._adapter.loop import Loop
from tallystick.integrations._adapter.options import ONE_ATTEMPT
from tallystick.runs.unrecorded import REQUESTS
from tallystick.v1 import access_pb2, branch_pb2, context_pb2, erasure_pb2, retention_pb2, state_pb2, team_pb2
from tests.simulated.workflows.harness import raises_reason, simulated
from tests.simulated.workflows.held_runs import begun_by_earlier_release, deploy, refused_by

ADD = ops.increment("/sum", 10)


async def transact(client):
    async with client.transaction() as transaction:
        transaction.agent("ledger").append(ADD)


async def stream(client):
    async with client.agent("ledger").stream() as appends:
        await appends.append(ADD)


async def edit(client):
    async with client.context("plan") as plan:
        plan.counter("sum").add(10)


WRITES = {
    "append": lambda client: client.agent("ledger").append(ADD),
    "keyed append": lambda client: client.agent("ledger").append(ADD, idempotency_key="k"),
    "save": lambda client: client.agent("ledger").save({"sum": 10}, merge=False),
    "own agent by its name": lambda client: client.agent("ann").on_branch("main").append(ADD, expected_seq=99),
    "checkpoint": lambda client: client.agent("ledger").checkpoint("booked"),
    "fork": lambda client: client.agent("ledger").fork("trial"),
    "copy": lambda client: client.agent("ledger").copy_to("ledger/2"),
    "delete": lambda client: client.agent("ledger").delete(),
    "delete a team": lambda client: client.team("ledger").delete(),
    "transaction": transact,
    "stream": stream,
    "edit": edit,
}


async def write(agent, what, where):
    async def effect():
        await WRITES[what](agent.client)

    try:
        if where == "step":
            await tallystick.step(effect)()
        elif where == "named step":
            await agent.step("book", effect)
        elif where == "tool":
            await Loop("bot", "bot").call("tool/book", 1, effect, ONE_ATTEMPT, is_tool=True)
        else:
            await effect()
    except tallystick.Invalid as error:
        return str(error.reason)
    return "written"


writing = tallystick.workflow(name="unrecorded-write")(write)


async def stored(client):
    async with client.context("plan") as plan:
        ledgers = [(each.name, each.seq) async for each in client.agents(prefix="ledger")]
        return ledgers, [each.name async for each in client.agent("ledger").branches()], plan.to_json().get("sum")


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(("function", "where"), [(writing, "run"), (writing, "tool"), (write, "run")])
@simulated(contexts=True)
async def test_a_write_outside_steps_is_refused_and_changes_nothing(cluster, client, function, where):
    await client.agent("ledger").update({"sum": 0})
    before = await stored(client)
    reasons = {what: await client.agent("ann").run(function, what, where) for what in WRITES}
    assert reasons == dict.fromkeys(WRITES, Reason.NOT_RECORDED)
    assert await stored(client) == before


@pytest.mark.slow(keep=1)
@pytest.mark.long(keep=5)
@pytest.mark.parametrize("function", [writing, write])
@pytest.mark.parametrize("what", ["append", "transaction", "stream", "edit"])
@simulated(contexts=True)
async def test_a_step_of_either_kind_may_write(cluster, client, function, what):
    assert [await client.agent("ann").run(function, what, each) for each in ("step", "named step")] == ["written"] * 2


async def claim(client, _folder):
    async with client.context("plan") as plan, await plan.board("tasks").claim("t1"):
        pass


async def enter(block):
    async with block:
        pass


HOLDS = {
    "lease": lambda client, _folder: enter(client.agent("lock").lease()),
    "pause": lambda client, _folder: enter(client.agent("lock").pause()),
    "claim": claim,
    "outbox": lambda client, folder: enter(client.agent("lock").outbox(f"{folder}/outbox")),
}


async def hold(agent, what, in_step, folder):
    async def block():
        await HOLDS[what](agent.client, folder)

    try:
        await (tallystick.step(block) if in_step else block)()
    except tallystick.Invalid as error:
        assert error.reason is Reason.NOT_RECORDED  # noqa: PT017 - the run's own handler
        return False
    return True


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("function", "in_step", "allowed"),
    [
        (holding := tallystick.workflow(name="unrecorded-hold")(hold), False, []),
        (holding, True, ["lease", "pause", "claim"]),
        (hold, False, ["lease", "pause", "claim"]),
        (hold, True, [*HOLDS]),
    ],
)
@simulated(contexts=True)
async def test_a_workflow_holds_nothing_that_a_wait_would_end(cluster, client, tmp_path, function, in_step, allowed):
    assert [each for each in HOLDS if await client.agent("ann").run(function, each, in_step, str(tmp_path))] == allowed


@tallystick.workflow
async def reads_and_waits(agent):
    state = await agent.client.agent("ledger").get_state()
    async with agent.client.context("plan") as plan:
        return state, plan.to_json()


@simulated(contexts=True)
async def test_reads_are_free(cluster, client):
    assert await client.agent("ann").run(reads_and_waits) == ({}, {})


@tallystick.workflow
async def writes_at_each_suspension(agent):
    try:
        await agent.sleep(60)
    finally:
        await agent.client.agent("ledger").append(ADD)


@simulated()
async def test_a_finally_block_does_not_write_at_a_suspension(cluster, client):
    with pytest.raises(tallystick.Invalid) as raised:
        await client.agent("ann").run(writes_at_each_suspension)
    assert (raised.value.reason, await client.agent("ledger").get_state()) == (Reason.NOT_RECORDED, {})


@simulated()
async def test_a_task_that_outlives_its_run_may_write(cluster, client):
    async def later():
        await asyncio.sleep(5)
        await client.agent("ledger").append(ADD)

    async def leave(_agent):
        return asyncio.create_task(later())

    await (await client.agent("ann").run(leave))
    assert await client.agent("ledger").get_state() == {"sum": 10}


@simulated()
async def test_a_named_step_outside_a_run_refuses_a_decorated_one_before_it_begins(cluster, client):
    @tallystick.step
    async def keyed(effect_key):
        return bool(effect_key)

    with raises_reason(Reason.OUTSIDE_RUN):
        await client.agent("ann").step("pay", keyed)
    assert await client.agent("ann").step("pay", keyed.plain) is True


@pytest.mark.slow
@pytest.mark.parametrize("what", ["append", "transaction", "edit"])
@simulated(contexts=True)
async def test_a_run_of_an_earlier_release_is_held_instead(cluster, client, monkeypatch, what):
    run = await begun_by_earlier_release(client, monkeypatch)
    (info,) = await deploy(client, refused_by(lambda: WRITES[what](client)), run)
    assert (info.divergence.code, await client.agent("ledger").get_state()) == ("refused", {})


@tallystick.workflow
def writes_and_blocks(agent):
    with pytest.raises(tallystick.Invalid, match=Reason.NOT_RECORDED):
        agent.client.agent("ledger").append(ADD)
    with agent.client.context("plan") as plan, pytest.raises(tallystick.Invalid, match=Reason.NOT_RECORDED):
        plan.counter("sum").add(10)


@pytest.mark.slow
def test_the_blocking_client_follows_the_rule():
    tallystick.testing.run(writes_and_blocks)


def test_each_refused_request_exists():
    modules = access_pb2, branch_pb2, context_pb2, erasure_pb2, retention_pb2, state_pb2, team_pb2
    assert REQUESTS.keys() <= {name for each in modules for name in vars(each)}
