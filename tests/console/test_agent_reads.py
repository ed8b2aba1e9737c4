"""The reads of the agent page, without a browser."""

import asyncio
import random
import uuid
from concurrent.futures import ThreadPoolExecutor
from copy import replace
from datetime import UTC, datetime

import pytest

import tallystick
from tallystick import ChangeKind, Mutation, ObservedContext, TallystickError, ops
from tallystick._model.step_names import readable_name
from tallystick_node.console import formats, limits
from tallystick_node.console.agent.knowledge import SourceChange, read_changes, read_knowledge, read_up_to
from tallystick_node.console.agent.lists import read_attempts
from tallystick_node.console.agent.log_reads import read_backward, read_head
from tallystick_node.console.agent.point_parts import read_writers
from tallystick_node.console.agent.points import Selection, Zoom, find_point, parse_time
from tallystick_node.console.agent.runs import read_outcome
from tallystick_node.console.agent.timeline import marks_of
from tests.console.harness import on_thread


@pytest.fixture
def run(endpoints):
    """Runs a coroutine function with two clients of a new namespace. Playwright has the loop of this thread."""

    async def connected(test):
        namespace = f"t-{uuid.uuid4().hex[:8]}"
        async with (
            tallystick.connect(endpoints, namespace=namespace, actor="ann", timeout_s=30) as ann,
            tallystick.connect(endpoints, namespace=namespace, actor="bob", timeout_s=30, observe=False) as bob,
        ):
            await test(ann, bob)

    with ThreadPoolExecutor(1) as pool:
        yield lambda test: pool.submit(asyncio.run, connected(test)).result()


async def count_to(agent, number):
    await agent.append_many([Mutation.of(ops.increment("/n")) for _ in range(number)])


async def writers(agent, *path):
    snapshot = await agent.read()
    found = await read_writers(agent, snapshot.seq, (await read_head(agent)).oldest, snapshot.state, path)
    return {key: found.last[key].seq if key in found.last else None for key in found.members}


def test_a_point_is_a_seq_a_checkpoint_or_a_time(run):
    async def test(ann, _):
        agent = ann.agent("a/../b")
        await count_to(agent, 3)
        await agent.checkpoint("2026")
        await count_to(agent, 2)
        await agent.compact(before=2)
        head = await read_head(agent)
        shown = formats.clock((await agent.read()).time)
        assert (head.oldest, head.seq) == (2, 5)
        assert [await find_point(agent, head, text) for text in ("", " 2 ", "2026", shown)] == [None, 2, 3, 5]
        for text, why in (("1", "was removed"), ("6", "ends at 5"), ("<b>", "not a seq"), ("0001-01-01", "")):
            with pytest.raises(TallystickError, match=why or None):
                await find_point(agent, head, text)

    run(test)


def test_addresses_and_times_may_hold_anything():
    assert Selection.from_query({"seq": "0", "base": "-1"}) == Selection(0, None)
    assert Selection.from_query({"seq": "9" * 5000, "base": "²"}) == Selection()
    assert [Zoom.parse(text) for text in ("3-9", "9-3", "x", "")] == [Zoom(3, 9), None, None, None]
    assert parse_time("2026-01-31 12:00:05 UTC") == datetime(2026, 1, 31, 12, 0, 5, 999_000, UTC)
    assert parse_time("2026-01-31T13:00:05.2+01:00") == datetime(2026, 1, 31, 12, 0, 5, 200_000, UTC)
    assert parse_time("2026-01-31T13:00+01:00") == datetime(2026, 1, 31, 12, tzinfo=UTC)
    assert parse_time("25:00") is None


def test_a_zoom_stays_inside_the_log():
    whole = Zoom(11, 110)
    assert whole.part(0, 100) == whole
    assert whole.part(10, 20.5) == Zoom(21, 31)
    assert whole.scaled(0.1, 110).inside(whole) == Zoom(101, 110)
    assert Zoom(1, 5).inside(whole) == Zoom(11, 15)
    assert Zoom(50, 53).scaled(0.25, 52) == Zoom(50, 53)


