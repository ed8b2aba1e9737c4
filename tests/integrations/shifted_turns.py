"""A deploy or a retry gives a stored turn to another call, or only rewords its prompt."""

import asyncio

import pytest

import tallystick
from tests.integrations.deploys import code, is_held
from tests.integrations.durable_scenario import INPUT_TOKENS, OUTPUT_TOKENS, SCRIPTS, simulate, world
from tests.integrations.inserted_turns import approve_all
from tests.integrations.loop_checks import PROGRAM, replayed
from tests.simulated.workflows.harness import has_status

HOLD_S = 20


def paid():
    return "".join(chr(abs(each)) for each in world.bank.values())


def worded(text):
    return text if code.prompt == "old" else text.lower()


async def deploy_during(client, body, status="waiting"):
    PROGRAM["body"] = body
    await has_status(run := await client.agent("ann").start(replayed), status)
    code.prompt, code.missing, world.is_down = "new", "", False
    return run


async def decide(run, decision, call=None):
    await run.resolve(decision, call=call, hold=(await is_held(run)).hold)
    await asyncio.sleep(40)


def with_worker(scenario):
    async def working(cluster, client):
        async with client.worker(replayed):
            await scenario(cluster, client)

    simulate(working)


def check_skipped_item(refund, *, is_skipped):
    """`refund(agent, item)` runs a turn that has the prompt "R". A deploy may drop the item whose approval is open."""

    async def body(agent):
        for item in ["bob"] if is_skipped and code.prompt == "new" else ["ann", "bob"]:
            await refund(agent, item)

    async def scenario(cluster, client):
        run = await deploy_during(client, body)
        await approve_all(cluster, client)
        if is_skipped:
            assert ((await is_held(run)).divergence.code, paid()) == ("changed_arguments", "")
        else:
            await approve_all(cluster, client)
            await run.result(timeout_s=60)
            assert (paid(), (await run.info()).warnings) == ("RR", ())

    with_worker(scenario)


