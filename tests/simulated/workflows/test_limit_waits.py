"""What a wait for a permit does to the steps around it, to other waiters, and to its worker."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import nullcontext
from enum import Enum

import pytest

import tallystick
from tallystick import Conflict, Limit, Reason
from tallystick.integrations._adapter.loop import open_loop
from tallystick.runs.limits import permits
from tallystick.runs.retry import RetryPolicy
from tallystick.testing import eventually
from tallystick.workflows import places
from tests.simulated.workflows.harness import happened, has_happened, has_status, note, raises_reason, simulated

pytestmark = pytest.mark.slow

MUTEX = Limit("mutex", concurrency=1)


@tallystick.step(limit=MUTEX, limit_key="key")
async def locked(key, seconds=1):
    await asyncio.sleep(seconds)
    happened.append(key)


@tallystick.workflow
async def locking(agent, key, seconds=1):
    await locked(key, seconds)


@tallystick.step(timeout_s=10, attempts=1)
async def timed_around(own_s):
    await asyncio.sleep(own_s)
    await asyncio.gather(locked("a"), locked("a"))
    await asyncio.sleep(own_s)


@tallystick.workflow
async def timing(agent, own_s):
    await asyncio.gather(locked("a", 60), timed_around(own_s))


@pytest.mark.parametrize("function", [timing, timing.function])
@simulated()
async def test_an_outer_timeout_counts_everything_but_the_wait(cluster, client, function):
    await client.agent("quick").run(function, 3)
    with pytest.raises(TimeoutError, match="took longer than 10 s"):
        await client.agent("slow").run(function, 6)
    assert happened == ["a"] * 6


@tallystick.workflow
async def nesting(agent, pairs, in_child=False):
    async def nest(outer, inner):
        try:
            async with agent.limit(MUTEX, key=outer):
                await agent.sleep(5, key=outer)
                if in_child:
                    await (await agent.client.agent(f"child/{outer}").start(locking, inner)).result()
                else:
                    await locked(inner)
        except Conflict as error:
            return error.reason.name
        return "done"

    return await asyncio.gather(*itertools.starmap(nest, pairs))


@pytest.mark.parametrize(
    ("runs", "in_child", "refusals"),
    [
        ([["ab"], ["ba"]], False, 1),
        ([["ab"], ["bc"], ["ca"]], False, 1),
        ([["ab"], ["ba"]], True, 1),
        ([["xa", "yb", "ab", "ba"]], False, 1),
        ([["ab"], ["bc"], ["cd"]], False, 0),
    ],
)
@simulated()
async def test_one_call_in_a_circle_of_limits_is_refused(cluster, client, runs, in_child, refusals):
    async with client.worker(nesting, locking):
        started = [await client.agent(pairs[0]).start(nesting, pairs, in_child) for pairs in runs]
        ends = [end for run in started for end in await run.result(timeout_s=60)]
    assert [end for end in ends if end != "done"] == [Reason.RUN_CIRCLE.name] * refusals
    assert [each async for each in client.permits()] == []


@tallystick.workflow
async def with_background_task(agent, pause_s, awaits_it):
    async with agent.limit(MUTEX, key="task"):
        tasks = asyncio.gather(locked("task"), locked("task"))
        await agent.sleep(pause_s)
        await note("block")
        if awaits_it:
            await tasks
    await tasks


@pytest.mark.parametrize("pause_s", [0, 60])
@simulated()
async def test_a_background_task_is_refused_only_if_its_block_awaits_it(cluster, client, pause_s):
    async with asyncio.timeout(200):
        await client.agent("a").run(with_background_task, pause_s, awaits_it=False)
        with raises_reason(Reason.RUN_CIRCLE, Conflict):
            await client.agent("b").run(with_background_task, pause_s, awaits_it=True)
    assert happened == ["block", "task", "task", "block"]


@tallystick.workflow
async def sharing_a_pool(agent, awaits_it):
    async def enter():
        async with agent.limit(pool):
            await note("inner")

    async with agent.limit(pool := Limit("pool", concurrency=2)):
        await agent.sleep(5)
        task = asyncio.create_task(enter())
        await (task if awaits_it else agent.sleep(30))
    await task


@pytest.mark.parametrize("awaits_it", [False, True])
@simulated()
async def test_runs_that_fill_a_pool_and_nest_it_are_refused_only_in_a_deadlock(cluster, client, awaits_it):
    async with client.worker(sharing_a_pool):
        runs = [await client.agent(name).start(sharing_a_pool, awaits_it) for name in "ab"]
        ends = await asyncio.gather(*(run.result(timeout_s=100) for run in runs), return_exceptions=True)
    assert [type(end) for end in ends if end] == [Conflict] * awaits_it
    assert len(happened) == 2 - awaits_it


@tallystick.step
async def around_locked(key, count):
    await asyncio.gather(*(locked(key, 5) for _ in range(count)))


@tallystick.workflow
async def of_customer(agent, key, count, is_nested):
    await (around_locked if is_nested else around_locked.__wrapped__)(key, count)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("count", "is_nested", "parked"), [(2, False, 0), (10, False, 9), (1, True, 9), (2, True, 9)])
@simulated()
async def test_waiting_runs_leave_their_worker_to_others(cluster, client, monkeypatch, count, is_nested, parked):
    monkeypatch.setattr(places, "PARKED_RUNS", parked)
    runs = [await client.agent(f"big{n}").start(of_customer, "big", count, is_nested) for n in range(4)]
    await client.agent("small").start(locking, "small")
    async with client.worker(of_customer, locking, concurrency=2):
        for run in runs:
            await run.result(timeout_s=300)
    assert happened == ["small"] + ["big"] * 4 * count


@tallystick.workflow
async def heavy_after_a_permit(agent):
    await around_locked("light", 1)
    await note("begins")
    await asyncio.sleep(30)
    await note("ends")


@pytest.mark.parametrize("parked", [1, 9])
@simulated()
async def test_a_parked_run_continues_only_in_a_free_place(cluster, client, monkeypatch, parked):
    monkeypatch.setattr(places, "PARKED_RUNS", parked)
    runs = [await client.agent(f"a{n}").start(heavy_after_a_permit) for n in range(5)]
    async with client.worker(heavy_after_a_permit, concurrency=2):
        await has_happened("begins")
        assert [await run.status() for run in runs].count("running") == min(5, 2 + parked)
        await (cancelled := runs.pop(2)).cancel()
        for run in runs:
            await run.result(timeout_s=300)
        await has_status(cancelled, "cancelled")
    assert max(itertools.accumulate((each == "begins") - (each == "ends") for each in happened)) == 2


@tallystick.workflow
async def locking_once(agent):
    await locked("kept")
    await agent.receive()
    await note("unlimited")


@simulated()
async def test_a_kept_step_and_a_step_without_the_limit_take_no_permit(cluster, client, called):
    async with client.worker(locking_once):
        await has_status(run := await client.agent("a").start(locking_once), "waiting")
        await client.agent("a").send("continue")
        await run.result(timeout_s=60)
    assert (happened, called["AskPermit"]) == (["kept", "unlimited"], 1)


@simulated()
async def test_a_tool_has_its_whole_time_after_a_question_and_a_wait_for_a_permit(cluster, client):
    async def plain(agent):
        async def tool():
            await asyncio.sleep(8)
            with pytest.raises(TimeoutError):
                await agent.ask("Continue?", timeout_s=20)
            await locked("a", 8)
            await asyncio.sleep(8)

        with open_loop("bot") as loop:
            retry = RetryPolicy(attempts=1, timeout_s=10)
            await asyncio.gather(locked("a", 60), loop.call("tool/ask", 1, tool, retry, is_tool=True))

    with pytest.raises(TimeoutError, match="took longer than 10 s"):
        await client.agent("a").run(plain)
    assert happened == ["a", "a"]


@tallystick.workflow
async def calling_inline(agent, kinds, key, count=1, outer=None):
    if not kinds:
        return await around_locked.__wrapped__(key, count)
    function = calling_inline if kinds[0] == "workflow" else calling_inline.function
    async with agent.limit(MUTEX, key=outer) if outer else nullcontext():
        if outer:
            await agent.sleep(5)
        return await agent.client.agent(f"{agent.name}/child").run(function, kinds[1:], key, count)


INLINE = [["plain"], ["workflow"], ["plain", "workflow", "plain"]]


@pytest.mark.parametrize("kinds", INLINE)
@simulated()
async def test_a_parent_leaves_its_place_to_others_while_its_inline_child_waits(cluster, client, kinds):
    runs = [await client.agent(f"big{n}").start(calling_inline, kinds, "big", 1 + n % 2) for n in range(3)]
    await client.agent("small").start(locking, "small")
    async with client.worker(calling_inline, locking, concurrency=2):
        for run in runs:
            await run.result(timeout_s=300)
    assert happened == ["small"] + ["big"] * 4


@pytest.mark.parametrize("kinds", INLINE[:2])
@simulated()
async def test_an_inline_child_works_only_while_its_parent_has_a_place(cluster, client, kinds):
    holder = asyncio.create_task(client.agent("holder").run(locking, "a", 8))
    await eventually(lambda: anext(client.permits(), None), within_s=5, what="the permit is held")
    run = await client.agent("parent").start(calling_inline, kinds, "a", 2)
    for key in "bc":
        await client.agent(key).start(locking, key, 20 if key == "b" else 1)
    async with client.worker(calling_inline, locking, concurrency=1):
        await asyncio.gather(holder, run.result(timeout_s=100), has_happened("c"))
    assert happened[:3] == ["a", "b", "a"]


@pytest.mark.parametrize("kinds", INLINE)
@simulated()
async def test_a_circle_through_inline_children_is_refused(cluster, client, kinds):
    async with client.worker(calling_inline):
        runs = [await client.agent(key).start(calling_inline, kinds, key, outer=outer) for key, outer in ("ab", "ba")]
        ends = await asyncio.gather(*(run.result(timeout_s=60) for run in runs), return_exceptions=True)
    assert [getattr(end, "reason", end) for end in ends if end] == [Reason.RUN_CIRCLE]
    assert [each async for each in client.permits()] == []


@tallystick.workflow
async def locking_later(agent, key, after_s):
    await agent.sleep(after_s)
    await locked(key)


@tallystick.workflow
async def awaiting_a_busy_agent(agent):
    async with agent.limit(MUTEX, key="a"):
        await agent.sleep(10)
        await (await agent.client.agent("busy").start(locking, "b")).result()
        await agent.sleep(60)


@pytest.mark.parametrize("after_s", [1, 20])
@simulated()
async def test_a_circle_through_the_queue_of_an_agent_is_refused(cluster, client, after_s):
    async with client.worker(awaiting_a_busy_agent, locking_later, locking):
        await client.agent("holder").start(awaiting_a_busy_agent)
        ahead = await client.agent("busy").start(locking_later, "a", after_s)
        with raises_reason(Reason.RUN_CIRCLE, Conflict):
            await ahead.result(timeout_s=60)
        await (await client.agent("busy").start(locking, "a")).result(timeout_s=100)
    assert happened == ["b", "a"]


@simulated()
async def test_a_member_of_an_enum_is_the_same_key_as_its_value(cluster, client):
    async def keys(agent):
        async with agent.limit(MUTEX, key=Enum("Plan", {"FREE": "free"}, type=str).FREE):
            return [each.key async for each in agent.client.permits()]

    assert await client.agent("a").run(keys) == ["free"]


def test_a_period_without_a_rate_is_refused():
    with raises_reason(tallystick.Reason.INVALID_REQUEST, field="rate"):
        Limit("minute", concurrency=300, per_s=60)


@simulated()
async def test_a_run_with_many_keys_has_few_open_requests(cluster, client, monkeypatch):
    async def counted(*args):
        changes.append(1)
        answer = await ask(*args)
        changes.append(-1)
        return answer

    async def crawl(agent):
        await asyncio.gather(*map(locked, range(10)))

    ask, changes = permits.Permits._ask, []
    monkeypatch.setattr(permits.Permits, "_ask", counted)
    monkeypatch.setattr(permits, "_OPEN_REQUESTS", 3)
    await client.agent("a").run(crawl)
    assert (max(itertools.accumulate(changes)), len(happened)) == (3, 10)


@simulated()
async def test_units_delay_the_next_call_only_in_their_own_namespace(cluster, client):
    async def spend(agent):
        async with agent.limit(Limit("words", rate=60, per_s=60), units=10):
            return cluster.now

    async with cluster.connect(namespace="other") as other:
        times = [await each.agent("a").run(spend) for each in (client, other, client)]
    assert [round(each - times[0]) for each in times] == [0, 0, 10]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(("sizes", "most_s"), [([900] * 3, 121), ([1, 1000, 300, 300, 1, 600], 181), ([70] * 29, 125)])
@simulated()
async def test_no_period_gets_more_units_than_the_rate(cluster, client, sizes, most_s):
    async def spend(agent):
        with raises_reason(tallystick.Reason.INVALID_REQUEST, field="units"):
            agent.limit(words, units=1001)
        for units in sizes:
            async with agent.limit(words, units=units):
                grants.append((cluster.now, units))

    words, grants = Limit("words", rate=1000, per_s=60), []
    await client.agent("a").run(spend)
    assert max(sum(units for at, units in grants if start <= at < start + 59.8) for start, _ in grants) <= 1000
    assert grants[-1][0] - grants[0][0] < most_s


@pytest.mark.long
@pytest.mark.parametrize(
    "pairs",
    [
        [*([f"x{n}", "a"] for n in range(40)), "ab", "ba"],
        [[str(n), str((n + 1) % 110)] for n in range(110)],
    ],
    ids=["behind other waits", "long"],
)
@simulated()
async def test_a_circle_among_many_waits_of_one_run_is_refused(cluster, client, pairs):
    async with asyncio.timeout(600):
        ends = await client.agent("a").run(nesting, pairs)
    assert [end for end in ends if end != "done"] == [Reason.RUN_CIRCLE.name]


@tallystick.workflow
async def passing_down(agent, held, wanted, depth, sleepers=0):
    async with agent.limit(MUTEX, key=held) if held else nullcontext():
        await agent.sleep(5 if wanted else 100)
        if depth:
            tasks = enumerate([("", 0)] * sleepers + [(wanted, depth - 1)])
            team = [await agent.client.agent(f"{agent.name}/{n}").start(passing_down, "", *task) for n, task in tasks]
            await agent.results(team)
        elif wanted:
            await locked(wanted)


@pytest.mark.parametrize(("depth", "sleepers"), [(3, 0), pytest.param(1, 33, marks=pytest.mark.long)])
@simulated()
async def test_a_circle_through_deep_or_large_teams_is_refused(cluster, client, depth, sleepers):
    async with client.worker(passing_down):
        runs = [await client.agent(keys).start(passing_down, *keys, depth, sleepers) for keys in ("ab", "ba")]
        ends = await asyncio.gather(*(run.result(timeout_s=300) for run in runs), return_exceptions=True)
    assert [end.reason for end in ends if end] == [Reason.RUN_CIRCLE]


@simulated()
async def test_a_run_that_is_suspended_at_once_does_not_watch_its_place(cluster, client, monkeypatch):
    async def watch(*_):
        happened.append("watched")

    monkeypatch.setattr(permits.Permits, "_watch", watch)
    async with client.worker(locking):
        for run in [await client.agent(name).start(locking, "key") for name in "ab"]:
            await run.result(timeout_s=60)
    assert happened == ["key", "key"]


@tallystick.workflow
async def asking_beside_steps(agent):
    async def block():
        async with agent.limit(MUTEX, key="a"):
            await agent.ask("Continue?")

    await asyncio.gather(block(), locked("a"), locked("a"))


@simulated()
async def test_a_block_that_asks_beside_steps_with_its_limit_is_suspended(cluster, client, called):
    async with client.worker(asking_beside_steps):
        run = await client.agent("a").start(asking_beside_steps)
        await cluster.sleep(30)
        assert (await run.status(), called["SuspendRun"], happened) == ("waiting", 1, [])
        await client.answer((await anext(client.questions())).id, value=True)
        await run.result(timeout_s=60)
    assert happened == ["a", "a"]


@tallystick.step(limit=Limit("seldom", rate=10, per_s=60), limit_units=10)
async def seldom():
    return asyncio.get_running_loop().time()


@tallystick.workflow
async def slow_to_replay(agent):
    await asyncio.sleep(3)
    return await seldom()


@simulated()
async def test_a_turn_that_was_missed_does_not_count_for_the_rate(cluster, client):
    async with client.worker(slow_to_replay):
        runs = [await client.agent(name).start(slow_to_replay) for name in "abc"]
        times = sorted([await run.result(timeout_s=300) for run in runs])
    assert all(59.8 < later - earlier < 66 for earlier, later in itertools.pairwise(times))
