"""`RunHandle.retry(from_call=...)`: a failed run makes a call again whose stored result was valid but bad."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

import tallystick
from tallystick import Conflict, Invalid
from tallystick_node.cli.run import control
from tests.simulated.harness.cli import Simulated
from tests.simulated.workflows.harness import happened, has_status, is_held, note, poll, shown_output, simulated

code = SimpleNamespace(body=None, answers=[])


@tallystick.workflow
async def deciding(agent):
    return await code.body(agent)


@tallystick.model_call(identified_by=())
async def decide(prompt):
    happened.append(f"decide {prompt}")
    tallystick.emit(answer := code.answers.pop(0))
    return answer


@tallystick.step
async def refund(amount, *, effect_key):
    happened.append(f"refund {amount}")
    return amount


@tallystick.step(identified_by="order")
async def refund_order(order, amount, *, effect_key):
    happened.append(f"refund {amount}")
    return amount


@tallystick.step(name="refund-once", once_per="order")
async def refund_once(order, amount, *, effect_key):
    happened.append(f"refund {amount}")
    return amount


def checked(answer):
    if answer == "bad":
        raise ValueError(answer)
    return answer


async def failed_run(client, body, *answers):
    code.body, code.answers = body, [*answers]
    await has_status(run := await client.agent("a").start(deciding), "failed")
    return run


async def call_named(run, name, number=0):
    return [each for each in await run.calls() if each.name.endswith(name)][number]


async def answer_question(client, answer):
    async def look():
        return [each async for each in client.questions()]

    [question] = await poll(look, within_s=60, what="a question is open")
    await client.answer(question.id, answer)


@simulated()
async def test_the_call_is_made_again_and_equal_steps_keep_their_outcomes(cluster, client):
    async def body(agent):
        first = await decide("first")
        answer = await decide("second")
        await refund(5)
        same, other = await decide("same"), await decide(f"about {answer}")
        checked(answer)
        await agent.sleep(100)  # The replay after it has to find the new calls.
        return [first, answer, same, other]

    async with client.worker(deciding):
        run = await failed_run(client, body, "one", "bad", "two", "three", "good", "four")
        happened.clear()
        await control._retry(Simulated(cluster), "a", run.id, 1)  # as `tallystick run retry --from-call 1`
        assert await run.result() == ["one", "good", "two", "four"]
    assert happened == ["decide second", "decide about good"]
    assert "bad" not in await shown_output(run)
    assert [each.result for each in await run.calls() if each.kind == "model"][-2:] == ["good", "four"]


@simulated()
async def test_a_call_can_be_made_again_twice(cluster, client):
    async def body(agent):
        answer = checked(await decide("only"))
        await agent.sleep(100)
        return answer

    async with client.worker(deciding):
        run = await failed_run(client, body, "bad", "bad", "good")
        await run.retry(from_call=0)
        await has_status(run, "failed")
        with pytest.raises(Invalid):
            await run.retry(from_call=0)
        await run.retry(from_call=(await run.calls())[-1])
        assert await run.result() == "good"
        with pytest.raises(Conflict):
            await run.retry(from_call=2)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("own_id", [None, "refund"])
@simulated()
async def test_later_questions_are_asked_again(cluster, client, own_id):
    async def body(agent):
        before = await agent.ask("Begin?")
        answer = await decide("only")
        after = await agent.ask("Refund?", id=own_id)
        return [before, checked(answer), after]

    code.body, code.answers = body, ["bad", "good"]
    async with client.worker(deciding):
        run = await client.agent("a").start(deciding)
        for answer in (True, True):
            await answer_question(client, answer)
        await has_status(run, "failed")
        await run.retry(from_call=await call_named(run, "decide"))
        await answer_question(client, answer=False)
        assert await run.result() == [True, "good", False]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("step", "decision", "result"),
    [
        (lambda amount: refund(amount), "repeat", 4),
        (lambda amount: refund(amount), "keep", 3),
        (lambda amount: refund_order(7, amount), "repeat", 4),
        (lambda amount: refund_order(7, amount), "keep", 3),
        (lambda amount: refund_once(7, amount), "keep", 3),
    ],
)
@simulated()
async def test_the_run_is_held_before_a_step_with_other_arguments(cluster, client, step, decision, result):
    async def body(agent):
        answer = await decide("only")
        amount = await step(len(answer))
        checked(answer)
        await agent.sleep(100)
        return amount

    async with client.worker(deciding):
        run = await failed_run(client, body, "bad", "good")
        await run.retry(from_call=0)
        assert (await is_held(run)).divergence.code == "retried_call"
        assert [each for each in happened if "refund" in each] == ["refund 3"]
        await run.resolve(decision)
        assert await run.result() == result
    assert [each for each in happened if "refund" in each] == ["refund 3", *["refund 4"] * (decision == "repeat")]


@tallystick.step
async def research():
    await refund(1)
    answer = await decide("inside")
    await refund(2)
    return answer


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("name", ["research", "decide"])
@simulated()
async def test_the_steps_around_and_inside_it_keep_their_effects(cluster, client, name):
    async def body(agent):
        answer = checked(await research())
        await note("done")
        await agent.sleep(100)
        return answer

    async with client.worker(deciding):
        run = await failed_run(client, body, "bad", "good")
        await run.retry(from_call=await call_named(run, name))
        assert await run.result() == "good"
    assert happened == ["refund 1", "decide inside", "refund 2", "decide inside", "done"]


@tallystick.step
async def pay_as_told(*, effect_key):
    return await decide("inside")


@simulated()
async def test_a_call_whose_effect_could_happen_twice_is_refused(cluster, client):
    async def body(agent):
        await refund_once(7, 1)
        await agent.append(tallystick.ops.set("/a", 1))
        await agent.sleep(1)
        checked(await pay_as_told())

    async with client.worker(deciding):
        run = await failed_run(client, body, "bad")
    for choice in (*await run.calls(), 5, "unknown", True):
        with pytest.raises(Invalid):
            await run.retry(from_call=choice)
    assert (len(await run.calls()), (await run.info()).retries) == (5, 0)
