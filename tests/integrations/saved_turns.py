"""A turn reaches its conversation, or its run has a warning. `DurableScenario` supplies `turn` and `conversation`."""

import asyncio
from contextlib import suppress
from itertools import count

import pytest

import tallystick
from tests.integrations.deploys import is_held
from tests.integrations.durable_scenario import (
    INPUT_TOKENS,
    SCRIPTS,
    StatusError,
    reply_ends,
    simulate,
    world,
)
from tests.integrations.loop_checks import PROGRAM, execute, replayed
from tests.integrations.subagent_limits import ONE
from tests.simulated.workflows.harness import has_status, shown_output
from tests.wait import until


@tallystick.workflow
async def holding(agent):
    async with agent.limit(ONE):
        await agent.receive()


@pytest.mark.slow
class SavedTurns:
    """Further tests for a `DurableScenario` whose adapter saves a turn at its end."""

    async def saved_turn(self, agent, text, pay=None, **options):
        """Run a turn of the agent's conversation, with the adapter's `options`."""
        raise NotImplementedError

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(
        ("calls", "told"),
        [([("refund", 5)], ["not been made"]), ([("pay", 0), ("pay", 0)], ["may or may not", "not been made"])],
        ids=["its first approval", "a permit"],
    )
    def test_a_turn_is_saved_if_its_deadline_comes_while_it_waits_for(self, calls, told, monkeypatch):
        async def body(agent):
            await agent.first(turn=self.saved_turn(agent, "go", tool_calls={"limit": ONE}), late=agent.sleep(60))
            return [each.text for each in await self.conversation(agent.client, "ann") if each.text]

        monkeypatch.setitem(SCRIPTS, "go", [calls])
        texts = execute(body)
        assert (texts[:1], len(texts), PROGRAM["warnings"]) == (["go"], len(calls) + 1, ())
        assert all(any(each in text for text in texts) for each in told)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(("has_begun", "told"), [(True, "may or may not"), (False, "not been made")])
    def test_a_replay_knows_whether_a_call_has_had_its_permit(self, has_begun, told):
        begun = []

        async def pay(amount: int) -> None:
            begun.append(amount)
            await asyncio.Event().wait()

        async def scenario(_cluster, client):
            async with client.worker(replayed, holding, grace_s=0):
                if not has_begun:
                    await has_status(await client.agent("bob").start(holding), "waiting")
                run = await client.agent("ann").start(replayed)
                await (until(lambda: begun) if has_begun else has_status(run, "waiting"))
            await run.cancel()
            async with client.worker(replayed):
                await has_status(run, "cancelled")
            assert told in (await self.conversation(client, "ann"))[-1].text

        PROGRAM["body"] = lambda agent: self.saved_turn(agent, "fail", pay, tool_calls={"limit": ONE})
        simulate(scenario)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(("has_begun", "told"), [(False, "not been made"), (True, "may or may not")])
    def test_a_replay_knows_whether_an_approved_call_has_had_its_permit(self, has_begun, told, monkeypatch):
        async def scenario(cluster, client):
            async with client.worker(replayed, holding, grace_s=0):
                await has_status(run := await client.agent("ann").start(replayed), "waiting")
                if not has_begun:
                    await has_status(await client.agent("bob").start(holding), "waiting")
                await client.answer((await anext(client.questions())).id, value=True)
                await (until(lambda: world.bank) if has_begun else cluster.sleep(30))
            await run.cancel()
            async with client.worker(replayed):
                await has_status(run, "cancelled")
            assert told in (await self.conversation(client, "ann"))[-1].text

        monkeypatch.setitem(SCRIPTS, "go", [[("refund", 5)]])
        PROGRAM["body"] = lambda agent: self.saved_turn(agent, "go", tool_calls={"limit": ONE})
        simulate(scenario)

    @pytest.mark.long
    def test_a_kept_call_outside_the_turn_leaves_no_doubt_about_an_unapproved_one(self):
        @tallystick.step
        async def mail(text, *, effect_key):
            return text

        async def body(agent):
            await mail(world.prompt)
            await self.saved_turn(agent, "buy")

        async def scenario(_cluster, client):
            async with client.worker(replayed):
                await has_status(run := await client.agent("ann").start(replayed), "waiting")
            world.prompt = "Be kind."
            await run.cancel()
            async with client.worker(replayed):
                await is_held(run)
                await run.resolve("keep")
                await has_status(run, "cancelled")
            assert "not been made" in (await self.conversation(client, "ann"))[-1].text

        PROGRAM["body"] = body
        simulate(scenario)

    def test_the_conversation_does_not_deny_a_call_that_a_retry_has_made(self):
        timeouts_s = iter([20])

        async def body(agent):
            async with asyncio.timeout(next(timeouts_s, None)):
                await self.turn.function(agent, "buy")
            return [each.text for each in await self.conversation(agent.client, "ann")]

        assert "not been made" not in " ".join(execute(body, [True], retries=1))
        assert list(world.bank.values()) == [9, 9, -5]

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(("text", "results"), [("hello", []), ("twice", ["booked 3", "booked 4"])])
    def test_a_reply_that_uses_up_the_budget_is_saved(self, text, results):
        async def scenario(_cluster, client):
            turn = self.turn.with_options(budget={"input_tokens": INPUT_TOKENS * (len(results) + 1)})
            async with client.worker(self.turn):
                await has_status(run := await client.agent("ann").start(turn, text), "cancelled")
                await self._say(client, "bye")
            assert "".join(await shown_output(run)) == f"done: {text}"
            texts = [each.text for each in await self.conversation(client, "ann") if each.text]
            assert texts == [text, *results, f"done: {text}", "bye", "done: bye"]
            assert not (await run.info()).warnings

        simulate(scenario)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("is_retried", [False, True])
    def test_a_turn_is_saved_if_its_provider_is_down_after_a_tool_call(self, is_retried):
        async def body(agent):
            try:
                await self.saved_turn(agent, "fail")
            except ConnectionError:
                world.is_down = False
                if is_retried:
                    raise
            await agent.sleep(60)
            await self.saved_turn(agent, "bye")
            return [each.text for each in await self.conversation(agent.client, "ann") if each.text]

        texts = execute(body, retries=is_retried)
        assert texts == ["fail", "booked 2", *["done: fail"] * is_retried, "bye", "done: bye"]
        assert (list(world.bank.values()), PROGRAM["warnings"]) == ([2], ())

    def test_a_turn_that_its_provider_rejects_stays_out_of_the_conversation(self):
        async def body(agent):
            world.error = StatusError(400)
            with suppress(StatusError):
                await self.saved_turn(agent, "fail")
            return await self.conversation(agent.client, "ann")

        assert execute(body) == []
        assert ["stopped after it had asked for pay" in each for each in PROGRAM["warnings"]] == [True]

    def test_the_model_learns_that_an_interrupted_tool_may_have_had_its_effect(self):
        async def scenario(_cluster, client):
            async with client.worker(self.turn):
                run = await client.agent("ann").start(self.turn, "wait")
                await until(lambda: world.bank)
                await run.cancel()
                await has_status(run, "cancelled")
            assert any("may or may not have happened" in each.text for each in await self.conversation(client, "ann"))

        simulate(scenario)

    @pytest.mark.long
    def test_a_cancel_at_any_time_after_the_reply_saves_it_once(self):
        async def scenario(cluster, client, delay_ms):
            async with client.worker(self.turn):
                run = await client.agent("ann").start(self.turn, "hello")
                await reply_ends("hello")
                await cluster.sleep(delay_ms / 1000)
                await asyncio.gather(run.cancel(), run.result(), return_exceptions=True)
            assert [each.text for each in await self.conversation(client, "ann")] == ["hello", "done: hello"], delay_ms
            return await run.status()

        statuses = (simulate(scenario, delay_ms) for delay_ms in count(0, 2))
        assert next(statuses) == "cancelled"
        assert next(each for each in statuses if each != "cancelled") == "done"

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("text", ["wait", "buy"], ids=["in a tool", "at the approval"])
    def test_a_forced_cancel_leaves_a_warning(self, text):
        async def scenario(_cluster, client):
            async with client.worker(self.turn):
                run = await client.agent("ann").start(self.turn, text)
                await (has_status(run, "waiting") if text == "buy" else until(lambda: world.bank))
                assert not (await run.info()).warnings
                await run.cancel(force=True)
                (warning,) = (await run.info()).warnings
            assert "agent 'bot' stopped after it had asked for pay." in warning

        simulate(scenario)


