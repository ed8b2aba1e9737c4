"""Parts of states, many states and filtered checkpoints: results, errors, causality and consistency."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from tallystick import Consistency, Invalid, NotFound, Reason, Unavailable, ops
from tests.simulated.harness.reads import (
    conversation,
    counted_calls,
    keep_only,
    listed,
    restart,
    run,
    until_error,
)


async def names(items):
    return [each.name async for each in items]


def test_parts():
    async def scenario(_cluster, client):
        agent = client.agent("a")
        await agent.append(ops.set("/none", None), ops.set("/a~1b", b"\xff"), ops.set("/list", [1, 2, 3]))
        first = await agent.read()
        await asyncio.sleep(1)
        await agent.append(ops.append("/list", 4), checkpoint="c")
        await agent.record("note", 1)

        assert (await agent.read(path="/none")).state is None
        assert (await agent.read(path="/a~1b")).state == b"\xff"
        assert [(await agent.read(path="/list", last=n)).state for n in (0, 1, 5)] == [[], [4], [1, 2, 3, 4]]
        assert (await agent.read(path="/list", last=1, time=first.time)).state == [3]
        assert [each.seq async for each in agent.states(at=[first.time, "c", 0, 0])] == [1, 2, 0, 0]
        assert (await agent.read(paths=["/list", "/none", "/no"], last=1)).state == {"/list": [4], "/none": None}
        bare = await agent.read(paths=[])
        assert (bare.state, bare.seq, bare.checkpoint.name) == ({}, 3, "c")
        tailed = await agent.read(path="/list/3", tail=5)
        assert (tailed.state, [each.kind for each in tailed.tail]) == (4, ["note"])
        assert (await agent.read(paths=["/list"], at_turn=True)).state == {}

        with pytest.raises(NotFound) as missing:
            await agent.read(path="/list/3", seq=1)
        assert (missing.value.reason, missing.value.metadata["seq"]) == (Reason.PATH_NOT_FOUND, "1")
        with pytest.raises(NotFound) as missing:
            await client.agent("nobody").read(path="/list")
        assert missing.value.reason is Reason.AGENT_NOT_FOUND

    run(scenario)


def test_a_part_does_not_count_as_the_state_last_read():
    async def scenario(_cluster, client):
        agent = client.agent("a")
        await agent.append(ops.set("/mine", 1))
        await agent.read()
        await client.agent("a").append(ops.set("/theirs", 1))
        await agent.read(path="/theirs")
        await agent.read(paths=[""], tail=1)
        await listed(agent.states(at=[2]))
        await agent.save({"mine": 2})
        assert (await agent.read()).state == {"mine": 2, "theirs": 1}

    run(scenario)


def test_states_have_their_schema_versions():
    async def scenario(_cluster, client):
        agent = client.agent("a")
        await agent.append(ops.set("/n", 1))
        await client.schemas.register("state of a", {"type": "object"})
        await agent.append(ops.set("/n", 2), schema_version=1)
        found = await listed(agent.states(at=[2, 1], path="/n"))
        assert [(each.state_version, each.given_version) for each in found] == [(1, 1), (0, 0)]
        assert [each.state_version async for each in client.states()] == [1]

    run(scenario)


@pytest.mark.slow(keep=1)
def test_listing_with_states(monkeypatch):
    monkeypatch.setattr("tallystick_node.core.limits.PAGE_ITEMS", 500)
    monkeypatch.setattr("tallystick_node.storage.limits.PAGE_WORK_BYTES", 10_000)

    async def scenario(_cluster, client):
        for number in range(45):
            await client.agent(f"s/{number:02}").append(ops.set("/title" if number % 20 == 0 else "/x", number))
        await client.agent("s/00").fork("side")
        for name in ("s", "t", "tallystick.questions/x"):
            await client.agent(name).append(ops.set("/title", name))

        titles = {each.name: each.state async for each in client.states(prefix="s/", path="/title")}
        assert titles == {"s/00": 0, "s/20": 20, "s/40": 40}
        assert await names(client.states(path="/title", after="s/00", limit=3)) == ["s/20", "s/40", "t"]
        assert await names(client.states(paths=["/title", "/no"], after="s/40")) == ["t"]
        assert await names(client.states(limit=0)) == []
        for options in ({}, {"prefix": "s/", "after": "a"}, {"prefix": "s", "after": "s"}, {"after": "s/435"}):
            wanted = [name for name in await names(client.agents()) if name > options.get("after", "")]
            wanted = [name for name in wanted if name.startswith(options.get("prefix", ""))]
            assert await names(client.agents(**options)) == await names(client.states(**options)) == wanted

    run(scenario)


def test_a_list_of_checkpoints_continues_over_pages(monkeypatch):
    monkeypatch.setattr("tallystick.agents.checkpoints._PAGE", 3)

    async def scenario(_cluster, client):
        agent = client.agent("a")
        await agent.append(ops.set("/n", 1))
        for number in range(10, 0, -1):  # the order is not that of the names
            await agent.checkpoint(f"c{number}", metadata={"odd": number % 2 == 1, "one": 1})
        assert await names(agent.checkpoints(before="c3", where={"odd": True})) == ["c9", "c7", "c5"]
        assert await names(agent.checkpoints(newest_first=True, where={"odd": False}, limit=1)) == ["c2"]
        assert await names(agent.checkpoints(newest_first=True, before="c2", limit=4)) == ["c3", "c4", "c5", "c6"]
        assert await names(agent.checkpoints(limit=4, where={})) == ["c10", "c9", "c8", "c7"]
        for where in ({"one": True}, {"odd": 1}, {"other": None}, {"one": 1, "odd": None}):
            assert await names(agent.checkpoints(where=where)) == []
        with pytest.raises(NotFound) as missing:
            await names(agent.checkpoints(before="c0"))
        assert missing.value.reason is Reason.CHECKPOINT_NOT_FOUND

    run(scenario)


def test_metadata_is_compared_as_json():
    values = [1, True, "1", b"1", None, [1], [True], [1, 2], [], {}, {"k": 1}, {"k": True}, {"k": 1, "l": 2}]

    async def scenario(_cluster, client):
        agent = client.agent("a")
        for number, value in enumerate(values):
            await agent.append(ops.set("/n", 1), checkpoint=f"c{number}", metadata={"a/b": value})
        for number, value in enumerate(values):
            assert await names(agent.checkpoints(where={"a/b": value})) == [f"c{number}"]
        assert await names(agent.checkpoints(where={"/a~1b/k": 1.0})) == ["c10", "c12"]

    run(scenario)


def test_branches_and_retention(monkeypatch):
    monkeypatch.setattr("tallystick_node.storage.state.snapshots._MIN_MUTATIONS", 5)

    async def scenario(_cluster, client):
        main = client.agent("a")
        for number in range(1, 4):
            await main.append(ops.set("/n", number), checkpoint=f"c{number}")
        early, late = await main.fork("early", at=2), await main.fork("late")
        await main.checkpoint("after-fork")
        assert await names(late.checkpoints(newest_first=True)) == ["c3", "c2", "c1"]
        for number in range(4, 10):
            await main.append(ops.set("/n", number), checkpoint=f"c{number}")
        await early.append(ops.set("/n", 30), checkpoint="own")
        for number in (40, 50, 60):
            await early.append(ops.set("/n", number))
        assert await names(late.checkpoints(newest_first=True)) == ["c3", "c2", "c1"]
        assert await names(early.checkpoints(newest_first=True)) == ["own", "c2", "c1"]
        assert await names(early.checkpoints(before="own", limit=5)) == ["c1", "c2"]
        assert [each.state async for each in early.states(at=[5, "own", "c2"], path="/n")] == [50, 30, 2]

        old = client.agent("old")
        for number in range(1, 5):
            await old.append(ops.set("/n", number), checkpoint=f"c{number}")
        await old.pin("c2")
        await old.read(seq=1, path="/n")
        await keep_only(client, 1)
        assert [each.state async for each in old.states(at=[3, "c2", 3, 4], path="/n")] == [3, 2, 3, 4]
        assert await until_error(old.states(at=[1])) == ([], Reason.COMPACTED)
        assert [each.is_pinned async for each in old.checkpoints(newest_first=True, prefix="c2")] == [True]

    run(scenario)


def test_a_compacted_branch_of_a_complete_log():
    async def scenario(_cluster, client):
        await conversation(client.agent("a"), 2)
        side = await client.agent("a").fork("side")
        await conversation(side, 6)
        await side.read(seq=1, path="/messages")
        await keep_only(client, 3)
        assert [len(each.state["messages"]) async for each in side.states(at=[7, 5, 6])] == [7, 5, 6]

    run(scenario)


def test_large_states_that_are_not_in_memory():
    async def scenario(cluster, client):
        for name in "abc":
            await client.agent(name).append(ops.set("/name", name), ops.set("/large", "x" * 300_000))
        await restart(cluster)
        assert [each.state async for each in client.states(path="/name")] == ["a", "b", "c"]

    run(scenario)


def test_a_part_is_not_taken_for_an_upcasted_state():
    async def scenario(_cluster, client):
        await client.agent("a").append(ops.set("/n", 1))
        client._calls.versions._given["a", "main"] = 1
        await client.agent("a").read(path="/n")
        assert not client._calls.versions._given

    run(scenario)


def test_reads_are_recorded_for_causality_and_sessions():
    async def scenario(cluster, client):
        await client.agent("a").append(ops.set("/n", 1), checkpoint="c")
        done = await client.agent("a").append(ops.set("/n", 2))
        for read, seq in [
            (lambda other: other.agent("a").read(path="/n"), 2),
            (lambda other: other.agent("a").read(path="/n", seq=1, tail=5), 1),
            (lambda other: other.agent("a").read(paths=["/n"], at_turn=True, tail=5), 2),
            (lambda other: listed(other.agent("a").states(at=[1])), 1),
            (lambda other: listed(other.agent("a").checkpoints(newest_first=True)), 1),
            (lambda other: listed(other.states(path="/n")), 2),
        ]:
            async with cluster.connect() as other:
                await read(other)
                assert [(log.agent, log.seq) for log in other.observed.logs] == [("a", seq)]
                assert other.session == (done.revision,)

    run(scenario)


def test_an_agent_that_is_created_again_has_none_of_its_old_states():
    async def scenario(cluster, client):
        agent = client.agent("a")
        async with cluster.connect() as reader:
            for turns, size in ((5, 1), (3, 2)):
                await conversation(agent, turns, size)
                states = reader.agent("a").states(at=[2, 1], path="/messages/0/1")
                assert [each.state async for each in states] == ["x" * size] * 2
                await reader.agent("a").read(path="/messages")
                assert [log.seq for log in reader.observed.logs] == [turns]
                await agent.delete()

    run(scenario)


def test_overlapping_paths_have_a_limit(monkeypatch):
    monkeypatch.setattr("tallystick._common.call_limits.READ_PARTS_BYTES", 150)

    async def scenario(_cluster, client):
        await client.agent("a").append(ops.set("/a", "x" * 100))
        with pytest.raises(Invalid) as refused:
            await client.agent("a").read(paths=["", "/a"])
        assert refused.value.reason is Reason.TOO_LARGE

    run(scenario)


@pytest.mark.slow(keep=2)
@pytest.mark.parametrize(
    ("call", "field"),
    [
        (lambda agent: agent.read(path="x"), "path"),
        (lambda agent: agent.read(path="/~2"), "path"),
        (lambda agent: agent.read(path="/\ud83d"), "path"),
        (lambda agent: agent.read(path="/" + "x" * 5000), "path"),
        (lambda agent: agent.read(paths=[0]), "path"),
        (lambda agent: agent.read(paths="/x"), "paths"),
        (lambda agent: agent.read(path="/x", paths=["/y"]), "paths"),
        (lambda agent: agent.read(paths=[f"/{n}" for n in range(1001)]), "paths"),
        (lambda agent: agent.read(last=-1), "last"),
        (lambda agent: agent.read(last=0.5), "last"),
        (lambda agent: listed(agent.states(at="name")), "at"),
        (lambda agent: listed(agent.states(at=3)), "at"),
        (lambda agent: listed(agent.states(at=[-1])), "seq"),
        (lambda agent: listed(agent.states(at=[True])), "seq"),
        (lambda agent: listed(agent.checkpoints(limit=-1)), "limit"),
        (lambda agent: listed(agent.checkpoints(before="")), "before"),
        (lambda agent: listed(agent.checkpoints(where={1: 1})), "where"),
        (lambda agent: listed(agent.checkpoints(where={"/~": 1})), "where"),
        (lambda agent: listed(agent.checkpoints(where={str(n): 1 for n in range(101)})), "where"),
        (lambda agent: listed(agent.checkpoints(where={"a": "x" * 200_000})), "where"),
    ],
)
def test_wrong_arguments_are_refused_before_a_call(call, field, monkeypatch):
    calls = counted_calls(monkeypatch)

    async def scenario(_cluster, client):
        with pytest.raises(Invalid) as refused:
            await call(client.agent("a"))
        assert (refused.value.metadata["field"], calls) == (field, {})

    run(scenario)


def test_a_long_listing_lets_writes_pass_and_leaves_out_what_they_delete(monkeypatch):
    """A watch from the revision of a state misses no change, although the page was finished later."""
    monkeypatch.setattr("tallystick_node.storage.limits.REBUILT_AT_ONCE_BYTES", 2000)
    monkeypatch.setattr("tallystick_node.core.limits.PAGE_ITEMS", 4)
    monkeypatch.setattr("tallystick.agents.reads.PAGE", 4)

    async def scenario(_cluster, client):
        for name in "abcdef":
            await client.agent(name).append(ops.set("/n", 1))
        written = []

        async def pause(_seconds):
            if not written:
                written.append(await client.agent("a").append(ops.set("/n", 2)))
                await client.agent("c").delete()

        monkeypatch.setattr("tallystick_node.api.reads.asyncio", SimpleNamespace(sleep=pause))
        found = await listed(client.states(path="/n"))
        assert [(each.name, each.state) for each in found] == [(name, 1) for name in "abdef"]
        assert found[0].revision.position < written[0].revision.position <= found[1].revision.position

    run(scenario)


@pytest.mark.slow
def test_a_node_that_is_cut_off_answers_only_what_its_consistency_allows():
    reads = [
        lambda client: asyncio.gather(*(client.agent("a").read(path="/n") for _ in range(3))),
        lambda client: listed(client.agent("a").states(at=[1])),
        lambda client: listed(client.states()),
        lambda client: listed(client.agent("a").checkpoints(newest_first=True)),
    ]

    async def scenario(cluster, client):
        await client.agent("a").append(ops.set("/n", 1), checkpoint="c")
        await cluster.wait_equal()
        behind = cluster.others(await cluster.wait_for_leader())[0]
        cluster.partition([behind], cluster.others(behind))
        done = await client.agent("a").append(ops.set("/n", 2))
        for consistency in Consistency:
            async with cluster.connect(nodes=[behind], consistency=consistency, timeout_s=2, place="apart") as reader:
                reader._calls.endpoints.learn_leader = lambda _: None
                reader.join_session(done.revision)
                for read in reads:
                    if consistency is Consistency.LOCAL:
                        assert (await read(reader))[0].seq == 1
                    else:
                        with pytest.raises(Unavailable):
                            await read(reader)

    run(scenario, nodes=3)
