"""What a deploy does to the approvals and questions of a turn."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

import tallystick
from tests.integrations.deploys import code, is_held, look_up, repeat_until_it_goes_on
from tests.integrations.durable_scenario import SCRIPTS, simulate, world
from tests.integrations.loop_checks import PROGRAM, replayed
from tests.simulated.workflows.harness import has_status, shown_output


async def approvals(client):
    return [each async for each in client.questions() if each.tools]


async def answer_all(cluster, client, *, value):
    await cluster.sleep(30)
    for each in (asked := await approvals(client)):
        await client.answer(each, value)
    await cluster.sleep(30)
    return len(asked)


def deploy(say):
    async def body(agent):
        await say()
        await agent.receive()

    PROGRAM["body"] = body


class DeployedQuestions:
    """Further tests for `LoopChecks`, whose `say` also takes the agent's name."""

    def test_a_question_that_has_timed_out_ends_with_its_tool(self, monkeypatch):
        monkeypatch.setitem(SCRIPTS, "return", [[("pay", 1)], [("pay", 2)]])

        async def pay(amount: int) -> str:
            """Pay an amount."""
            with suppress(TimeoutError):
                await tallystick.current_run().agent.ask(amount, timeout_s=10 if amount == 1 else None)
            return "done"

        async def scenario(_cluster, client):
            deploy(partial(self.say, "return", pay=pay))
            async with client.worker(replayed):
                run = await client.agent("ann").start(replayed)
                second = await anext(each async for each in client.questions(follow=True) if each.value == 2)
                assert [each async for each in client.questions()] == [second]
                await has_status(run, "waiting")
                await client.answer(second, value=True)
                await client.agent("ann").send("go on")
                await run.result(timeout_s=60)
            assert not (await run.info()).warnings

        simulate(scenario)

    @pytest.mark.long
    def test_an_approval_does_not_serve_a_turn_with_another_input(self):
        SCRIPTS["return"] = SCRIPTS["return another"] = [[("refund", 5)]]

        async def scenario(cluster, client):
            deploy(partial(self.say, "return"))
            async with client.worker(replayed):
                await has_status(run := await client.agent("ann").start(replayed), "waiting")
                deploy(partial(self.say, "return another"))
                assert not (await client.check_runs(replayed))[0].is_safe
                await answer_all(cluster, client, value=True)
                assert (await is_held(run)).divergence.arguments == ("prompt",)
                assert not world.bank
                await run.resolve("keep")
                await client.agent("ann").send("go on")
                await run.result(timeout_s=60)
            assert list(world.bank.values()) == [-5]

        simulate(scenario)

    @pytest.mark.long
    def test_a_retry_makes_a_new_turn_between_two_stored_ones(self):
        async def body(agent):
            replies, errors = [], []
            for text in ("twice", "both", "buy"):
                try:
                    replies.append(await self.say(await look_up(text), asks=False))
                except ConnectionError as error:
                    errors.append(error)
            if errors:
                raise errors[0]
            await agent.receive()
            return replies

        async def scenario(_cluster, client):
            PROGRAM["body"], code.missing = body, ["both"]
            async with client.worker(replayed):
                await has_status(run := await client.agent("ann").start(replayed), "failed")
                code.missing = []
                await run.retry()
                assert await repeat_until_it_goes_on(run) == ["retried_call"]
                await client.agent("ann").send("go on")
                assert await run.result(timeout_s=60) == ["done: twice", "done: both", "done: buy"]
            assert "".join(await shown_output(run)) == "done: twicedone: buydone: both"
            assert (list(world.bank.values()), (await run.info()).warnings) == ([3, 4, 9, 9, -5, 3, 4], ())
            assert set(world.begun.values()) == {1}

        simulate(scenario)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(("change", "hold"), [("name", "new_call"), ("key", "changed_arguments")])
    def test_a_run_is_held_before_it_asks_about_a_paid_refund(self, monkeypatch, change, hold):
        monkeypatch.setitem(SCRIPTS, "return", [[("refund", 5)]])

        async def scenario(cluster, client):
            deploy(partial(self.say, "return"))
            async with client.worker(replayed):
                run = await client.agent("ann").start(replayed)
                await answer_all(cluster, client, value=True)
                deploy(partial(self.say, "return", **{change: "new"}))
                await client.agent("ann").send("go on")
                assert ((await is_held(run)).divergence.code, await approvals(client)) == (hold, [])
                await repeat_until_it_goes_on(run)
                assert await answer_all(cluster, client, value=False) == 1
                await repeat_until_it_goes_on(run)
                await run.result(timeout_s=60)
            assert list(world.bank.values()) == [-5]

        simulate(scenario)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("is_shielded", [False, True])
    def test_a_cancelled_run_withdraws_its_approval_when_it_is_held(self, monkeypatch, is_shielded):
        monkeypatch.setattr("tallystick.workflows.hold.HOLD_S", 15)

        async def buy(name="bot"):
            turn = asyncio.create_task(self.say("buy", name=name))
            try:
                await (asyncio.shield(turn) if is_shielded else turn)
            finally:
                await turn

        async def scenario(_cluster, client):
            deploy(buy)
            async with client.worker(replayed):
                await has_status(run := await client.agent("ann").start(replayed), "waiting")
                deploy(partial(buy, "new"))
                await run.cancel()
                await is_held(run)
                assert not await approvals(client)
                deploy(buy)
                with pytest.raises(tallystick.RunCancelled):
                    await run.result(timeout_s=60)
            assert list(world.bank.values()) == [9, 9]

        simulate(scenario)

    @pytest.mark.parametrize(("question_id", "unchecked"), [("", 0), ("sure", 2)], ids=["approval", "in tools"])
    def test_the_check_says_that_it_has_not_reached_the_questions_in_tools(self, question_id, unchecked):
        async def scenario(_cluster, client):
            deploy(partial(self.say, "buy"))
            world.question_id = question_id
            async with client.worker(replayed):
                await has_status(await client.agent("ann").start(replayed), "waiting")
            (result,) = await client.check_runs(replayed)
            assert (result.is_safe, len(result.unchecked)) == (True, unchecked)

        simulate(scenario)
