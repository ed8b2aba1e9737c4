"""Limits on concurrency and rate across workers."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from functools import partial

import pytest

import tallystick
from tallystick import Conflict, Invalid, Limit, QuotaExceeded, Reason
from tallystick._warnings import WarningCode
from tallystick.integrations._adapter.loop import open_loop
from tallystick.integrations._adapter.options import LoopOptions
from tallystick.testing import eventually
from tallystick.v1 import common_pb2, permit_pb2
from tallystick.workflows import control
from tallystick_node.core import limits
from tallystick_node.services.replicated_log import ReplicatedLog
from tests.simulated.harness.removal import verify_all
from tests.simulated.workflows.harness import (
    codes_of,
    happened,
    has_happened,
    has_status,
    is_held,
    killed_afterwards,
    note,
    raises_reason,
    simulated,
)

pytestmark = pytest.mark.slow

ONE = Limit("one", concurrency=1)
PAIR = Limit("pair", concurrency=2)
PROVIDER = Limit("provider", concurrency=5, rate=290, per_s=60)
TOKENS = Limit("tokens", rate=6000, per_s=60)


def now():
    return asyncio.get_running_loop().time()


@tallystick.step(limit=ONE, timeout_s=100)
async def alone(what, seconds=1):
    happened.append(what)
    await asyncio.sleep(seconds)


@tallystick.step(limit=PROVIDER)
async def request(document, seconds):
    happened.append((now(), 1))
    try:
        await asyncio.sleep(seconds)
    finally:
        happened.append((now(), -1))


@tallystick.workflow
async def requesting(agent, count=1, seconds=0.5, replay_s=0):
    await asyncio.sleep(replay_s)
    await asyncio.gather(*(request(each, seconds) for each in range(count)))


@tallystick.workflow
async def stepping(agent, count=1, seconds=1):
    await asyncio.gather(*(alone(agent.name, seconds) for _ in range(count)))


@tallystick.workflow
async def holding(agent, concurrency=1):
    async with agent.limit(Limit("one", concurrency=concurrency)):
        await note(agent.name)
        if await agent.receive() == "fail":
            await fails_once()
    return await agent.receive()


@tallystick.step(attempts=1)
async def fails_once():
    happened.append("tried")
    if happened.count("tried") == 1:
        raise OSError


async def permits(client):
    return [(each.agent, each.is_held) async for each in client.permits()]


async def waiting(client, name, workflow=holding, *args):
    run = await client.agent(name).start(workflow, *args)
    await has_status(run, "waiting")
    return run


async def results(runs):
    return [await run.result(timeout_s=900) for run in runs]


def begins():
    return [at for at, change in happened if change == 1]


async def has_begun(count):
    return len(begins()) >= count


def gaps():
    return [later - earlier for earlier, later in itertools.pairwise(begins())]


def most_open():
    return max(itertools.accumulate(change for _, change in happened))


@simulated(nodes=3)
async def test_concurrency_and_rate_hold_across_workers_and_a_failover(cluster, client):
    async with cluster.connect() as other, other.worker(requesting), client.worker(requesting):
        runs = [await client.agent(f"a{n}").start(requesting, 1 + n % 2, 2) for n in range(8)]
        await runs[0].result()
        await cluster.restart(*cluster.node_ids)
        await results(runs)
    assert (most_open(), len(begins()), await permits(client)) == (5, 12, [])
    await verify_all(cluster)


@simulated()
async def test_waiters_are_served_in_order_and_a_run_rejoins_at_the_end(cluster, client, called):
    async with client.worker(stepping):
        runs = [await client.agent("many").start(stepping, 3, 60)]
        await has_happened("many")
        runs += [await waiting(client, name, stepping) for name in "ab"]
        assert (await runs[1].info()).detail == "it waits for a permit of limit one"
        assert (await runs[0].info()).detail == "one of its calls waits for a permit of limit one"
        assert await permits(client) == [("many", True), ("many", False), ("a", False), ("b", False)]
        await results(runs)
    assert happened == ["many", "many", "a", "b", "many"]  # The last one has waited for longer than its timeout.
    assert called["SuspendRun"] == 3  # Each run, once it has only one wait.


@simulated()
async def test_the_permit_of_a_step_ends_with_the_lease(cluster, client):
    async with killed_afterwards(cluster, stepping):
        await client.agent("killed").start(stepping, 2, 90)
        await has_happened("killed")
    async with client.worker(holding):
        await client.agent("next").start(holding)
        await has_happened("next")
    assert await permits(client) == [("killed", False), ("next", True)]


@simulated()
async def test_a_frozen_worker_exceeds_the_limit_and_frees_no_other_permit_when_it_wakes(cluster, client):
    async with cluster.connect() as other, other.worker(stepping, ttl_s=3, concurrency=1) as worker:
        run = await client.agent("frozen").start(stepping, 1, 15)
        await has_happened("frozen")
        (task,) = worker._executions
        awake, renew = asyncio.Event(), worker._lease._renew

        async def frozen(group):
            await awake.wait()
            return await renew(group)

        worker._lease._renew = frozen
        async with client.worker(holding):
            await client.agent("next").start(holding)
            await has_happened("next")
            assert (task.done(), await permits(client)) == (False, [("next", True)])  # Its step is still open.
            await asyncio.wait([task])
            awake.set()
            await has_status(run, "waiting")
            assert await permits(client) == [("next", True), ("frozen", False)]
            await client.agent("next").send("leave")
            await run.result(timeout_s=30)
    assert (happened, await permits(client)) == (["frozen", "next", "frozen"], [])


@simulated()
async def test_a_block_keeps_its_permit_through_a_crash_and_takes_none_once_it_was_left(cluster, client):
    async with killed_afterwards(cluster, holding):
        first = await client.agent("a").start(holding)
        await has_happened("a")
    async with client.worker(holding):
        await waiting(client, "b")
        await has_status(first, "waiting")
        assert happened == ["a"]
        await client.agent("a").send("leave")
        await has_happened("b")
        await has_status(first, "waiting")
        assert [each.is_unchanged for each in await client.check_runs(holding)] == [True, True]
        await client.agent("a").send("end")
        assert await first.result(timeout_s=5) == "end"
        assert await permits(client) == [("b", True)]


@pytest.mark.parametrize("how", ["cancel", "force", "delete", "erase"])
@simulated()
async def test_permits_and_places_go_with_their_run(cluster, client, how):
    async with client.worker(holding):
        runs = [await waiting(client, name) for name in "abc"]
        for run in runs[1], runs[0]:
            if how in ("delete", "erase"):
                await getattr(client.agent(run.agent), how)()
            else:
                await run.cancel(force=how == "force")
                await has_status(run, "cancelled")
        await has_happened("c")
        assert (happened, await permits(client)) == (["a", "c"], [("c", True)])


@simulated()
async def test_an_open_block_queues_anew_after_a_retry(cluster, client):
    async with client.worker(holding):
        run, _ = [await waiting(client, name) for name in "ab"]
        await client.agent("a").send("fail")
        await has_status(run, "failed")
        await run.retry()
        await run.resolve("repeat", hold=(await is_held(run)).hold)  # Its stored outcomes may be out of date.
        await has_status(run, "waiting")
        assert happened == ["a", "tried", "b"]
        await client.agent("b").send("leave")
        await has_happened("tried", 2)
        await has_status(run, "waiting")
        assert await permits(client) == []


@simulated()
async def test_lowering_a_limit_takes_no_permit_away(cluster, client):
    async with client.worker(holding):
        for name, concurrency in ("a", 2), ("b", 2), ("c", 1):
            await waiting(client, name, holding, concurrency)
        await client.agent("a").delete()
        assert await permits(client) == [("b", True), ("c", False)]


@simulated()
async def test_waiters_without_a_worker_block_nobody_and_continue_later(cluster, client):
    async with client.worker(holding):
        await waiting(client, "first")
        async with client.worker(stepping):
            orphans = [await waiting(client, f"o{n}", stepping) for n in range(4)]
        await waiting(client, "last")
        await client.agent("first").delete()
        since = now()
        await has_happened("last")
        assert now() - since < 2 * limits.PERMIT_OFFER_MS / 1000
    async with client.worker(stepping):
        await cluster.sleep(1)
        await client.agent("last").delete()
        await results(orphans)
    assert happened[2:] == ["o0", "o1", "o2", "o3"]


@simulated()
async def test_runs_that_keep_their_worker_leave_room_for_the_holder(cluster, client):
    async with client.worker(holding, stepping, concurrency=1):
        await waiting(client, "holder")
        await has_status(run := await client.agent("many").start(stepping, 2), "running")
        await client.agent("holder").send("leave")
        await run.result(timeout_s=30)
    assert happened == ["holder", "many", "many"]


@pytest.mark.parametrize("replay_s", [0, 3])
@simulated()
async def test_an_outage_ends_in_no_burst_even_if_replays_outlast_their_grants(cluster, client, replay_s):
    async with client.worker(requesting):
        runs = [await client.agent(f"a{n}").start(requesting, 1, 0, replay_s) for n in range(8)]
        await has_status(runs[-1], "waiting")
    await cluster.sleep(30)
    async with client.worker(requesting):
        await results(runs)
    assert len(begins()) == 8
    assert min(gaps()) > 0.15


@tallystick.step(limit=ONE, backoff=lambda _: 10)
async def flaky():
    happened.append("flaky")
    if happened.count("flaky") == 1:
        raise OSError


@tallystick.step(limit=TOKENS, limit_key="model", limit_units=lambda prompt: len(prompt))
async def counted(model, prompt):
    return now()


@simulated()
async def test_a_plain_run_waits_in_place_and_holds_nothing_between_attempts(cluster, client):
    async def plain(_agent):
        await asyncio.gather(flaky(), alone("between"))
        return [await counted(*each) for each in [("a", "x" * 500), ("b", "x"), ("a", "x")]]

    first, *later = await client.agent("a").run(plain)
    assert [round(each - first) for each in later] == [0, 5]
    await alone.plain("outside")
    assert (happened, await permits(client)) == (["flaky", "between", "flaky", "outside"], [])


@tallystick.workflow
async def impatient(agent):
    await agent.first(step=alone("never"), timer=agent.sleep(30))
    await note("gave up")
    await agent.receive()


@simulated()
async def test_the_loser_of_a_race_leaves_the_queue(cluster, client):
    async with client.worker(holding, impatient):
        await waiting(client, "holder")
        run = await waiting(client, "a", impatient)
        await has_happened("gave up")
        await has_status(run, "waiting")
        assert await permits(client) == [("holder", True)]


@tallystick.workflow
async def descending(agent, depth, pause_s=0):
    if not depth:
        return await alone("inner")
    child = await agent.client.agent(f"{agent.name}/c").start(descending, depth - 1, pause_s)
    await agent.sleep(pause_s)
    return await child.result()


@tallystick.workflow
async def enclosing(agent, depth, pause_s):
    async with agent.limit(ONE):
        await descending.function(agent, depth, pause_s)


@pytest.mark.long(keep=3)
@pytest.mark.parametrize(("depth", "pause_s"), [(0, 0), (1, 0), (1, 10), (2, 0), (2, 10)])
@simulated()
async def test_a_call_under_all_permits_is_refused(cluster, client, depth, pause_s):
    async with client.worker(enclosing, descending):
        with pytest.raises(Conflict, match="wait forever for limit 'one'") as refused:
            await (await client.agent("a").start(enclosing, depth, pause_s)).result(timeout_s=60)
    assert (refused.value.reason, await permits(client)) == (Reason.RUN_CIRCLE, [])


@tallystick.workflow
async def counting(agent):
    seen = []

    async def add():
        async with agent.limit(ONE):
            count = len(seen)
            await agent.sleep(20, key=str(count))
            seen.append(count)

    await asyncio.gather(add(), add(), add(), descending.function(agent, 1))
    return seen


@simulated()
async def test_blocks_beside_a_wait_are_no_circle_and_are_replayed_in_order(cluster, client, monkeypatch):
    monkeypatch.setattr(control, "RUN_CALLS", 6)  # The blocks don't count.
    async with client.worker(counting, descending):
        assert await (await client.agent("a").start(counting)).result(timeout_s=100) == [0, 1, 2]


@tallystick.step
async def add_to_state(state, what, calls_limited=False):
    if calls_limited:
        await alone(what)
    state.setdefault("added", []).append(what)
    return state["added"]


@tallystick.step(name="add_with_permit", limit=ONE, once_per="what")
async def add_with_permit(state, what):
    state.setdefault("added", []).append(what)


@tallystick.step(limit=PAIR)
async def add_under_pair(state):
    happened.append("added")


@tallystick.workflow
async def sharing_state(agent, pause_s=0):
    entered = asyncio.Event()

    async def block():
        async with agent.limit(ONE):
            entered.set()
            await (agent.sleep(pause_s) if pause_s else note("entered"))
            await add_to_state("first")
            await add_to_state("second")

    async def step(what):
        await entered.wait()
        await add_with_permit(what)

    await asyncio.gather(block(), *map(step, "aab"))
    return await add_to_state("last")


@pytest.mark.parametrize(
    ("function", "pause_s"), [(sharing_state.function, 0), (sharing_state, 0), (sharing_state, 60)]
)
@simulated()
async def test_a_step_that_waits_for_a_permit_leaves_the_state_to_its_holder(cluster, client, function, pause_s):
    async with asyncio.timeout(100):
        assert await client.agent("a").run(function, pause_s) == ["first", "second", "a", "b", "last"]
    assert await permits(client) == []


@simulated()
async def test_a_call_that_would_keep_the_state_while_it_waits_is_refused(cluster, client):
    async def inside_the_step(_agent):
        await add_to_state("a", calls_limited=True)

    async def under_its_own_limit(agent):
        async with agent.limit(PAIR):
            await add_under_pair()

    for function in inside_the_step, under_its_own_limit:
        with pytest.raises(Invalid, match="its step has the state"):
            await client.agent(function.__name__).run(function)
    assert (happened, await permits(client)) == ([], [])


@simulated()
async def test_a_step_that_does_not_wait_takes_one_more_commit(cluster, client, monkeypatch):
    commits, propose = [], ReplicatedLog.propose
    monkeypatch.setattr(ReplicatedLog, "propose", lambda *args: commits.append(1) or propose(*args))

    async def plain(_agent):
        counts = []
        for call in note("first"), note("second"), alone("third", 0), request(1, 0):
            commits.clear()
            await call
            counts.append(len(commits))
        return counts[1:]

    assert await client.agent("a").run(plain) == [1, 2, 2]


@pytest.mark.parametrize("maximum", ["PERMITS", "PERMITS_OF_RUN", "RATE_KEYS"])
@simulated()
async def test_a_maximum_is_a_refusal(cluster, client, monkeypatch, maximum):
    async def plain(agent):
        await counted("first", "x")
        async with agent.limit(ONE):
            await counted("other", "x")

    monkeypatch.setattr(limits, maximum, 1)
    with raises_reason(Reason.PERMIT_QUOTA, QuotaExceeded, limit="1"):
        await client.agent("a").run(plain)


@simulated()
async def test_a_delayed_request_takes_no_permit_after_its_release(cluster, client):
    async def send(method, message):
        return await client._calls.write(lambda node: getattr(node.permits, method), message, key="", timeout_s=None)

    async with client.agent("a").lease() as lease:
        who = {"agent": common_pb2.AgentRef(namespace=client.namespace, agent="a"), "epoch": lease.epoch}
        ask = {**who, "call": "c", "limit": "one", "concurrency": 1, "idempotency_key": "k"}
        held = await send("AskPermit", permit_pb2.AskPermitRequest(**ask, is_repeated=True))
        assert await permits(client) == [("a", True)]
        await send("ReleasePermit", permit_pb2.ReleasePermitRequest(**who, number=held.number))
        await send("AskPermit", permit_pb2.AskPermitRequest(**ask))
        assert await permits(client) == []


@simulated()
async def test_the_options_of_an_adapter_take_a_limit(cluster, client):
    options = {"limit": TOKENS, "limit_units": 300, "limit_key": lambda: tallystick.current_run().agent.name}

    async def model():
        return [now(), [each.key async for each in client.permits()]]

    async def plain(_agent):
        with open_loop("bot") as loop:
            return [await loop.call("model/bot", n, model, LoopOptions(options, None, None).model) for n in range(2)]

    (first, keys), (second, _) = await client.agent("a").run(plain)
    assert (round(second - first), keys) == (3, ["a"])


def test_wrong_options_are_refused_where_they_are_declared():
    for numbers in {}, {"concurrency": 0}, {"concurrency": 1.5}, {"rate": 0}, {"rate": 1, "per_s": float("nan")}:
        with pytest.raises(Invalid, match="limit 'x' needs"):
            Limit("x", **numbers)
    for options, text in [
        ({"limit_key": "what"}, "needs one tallystick.Limit"),
        ({"limit": ONE, "limit_key": "tenant"}, "no parameter 'tenant'"),
        ({"limit": ONE, "limit_units": 2}, "has no rate"),
        ({"limit": TOKENS, "limit_units": lambda text: text}, "no parameter 'text'"),
    ]:
        with pytest.raises(Invalid, match=text):
            tallystick.step(**options)(note.__wrapped__)


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("in_one_run", [False, True])
@simulated()
async def test_2000_documents_use_the_rate_while_workers_are_killed(cluster, client, called, in_one_run):
    async def work(life_s):
        while True:
            async with killed_afterwards(cluster, requesting, ttl_s=3):
                await asyncio.sleep(life_s)

    sizes = [2000] if in_one_run else [1] * 2000
    runs = [await client.agent(f"d{n}").start(requesting, size) for n, size in enumerate(sizes)]
    workers = asyncio.gather(work(110), work(170), return_exceptions=True)
    await results(runs)
    workers.cancel()
    with suppress(asyncio.CancelledError):
        await workers
    times = begins()
    minutes = [sum(start <= at < start + 60 for at in times) for start in times[::10] if start + 60 < times[-1]]
    assert 260 <= min(minutes) <= max(minutes) <= 300
    assert most_open() <= 5
    assert called["AskPermit"] < 2.2 * 2000
    assert called["SuspendRun"] < 1.1 * len(runs) + 2


@tallystick.workflow
async def of_tenant(agent, tenant):
    async with agent.limit(Limit("tenant", concurrency=3), key=tenant):
        await note(f"{tenant} begins")
        await agent.sleep(1)
        await note(f"{tenant} ends")


@pytest.mark.long
@pytest.mark.timeout(600)
@simulated()
async def test_1000_runs_of_one_customer_do_not_delay_another(cluster, client):
    for n in range(1000):
        await client.agent(f"big/{n}").start(of_tenant, "big")
    await client.agent("small").start(of_tenant, "small")
    async with client.worker(of_tenant):
        await has_happened("small begins")
    assert happened[: happened.index("small begins")].count("big ends") < 30


@tallystick.step(limit=TOKENS, limit_units=300, attempts=3)
async def always_refused():
    happened.append("tried")
    raise OSError


@tallystick.workflow
async def insisting(agent):
    with suppress(OSError):
        await always_refused()


@simulated()
async def test_failed_attempts_still_count_after_a_wait_for_a_permit(cluster, client):
    async with client.worker(insisting):
        await (await client.agent("a").start(insisting)).result(timeout_s=20)
    assert happened == ["tried"] * 3


@tallystick.step
async def around_alone():
    await alone("inner")


@tallystick.workflow(name="holding")
async def holding_no_longer(agent):
    await note(agent.name)
    steps = await agent.receive()
    await (around_alone() if steps == 3 else asyncio.gather(*map(alone, range(steps))))
    await agent.receive()


@simulated()
async def test_a_block_that_a_deploy_has_removed_gives_its_permit_back(cluster, client):
    for steps in range(4):
        agent = client.agent(f"a{steps}")
        async with client.worker(holding):
            await has_status(await agent.start(holding), "waiting")
        async with client.worker(holding_no_longer):
            await agent.send(steps)
            await cluster.sleep(8)
        assert await permits(client) == []
    assert happened == ["a0", "a1", 0, "a2", 0, 1, "a3", "inner"]


@tallystick.workflow
async def entering_by_chance(agent, concurrency, others, delays_s):
    async def enter(key, delay_s=0):
        if delay_s:
            await asyncio.sleep(delay_s)
        async with agent.limit(Limit("pool", concurrency=concurrency), key=key):
            await note(delay_s)

    await asyncio.gather(*(enter("other") for _ in range(others)), *(enter("same", each) for each in delays_s))


@pytest.mark.parametrize("arguments", [(1, 0, [0.1, 0.2]), (2, 0, [0.1, 0.2]), (1, 17, [0.1, 0])])
@simulated()
async def test_tasks_that_could_swap_a_permit_in_a_replay_are_refused(cluster, client, arguments):
    with pytest.raises(Invalid, match="two parallel tasks"):
        await client.agent("a").run(entering_by_chance, *arguments)


@simulated()
async def test_many_tasks_can_enter_blocks_in_a_fixed_order(cluster, client):
    await client.agent("a").run(entering_by_chance, 2, 18, [0.1])
    assert sorted(happened) == [0] * 18 + [0.1]


@simulated()
async def test_a_late_grant_gets_a_warning(cluster, client, caplog):
    async with client.worker(requesting):
        run = await client.agent("a").start(requesting, replay_s=1)
        await has_status(run, "running")
        cluster.delay("a", "clients", 1.2, 1.1)
        await cluster.sleep(6)
        cluster.heal()
        await run.result()
    assert WarningCode.PERMIT_DELAYED in codes_of(caplog.messages)


@tallystick.step(limit=TOKENS)
async def rated_around_alone():
    await alone("in the step")


@tallystick.workflow
async def limited_under_a_rate(agent):
    with pytest.raises(Invalid, match="could exceed the outer rate"):
        await rated_around_alone()
    async with agent.limit(TOKENS):
        await agent.sleep(30)
        with pytest.raises(Invalid, match="could exceed the outer rate"):
            await alone("inside")
    await alone("after")


@simulated()
async def test_a_limit_that_could_bunch_the_calls_under_a_rate_is_refused(cluster, client):
    await client.agent("a").run(limited_under_a_rate)
    assert (happened, await permits(client)) == (["after"], [])


async def limited_in_the_background(agent):
    async with agent.limit(ONE):
        inside = asyncio.create_task(alone("inside"))
        await asyncio.wait([inside])
    await inside


@simulated()
async def test_in_a_plain_run_a_task_belongs_to_the_block_that_starts_it(cluster, client):
    with pytest.raises(Conflict, match="start a background task before or after the block"):
        await client.agent("a").run(limited_in_the_background)
    assert happened == []


DEPLOYED = {}


@tallystick.workflow
async def with_deployed_numbers(agent):
    async with agent.limit(Limit("deployed", **DEPLOYED)):
        await busy(20)


@tallystick.step
async def busy(seconds):
    await request.__wrapped__(None, seconds)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("old", "new", "expected_gaps"),
    [
        ({"concurrency": 1}, {"concurrency": 4}, [0, 0, 0]),
        ({"concurrency": 3}, {"concurrency": 1}, [20, 20, 20]),
        ({"rate": 1 / 86400}, {"rate": 1 / 5}, [5, 5, 5]),
        ({"rate": 1 / 30}, {"rate": 1 / 40}, [40, 40, 40]),
    ],
)
@simulated()
async def test_waiters_get_the_numbers_of_a_deploy(cluster, client, monkeypatch, old, new, expected_gaps):
    monkeypatch.setitem(globals(), "DEPLOYED", old)
    async with client.worker(with_deployed_numbers):
        for n in range(old.get("concurrency", 1)):
            await client.agent(f"holder{n}").start(with_deployed_numbers)
        await eventually(partial(has_begun, old.get("concurrency", 1)), within_s=60, what="all permits are held")
        runs = [await waiting(client, name, with_deployed_numbers) for name in "abc"]
    happened.clear()
    monkeypatch.setitem(globals(), "DEPLOYED", new)
    async with client.worker(with_deployed_numbers):
        await results([*runs, await client.agent("new").start(with_deployed_numbers)])
    assert [round(each) for each in gaps()] == expected_gaps


@simulated()
async def test_turns_that_a_busy_worker_takes_together_are_spaced_again(cluster, client):
    @tallystick.step(limit=Limit("brisk", rate=10))
    async def brisk():
        happened.append((now(), 1))

    @tallystick.workflow
    async def delayed(agent):
        await asyncio.sleep(-now() % 0.5)  # The replays end together, twice a second.
        await brisk()

    runs = [await client.agent(f"a{n}").start(delayed) for n in range(20)]
    async with client.worker(delayed, concurrency=20):
        await results(runs)
    assert min(gaps()) > 0.09
    assert sum(gaps()) < 2.6
