"""What a held run says about its hold, and how a person lets it continue."""

from dataclasses import replace
from types import SimpleNamespace

import tallystick
from tallystick._model.question_names import DIVERGENCE
from tallystick.runs.questions import Questions
from tests.simulated.workflows.harness import happened, has_status, poll, simulated

code = SimpleNamespace(body=None)


@tallystick.workflow
async def changing(agent):
    return await code.body(agent)


@tallystick.step(name="shop.pay")
async def pay(order, amount):
    happened.append(("pay", order, amount))
    return amount


def paying(amount):
    async def body(agent):
        paid = await pay("o1", amount)
        await agent.receive()
        return paid

    return body


async def waiting(client, body, agent="a"):
    code.body = body
    async with client.worker(changing):
        run = await client.agent(agent).start(changing)
        await has_status(run, "waiting")
    return run


async def hold_of(run):
    async def look():
        return (info := await run.info()).divergence and info

    return await poll(look, within_s=60, what="the run is held")


async def held(client, before, after):
    run = await waiting(client, before)
    code.body = after
    async with client.worker(changing):
        await client.agent("a").send("go")
        return run, await hold_of(run)


@simulated()
async def test_only_a_held_run_has_a_divergence(cluster, client):
    run, info = await held(client, paying(5), paying(6))
    found = info.divergence
    assert (found.code, found.new_call, found.stored_call) == ("changed_arguments", "shop.pay", "shop.pay")
    assert (found.arguments, found.remedy) == (("amount",), '@tallystick.step(identified_by="order")')
    assert info.detail == found.message
    assert [each.divergence async for each in client.runs(status="held")] == [found]
    async with client.worker(changing):
        await run.resolve("keep")
        assert await run.result() == 5
    assert (await run.info()).divergence is None


@simulated()
async def test_a_hold_that_has_only_a_text_has_a_divergence_too(cluster, client, monkeypatch):
    store = Questions.store

    async def as_in_earlier_releases(questions, question):
        schema = {name: value for name, value in question.response_schema.items() if name != DIVERGENCE}
        await store(questions, replace(question, value="it is held", response_schema=schema))

    monkeypatch.setattr(Questions, "store", as_in_earlier_releases)
    _, info = await held(client, paying(5), paying(6))
    assert info.divergence == tallystick.Divergence("earlier_release", "it is held")
