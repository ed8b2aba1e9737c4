"""The work of reads of parts, of many states and of filtered checkpoints, counted in mutations, rows and calls."""

from __future__ import annotations

import asyncio

import pytest

from tallystick import Compacted, Mutation, NotFound, Overloaded, ops
from tallystick._model import selection
from tallystick_node.api.reads import ReadServicer
from tallystick_node.core import limits
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state import checkpoint_search, queries, rebuild, replays
from tests.simulated.harness.reads import conversation, counted_calls, keep_only, listed, restart, run


def recorded(monkeypatch, owner, name):
    """Records the arguments of each call of a function."""
    calls, inner = [], getattr(owner, name)

    def call(*arguments, **options):
        calls.append(arguments)
        return inner(*arguments, **options)

    monkeypatch.setattr(owner, name, call)
    return calls


@pytest.fixture
def replayed(monkeypatch):
    return recorded(monkeypatch, rebuild, "decode_mutation")


@pytest.fixture
def page_sizes(monkeypatch):
    sizes, inner = [], ReadServicer._states

    async def states(*arguments):
        response = await inner(*arguments)
        sizes.append(sum(len(part) for each in response.states for part in each.parts))
        return response

    monkeypatch.setattr(ReadServicer, "_states", states)
    return sizes


@pytest.mark.slow
@pytest.mark.parametrize("step", [1, -1], ids=["ascending", "descending"])
def test_600_points_of_a_growing_state_cost_one_replay(step, replayed, page_sizes):
    async def scenario(cluster, client):
        await conversation(client.agent("a"), 600, size=200)
        await restart(cluster)
        replayed.clear()
        at = range(1, 601)[::step]
        assert [len(each.state["messages"]) async for each in client.agent("a").states(at=at)] == list(at)
        assert 400 < len(replayed) <= 600
        assert 10 < len(page_sizes) < 20 and max(page_sizes) <= limits.PAGE_BYTES

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("step", [1, -1], ids=["ascending", "descending"])
def test_points_of_a_long_log_start_at_snapshots(step, replayed):
    async def scenario(_cluster, client):
        agent = client.agent("a")
        for _ in range(20):
            await agent.append_many([Mutation.of(ops.increment("/n"))] * 150)
        at = range(5, 3000, 750)[::step]
        assert [each.state async for each in agent.states(at=at, path="/n")] == list(at)
        assert len(replayed) == 5 * len(at)

    run(scenario)


@pytest.mark.slow
def test_a_page_ends_at_the_limit_of_work_and_memory_stays_bounded(monkeypatch, page_sizes):
    monkeypatch.setattr("tallystick_node.storage.limits.REPLAY_BYTES", 20_000)
    monkeypatch.setattr("tallystick_node.storage.limits.PAGE_WORK_BYTES", 50_000)
    monkeypatch.setattr("tallystick_node.storage.limits.REPLAYS_BYTES", 400_000)
    kept, moves = recorded(monkeypatch, replays.Replays, "keep"), recorded(monkeypatch, replays.Replay, "forward")

    async def scenario(_cluster, client):
        for name in "abcdef":
            await conversation(client.agent(name), 120)
            at = [*range(1, 120, 2), 110, 60]
            states = client.agent(name).states(at=at, path="/messages", last=1)
            assert [each.state[0][0] + 1 async for each in states] == at
        assert len(page_sizes) >= 3 * 6
        assert all(replay.seq - replay.first_seq < 60 for _, replay in kept)
        assert max(len(rows) for _, _, rows in moves) < 60
        assert 0 < kept[0][0].kept_bytes <= 400_000

    run(scenario)


def test_a_part_of_the_head_needs_neither_the_whole_state_nor_the_last_mutation(monkeypatch, replayed):
    together = recorded(monkeypatch, ReadServicer, "read_together")

    async def scenario(_cluster, client):
        agent = client.agent("a")
        await agent.append(ops.set("/small", [1, 2]), ops.set("/large", "x" * 500_000), checkpoint="c")
        await agent.read(path="/small")
        whole, loaded = recorded(monkeypatch, queries, "canonical_json"), recorded(monkeypatch, queries, "point_at")
        dumped = recorded(monkeypatch, selection.orjson, "dumps")
        found = await asyncio.gather(*(agent.read(path="/small", last=1) for _ in range(10)))
        assert [each.state for each in found] == [[2]] * 10
        assert (whole, loaded, replayed, dumped) == ([], [], [], [([2],)] * 10)
        assert [len(requests) for _, requests, _ in together] == [10]

    run(scenario)


