"""What the nodes do for replays: they count only real progress, keep older workers away, and keep the records."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from copy import replace

import pytest

import tallystick
from tallystick import Conflict, WorkersLost, ops
from tallystick.runs.log import AgentLog
from tallystick.v1 import common_pb2, step_pb2, workflow_pb2
from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.worker import Worker
from tallystick_node.consensus.replica import Replica
from tallystick_node.core.steps import EndStep
from tallystick_node.core.types import Target
from tallystick_node.encoding.commands import decode_commands, encode_request
from tallystick_node.encoding.steps import completed_mutation
from tallystick_node.versions import OLDEST_VERSION
from tests.simulated.harness.removal import verify_all
from tests.simulated.workflows.harness import happened, has_happened, has_status, killed_afterwards, note, simulated
from tests.simulated.workflows.held_runs import changing, code, hold_of, pay, paying, result_of, waiting

pytestmark = pytest.mark.slow

BOTH_VERSIONS = pytest.mark.parametrize("is_upgraded", [True, False])


@pytest.fixture(autouse=True)
def _version(request, monkeypatch):
    """Until the last node is upgraded, the others must apply each entry as that one does."""
    happened.clear()
    if not getattr(request.node, "callspec", None) or request.node.callspec.params.get("is_upgraded", True):
        return
    monkeypatch.setattr(Replica, "version", OLDEST_VERSION)


@tallystick.step
async def kills_worker():
    happened.append("dying")
    await asyncio.Future()


@tallystick.workflow(max_recoveries=1)
async def only_writes_notes(agent):
    await agent.patched(f"in-execution-{len(happened)}")
    await kills_worker()


@BOTH_VERSIONS
@simulated()
async def test_a_run_that_only_writes_notes_between_lost_workers_fails(cluster, client, is_upgraded):
    run = await client.agent("a").start(only_writes_notes)
    for times in (1, 2):
        async with killed_afterwards(cluster, only_writes_notes):
            await has_happened("dying", times)
    await has_status(run, "failed" if is_upgraded else "queued")
    if is_upgraded:
        with pytest.raises(WorkersLost):
            await run.result()


@simulated()
async def test_a_run_whose_prompt_changes_in_each_execution_kills_only_one_worker(cluster, client):
    async def body(_agent):
        await note(f"it is {asyncio.get_running_loop().time()}")
        await kills_worker()

    code.body = body
    async with killed_afterwards(cluster, changing):
        run = await client.agent("a").start(changing)
        await has_happened("dying")
    async with client.worker(changing):
        assert (await hold_of(run)).recoveries == 1
    assert len(happened) == 2


def test_the_end_of_a_note_is_the_same_request_before_and_after_the_upgrade():
    end = EndStep(1, Target("n", "a"), "n", 1, has_failed=False, mutation=completed_mutation("n", 1, b"1", ""))
    before, after = (decode_commands(encode_request(replace(end, is_note=each), "key"))[0] for each in (False, True))
    assert (before.idempotency, before.is_note, after.is_note) == (after.idempotency, False, True)


def older_worker(client, monkeypatch):
    """Return a worker that asks for runs as one of 0.4.0 does."""
    worker: Worker = client.worker(changing)
    request, worker._work.has_journal = worker._claim_request, False

    def without_prefix(limit):
        made = request(limit)
        made.claim = made.claim.rpartition("/")[2]
        return made

    monkeypatch.setattr(worker, "_claim_request", without_prefix)
    return worker


@BOTH_VERSIONS
@simulated(nodes=3)
async def test_an_older_worker_gets_only_the_runs_that_no_newer_one_has_claimed(
    cluster, client, monkeypatch, is_upgraded
):
    journaled = await waiting(client, paying(5))
    async with older_worker(client, monkeypatch):
        await client.agent("a").send("go on")
        own = await client.agent("b").start(changing)
        await has_status(own, "waiting")
        await client.agent("b").send("go on")
        assert await own.result(timeout_s=60) == [5]
        await asyncio.sleep(15)
        assert await journaled.status() == ("queued" if is_upgraded else "done")
        found = await WorkflowStore(client._calls, client.namespace, "").get("a", journaled.id)
        assert found.run.takers == (workflow_pb2.TAKERS_NONE if is_upgraded else workflow_pb2.TAKERS_UNSPECIFIED)
    assert await result_of(client, journaled) == [5]


@tallystick.step
async def settle(order):
    await pay(order, code.amount)
    if not code.is_cured:
        happened.append("hangs")
        await asyncio.Future()


async def checkout(agent):
    await note("begun")
    await settle("o1")


async def causes(client):
    ref = common_pb2.AgentRef(namespace=client.namespace, agent="a")
    request = step_pb2.ListStepsRequest(agent=ref, with_causes=True)
    page = await client._calls.read(
        lambda node: node.steps.ListSteps, request, consistency=tallystick.Consistency.LINEARIZABLE, timeout_s=None
    )
    return {each.name: each.cause if each.HasField("cause") else None for each in page.steps}


@BOTH_VERSIONS
@simulated(nodes=3)
async def test_the_records_of_a_run_outlast_its_log(cluster, client, is_upgraded):
    agent, code.amount, code.is_cured = client.agent("a"), 5, False
    running = asyncio.create_task(agent.run(checkout))
    await has_happened("hangs")
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running
    before = await causes(client)
    assert sum("arguments=" in each for each in before.values()) == 3
    for number in (1, 2):  # The second compaction must not remove what the first has kept.
        await agent.append(ops.set("/n", number))
        assert not (await agent.compact()).held
    assert await causes(client) == (before if is_upgraded else dict.fromkeys(before))

    code.amount, code.is_cured = 6, True
    with pytest.raises(Conflict) as raised:
        await agent.run(checkout)
    assert raised.value.metadata["arguments"] == ("amount" if is_upgraded else "")
    code.amount = 5
    await agent.run(checkout)
    assert happened == ["begun", ("pay", "o1", 5), "hangs"]
    await verify_all(cluster)


@simulated()
async def test_a_replay_reads_no_entries_of_the_log(cluster, client, monkeypatch):
    async def fails_once(_agent):
        await pay("o1", 5)
        if len(asked) < 1:
            asked.append([])
            raise ConnectionError

    async def counting(log, seqs):
        asked.append(seqs)
        return await real(log, seqs)

    asked, real = [], AgentLog.causes
    monkeypatch.setattr(AgentLog, "causes", counting)
    with pytest.raises(ConnectionError):
        await client.agent("b").run(fails_once)
    await client.agent("b").run(fails_once)
    run = await waiting(client, paying(5, range(150)))
    await client.agent("a").send("go on")
    assert await result_of(client, run) == [5] * 150
    assert len(happened) == 151 and not any(asked)
