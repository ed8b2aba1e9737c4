"""Where the rules of runs meet: chains of children, lost workers, `agent.run` beside workers, retries and expiry."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import UTC, datetime

import pytest

import tallystick
from tallystick._connection.calls import Calls
from tallystick._warnings import WarningCode
from tallystick.v1 import payload_pb2
from tallystick_node.core import limits
from tests.simulated.workflows.harness import (
    codes_of,
    happened,
    has_happened,
    has_status,
    killed_afterwards,
    note,
    output_of,
    simulated,
)


@tallystick.workflow
async def relay_round(agent, left):
    tallystick.usage(rounds=1)
    if left:
        await agent.client.agent("relay").start(relay_round, left - 1)
    else:
        await agent.client.agent("last").start(until_told, "last", id="r")
        await agent.client.agent("planned").start(until_told, "planned", id="r", at=86400)


@tallystick.workflow
async def relay_owner(agent, rounds):
    await agent.client.agent("first").start(relay_round, rounds - 1, id="r")
    await agent.receive()


@tallystick.workflow
async def until_told(agent, name):
    await note(name)
    return await agent.receive()


async def ends_of_relay(client):
    await asyncio.sleep(5)
    return [await client.agent(name).get_run("r").status() for name in ("last", "planned")]


@pytest.mark.slow
@pytest.mark.parametrize("middle", ["kept", "expired", "deleted"])
@simulated(runs_kept_s=60)
async def test_a_cancel_passes_ended_runs_and_spares_planned_ones(cluster, client, monkeypatch, middle):
    monkeypatch.setattr(limits, "RUNS_CANCELLED_AT_ONCE", 2)
    async with client.worker(relay_owner, relay_round, until_told):
        run = await client.agent("owner").start(relay_owner, 5)
        await cluster.sleep(200 if middle == "expired" else 5)
        if middle == "deleted":
            await client.agent("relay").delete()
        assert len([each async for each in client.runs(prefix="relay")]) == (4 if middle == "kept" else 0)
        await client.agent("first").get_run("r").cancel()  # It is kept for its parent, and has ended.
        assert await ends_of_relay(client) == ["waiting", "queued"]
        await run.cancel()
        assert await ends_of_relay(client) == ["cancelled", "queued"]
        await run.cancel(descendants=True)
        assert await ends_of_relay(client) == ["cancelled", "cancelled"]


@pytest.mark.long
@simulated(runs_kept_s=60)
async def test_the_first_run_of_a_long_loop_has_its_usage_and_stops_it(cluster, client):
    async with client.worker(relay_round, until_told):
        run = await client.agent("first").start(relay_round, 44)
        await cluster.sleep(200)
        assert (await run.info()).usage == {"rounds": 45}
        await run.cancel(descendants=True)
        assert await ends_of_relay(client) == ["cancelled", "cancelled"]
        await cluster.sleep(200)
        assert [each async for each in client.runs()] == []


@tallystick.step
async def read_slowly(name):
    happened.append(name)
    await asyncio.sleep(4)


@tallystick.workflow(max_recoveries=1)
async def fragile_reader(agent):
    await read_slowly(agent.name)


@pytest.mark.slow
@simulated()
async def test_only_the_run_that_kills_workers_fails(cluster, client, caplog):
    runs = [await client.agent(name).start(fragile_reader) for name in ("small", "huge", "tiny")]
    for times in (1, 2):
        async with killed_afterwards(cluster, fragile_reader):
            await has_happened("huge", times)
        await cluster.sleep(5)
    async with client.worker(fragile_reader):
        await cluster.sleep(30)
    assert [await run.status() for run in runs] == ["done", "failed", "done"]
    assert caplog.text.count("has lost its worker") == 4


@simulated()
async def test_a_stop_that_interrupts_a_step_is_no_lost_worker(cluster, client):
    run = await client.agent("ann").start(fragile_reader)
    for times in (1, 2, 3):
        async with client.worker(fragile_reader, grace_s=0.1):
            await has_happened("ann", times)
    info = await run.info()
    assert (info.status, info.recoveries) == ("queued", 0)


@pytest.mark.slow
@pytest.mark.parametrize("caller_stays", [True, False])
@simulated()
async def test_workers_leave_a_run_to_its_caller(cluster, client, caller_stays):
    agent = client.agent("ann")
    async with client.worker(until_told) as worker:
        call = asyncio.create_task(agent.run(until_told, "a"))
        await cluster.sleep(60)
        (info,) = [each async for each in client.runs()]
        assert info.status == "waiting" and info.worker != worker.holder
        if not caller_stays:
            call.cancel()
            await asyncio.wait([call])
        await agent.send("go")
        assert await agent.get_run(info.id).result(timeout_s=15) == "go"
        assert ((await agent.get_run(info.id).info()).worker != worker.holder) is caller_stays
        await asyncio.wait([call])


@pytest.mark.slow
@simulated()
async def test_agent_run_executes_no_earlier_run_and_joins_no_planned_one(cluster, client):
    agent = client.agent("ann")
    earlier, planned = await agent.start(until_told, "earlier"), await agent.start(until_told, "own", at=86400)
    await agent.send("go")
    call = asyncio.create_task(agent.run(until_told, "own"))
    await cluster.sleep(30)
    await earlier.cancel()
    assert (await call, happened, await planned.status()) == ("go", ["own"], "queued")


@tallystick.step(attempts=1)
async def needs_repair():
    if "repaired" not in happened:
        raise ConnectionError("down")


@tallystick.workflow
async def broken_tree(agent, depth):
    tallystick.usage(runs=1)
    await tallystick.emit("begun")
    if not depth:
        return await needs_repair()
    handled, *others = [await agent.client.agent(agent.name + each).start(broken_tree, depth - 1) for each in "hab"]
    with pytest.raises(ConnectionError):
        await handled.result()
    await agent.sleep(5)
    return await asyncio.gather(*(each.result() for each in others))


@pytest.mark.slow
@simulated(run_output_kept_s=60)
async def test_a_late_retry_reaches_the_children_that_ended_the_run(cluster, client):
    async with client.worker(broken_tree):
        run = await client.agent("t").start(broken_tree, 2)
        await cluster.sleep(200)
        happened.append("repaired")
        await run.retry()
        assert await output_of(run) == [("value", "begun"), ("end", "done")]
    assert (await run.info()).usage == {"runs": 13}
    assert all([(each.status == "failed") == ("h" in each.agent) async for each in client.runs()])


@tallystick.workflow
async def back_to_first_price(agent):
    first = await agent.read(seq=1)
    await agent.receive()
    return first.state


@pytest.mark.slow
@pytest.mark.parametrize("is_behind_the_log", [False, True])
@simulated()
async def test_compaction_keeps_an_old_state_that_an_open_run_has_read(cluster, client, is_behind_the_log):
    agent = client.agent("prices")
    await agent.update({"price": 0})
    if is_behind_the_log:
        await agent.checkpoint("first")
        await agent.pin("first")
    for price in range(1, 4):
        await agent.update({"price": price})
    if is_behind_the_log:
        await agent.compact()
        await agent.unpin("first")
    async with client.worker(back_to_first_price):
        run = await agent.start(back_to_first_price)
        await has_status(run, "waiting")
        await agent.compact()
        await agent.send("go")
        assert await run.result() == {"price": 0}


@simulated()
async def test_any_time_is_listed(cluster, client):
    await client.agent("ann").start("remind", at=datetime.max.replace(tzinfo=UTC))
    assert [each.due.year async for each in client.runs()] == [9999]


@pytest.mark.slow
@simulated()
async def test_a_run_names_the_misspelt_workflow_before_it(cluster, client):
    await client.agent("ann").start("relpy")
    run = await client.agent("ann").start("reply")
    await cluster.sleep(10)
    assert "none runs the workflow relpy" in (await run.info()).detail


@tallystick.workflow
async def starts_abroad(agent):
    await happened[0].agent("invoices").start("invoice")


@simulated()
async def test_a_start_in_another_namespace_warns(cluster, client, caplog):
    async with cluster.connect("billing") as billing:
        happened.append(billing)
        await client.agent("orders").run(starts_abroad)
    assert WarningCode.CHILD_UNREACHED in codes_of(caplog.messages, about="billing")


@tallystick.workflow
async def loops_in_its_cleanup(agent):
    try:
        await note("round")
        await agent.receive()
    finally:
        await agent.start(loops_in_its_cleanup)


@simulated()
async def test_force_stops_a_loop_whose_cleanup_starts_the_successor(cluster, client):
    async with client.worker(loops_in_its_cleanup):
        run = await client.agent("a").start(loops_in_its_cleanup)
        for rounds, force in ((1, False), (2, True)):
            await has_happened("round", rounds)
            await run.cancel(descendants=True, force=force)
        await cluster.sleep(5)
        assert [each.status async for each in client.runs()] == ["cancelled"] * 2


@tallystick.workflow
async def fails_after_a_start(agent):
    await agent.client.agent("child").start(until_told, "child", id="r")
    raise ValueError("no plan")


@simulated()
async def test_the_cancel_of_a_failed_run_says_how_to_stop_its_children(cluster, client, caplog):
    async with client.worker(fails_after_a_start, until_told):
        await has_status(run := await client.agent("lead").start(fails_after_a_start), "failed")
        await run.cancel()
        await has_status(child := client.agent("child").get_run("r"), "waiting")
        await run.cancel(descendants=True)
        await has_status(child, "cancelled")
    assert codes_of(caplog.messages, about="descendants=True").count(WarningCode.CHILD_UNREACHED) == 1


@tallystick.workflow
async def awaits_a_stranger(agent):
    await agent.client.agent("stranger").get_run("r").result()


@simulated()
async def test_a_retry_leaves_an_awaited_run_alone_that_is_no_child(cluster, client):
    async with client.worker(broken_tree, awaits_a_stranger):
        stranger = await client.agent("stranger").start(broken_tree, 0, id="r")
        run = await client.agent("a").start(awaits_a_stranger)
        await has_status(run, "failed")
        happened.append("repaired")
        await run.retry()
        await cluster.sleep(5)
        assert [await run.status(), await stranger.status()] == ["failed"] * 2


@tallystick.step
async def awaits_a_cancelled_task():
    happened.append("attempt")
    if "repaired" not in happened:
        task = asyncio.create_task(asyncio.sleep(1))
        task.cancel()
        await task


@tallystick.workflow
async def meets_a_foreign_cancel(agent, suppresses, is_parallel):
    with suppress(*[asyncio.CancelledError] * suppresses):
        await (asyncio.gather(awaits_a_cancelled_task()) if is_parallel else awaits_a_cancelled_task())
    await agent.receive()


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("is_parallel", [False, True])
@pytest.mark.parametrize("suppresses", [False, True])
@simulated()
async def test_a_steps_own_cancelled_error_is_remembered_like_a_failure(cluster, client, suppresses, is_parallel):
    async with client.worker(meets_a_foreign_cancel):
        run = await client.agent("a").start(meets_a_foreign_cancel, suppresses, is_parallel)
        if not suppresses:
            await has_status(run, "failed")
            happened.append("repaired")
            await run.retry()
        await has_status(run, "waiting")
        await run.cancel()
        await has_status(run, "cancelled")
    assert happened.count("attempt") == (1 if suppresses else 2)


def hold_back(monkeypatch, kind):
    """Delay the requests of one type on their way, until the returned event is set."""
    released, write = asyncio.Event(), Calls.write

    async def delayed(calls, method, request, **options):
        if type(request).__name__ != kind:
            return await write(calls, method, request, **options)
        happened.append("on its way")
        await released.wait()
        answer = await write(calls, method, request, **options)
        happened.append("applied")
        return answer

    monkeypatch.setattr(Calls, "write", delayed)
    return released


@tallystick.workflow
async def writes_elsewhere(agent, kind):
    other = agent.client.agent("other")
    match kind:
        case "Append":
            await agent.ask("Elm Street?")
        case "StartRun":
            await other.run(until_told, "Elm Street")
        case "SendMessage":
            await other.send("Elm Street")
        case "SetSchedule":
            await other.schedule("daily", until_told, "Elm Street", cron="0 0 * * *")
    return "Elm Street" * 30_000


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", ["Append", "StartRun", "SendMessage", "SetSchedule", "PutChunks", "PutPayload", "EndRun"]
)
@simulated()
async def test_nothing_stays_of_a_write_that_an_erasure_overtakes(cluster, client, monkeypatch, kind):
    async def stored_bytes():
        request, how = payload_pb2.ListPayloadsRequest(namespace=client.namespace), tallystick.Consistency.LINEARIZABLE
        read = client._calls.read(lambda node: node.payloads.ListPayloads, request, consistency=how, timeout_s=None)
        return (await read).stored_bytes

    await client.payloads.put(b"of someone else")
    before = await stored_bytes()
    run = await client.agent("a").start(writes_elsewhere, kind)
    released = hold_back(monkeypatch, f"{kind}Request")
    async with client.worker(writes_elsewhere, ttl_s=300):
        await has_happened("on its way")
        await run.cancel(force=True)
        await client.agent("a").erase()
        released.set()
        await cluster.sleep(5)
    assert happened == ["on its way"]
    assert ([each async for each in client.agents()], await stored_bytes()) == ([], before)


@simulated()
async def test_a_read_fails_at_once_if_a_compaction_overtakes_it(cluster, client, monkeypatch):
    agent, released = client.agent("prices"), hold_back(monkeypatch, "AddOutputRequest")
    for price in range(4):
        await agent.update({"price": price})
    async with client.worker(back_to_first_price):
        run = await agent.start(back_to_first_price)
        await has_happened("on its way")
        await agent.compact()
        released.set()
        with pytest.raises(tallystick.Compacted):
            await run.result(timeout_s=10)


@tallystick.workflow
async def chain_link(agent, left):
    tallystick.usage(runs=1)
    if left:
        await agent.client.agent("leaf").start(chain_link, 0)
        await agent.client.agent(f"link{left % 3}").start(chain_link, left - 1, id=str(left - 1))


@pytest.mark.slow
@simulated()
async def test_every_run_of_a_chain_has_the_usage_of_all_later_ones(cluster, client, monkeypatch):
    for name, limit in {"USAGE_ANCESTORS": 1, "USAGE_FIRST_ANCESTORS": 1, "USAGE_OPEN_ANCESTORS": 10}.items():
        monkeypatch.setattr(limits, name, limit)
    async with client.worker(chain_link):
        await client.agent("first").start(chain_link, 24)
        await cluster.sleep(20)
    for deleted in range(3):
        sums = {int(each.id): each.usage["runs"] async for each in client.runs(prefix="link")}
        assert sums == {left: 2 * left + 1 for left in range(24) if (left + 1) % 3 >= deleted}
        await client.agent(f"link{deleted}").delete()


@tallystick.step(name="slow_payment", once_per="order")
async def pay_slowly(order, *, effect_key):
    happened.append("paying")
    await asyncio.sleep(100)


@tallystick.workflow
async def pays_slowly(agent):
    await pay_slowly(7)


@simulated()
async def test_a_cancel_logs_the_step_with_once_per_that_it_interrupts(cluster, client, caplog):
    async with client.worker(pays_slowly):
        run = await client.agent("a").start(pays_slowly)
        await has_happened("paying")
        await run.cancel()
        await has_status(run, "cancelled")
    assert WarningCode.CLEANUP_SKIPPED in codes_of(caplog.messages, about="slow_payment")
