"""`RunHandle.calls`: the calls of a run, the requests of its model calls, and the versions of its workers."""

from __future__ import annotations

import asyncio
import base64
import json
from contextlib import suppress
from functools import partial
from random import Random

import pytest

import tallystick
from tallystick import Invalid
from tallystick.runs import details
from tallystick.secrets import Env, FolderKeys
from tallystick_node.cli.run import calls as command
from tallystick_node.consensus.replica import Replica
from tallystick_node.versions import Since
from tests.simulated.harness.cli import Simulated
from tests.simulated.workflows.harness import has_status, note, poll, simulated


@tallystick.model_call(identified_by=())
async def answer(messages, client=None, **settings):
    tallystick.usage(tokens=len(messages))
    if messages[-1] == "refuse":
        raise ValueError("refused")
    return f"reply {len(messages)}"


@tallystick.step
async def research(topic):
    await note("looking")
    return await answer([topic])


@tallystick.step(name="recorded-mail", once_per="to")
async def mail(to, password, *, effect_key):
    return "sent"


def said(turn):
    return Random(turn).randbytes(150).hex()


@tallystick.workflow
async def talk(agent, first, last):
    for turn in range(first, last):
        await answer([said(each) for each in range(turn + 1)], model="small")


@tallystick.workflow
async def ask_once(agent, messages, settings):
    return await answer(messages, object(), **settings)


async def finished(client, workflow, *args, agent="a"):
    await (run := await client.agent(agent).start(workflow, *args)).result()
    return run


async def recorded_bytes(client, agent):
    payloads = [each.payload async for each in client.agent(agent).log()]
    return [base64.b64decode(each["details"]) for each in payloads if isinstance(each, dict) and "details" in each]


@tallystick.workflow
async def ticket(agent):
    await research("parcels")
    with suppress(ValueError):
        await answer(["refuse"])
    await mail("ann", "hunter2-hunter2")
    await agent.now()
    await agent.receive(timeout_s=1)
    await agent.ask("Refund?")


@simulated()
async def test_calls_are_listed_in_order_with_their_outcomes(cluster, client, capsys):
    run = await client.agent("a").start(ticket)
    assert await run.calls() == []
    async with client.worker(ticket):
        await poll(partial(run_asks, run), within_s=60, what="the run asks")
    calls = await run.calls()
    assert [(each.depth, each.name.rpartition("calls.")[2], each.kind, each.status) for each in calls] == [
        (0, "research", "step", "done"),
        (1, "harness.note", "step", "done"),
        (1, "answer", "model", "done"),
        (0, "answer", "model", "failed"),
        (0, "recorded-mail:ann", "step", "done"),
        (0, "agent.now", "store", "done"),
        (0, "agent.receive", "wait", "done"),
        (0, "ask", "question", "open"),
    ]
    assert [each.index for each in calls] == [*range(8)] and calls[2].parent == calls[0].id
    assert (calls[2].request["messages"], calls[2].result, calls[2].usage) == (["parcels"], "reply 1", {"tokens": 1})
    assert (calls[3].request["messages"], calls[3].error) == (["refuse"], "ValueError: refused")
    assert [each.index for each in calls if each.request is not None] == [2, 3]
    assert all(each.begun <= each.ended for each in calls[:-1]) and calls[-1].ended is None

    await command._calls(Simulated(cluster), "a", run.id, None, with_requests=True)
    assert [json.loads(line)["request"] for line in capsys.readouterr().out.splitlines()] == [e.request for e in calls]
    await command._calls(Simulated(cluster, as_json=False), "a", run.id, None, with_requests=False)
    assert "  harness.note" in capsys.readouterr().out
    await command._calls(Simulated(cluster, as_json=False), "a", run.id, 2, with_requests=False)
    assert '"parcels"' in capsys.readouterr().out
    with pytest.raises(Invalid):
        await command._calls(Simulated(cluster), "a", run.id, 8, with_requests=False)


async def run_asks(run):
    return (await run.info()).questions


@pytest.mark.slow
@pytest.mark.parametrize("turns_of_run", [1, 100], ids=["a run for each turn", "one run"])
@simulated()
async def test_a_conversation_takes_bytes_in_proportion_to_its_turns(cluster, client, turns_of_run):
    async with client.worker(talk):
        runs = [await finished(client, talk, first, first + turns_of_run) for first in range(0, 100, turns_of_run)]
    sizes = [len(each) for each in await recorded_bytes(client, "a")]
    assert len(sizes) == 100 and sum(sizes) < 11 * sum(sizes[:10])
    async with cluster.connect() as reader:
        calls = await reader.agent("a").get_run(runs[-1].id).calls()
    for call in (calls[-1], calls[0]):
        turns = 100 - len(calls) + call.index + 1
        assert call.request["messages"] == [said(each) for each in range(turns)]


@simulated()
async def test_recording_costs_no_commit_and_can_be_turned_off(cluster, client):
    commits = []
    for is_on in (True, True, False):
        async with cluster.connect() as own, own.worker(talk):
            own._calls.records_requests = is_on
            await finished(own, talk, 0, 1, agent=(agent := f"a{len(commits)}"))
            before = (await own.agent(agent).read()).revision.position
            run = await finished(own, talk, 1, 4, agent=agent)
            commits.append((await own.agent(agent).read()).revision.position - before)
            assert [each.request is not None for each in await run.calls()] == [is_on] * 3
    assert commits[1] == commits[2]