@pytest.mark.slow
def test_the_newest_checkpoint_is_one_call_with_few_rows(monkeypatch):
    monkeypatch.setattr("tallystick_node.storage.limits.CHECKPOINTS_EXAMINED", 50)
    calls, rows = counted_calls(monkeypatch), recorded(monkeypatch, checkpoint_search, "checkpoint_of")

    async def scenario(_cluster, client):
        agent = client.agent("a")
        for number in range(1, 201):
            await agent.append(ops.set("/n", number), checkpoint=f"c{number}", metadata={"n": number})
        side = await agent.fork("side", at=3)
        searches = recorded(monkeypatch, SqliteConnection, "each")
        for log, name in ((agent, "c200"), (side, "c3")):
            calls.clear()
            rows.clear()
            assert [each.name async for each in log.checkpoints(newest_first=True, limit=1)] == [name]
            assert (calls, len(rows)) == ({"FindCheckpoints": 1}, 2)
        for sql, statement, values in list(searches):
            assert "TEMP B-TREE" not in str(sql.rows(f"EXPLAIN QUERY PLAN {statement}", values)), "it sorts all rows"
        calls.clear()
        assert [each.name async for each in agent.checkpoints(newest_first=True, where={"n": 1})] == ["c1"]
        assert calls == {"FindCheckpoints": 4}

    run(scenario)


def test_pages_of_checkpoints_and_of_agents_are_limited_by_bytes(monkeypatch):
    monkeypatch.setattr(limits, "PAGE_BYTES", 2500)
    calls = counted_calls(monkeypatch)

    async def scenario(_cluster, client):
        for number, size in enumerate([10, 1000, 2000, 5000]):
            await client.agent(f"a{number}").append(ops.set("/x", "x" * size))
            await client.agent("a0").checkpoint(f"c{number}", metadata={"x": "x" * size})
        calls.clear()
        assert len(await listed(client.states())) == len(await listed(client.agent("a0").checkpoints(prefix="c"))) == 4
        assert calls == {"ListStates": 3, "FindCheckpoints": 3}

    run(scenario)


async def slow_to_replay(cluster, agent, thread_s):
    await conversation(agent, 8, size=50_000)
    cluster.loop.thread_s = lambda: thread_s


def test_a_long_replay_holds_up_no_other_read_and_outlasts_attempts(replayed):
    async def scenario(cluster, client):
        await client.agent("small").append(ops.set("/n", 1))
        await slow_to_replay(cluster, client.agent("large"), 4.0)  # longer than any attempt
        reading = asyncio.create_task(client.agent("large").read(seq=7, path="/messages/6/0"))
        await cluster.sleep(1)
        assert (await client.agent("small").read(path="/n")).state == 1 and not reading.done()
        assert (await reading).state == 6
        assert len(replayed) <= 2 * 7, "the third attempt found the replay of the first"

    run(scenario)


def test_replays_at_the_same_time_are_limited(monkeypatch):
    monkeypatch.setattr("tallystick_node.storage.limits.REPLAYS_RUNNING", 1)

    async def scenario(cluster, client):
        await conversation(client.agent("small"), 2)
        await slow_to_replay(cluster, client.agent("large"), 1.0)
        reading = asyncio.create_task(client.agent("large").read(seq=7, path="/messages/6/0"))
        await cluster.sleep(0.1)
        with pytest.raises(Overloaded):
            await client.agent("small").read(seq=1, path="/messages", timeout_s=0.5)
        assert (await client.agent("small").read(path="/messages/1/0")).state == 1
        assert (await reading).state == 6
        assert (await client.agent("small").read(seq=1, path="/messages/0/0")).state == 0

    run(scenario)


@pytest.mark.parametrize("error", [NotFound, Compacted])
def test_a_log_that_goes_during_a_replay_ends_the_read_and_not_the_node(error, monkeypatch):
    monkeypatch.setattr("tallystick_node.storage.limits.REPLAY_BYTES", 300_000)

    async def scenario(cluster, client):
        agent = client.agent("large")
        await conversation(agent, 8, size=50_000)
        inner = asyncio.to_thread

        async def later(function, *arguments):
            if function.__name__ in ("_json", "forward"):
                await asyncio.sleep(0.5)
            return await inner(function, *arguments)

        monkeypatch.setattr(asyncio, "to_thread", later)
        reading = asyncio.create_task(listed(agent.states(at=[7, 6], path="/messages/0/0")))
        await cluster.sleep(0.1)
        await (agent.delete() if error is NotFound else keep_only(client, 1))
        with pytest.raises(error):
            await reading

    run(scenario)


def test_two_readers_of_one_log_get_their_own_states(replayed):
    async def scenario(_cluster, client):
        await conversation(client.agent("a"), 400, size=10)
        orders = [range(1, 400), range(399, 0, -1)]
        reads = [listed(client.agent("a").states(at=at, path="/messages", last=1)) for at in orders]
        for at, found in zip(orders, await asyncio.gather(*reads), strict=True):
            assert [each.state[0][0] + 1 for each in found] == list(at)
        assert len(replayed) <= 2 * 400

    run(scenario)
