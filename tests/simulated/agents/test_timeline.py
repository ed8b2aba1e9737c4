"""Summaries of ranges of logs."""

from __future__ import annotations

import pytest

from tallystick import Invalid, NotFound, ops
from tests.simulated.harness.reads import run

LIMITS = "tallystick_node.storage.limits"


async def nothing():
    return None


async def rounds(agent, count, first=0):
    """Each round has five mutations: a turn around a step and an append with a checkpoint, under a lease."""
    for number in range(first, first + count):
        async with agent.lease(), agent.turn():
            await agent.step(f"s{number}", nothing)
            await agent.append(ops.set("/n", number), checkpoint=f"c{number}")


def spans(items):
    return [(each.begun_seq, each.ended_seq) for each in items]


def changes(timeline):
    return [(each.seq, each.change, each.epoch) for each in timeline.leases]


def test_a_range_has_what_happened_in_it(monkeypatch):
    monkeypatch.setattr(f"{LIMITS}.SCAN_BATCH_ROWS", 2)

    async def scenario(_cluster, client):
        agent = client.agent("a")
        await rounds(agent, 2)
        await rounds(client.agent("ab"), 1)
        await rounds(agent, 1, first=2)
        await agent.steps.begin("open")
        await agent.fork("side", at=9)

        whole = await agent.timeline()
        assert (whole.first_seq, whole.last_seq, whole.oldest_seq, whole.head_seq) == (1, 16, 1, 16)
        logged = [(each.seq, each.time, each.actor) async for each in agent.log()]
        assert [(each.seq, each.time, each.actor) for each in whole.samples] == logged
        assert spans(whole.turns) == [(1, 5), (6, 10), (11, 15)]
        assert spans(whole.steps) == [(2, 3), (7, 8), (12, 13), (16, 0)]
        assert changes(whole)[:3] == [(0, "acquired", 1), (5, "released", 1), (5, "acquired", 2)]
        assert (len(whole.leases), whole.partial) == (6, frozenset())

        part = await agent.timeline(first_seq=8, last_seq=11, samples=2)
        assert [each.seq for each in part.samples] == [8, 11]
        assert [(each.seq, each.name) for each in part.checkpoints] == [(9, "c1")]
        assert spans(part.turns) == [(6, 10), (11, 15)]
        assert [(each.name, each.status) for each in part.steps] == [("s1", "completed")]
        assert [(each.name, each.status) for each in part.open_steps] == [("open", "begun")]
        assert changes(part) == [(5, "acquired", 2), (10, "released", 2), (10, "acquired", 3)]
        assert [(each.seq, each.branch) for each in part.forks] == [(9, "side")]

        beyond = await agent.timeline(first_seq=2**62)
        assert (beyond.samples, beyond.steps, len(beyond.open_steps)) == ((), (), 1)
        with pytest.raises(NotFound):
            await client.agent("none").timeline()
        for options in ({"samples": 1001}, {"limit": 0}, {"first_seq": -1}):
            with pytest.raises(Invalid, match=next(iter(options))):
                await agent.timeline(**options)

    run(scenario)


@pytest.mark.slow
def test_a_branch_has_its_parents_history_up_to_the_fork():
    async def scenario(_cluster, client):
        agent = client.agent("a")
        await rounds(agent, 3)
        side = await agent.fork("side", at=7)
        await side.append(ops.set("/n", -1), checkpoint="own")

        found = await side.timeline()
        assert [each.seq for each in found.samples] == [*range(1, 9)]
        assert [each.name for each in found.checkpoints] == ["c0", "own"]
        assert spans(found.turns) == [(1, 5), (6, 0)]
        assert (spans(found.steps), spans(found.open_steps)) == ([(2, 3), (7, 0)], [(7, 0)])
        assert found.leases == found.forks == ()

        await side.fork("inner")
        await side.checkpoint("after-the-fork")
        assert [each.name for each in (await agent.on_branch("inner").timeline()).checkpoints] == ["c0", "own"]

        await side.steps.complete("s1", 1, None)
        found = await side.timeline()
        assert (spans(found.steps), found.open_steps) == ([(2, 3), (7, 9)], ())

    run(scenario)


def test_open_steps_are_limited_and_have_no_later_attempt(monkeypatch):
    monkeypatch.setattr(f"{LIMITS}.SCAN_BATCH_ROWS", 1)

    async def scenario(_cluster, client):
        agent = client.agent("a")
        await agent.steps.begin("send")
        await agent.step("send", nothing, on_ambiguous="retry")
        found = await agent.timeline()
        assert (spans(found.steps), found.open_steps) == ([(1, 0), (2, 3)], ())
        for name in "abc":
            await agent.steps.begin(name)
        found = await agent.timeline(first_seq=6, limit=1)
        assert (spans(found.steps), len(found.open_steps), found.partial) == ([(6, 0)], 1, {"open_steps"})

    run(scenario)


@pytest.mark.slow
def test_too_many_are_spread_over_the_range_and_marked(monkeypatch):
    async def scenario(_cluster, client):
        agent = client.agent("a")
        await rounds(agent, 20)
        found = await agent.timeline(limit=4)
        assert found.partial == {"checkpoints", "turns", "steps", "leases"}
        assert [each.seq for each in found.checkpoints] == [4, 29, 54, 79]
        assert [each.begun_seq for each in found.turns] == [1, 26, 51, 76]
        assert len(found.steps) == 4
        assert found.steps[-1].begun_seq - found.steps[0].begun_seq > 50
        assert [each.epoch for each in found.leases] == [19, 19, 20, 20]

        for name, value in {"TIMELINE_EVENTS": 10, "TIMELINE_STEPS": 4, "SCAN_BATCH_ROWS": 2}.items():
            monkeypatch.setattr(f"{LIMITS}.{name}", value)
        found = await agent.timeline()
        assert found.partial == {"steps", "open_steps", "leases"}
        assert [each.epoch for each in found.leases] == [19, 20, 20]

    run(scenario)


def test_the_range_is_cut_to_the_retained_mutations():
    async def scenario(_cluster, client):
        agent = client.agent("a")
        await rounds(agent, 3)
        await agent.compact(before=10)
        found = await agent.timeline()
        kept = [each.seq async for each in agent.log()]
        assert found.first_seq == found.oldest_seq == kept[0] > 1
        assert [each.seq for each in found.samples] == kept

    run(scenario)


def test_the_mutations_of_a_range(monkeypatch):
    monkeypatch.setattr("tallystick.agents.reads.PAGE", 2)

    async def scenario(_cluster, client):
        agent = client.agent("a")
        await rounds(agent, 1)
        for limit, seqs in {0: [], 3: [2, 3, 4], 9: [2, 3, 4, 5]}.items():
            assert [each.seq async for each in agent.log(after_seq=1, limit=limit)] == seqs

    run(scenario)