def test_a_search_ends_at_its_limits(run, monkeypatch):
    async def test(ann, _):
        agent = ann.agent("a")
        await agent.append(ops.set("/old", 1))
        await count_to(agent, 99)
        assert [each.seq async for each in read_backward(agent, 90, 0)] == list(range(90, 0, -1))
        monkeypatch.setattr(limits, "SEARCHED_MUTATIONS", 50)
        assert await writers(agent) == {"n": 100, "old": None}
        monkeypatch.setattr(limits, "SEARCHED_BYTES", 60)
        seqs = [each.seq async for each in read_backward(agent, 100, 0)]
        assert 10 < len(seqs) <= 20
        assert seqs == list(range(100, 100 - len(seqs), -1))

    run(test)


def test_writers_of_an_object(run):
    async def test(ann, _):
        agent = ann.agent("a")
        await agent.append(ops.replace({"a/b": {"x": 1, "y": 1, "z": 1, "gone": 1}, "c": 1, "": 1}))
        await agent.append(ops.merge("", {"a/b": {"x": 2}}))
        await agent.append(ops.increment("/a~1b/y"))
        await agent.append(ops.merge("", {"c": 4}))
        await agent.append(ops.delete("/a~1b/gone"))
        await agent.record("note")
        assert await writers(agent) == {"a/b": 5, "c": 4, "": 1}
        assert await writers(agent, "a/b") == {"x": 2, "y": 3, "z": 1}
        assert await writers(agent, "a/b", "gone") == await writers(agent, "a/b")

    run(test)


def test_writers_follow_items_that_move(run):
    """Each item has the seq that wrote it."""

    async def test(ann, _):
        draw, length, operations = random.Random(1), 3, [ops.set("/l", [1, 1, 1])]
        for seq in range(2, 120):
            at = f"/l/{draw.randrange(length)}"
            added = [(ops.append("/l", seq), 1), (ops.insert(at, seq), 1), (ops.insert("/l/-", seq), 1)]
            operation, growth = draw.choice([*added, (ops.set(at, seq), 0), (ops.delete(at), -1)])
            operations.append(operation)
            length += growth
        agent = ann.agent("a")
        await agent.append_many([Mutation.of(each) for each in operations])
        assert await writers(agent, "l") == {str(at): seq for at, seq in enumerate((await agent.get_state())["l"])}

    run(test)


def test_knowledge_is_that_of_the_point(run, monkeypatch):
    async def known(agent, seq):
        return {key[0]: read.source.seq for key, read in (await read_knowledge(agent, seq, 0)).reads.items()}

    async def test(ann, bob):
        agent = ann.agent("a")
        for name in ("same", "more", "gone", "late"):
            await count_to(bob.agent(name), 1)
        for name in ("same", "more", "gone"):
            await ann.agent(name).read()
        await count_to(agent, 5)
        await ann.agent("late").read()
        await agent.checkpoint("five")
        await count_to(bob.agent("more"), 1)
        await ann.agent("more").read()
        await count_to(agent, 5)
        await bob.agent("gone").delete()
        assert await known(agent, 0) == {}
        assert await known(agent, 5) == {"same": 1, "more": 1, "gone": 1}
        assert await known(agent, 6) == {"same": 1, "more": 2, "gone": 1, "late": 1}
        sources = [read.source for read in (await read_knowledge(agent, 5, 0)).reads.values()]
        changes = {key[0]: since for key, since in (await read_changes(bob, sources)).items()}
        assert changes == {
            "same": SourceChange(),
            "more": SourceChange(ChangeKind.MORE, 2),
            "gone": SourceChange(ChangeKind.GONE),
        }
        monkeypatch.setattr(limits, "SEARCHED_MUTATIONS", 2)
        assert await known(agent, 5) == {}  # the checkpoint there was taken later
        assert await known(agent, 10) == {"same": 1, "more": 1, "gone": 1, "late": 1}

    run(test)


