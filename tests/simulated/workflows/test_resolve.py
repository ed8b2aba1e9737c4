"""What a held run says about its hold, and how a person lets it continue."""

import asyncio
import shlex
from dataclasses import replace

import pytest

import tallystick
from tallystick import Conflict, Invalid
from tallystick._model.question_names import DIVERGENCE
from tallystick.runs.questions import Questions
from tallystick.workflows.hold import HOLD_S
from tallystick.workflows.store import WorkflowStore
from tests.simulated.workflows.harness import happened, has_happened, killed_afterwards, note, simulated
from tests.simulated.workflows.held_runs import changing, code, deploy, held, hold_of, pay, paying, result_of, waiting

pytestmark = pytest.mark.slow


def decisions(info):
    return [shlex.split(each.partition(f" {info.id} ")[2]) for each in info.resolve_commands]


@pytest.mark.parametrize(("decision", "amounts"), [("keep", [5]), ("repeat", [5, 6])])
@simulated()
async def test_only_a_held_run_has_a_divergence(cluster, client, decision, amounts):
    run, info = await held(client, paying(5), paying(6))
    found = info.divergence
    assert (found.code, found.new_call, found.stored_call) == ("changed_arguments", "held_runs.pay", "held_runs.pay")
    assert (found.arguments, found.remedy) == (("amount",), '@tallystick.step(identified_by="order")')
    assert (info.detail, decisions(info)) == (found.message, [["keep"], ["repeat"]])
    assert [each.divergence async for each in client.runs(status="held")] == [found]
    await run.resolve(decision)
    assert await result_of(client, run) == amounts[-1:]
    assert happened == [("pay", "o1", each) for each in amounts]
    info = await run.info()
    assert (info.divergence, info.resolve_commands) == (None, ())
    with pytest.raises(Conflict):
        await run.resolve(decision)


@simulated()
async def test_a_hold_that_has_only_a_text_has_a_divergence_too(cluster, client, monkeypatch):
    store = Questions.store

    async def as_in_earlier_releases(questions, question):
        schema = {name: value for name, value in question.response_schema.items() if name != DIVERGENCE}
        await store(questions, replace(question, value="it is held", response_schema=schema))

    monkeypatch.setattr(Questions, "store", as_in_earlier_releases)
    _, info = await held(client, paying(5), paying(6))
    assert info.divergence == tallystick.Divergence("earlier_release", "it is held")
    assert decisions(info) == [["keep"], ["repeat"]]


@pytest.mark.parametrize("call", [None, "held_runs.pay"])
@simulated()
async def test_one_keep_counts_for_all_calls_of_the_step(cluster, client, call):
    run, _ = await held(client, paying(5, "abc"), paying(6, "abc"))
    await run.resolve("keep", call=call)
    assert (await result_of(client, run), len(happened)) == ([5, 5, 5], 3)


@simulated()
async def test_a_later_hold_takes_only_a_decision_that_names_it(cluster, client):
    run, first = await held(client, paying(5, "ab"), paying(6, "ab"))
    async with client.worker(changing):
        await run.resolve("repeat")
        second = await hold_of(run, after=first.hold)
        for hold in (None, first.hold):
            with pytest.raises(Conflict):
                await run.resolve("repeat", hold=hold)
        await run.resolve("keep", hold=second.hold)
        assert await run.result() == [6, 5]


@simulated()
async def test_a_decision_that_the_hold_does_not_offer_is_refused(cluster, client):
    async def with_note(agent):
        await note("new")
        return await paying(5)(agent)

    run, info = await held(client, paying(5), with_note)
    assert (info.divergence.code, decisions(info)) == ("new_call", [["repeat"]])
    for decision, call in (("keep", None), ("repeat", "held_runs.pay"), ("skip", None)):
        with pytest.raises(Invalid):
            await run.resolve(decision, call=call)
    assert (await run.info()).hold == info.hold


@simulated()
async def test_runs_with_the_same_hold_have_the_same_fingerprint(cluster, client):
    runs = [await waiting(client, paying(amount, [order]), agent) for agent, order, amount in ("ax1", "bx2", "cy3")]
    first, second, other = (each.divergence.fingerprint for each in await deploy(client, paying("3", "x"), *runs))
    assert first == second != other


@simulated()
async def test_a_retry_wakes_a_run_that_is_held_inside_a_step(cluster, client):
    @tallystick.step
    async def settle():
        happened.append("settle")
        paid = await pay("o1", amount)
        if happened.count("settle") == 1:
            happened.append("hangs")
            await asyncio.Future()
        return paid

    amount, code.body = 5, lambda _: settle()
    async with killed_afterwards(cluster, changing):
        run = await client.agent("a").start(changing)
        await has_happened("hangs")
    amount = 6
    (info,) = await deploy(client, code.body, run)
    async with client.worker(changing):
        await run.retry()
        again = await hold_of(run, after=info.hold)
        assert (again.divergence, again.retries) == (info.divergence, 0)
        amount = 5
        await asyncio.sleep(2 * HOLD_S)
        assert ((await run.info()).hold, happened.count("settle")) == (again.hold, 3)
        await run.retry()
        assert await run.result(timeout_s=10) == 5
    assert happened.count(("pay", "o1", 5)) == 1 and ("pay", "o1", 6) not in happened


@simulated()
async def test_a_retry_does_not_undo_a_decision_that_came_first(cluster, client):
    run, info = await held(client, paying(5), paying(6))
    await run.resolve("keep")
    await WorkflowStore(client._calls, client.namespace, "").wake("a", info.hold)
    assert await result_of(client, run) == [5]


@simulated()
async def test_the_caller_of_a_held_run_gets_the_fields_of_its_hold(cluster, client):
    _, info = await held(client, paying(5), paying(6))
    with pytest.raises(Conflict) as raised:
        await client.agent("a").run(changing)
    facts = raised.value.metadata
    assert (facts["run"], facts["code"], facts["arguments"]) == (info.id, "changed_arguments", "amount")


@simulated()
async def test_a_slow_replay_does_not_begin_the_fallback_of_a_call_that_has_finished(cluster, client):
    @tallystick.step(name="resolve.slow")
    async def slow():
        await asyncio.sleep(0.2)

    def body_with(delay_s):
        async def timed():
            try:
                await asyncio.wait_for(slow(), 1)
            except TimeoutError:
                await note("fallback")

        async def beside():
            await asyncio.sleep(delay_s)
            await pay("o1", 5)

        return lambda _agent: asyncio.gather(timed(), beside())

    run, info = await held(client, body_with(0.1), body_with(3))
    assert (info.divergence.stored_call, happened) == ("resolve.slow", [("pay", "o1", 5)])
    code.body = body_with(0.1)
    await run.retry()
    await result_of(client, run)
    assert happened == [("pay", "o1", 5)]
