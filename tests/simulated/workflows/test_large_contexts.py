"""An edit of a run transfers and compares only what has changed, however large the context is."""

from __future__ import annotations

import asyncio
from copy import deepcopy
from functools import partial
from unittest.mock import patch

import pycrdt
import pytest

import tallystick
from tallystick.contexts.typed_document import KeyIndex
from tallystick_node.contexts.documents.crdt import Crdt
from tallystick_node.contexts.services.run_edits import RunEditService
from tests.simulated.workflows.harness import simulated

pytestmark = pytest.mark.slow


@tallystick.workflow
async def toggles_task(agent, task):
    def toggle(plan):
        tasks = plan.board("tasks")
        (tasks.remove if task in tasks else tasks.add)(task)
        return task in tasks

    return await agent.edit_context("plan", toggle)


def spy(kind, name):
    return patch.object(kind, name, autospec=True, side_effect=getattr(kind, name))


@simulated(nodes=3, contexts=True)
async def test_workers_see_each_others_edits_without_reading_the_whole_document(cluster, client):
    async with cluster.connect() as other:
        ann, bob = client.agent("ann"), other.agent("bob")
        for number, agent in enumerate([ann, bob, ann]):
            await agent.run(toggles_task, str(number))
        with (
            spy(Crdt, "encode") as encode,
            spy(KeyIndex, "__init__") as sort,
            spy(RunEditService, "_catch_up") as fetch,
        ):
            found = [await agent.run(toggles_task, "t") for agent in (ann, bob, ann, ann, bob)]
        assert found == [True, False, True, False, True]
        assert (encode.call_count, sort.call_count, fetch.call_count) == (0, 0, 0)
        assert not await ann.run(toggles_task, "t")
        await client.stored_context("plan").trim()
        assert await bob.run(toggles_task, "t")
        assert not await ann.run(toggles_task, "t")
        cluster.kill(await cluster.wait_for_leader())
        assert await bob.run(toggles_task, "t")


def test_the_checksum_of_deletions_does_not_depend_on_their_order():
    doc, stepwise, loaded = pycrdt.Doc(), Crdt(), Crdt()
    text = doc.get("notes", type=pycrdt.Text)
    text += "abcdefg"
    seen = {stepwise.deletes_checksum()}
    for at in (1, 2, 1, 3):
        del text[at]
        stepwise.apply(doc.get_update())
        seen.add(stepwise.deletes_checksum())
    loaded.apply_all([doc.get_update()])
    assert (loaded.deletes_checksum(), len(seen)) == (stepwise.deletes_checksum(), 5)
    stepwise.close()
    loaded.close()


def add_finding(number, plan):
    plan.list("findings").append(f"finding {number}")


@tallystick.workflow
async def adds_findings(agent, start, stop):
    for number in range(start, stop):
        await agent.edit_context("plan", partial(add_finding, number))


@pytest.mark.long
@pytest.mark.timeout(1200)
@simulated(contexts=True)
async def test_a_hundred_thousand_edits_fit_into_one_context(cluster, client):
    """Runs make the first and last edits. The others are equal updates, which skip the run's log and the network."""
    await client.agent("ann").run(adds_findings, 0, 50)
    edits = client._calls.run_edits()
    replica = edits._replicas["plan"]
    with spy(RunEditService, "_merge") as merge:
        await client.agent("ann").run(adds_findings, 50, 100)
    service, document, sample = merge.call_args.args
    for start in range(100, 99_900, 100):
        merges = [deepcopy(sample) for _ in range(100)]
        for number, each in enumerate(merges, start):
            each.update, _ = replica.edit(partial(add_finding, number))
        await asyncio.gather(*(service._merge(document, each) for each in merges))
    async with cluster.connect() as other:
        await other.agent("bob").run(adds_findings, 99_900, 100_000)
    plan = client.stored_context("plan")
    assert await plan.to_json() == {"findings": [f"finding {number}" for number in range(100_000)]}
    assert (await plan.measure()).writers == 2
