"""Programs of several versions open one context, each with its own schema."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pycrdt
import pytest

from tallystick._model.json import JSON
from tallystick.testing import SimCluster


def schema(*, strict: bool = True, **kinds: str) -> dict[str, JSON]:
    return {"roots": {name: {"type": kind} for name, kind in {"notes": "text", **kinds}.items()}, "strict": strict}


@pytest.fixture
def cluster() -> Iterator[SimCluster]:
    with SimCluster(nodes=3, seed=1, contexts=True) as cluster:
        yield cluster


@pytest.mark.slow
def test_programs_add_roots_at_once_beside_an_older_one(cluster: SimCluster, caplog: pytest.LogCaptureFixture) -> None:
    async def newer(node_id: str) -> None:
        wanted = schema(**{node_id: "counter"})
        async with cluster.connect(nodes=[node_id]) as client, client.context("plan", schema=wanted) as plan:
            plan.counter(node_id).add(1)
            await plan.flush()

    async def scenario(_: SimCluster) -> None:
        async with cluster.connect() as client, client.context("plan", schema=schema()) as old:
            await asyncio.gather(*map(newer, "abc"))
            await cluster.restart(*"abc")
            old.text("notes").append("old")
            async with client.context("plan", schema=schema(), after=await old.flush()) as plan:
                assert plan.schema == schema(a="counter", b="counter", c="counter")
                assert plan.to_json() == {"a": 1, "b": 1, "c": 1, "notes": "old"}

    cluster.run(scenario)
    assert "keeps its schema" not in caplog.text


@pytest.mark.slow
def test_new_roots_can_be_used_offline(cluster: SimCluster, tmp_path: Path) -> None:
    async def scenario(_: SimCluster) -> None:
        async with cluster.connect() as client:
            async with client.context("plan", schema=schema()) as plan:
                plan.text("notes").append("old")
            async with client.context("plan", store=tmp_path / "plan"):
                cluster.kill(*"abc")
            async with client.context("plan", schema=schema(tasks="map"), store=tmp_path / "plan") as plan:
                plan.map("tasks")["t1"] = 1
                await cluster.start(*"abc")
                shown = await client.stored_context("plan").show(after=await plan.flush())
                assert shown["tasks"] == {"t1": 1}
            cluster.kill(*"abc")
            async with client.context("plan", store=tmp_path / "plan") as plan:
                assert plan.schema == schema(tasks="map")

    cluster.run(scenario)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(("root", "kind"), [("notes", "list"), ("used", "list"), ("new", "no kind")])
def test_a_contradiction_is_logged(cluster: SimCluster, caplog: pytest.LogCaptureFixture, root: str, kind: str) -> None:
    async def scenario(_: SimCluster) -> None:
        async with cluster.connect() as client, client.context("plan", schema=schema(strict=False)) as old:
            old.map("used")["k"] = 1
            async with client.context("plan", schema=schema(**{root: kind}), after=await old.flush()) as plan:
                assert plan.schema == schema(strict=False)

    cluster.run(scenario)
    assert f"""differs from the given one in: root {root!r}, "strict".""" in caplog.text


@pytest.mark.slow
def test_a_node_that_is_behind_refuses_no_edit_of_a_new_root(cluster: SimCluster) -> None:
    async def scenario(_: SimCluster) -> None:
        leader = await cluster.wait_for_leader()
        behind, *_others = cluster.others(leader)
        async with cluster.connect(nodes=[leader]) as new, cluster.connect(nodes=[behind], place=behind) as old:
            await new.create_context("plan", schema=schema())
            async with old.context("plan") as plan:
                cluster.partition([behind], cluster.others(behind))
                async with new.context("plan", schema=schema(tasks="map")):
                    plan.doc.get("tasks", type=pycrdt.Map)["t1"] = 1
                await cluster.sleep(1)
                cluster.heal()
                assert await old.stored_context("plan").show(after=await plan.flush()) == {"tasks": {"t1": 1}}

    cluster.run(scenario)