@pytest.mark.slow
class ShiftedTurns:
    """A letter in either case pays the code of its capital. A subclass has `conversation` and `say`."""

    stores_before_reply = True

    @pytest.fixture(autouse=True)
    def _letters(self, monkeypatch):
        code.prompt, code.missing = "old", ""
        monkeypatch.setattr("tallystick.workflows.hold.HOLD_S", HOLD_S)
        for text in "ABCabcRr":
            monkeypatch.setitem(SCRIPTS, text, [[("refund" if text in "Rr" else "pay", ord(text.upper()))]])

    async def prompts(self, client):
        return [each.text for each in await self.conversation(client, "ann") if each.role == "user"]

    @pytest.mark.long
    def test_a_budget_for_total_tokens_stops_a_turn(self):
        async def scenario(_cluster, client):
            PROGRAM["body"] = lambda agent: self.say(agent, "twice")
            run = await client.agent("ann").start(replayed.with_options(budget={"total_tokens": 20}))
            await has_status(run, "cancelled")
            assert (await run.info()).usage["total_tokens"] == 2 * (INPUT_TOKENS + OUTPUT_TOKENS)

        with_worker(scenario)

    def test_a_turn_that_the_code_runs_again_after_an_error_does_not_pay_with_a_second_key(self):
        async def body(agent):
            try:
                await self.say(agent, "fail")
            except ConnectionError:
                await agent.sleep(10)
            world.is_down = False
            await self.say(agent, "fail")

        async def scenario(_cluster, client):
            PROGRAM["body"] = body
            await has_status(run := await client.agent("ann").start(replayed), "failed")
            assert "has taken an effect_key in a failed turn" in (await run.info()).error
            assert len(world.bank) == 1

        with_worker(scenario)

    @pytest.mark.long
    def test_an_item_does_not_get_the_turn_and_the_approval_of_a_skipped_one(self):
        async def body(agent):
            return [await self.say(agent, text) for text in ("RB" if code.prompt == "old" else "B")]

        async def scenario(cluster, client):
            run = await deploy_during(client, body)
            await approve_all(cluster, client)
            await decide(run, "repeat")
            assert (await run.result(timeout_s=60), paid()) == (["done: B"], "B")

        with_worker(scenario)

    @pytest.mark.long
    def test_the_next_attempt_at_a_step_does_not_give_an_item_the_turn_of_a_finished_one(self):
        answers = {}

        @tallystick.step(name="sweep")
        async def sweep():
            for text in [each for each in "AB" if each not in answers]:
                answers[text] = await self.say(tallystick.current_run().agent, text)
                if text == "A":
                    raise ConnectionError

        async def scenario(_cluster, client):
            await decide(run := await deploy_during(client, lambda _: sweep()), "repeat")
            await run.result(timeout_s=60)
            assert (answers, paid()) == ({"A": "done: A", "B": "done: B"}, "AB")

        with_worker(scenario)

    @pytest.mark.long
    @pytest.mark.parametrize("has_keys", [False, True])
    def test_a_reworded_chat_needs_keys_or_one_decision(self, has_keys):
        async def body(agent):
            for text in "ABC":
                await self.say(agent, worded(text), text if has_keys else None)
                await agent.receive()

        async def scenario(cluster, client):
            await client.agent("ann").send("go on")
            run = await deploy_during(client, body)
            await client.agent("ann").send("go on")
            await (cluster.sleep(40) if has_keys else decide(run, "keep"))
            await client.agent("ann").send("go on")
            await run.result(timeout_s=60)
            assert (paid(), (await run.info()).warnings) == ("ABC", ())

        with_worker(scenario)

    @pytest.mark.long
    @pytest.mark.parametrize("text", ["fail", "R"])
    def test_a_turn_before_an_unfinished_one_saves_nothing_before_a_rollback(self, text):
        async def body(agent):
            if code.prompt == "new":
                await self.say(agent, "B")
            await self.say(agent, text)

        async def scenario(cluster, client):
            run = await deploy_during(client, body, "failed" if text == "fail" else "waiting")
            await (run.retry() if text == "fail" else approve_all(cluster, client))
            await is_held(run)
            code.prompt = "old"
            await run.result(timeout_s=HOLD_S + 60)
            assert (await self.prompts(client), len(world.bank), (await run.info()).warnings) == ([text], 1, ())

        with_worker(scenario)

    @pytest.mark.long
    @pytest.mark.parametrize("decision", ["repeat", "keep"])
    def test_a_retry_with_another_prompt_is_held(self, decision):
        async def body(agent):
            await self.say(agent, "fail" if code.prompt == "old" else "B")

        async def scenario(_cluster, client):
            await (run := await deploy_during(client, body, "failed")).retry()
            await decide(run, decision)
            await run.result(timeout_s=60)
            assert [*world.bank.values()] == ([2] if decision == "keep" else [2, ord("B")])

        with_worker(scenario)

    @pytest.mark.long
    def test_a_retry_with_a_repaired_prompt_uses_that_prompt(self):
        async def body(agent):
            await self.say(agent, "400" if code.prompt == "old" else "B")

        async def scenario(_cluster, client):
            await (run := await deploy_during(client, body, "failed")).retry()
            if self.stores_before_reply:
                await decide(run, "repeat")
            await run.result(timeout_s=60)
            assert (paid(), (await run.info()).warnings) == ("B", ())

        with_worker(scenario)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("was_held", [False, True])
    @pytest.mark.parametrize(("decision", "undone"), [("rollback", ["A"]), ("keep", ["a"])])
    def test_a_cancel_gives_no_paid_turn_to_another_item(self, decision, undone, was_held):
        cleaned = []

        async def body(agent):
            await self.say(agent, item := worded("A"))
            try:
                await agent.receive()
            except asyncio.CancelledError:
                cleaned.append(item)
                raise

        async def scenario(cluster, client):
            run = await deploy_during(client, body)
            if was_held:
                await client.agent("ann").send("go on")
                await is_held(run)
            await run.cancel()
            await cluster.sleep(10)
            assert (await is_held(run)).divergence.code == "changed_arguments"
            assert not cleaned
            if decision == "rollback":
                code.prompt = "old"
            else:
                await decide(run, decision)
            await has_status(run, "cancelled")
            assert (cleaned, paid()) == (undone, "A")

        with_worker(scenario)

    def test_a_cancel_does_not_save_the_calls_of_a_turn_under_another_prompt(self):
        async def scenario(_cluster, client):
            run = await deploy_during(client, lambda agent: self.say(agent, worded("R")))
            await run.cancel()
            assert (await is_held(run)).divergence.code == "changed_arguments"
            assert "r" not in await self.prompts(client)

        with_worker(scenario)

    def test_repeat_withdraws_the_open_question_of_the_earlier_turn(self, monkeypatch):
        async def body(agent):
            return await self.say(agent, worded("R"))

        async def scenario(cluster, client):
            run = await deploy_during(client, body)
            first, second = [each async for each in client.questions()]
            await client.answer(first.id, value=True, agent="ann")
            await decide(run, "repeat")
            assert second.id not in [each.id async for each in client.questions()]
            await approve_all(cluster, client)
            assert await run.result(timeout_s=60) == "done: r"

        monkeypatch.setitem(SCRIPTS, "R", [[("refund", 1), ("refund", 2)]])
        with_worker(scenario)
