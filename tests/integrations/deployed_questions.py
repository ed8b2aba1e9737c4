"""What a deploy does to the approvals and questions of a turn."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

import tallystick
from tests.integrations import durable_scenario
from tests.integrations.durable_scenario import SCRIPTS, simulate, world
from tests.integrations.loop_checks import PROGRAM, replayed
from tests.simulated.workflows.harness import has_status, killed_afterwards, shown_output
from tests.simulated.workflows.test_deploys import code, is_held, think
from tests.simulated.workflows.test_turn_inputs import look_up, repeat_until_it_goes_on
from tests.wait import until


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


def suggested_call(held):
    return held.detail.split("`")[1].partition("--call ")[2] or None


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

    def test_an_approval_after_a_changed_step_gives_a_warning_although_the_turn_has_the_same_input(self):
        SCRIPTS["return"] = [[("refund", 5)]]

        async def turn(prompt):
            await think(prompt)  # A tool could get its result through a closure.
            await self.say("return")

        async def scenario(cluster, client):
            deploy(partial(turn, "old"))
            async with client.worker(replayed):
                run = await client.agent("ann").start(replayed)
                await cluster.sleep(30)
                deploy(partial(turn, "new"))
                assert await answer_all(cluster, client, value=True) == 1
                await client.agent("ann").send("go on")
                await run.result(timeout_s=60)
            assert ["asked for an approval" in each for each in (await run.info()).warnings] == [True]

        simulate(scenario)

    def test_a_turn_that_follows_a_changed_step_gets_its_cancel_without_delay(self):
        SCRIPTS["return"] = SCRIPTS["return another"] = [[("refund", 5)]]

        async def turn(prompt):
            await self.say(await think(prompt))

        async def scenario(cluster, client):
            deploy(partial(turn, "return"))
            async with client.worker(replayed):
                await has_status(run := await client.agent("ann").start(replayed), "waiting")
                deploy(partial(turn, "return another"))
                await answer_all(cluster, client, value=True)
                await is_held(run)
                await run.cancel()
                with pytest.raises(tallystick.RunCancelled):
                    await run.result(timeout_s=20)

        simulate(scenario)

    @pytest.mark.long
    def test_an_approval_does_not_serve_a_turn_to_which_a_changed_step_gives_another_input(self):
        SCRIPTS["return"] = SCRIPTS["return another"] = [[("refund", 5)]]

        async def turn(prompt):
            await self.say(await think(prompt))

        async def scenario(cluster, client):
            deploy(partial(turn, "return"))
            async with client.worker(replayed):
                await has_status(run := await client.agent("ann").start(replayed), "waiting")
                deploy(partial(turn, "return another"))
                assert not (await client.check_runs(replayed))[0].is_safe
                await answer_all(cluster, client, value=True)
                assert "another input" in (await is_held(run)).detail
                assert not world.bank
                await run.resolve("keep")
                await client.agent("ann").send("go on")
                await run.result(timeout_s=60)
            assert list(world.bank.values()) == [-5]

        simulate(scenario)

    def test_a_step_that_is_added_in_a_child_task_holds_the_turn_that_gets_its_result(self):
        async def turns(text):
            await self.say("hello")
            await self.say(text or await asyncio.create_task(think("bye")))

        async def scenario(_cluster, client):
            deploy(partial(turns, "thanks"))
            async with client.worker(replayed):
                await has_status(run := await client.agent("ann").start(replayed), "waiting")
                deploy(partial(turns, ""))
                await client.agent("ann").send("go on")
                assert "another input" in (await is_held(run)).detail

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
                assert await repeat_until_it_goes_on(run) == 1
                await client.agent("ann").send("go on")
                assert await run.result(timeout_s=60) == ["done: twice", "done: both", "done: buy"]
            assert "".join(await shown_output(run)) == "done: twicedone: buydone: both"
            assert (list(world.bank.values()), (await run.info()).warnings) == ([3, 4, 9, 9, -5, 3, 4], ())
            assert set(world.begun.values()) == {1}

        simulate(scenario)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(
        ("change", "decision", "approves", "calls"),
        [
            ("name", "keep", False, 1),
            ("name", "repeat", False, 1),
            ("name", "repeat", True, 1),
            ("key", "keep", False, 2),
        ],
    )
    def test_a_run_is_held_before_it_asks_about_a_paid_refund(self, monkeypatch, change, decision, approves, calls):
        monkeypatch.setitem(SCRIPTS, "return", [[("refund", 5)] * calls])

        async def scenario(cluster, client):
            deploy(partial(self.say, "return"))
            async with client.worker(replayed):
                run = await client.agent("ann").start(replayed)
                await answer_all(cluster, client, value=True)
                deploy(partial(self.say, "return", **{change: "new"}))
                await client.agent("ann").send("go on")
                for _ in range(calls):
                    held = await is_held(run)
                    assert "tool/refund" in held.detail
                    assert not await approvals(client)
                    await run.resolve(decision, call=suggested_call(held), hold=held.hold)
                assert await answer_all(cluster, client, value=approves) == (decision == "repeat")
                await run.result(timeout_s=60)
            assert list(world.bank.values()) == [-5] * (calls + approves)
            assert decision == "repeat" or not (await run.info()).warnings

        simulate(scenario)

    @pytest.mark.long
    @pytest.mark.parametrize("tool", ["pay", "refund"])
    def test_a_hold_compares_the_arguments_that_the_model_has_chosen(self, monkeypatch, tool):
        monkeypatch.setitem(SCRIPTS, "return", [[(tool, 5)], [(tool, 6)]])

        async def scenario(cluster, client):
            deploy(partial(self.say, "return"))
            async with client.worker(replayed):
                run = await client.agent("ann").start(replayed)
                for _ in range(2):
                    await answer_all(cluster, client, value=True)
                deploy(partial(self.say, "return", name="new"))
                SCRIPTS["return"] = [[(tool, 6)], [(tool, 7)]]
                await client.agent("ann").send("go on")
                for is_other in (False, True):
                    held = await is_held(run)
                    assert ("chosen other arguments" in held.detail) == is_other
                    assert "chosen other arguments" not in str(held.warnings)
                    await run.resolve("keep", call=suggested_call(held), hold=held.hold)
                await run.result(timeout_s=60)
            assert "chosen other arguments" in str((await run.info()).warnings)
            assert len(world.bank) == 2

        simulate(scenario)

    @pytest.mark.long
    def test_a_kept_call_that_has_no_result_needs_an_approval_for_other_arguments(self, monkeypatch):
        monkeypatch.setitem(SCRIPTS, "return", [[("refund", 5)]])

        async def scenario(cluster, client):
            deploy(partial(self.say, "return"))
            world.question_id = "sure"
            async with client.worker(replayed):
                run = await client.agent("ann").start(replayed)
                await answer_all(cluster, client, value=True)
                deploy(partial(self.say, "return", name="new"))
                SCRIPTS["return"] = [[("refund", 6)]]
                await client.answer("sure", value=True)
                await is_held(run)
                await run.resolve("keep")
                assert await answer_all(cluster, client, value=False) == 1
            assert not world.bank

        simulate(scenario)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(("decision", "amount", "asks"), [("keep", 5, 0), ("keep", 6, 1), ("repeat", 5, 1)])
    def test_the_model_is_not_told_that_a_begun_refund_was_not_made(self, monkeypatch, decision, amount, asks):
        monkeypatch.setitem(SCRIPTS, "return", [[("refund", 5)]])
        told, model = [], durable_scenario.model
        monkeypatch.setattr(durable_scenario, "model", lambda said: told.append(said[-1].text) or model(said))

        async def scenario(cluster, client):
            deploy(partial(self.say, "return"))
            async with killed_afterwards(cluster, replayed):
                await has_status(run := await client.agent("ann").start(replayed), "waiting")
                await client.answer((await approvals(client))[0], value=True)
                await until(lambda: world.bank)
                await cluster.sleep(0.5)
            deploy(partial(self.say, "return", name="new"))
            SCRIPTS["return"] = [[("refund", amount)]]
            async with client.worker(replayed):
                await is_held(run)
                await run.resolve(decision)
                assert await answer_all(cluster, client, value=False) == asks
                await client.agent("ann").send("go on")
                await run.result(timeout_s=60)
            assert {amount: world.begun[key] for key, amount in world.bank.items()} == {-5: 2 - asks}
            assert ("may already have happened" if asks else "booked -5") in told[-1]
            assert asks or not (await run.info()).warnings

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
