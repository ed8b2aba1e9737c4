"""The trouble of one step stays with that step, and a run respects the pause and the erasure of its agent."""

from __future__ import annotations

import asyncio
import gc
import sys
from contextlib import suppress

import pytest

import tallystick
from tallystick import Reason, Unavailable
from tallystick.workflows import output
from tallystick_node.core import limits
from tests.simulated.workflows.harness import happened, has_happened, has_status, note, output_of, simulated


@tallystick.step(attempts=2)
async def troubled_tool(trouble):
    happened.append(trouble)
    if trouble == "vault":
        raise Unavailable("the vault is down", reason=Reason.SECRET_UNAVAILABLE)
    if trouble == "exit":
        sys.exit(2)
    value = "text"
    for _ in range(output.EVENT_DEPTH + (trouble == "deep")):
        value = [value]
    for each in range(25) if trouble == "many" else [value]:
        tallystick.emit(each)


@tallystick.workflow
async def with_trouble(agent, trouble):
    error, _ = await asyncio.gather(troubled_tool(trouble), agent.sleep(10), return_exceptions=True)
    return type(error).__name__


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("trouble", "error", "attempts"), [("vault", "Unavailable", 2), ("exit", "RuntimeError", 1), ("deep", "Invalid", 1)]
)
@simulated()
async def test_it_is_an_ordinary_failure_of_the_step(cluster, client, caplog, trouble, error, attempts):
    async with client.worker(with_trouble):
        run = await client.agent("a").start(with_trouble, trouble)
        assert await run.result() == error
    assert (len(happened), (await run.info()).recoveries) == (attempts, 0)
    gc.collect()
    assert "never retrieved" not in caplog.text


@pytest.mark.slow
@simulated()
async def test_output_that_the_node_refuses_fails_only_its_step(cluster, client, monkeypatch):
    of_client = output.EVENT_DEPTH, output.EVENT_PAYLOADS, output.BATCH_EVENTS
    assert of_client == (limits.JSON_DEPTH, limits.MUTATION_PAYLOADS, limits.OUTPUT_EVENTS)
    monkeypatch.setattr("tallystick.workflows.step_output.check_value", lambda _: None)
    monkeypatch.setattr(output, "BATCH_EVENTS", 10)
    monkeypatch.setattr(limits, "OUTPUT_EVENTS", 10)
    runs = [await client.agent(each).start(with_trouble, each) for each in ("none", "deep", "many")]
    async with client.worker(with_trouble):
        assert [await run.result() for run in runs] == ["NoneType", "Invalid", "NoneType"]
    assert (len(happened), len(await output_of(runs[2]))) == (3, 26)


@tallystick.step
async def nested_text(depth):
    await tallystick.emit(str(depth))
    if depth:
        await nested_text(depth - 1)


@tallystick.step(attempts=2, retry_on=lambda error: error.args[0])
async def framed_text(pause_s, failures):
    await tallystick.emit("(")
    await nested_text(1)
    await tallystick.emit(")")
    happened.append("framed")
    if len(happened) <= failures:
        raise ConnectionError(pause_s)


@tallystick.workflow
async def framing(agent, pause_s, failures):
    with suppress(ConnectionError):
        await framed_text(pause_s, failures)


@pytest.mark.slow
@pytest.mark.parametrize(("pause_s", "failures", "text"), [(1, 1, "(10)"), (100, 1, "(10)"), (1, 2, "10")])
@simulated()
async def test_readers_keep_the_text_that_counts_in_its_order(cluster, client, pause_s, failures, text):
    async with client.worker(framing):
        run = await client.agent("a").start(framing, pause_s, failures)
        for _ in ("live", "late"):
            shown = []
            async for event in run.output():
                shown = [*shown, event] if event.kind == "value" else [e for e in shown if e.step != event.step]
            assert "".join(each.value for each in shown) == text


@tallystick.step(attempts=1)
async def shaky_cleanup(place):
    happened.append(place)
    if happened.count(place) == 1:
        raise ConnectionError


@tallystick.workflow
async def cancelled_then_retried(agent):
    try:
        await agent.sleep(1000)
    except asyncio.CancelledError:
        await agent.sleep(1, key="cleanup")
    await shaky_cleanup("after the cancel")
    return "cleaned"


@tallystick.step
async def patient_step():
    with suppress(asyncio.CancelledError):
        happened.append("working")
        await asyncio.sleep(1000)


@tallystick.workflow
async def caught_then_retried(agent):
    await patient_step()
    await shaky_cleanup("after the cancel")
    return "cleaned"


@pytest.mark.slow
@pytest.mark.parametrize("workflow", [cancelled_then_retried, caught_then_retried])
@simulated()
async def test_a_cancel_stays_at_its_place_after_a_retry(cluster, client, workflow):
    async with client.worker(workflow):
        run = await client.agent("a").start(workflow)
        await cluster.sleep(1)
        await run.cancel()
        await has_status(run, "failed")
        await run.retry()
        assert await run.result(timeout_s=30) == "cleaned"


@tallystick.workflow
async def busy_sender(agent, count):
    for number in range(count):
        await note(number)
        await asyncio.sleep(0.2)


@pytest.mark.slow
@pytest.mark.parametrize(("runs", "steps"), [(1, 15), (15, 1)])
@simulated()
async def test_no_worker_begins_a_step_during_a_pause(cluster, client, runs, steps):
    agent = client.agent("a")
    started = [await agent.start(busy_sender, steps) for _ in range(runs)]
    async with client.worker(busy_sender, grace_s=0.5) as old:
        await has_happened(0)
        async with client.worker(busy_sender):
            async with agent.pause():
                before = len(happened)
                await old.stop()
                await cluster.sleep(2)
                assert len(happened) == before < 15
            await started[-1].result()


@tallystick.workflow
async def slow_to_ask(agent):
    await asyncio.sleep(0.6)
    await agent.ask("Send it to Elm Street?")


@pytest.mark.slow
@simulated()
async def test_an_erased_run_asks_nothing(cluster, client):
    async with client.worker(slow_to_ask):
        run = await client.agent("a").start(slow_to_ask)
        await cluster.sleep(0.1)
        await run.cancel(force=True)
        await client.agent("a").erase()
        await cluster.sleep(5)
    assert [each async for each in client.questions()] == []
