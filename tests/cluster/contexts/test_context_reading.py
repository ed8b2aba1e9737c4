"""The reads of the console's context page, by a client that may only read."""

import pytest

from tallystick import Invalid
from tallystick.contexts import RootContent
from tallystick.testing import eventually
from tallystick_node.console import limits
from tallystick_node.console.context import reading
from tests.cluster.harness.access import access_cluster, cluster, grant  # noqa: F401 - fixtures

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def settled(client):
    async def are_equal():
        return (await client.verify_contexts("plan")).equal

    await eventually(are_equal, within_s=30, what="equal documents")


async def test_the_right_to_read_is_enough(cluster):  # noqa: F811
    await cluster.set_rules(grant("ann", "read", cluster.namespace, contexts=["plan"]))
    async with cluster.connect() as client, client.context("plan") as plan, cluster.connect_as("ann") as ann:
        plan.counter("sum").add(2)
        plan.set("tags").add("a")
        plan.map("many").set_many({str(number): 1 for number in range(2100)})
        await plan.flush()
        await settled(client)
        stored = ann.stored_context("plan")
        roots = await stored.roots()
        assert (roots["sum"], roots["tags"]) == (RootContent("counter", 2), RootContent("set", ["a"]))
        head = await reading.read_head(stored)
        updates = await reading.read_updates(stored, head, head.last)
        assert [edit.number for edit in updates] == list(range(head.last, head.first - 1, -1))
        assert await reading.read_overlaps(stored, head) == ([], False)
        assert [len(await stored.blame("many", limit=limit)) for limit in (3, 2001, None)] == [3, 2001, 2100]
        with pytest.raises(Invalid, match="limit"):
            await stored.blame(limit=0)

        before = await reading.read_roots(stored)
        plan.map("many")["0"] = True
        await plan.flush()
        await settled(client)
        after = await reading.read_roots(stored)
        assert [name for name in after if after[name] != before[name]] == ["many"]


async def test_numbers_of_another_node_or_generation_are_refused(cluster):  # noqa: F811
    await cluster.set_rules()
    async with cluster.connect(nodes=["a"]) as at_a, cluster.connect(nodes=["b"]) as at_b:
        async with at_a.context("plan") as plan:
            plan.map("m")["n"] = 1
        await settled(at_a)
        stored = at_a.stored_context("plan")
        head = await reading.read_head(stored)
        with pytest.raises(reading.Renumbered):
            await reading.read_updates(at_b.stored_context("plan"), head, head.last)
        with pytest.raises(reading.Renumbered):
            async with reading.numbered(stored, head.numbering):
                await stored.compact()

        await settled(at_a)
        rebuilt = await reading.read_head(stored)
        assert rebuilt.first == rebuilt.last
        assert await reading.read_roots(stored, rebuilt.first - 1) == {}
        assert (await reading.read_roots(stored, rebuilt.first))["m"].value == {"n": 1}


async def test_the_newest_overlaps_are_found_behind_later_updates(cluster, monkeypatch):  # noqa: F811
    await cluster.set_rules()
    monkeypatch.setattr(limits, "OVERLAPS_READ", 3)
    async with cluster.connect() as client, cluster.connect() as other:
        async with client.context("plan") as one, other.context("plan") as two:
            for number in range(12):
                one.map("m")[f"k{number}"] = 1
                if number in (0, 1, 2, 3, 11):
                    two.map("m")[f"k{number}"] = 2
                await one.flush()
                await two.flush()
        await settled(client)
        stored = client.stored_context("plan")
        overlaps, more = await reading.read_overlaps(stored, await reading.read_head(stored))
    assert ([overlap.path for overlap in overlaps], more) == (["/m/k11", "/m/k3", "/m/k2"], True)


async def test_the_document_is_read_without_a_leader(cluster):  # noqa: F811
    await cluster.set_rules()
    async with cluster.connect(nodes=["a"]) as client:
        async with client.context("plan", seed={"notes": "here"}):
            await settled(client)
        cluster.kill("b", "c")
        try:
            stored = client.stored_context("plan")
            assert (await reading.read_head(stored)).numbering.node_id == "a"
            assert (await reading.read_roots(stored))["notes"].value == "here"
        finally:
            await cluster.start("b", "c")
