"""A reader of a run's output sees each event once, and never the text of an attempt that was repeated."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest

import tallystick
from tallystick import Compacted, QuotaExceeded, Reason
from tallystick.secrets import Env
from tallystick.workflows import output
from tallystick.workflows.store import WorkflowStore
from tallystick_node.core import limits
from tests.simulated.workflows.harness import (
    happened,
    has_happened,
    has_status,
    killed_afterwards,
    output_of,
    prompt,
    raises_reason,
    shown_output,
    simulated,
)
from tests.simulated.workflows.held_runs import hold_of


@tallystick.step(backoff=0.1)
async def speak(words, trouble=""):
    happened.append("speaking")
    tallystick.usage(calls=1)
    for word in words:
        await tallystick.emit(word)
        await asyncio.sleep(0.1)
    if trouble and happened.count("speaking") == 1:
        happened.append(trouble)
        await (asyncio.Event().wait() if trouble == "hang" else asyncio.sleep(0))
        raise ConnectionError


@tallystick.workflow
async def speech(agent, trouble=""):
    await tallystick.emit("begin")
    await speak(["a", "b"], trouble)
    await agent.sleep(10)
    await tallystick.emit("begin")


WHOLE = [("value", "begin"), ("value", "a"), ("value", "b"), ("value", "begin"), ("end", "done")]


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_reader_gets_each_event_once_and_continues_where_it_left(cluster, client):
    async with client.worker(speech):
        run = await client.agent("a").start(speech)
        seen, after = [], None
        while ("end", "done") not in seen:
            events = run.output(after=after)
            event = await anext(events)
            await events.aclose()
            seen.append((event.kind, event.value))
            after = str(event.seq)
    assert seen == await output_of(run) == WHOLE
    assert await client.agent("a").get_state() == {}
    with raises_reason(Reason.INVALID_REQUEST, field="after"):
        await output_of(run, after="x")


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["raise", "hang"])
@simulated(nodes=3)
async def test_a_repeated_attempt_resets_its_text(cluster, client, trouble):
    run = await client.agent("a").start(speech, trouble)
    live = asyncio.create_task(output_of(run))
    if trouble == "hang":
        async with killed_afterwards(cluster, speech):
            await has_happened("hang")
    async with client.worker(speech):
        assert await live == [*WHOLE[:3], ("reset", None), *WHOLE[1:]]
    assert await output_of(run) == [WHOLE[0], ("reset", None), *WHOLE[1:]]
    assert [event.attempt async for event in run.output()] == [0, 2, 2, 2, 0, 0]
    assert (await run.info()).usage == {"calls": 2}


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_reader_moves_to_another_node(cluster, client):
    async with client.worker(speech):
        run = await client.agent("a").start(speech)
        live = asyncio.create_task(output_of(run))
        for node_id in cluster.node_ids:
            await asyncio.sleep(2)
            cluster.kill(node_id)
            await cluster.start(node_id)
        assert await live == WHOLE


@pytest.mark.slow
@simulated(run_output_kept_s=600)
async def test_the_stream_ends_with_a_cancel_and_is_removed_later(cluster, client):
    async with client.worker(speech):
        run = await client.agent("a").start(speech, "hang")
        await has_happened("hang")
        await run.cancel()
        assert await output_of(run) == [*WHOLE[:3], ("end", "cancelled")]
    await asyncio.sleep(700)
    with raises_reason(Reason.COMPACTED, Compacted):
        await output_of(run)


@tallystick.workflow
async def flood(agent, size, times):
    for _ in range(times):
        await tallystick.emit("x" * size)


@pytest.mark.slow
@simulated()
async def test_output_has_limits_that_the_code_sees(cluster, client, monkeypatch):
    assert (output.RUN_OUTPUT_BYTES, output.BATCHES) == (limits.RUN_OUTPUT_BYTES, limits.OUTPUT_BATCHES)
    agent = client.agent("a")
    with raises_reason(Reason.TOO_LARGE):
        await agent.run(flood, 300_000, 1)
    await agent.run(flood, 200_000, 12)
    assert len(await output_of(agent.get_run((await anext(client.runs())).id))) == 13
    monkeypatch.setattr(output, "RUN_OUTPUT_BYTES", 1000)
    with pytest.raises(QuotaExceeded):
        await agent.run(flood, 1, 10)


@tallystick.workflow
async def reporting(agent, rounds):
    for _ in range(rounds):
        await tallystick.emit("x" * 70)
        await agent.sleep(10)


@pytest.mark.slow
@simulated()
async def test_what_is_emitted_again_after_a_suspension_counts_once(cluster, client, monkeypatch):
    monkeypatch.setattr(output, "RUN_OUTPUT_BYTES", 3 * (72 + output.EVENT_OVERHEAD_BYTES))
    await client.agent("a").run(reporting, 3)
    with pytest.raises(QuotaExceeded):
        await client.agent("a").run(reporting, 4)


async def test_in_a_plain_function_nothing_happens():
    @tallystick.step
    async def report():
        await tallystick.emit("nobody reads this")
        tallystick.usage(tokens=1)
        with raises_reason(Reason.INVALID_REQUEST, field="tokens"):
            tallystick.usage(tokens="many")

    await report.plain()


@tallystick.step
async def say_last_word():
    await tallystick.emit("last")


@tallystick.workflow
async def killed_after_last_word(agent):
    await say_last_word()
    happened.append("said")
    await asyncio.sleep(0.5)


@pytest.mark.slow
@simulated()
async def test_the_output_of_a_step_is_stored_before_its_result(cluster, client, monkeypatch):
    write = WorkflowStore.write

    async def with_slow_output(store, method, request, *key):
        await asyncio.sleep(1 if hasattr(request, "batches") else 0)
        return await write(store, method, request, *key)

    monkeypatch.setattr(WorkflowStore, "write", with_slow_output)
    run = await client.agent("a").start(killed_after_last_word)
    async with killed_afterwards(cluster, killed_after_last_word):
        await has_happened("said")
    async with client.worker(killed_after_last_word):
        assert await output_of(run) == [("value", "last"), ("end", "done")]


@tallystick.step
async def stream(tokens):
    for token in tokens:
        await tallystick.emit(token)


@tallystick.workflow
async def streams(_agent, tokens):
    await stream(tokens)


@simulated()
async def test_a_secret_that_is_spread_over_tokens_is_not_stored(cluster, client, monkeypatch):
    monkeypatch.setenv("CRM_KEY", "an-example-of-a-key")
    async with cluster.connect(secrets=[Env("CRM_*")]) as guarded, guarded.worker(streams):
        await guarded.secrets.resolve({"$secret": "env:CRM_KEY"})
        run = await client.agent("a").start(streams, ["Use", " an-ex", "ample-of", "-a-key", " an-e", 7, " an-exam"])
        await run.result(timeout_s=60)
    shown = [value for kind, value in await output_of(run) if kind == "value"]
    assert shown == ["Use", " {{secret:env:CRM_KEY}}", " an-e", 7, " an-exam"]


@tallystick.step
async def draft(prompt, seconds):
    await tallystick.emit(prompt.split()[0])
    happened.append(prompt)
    await asyncio.sleep(seconds)


@tallystick.step
async def draft_inside(prompt, seconds):
    await draft(prompt, seconds)


@tallystick.workflow
async def drafts(agent, seconds, is_inside):
    await (draft_inside if is_inside else draft)(prompt(), seconds)
    await agent.sleep(60)
    await agent.sleep(60)


@pytest.mark.slow
@pytest.mark.parametrize("is_inside", [False, True])
@pytest.mark.parametrize("is_interrupted", [False, True])
@simulated()
async def test_the_output_has_only_one_text_of_a_step_that_is_kept(cluster, client, is_interrupted, is_inside):
    run = await client.agent("a").start(drafts, 100 * is_interrupted, is_inside)
    async with client.worker(drafts, grace_s=0):
        async with asyncio.timeout(60), aclosing(run.output()) as events:
            await anext(events)
        await has_status(run, "running" if is_interrupted else "waiting")
    happened.append("new prompt")
    async with client.worker(drafts):
        hold = ""
        for _ in range(
            1 + (is_interrupted and is_inside)
        ):  # A step that runs again gives its inner one the new prompt.
            await run.resolve("keep", hold=(hold := (await hold_of(run, hold)).hold))
        await run.result(timeout_s=600)
    assert await shown_output(run) == ["new" if is_interrupted else "old"]