def test_a_read_of_a_context_is_found_in_the_numbers_of_another_node(cluster, client, monkeypatch):
    async def edit(context, cause):
        with context.transaction(cause=cause):
            context.map("m").pop("first") if cause == "delete" else context.map("m").update({cause: 1})
        await context.flush()
        return context.cursor

    async def test(here, there):
        async with there.context("plan") as plan, there.context("plan-2") as other:
            empty = plan.cursor
            cursors = {cause: await edit(plan, cause) for cause in ("first", "second", "delete", "third")}
            await edit(other, "first")
        stored = here.stored_context("plan")
        await stored.show(after=cursors["third"])
        numbers = {each.cause: each.number async for each in stored.history()}

        async def found(cursor, known=None):
            assert cursor.node_id == "b"
            return await read_up_to(
                here, ObservedContext("plan", cursor.guid, cursor.message().SerializeToString()), known
            )

        assert (await found(empty)).number == numbers["first"] - 1
        assert {cause: (await found(cursor)).number for cause, cursor in cursors.items()} == numbers | {
            "delete": numbers["second"]
        }
        known = await found(cursors["first"])
        monkeypatch.setattr(limits, "SEARCHED_UPDATES", 2)
        assert (await found(cursors["first"])).number is None
        assert (await found(cursors["first"], known)).number == numbers["first"]
        assert (await found(other.cursor)).number is None
        garbage = [ObservedContext("plan", empty.guid, b"\xff"), ObservedContext("gone", b"", b"")]
        assert list((await read_changes(here, garbage)).values()) == [
            SourceChange(refusal="invalid record"),
            SourceChange(ChangeKind.GONE),
        ]

    async def connected():
        async with (
            tallystick.connect(addresses[0], namespace=client.namespace, timeout_s=30, pinned=True) as here,
            tallystick.connect(addresses[1], namespace=client.namespace, timeout_s=30, pinned=True) as there,
        ):
            await test(here, there)

    addresses = list(client.endpoints)
    on_thread(lambda: asyncio.run(connected()))


def test_of_many_steps_the_open_ones_and_those_near_the_point_are_read(run, monkeypatch):
    async def test(ann, _):
        agent = ann.agent("a")
        await agent.steps.begin("open")
        for number in range(8):
            await agent.steps.begin(f"s{number}")
            await agent.steps.complete(f"s{number}", 1, {"n": number})
        head = await read_head(agent)
        assert len((await read_attempts(agent, head, 1)).every) == 9
        monkeypatch.setattr(limits, "AGENT_ITEMS", 4)
        attempts = await read_attempts(agent, head, head.seq)
        assert [step.name for step in attempts.every] == ["open", "s7", "s6", "s5", "s4"]
        assert [(await read_outcome(agent, step.ended_seq, head)).text for step in attempts.every[:2]] == [
            "",
            '{"n": 7}',
        ]
        assert [step.name for step in (await read_attempts(agent, head, 1)).every] == ["open", "s1", "s0"]

    run(test)
    assert readable_name("run::ab12:99999999:shop.pay:cd34:1") == "shop.pay"


def test_marks_of_each_lane(run):
    async def test(ann, _):
        agent = ann.agent("a")
        await count_to(agent, 1)
        async with agent.lease(holder="worker"), agent.turn():
            await agent.steps.begin("pay")
            await agent.steps.fail("pay", 1, ValueError("no"))
        await agent.checkpoint("one")
        await agent.checkpoint("two")
        other = await agent.fork("other", at=1)
        marks = marks_of(await agent.timeline(samples=2), await read_head(agent))
        assert [mark[:6] for mark in marks] == [
            ("Mutations", 0.5, 1.5, 1, "link", ""),
            ("Mutations", 1.5, 5.5, 5, "link", ""),
            ("Checkpoints", 5, 5.5, 5, "link", "two and 1 more"),
            ("Turns", 1.5, 5.5, 5, "muted", ""),
            ("Steps", 2.5, 4.5, 4, "bad", "pay"),
            ("Leases", 1.5, 5.5, 2, "muted", "worker"),
            ("Branches", 1, 5.5, 1, "link", "other"),
        ]
        assert marks_of(await other.timeline(), await read_head(other))[-1].label == "from main"

    run(test)


def test_lanes_say_where_they_lack_leases_and_branches(run):
    async def left_out(agent, **span):
        marks = marks_of(await agent.timeline(limit=4, **span), await read_head(agent))
        return [mark[:3] for mark in marks if mark.label == "not shown: zoom in"]

    async def test(ann, _):
        agent = ann.agent("a")
        for number in range(6):
            async with agent.lease():
                await count_to(agent, 10)
            await agent.fork(f"b{number}")
        assert await left_out(agent) == [("Leases", 0.5, 40.5), ("Branches", 40.5, 60.5)]
        assert await left_out(agent, first_seq=2, last_seq=15) == []
        unsearched = replace(await agent.timeline(), leases=(), partial=frozenset({"leases"}))
        assert marks_of(unsearched, await read_head(agent))[-1][:6] == ("Leases", 0.5, 60.5, 60, "warn", "not known")

    run(test)