@pytest.mark.slow
class InterruptedLoops:
    """Further tests for `LoopChecks`."""

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("text", ["wait", "fail"], ids=["loses a race", "fails"])
    def test_a_subagent_that_stops_after_a_payment_leaves_a_warning(self, text):
        async def pay(amount: int) -> None:
            agent = tallystick.current_run().agent
            if amount == 3:
                with suppress(ConnectionError, tallystick.GiveUp):
                    await agent.first(turn=self.say(text), late=agent.sleep(20))

        assert execute(lambda _: self.say("twice", pay=pay)) == "done: twice"
        assert ["stopped after it had asked for pay." in each for each in PROGRAM["warnings"]] == [True]

    def test_the_warning_for_an_unsaved_turn_names_its_key(self):
        execute(lambda agent: agent.first(turn=self.say("wait", key="k1"), late=agent.sleep(20)))
        assert ['(key="k1") stopped after' in each for each in PROGRAM["warnings"]] == [True]

    def test_a_call_that_has_taken_its_key_is_finished_although_a_deploy_adds_its_approval(self):
        async def scenario(cluster, client):
            async with client.worker(replayed, grace_s=0):
                run = await client.agent("ann").start(replayed)
                await until(lambda: -5 in world.bank.values())
                await cluster.sleep(1)
            async with client.worker(replayed):
                assert await run.result(timeout_s=100) == "done: buy"
            assert [world.begun[key] for key in world.bank] == [1, 1, 2]
            assert not (await run.info()).warnings

        PROGRAM["body"] = lambda _: self.say("buy", asks=bool(world.bank))
        simulate(scenario)

    def test_a_tool_that_tallystick_refuses_fails_the_run(self):
        async def pay(amount: int) -> None:
            await tallystick.current_run().agent.compact(before=amount)

        with pytest.raises(Exception, match=r"a workflow can use agent\.compact"):
            execute(lambda _: self.pay_once(pay))