@simulated()
async def test_a_request_has_no_secrets_headers_or_clients(cluster, client, monkeypatch):
    monkeypatch.setenv("CRM_KEY", "crm-0123456789")
    schema = {"properties": {"password": {"type": "string"}}}
    tools = [{"name": "crm", "headers": {"X": "1"}, "authorization": "abc", "parameters": schema}]
    settings = {"api_key": "sk-1", "extra_headers": {"X": "1"}, "max_tokens": 5, "tools": tools}
    settings["openai_key"], harmless = "sk-proj-" + "a" * 20, ["task-0123456789abcdef", "https://shop.test/?order=7"]
    async with cluster.connect(secrets=[Env("CRM_*")]) as own, own.worker(ask_once):
        messages = ["use crm-0123456789", "or AKIA" + "A" * 16, "or\nsk-ant-" + "a" * 20, *harmless]
        await finished(own, ask_once, messages, settings)  # This client doesn't know the first one as a secret yet.
        await own.secrets.resolve({"$secret": "env:CRM_KEY"})
        run = await finished(own, ask_once, messages, settings)
        assert (await run.calls())[0].request == {
            "messages": ["use {{secret:env:CRM_KEY}}", "or {{redacted:aws-key-id}}", "or\nsk-***", *harmless],
            "settings": {"max_tokens": 5, "tools": [{"name": "crm", "parameters": schema}], "openai_key": "sk-***"},
        }


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("is_workers_client", [True, False])
@simulated()
async def test_no_request_is_stored_once_personal_data_is_unsealed(cluster, client, tmp_path, is_workers_client):
    @tallystick.step
    async def write_letter(sealed):
        return await answer([await own.secrets.unseal(sealed)])

    @tallystick.workflow
    async def letter(agent, sealed):
        await answer(["before"])
        await write_letter(sealed)

    async with cluster.connect(secrets=[FolderKeys(tmp_path)]) as own:
        async with (own if is_workers_client else client).worker(letter):
            run = await finished(own, letter, await own.secrets.seal("12 Mill Lane", subject="ann"))
        before, _, inner = await run.calls()
    assert (before.request["messages"], inner.depth, inner.request) == (["before"], 1, None)


@tallystick.workflow
async def large(agent, texts, size_bytes):
    messages = [Random(each).randbytes(size_bytes).hex() for each in range(texts)]
    return [await answer(messages), await answer([*messages, "thanks"]), await answer(["hello"])]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(("texts", "size_bytes", "is_cut"), [(1, 500_000, True), (200, 2500, False)])
@simulated()
async def test_a_request_that_is_too_large_is_cut_or_left_out(cluster, client, texts, size_bytes, is_cut):
    async with client.worker(large):
        first, second, third = await (await finished(client, large, texts, size_bytes)).calls()
    assert first.request_problem and second.request_problem and not third.request_problem
    assert (second.request["messages"][-1] == "thanks") if is_cut else (second.request is None)
    assert (second.kind, second.status, third.request["messages"]) == ("model", "done", ["hello"])


@tallystick.model_call(identified_by=())
async def fill_state(messages, state):
    state["text"] = "x" * 900_000
    return "filled"


@tallystick.workflow
async def crowded(agent):
    messages = [Random(1).randbytes(200_000).hex()]
    await fill_state(messages)
    await fill_state([*messages, "again"])


@simulated()
async def test_a_request_gives_way_to_a_large_change_of_the_state(cluster, client):
    async with client.worker(crowded):
        first, second = await (await finished(client, crowded)).calls()
    assert (first.result, first.request, second.request["messages"][-1]) == ("filled", None, "again")


@simulated()
async def test_a_request_that_cannot_be_recorded_fails_no_call(cluster, client, monkeypatch):
    monkeypatch.setattr(details, "without_access", lambda _: 1 / 0)
    async with client.worker(talk):
        [call] = await (await finished(client, talk, 0, 1)).calls()
    assert (call.status, call.request) == ("done", None) and call.request_problem


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("loss", ["deletion", "retention", "age"])
@simulated()
async def test_a_request_is_no_addition_to_one_that_is_gone_or_old(cluster, client, monkeypatch, loss):
    async with client.worker(talk):
        await finished(client, talk, 0, 1)
        seq = (await client.agent("a").read()).seq
        second = await finished(client, talk, 1, 2)
        if loss == "deletion":
            await client.agent("a").delete()
        elif loss == "age":
            monkeypatch.setattr(details, "CHAIN_S", 10)
            await asyncio.sleep(11)
        else:
            await client.agent("a").compact(before=seq)
            [call] = await second.calls()
            assert call.request is None and call.request_problem and call.result == "reply 2"
        [call] = await (await finished(client, talk, 2, 3)).calls()
    assert len(call.request["messages"]) == 3
    assert not details.details_in((await recorded_bytes(client, "a"))[-1]).request.base


@simulated()
async def test_nothing_is_recorded_until_all_nodes_can_read_it(cluster, client, monkeypatch):
    monkeypatch.setattr(Replica, "version", Since.STEP_DETAILS - 1)
    async with client.worker(talk):
        assert [each.request for each in await (await finished(client, talk, 0, 2)).calls()] == [None, None]
    assert not await recorded_bytes(client, "a")


@tallystick.workflow
async def pausing(agent):
    for turn in range(4):
        await note(turn)
        await agent.receive()


@simulated()
async def test_a_run_records_the_versions_of_its_workers(cluster, client):
    run = await client.agent("a").start(pausing)
    for turn, version in enumerate(["v1", "v1", "v2", "v1"]):
        async with client.worker(pausing, version=version):
            await poll(partial(has_calls, run, 2 * turn + 1), within_s=60, what="the step is made")
            await has_status(run, "waiting")
        await run.send("go")
    assert (await run.info()).versions == ("v1", "v2", "v1")
    assert [each.version for each in await run.calls() if each.kind == "step"] == ["v1", "v1", "v2", "v1"]
    with pytest.raises(Invalid):
        client.worker(pausing, version="a\nb")


async def has_calls(run, count):
    return len(await run.calls()) >= count
