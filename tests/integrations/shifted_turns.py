"""A deploy or a retry gives a stored turn to another call, or only rewords its prompt."""

import asyncio

import pytest

import tallystick
from tallystick.integrations._loops.inputs import LoopInput
from tallystick.runs.pitfalls import warn_once
from tests.integrations.durable_scenario import INPUT_TOKENS, OUTPUT_TOKENS, SCRIPTS, simulate, world
from tests.integrations.inserted_turns import approve_all
from tests.integrations.loop_checks import PROGRAM, replayed
from tests.simulated.workflows.harness import has_status
from tests.simulated.workflows.test_deploys import code, is_held, think
from tests.simulated.workflows.test_turn_inputs import look_up
from tests.wait import until

HOLD_S = 20


@tallystick.step(identified_by=())
async def hand_in(text, *, effect_key): ...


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


async def keep_displaced(run):
    await decide(run, "keep", (await is_held(run)).detail.partition("`keep --call ")[2].partition("`")[0])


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
        for _ in range(1 if is_skipped else 2):
            await approve_all(cluster, client)
        await run.result(timeout_s=60)
        assert ["has got the wrong turn" in each for each in (await run.info()).warnings] == [True] * is_skipped

    with_worker(scenario)


def check_shared_key(translate, old, new):
    """`translate(agent, language)` runs a turn whose key and prompt are the same for all languages."""

    async def body(agent):
        for language in new if code.prompt == "new" else old:
            await translate(agent, language)
        await agent.receive()

    async def scenario(_cluster, client):
        run = await deploy_during(client, body)
        await client.agent("ann").send("go on")
        if set(old).isdisjoint(new):  # The instructions were only reworded.
            await run.result(timeout_s=60)
        else:
            assert "have changed places" in (await is_held(run)).detail

    with_worker(scenario)


def check_removed_turn(say):
    """`say(text, options)` runs a turn with one key. A deploy drops the first while the next waits for a permit."""
    options = {"model_calls": {"limit": tallystick.Limit("provider", rate=1, per_s=100)}}

    async def body(_agent):
        for text in ["Hello", "A"] if code.prompt == "old" else ["A"]:
            await say(text, options)

    async def scenario(_cluster, client):
        run = await deploy_during(client, body)

        async def has_been_held():
            return (await run.info()).is_held

        await until(has_been_held, within_s=200, what="the run has got its permit, and is held")
        assert "have changed places" in (await is_held(run)).detail

    with_worker(scenario)


LANGUAGES = [(["fr"], ["de", "fr"]), (["de", "fr"], ["fr", "de"]), (["de", "fr"], ["fr"]), (["de", "fr"], ["DE", "FR"])]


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
    def test_a_run_warns_if_an_effect_has_only_got_the_result_of_a_turn_before_its_repeat(self):
        async def body(agent):
            await self.say(agent, text := worded("Hello"))
            await hand_in(text)
            await agent.receive()

        async def scenario(_cluster, client):
            run = await deploy_during(client, body)
            await client.agent("ann").send("go on")
            await decide(run, "repeat")
            await run.result(timeout_s=60)
            assert any("pass it on by hand" in each for each in (await run.info()).warnings)

        with_worker(scenario)

    @pytest.mark.long
    @pytest.mark.parametrize("way_out", ["decide", "roll back"])
    @pytest.mark.parametrize("status", ["waiting", "failed"])
    def test_an_inserted_turn_that_changes_the_next_prompt_is_held(self, status, way_out):
        async def body(agent):
            if code.prompt == "new":
                await self.say(agent, "C")
            await self.say(agent, worded("A"))
            await look_up("X") if status == "failed" else await agent.receive()

        async def scenario(cluster, client):
            code.missing = "X"
            run = await deploy_during(client, body, status)
            if status == "waiting":
                [check] = await client.check_runs(replayed)
                assert "would be held" in check.problem, check
            await (run.retry() if status == "failed" else client.agent("ann").send("go on"))
            hold = (await is_held(run)).hold
            await cluster.sleep(HOLD_S + 10)
            assert ((await is_held(run)).hold, paid()) == (hold, "A")
            if way_out == "decide":
                await decide(run, "repeat")
                await keep_displaced(run)
            else:
                code.prompt = "old"
            await run.result(timeout_s=HOLD_S + 60)
            assert (paid(), (await run.info()).warnings) == ("AC" if way_out == "decide" else "A", ())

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
    def test_a_reworded_chat_needs_keys_or_one_decision(self, has_keys, caplog):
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

        warn_once.cache_clear()
        with_worker(scenario)
        assert ("keeps its replies and tool calls" in caplog.text) == has_keys

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("items", ["CAB", "BA", "BC"])
    @pytest.mark.parametrize("rolls_back", [True, False])
    def test_keys_that_are_positions_fail_a_run_whose_list_has_shifted(self, items, rolls_back):
        async def body(agent):
            for at, text in enumerate("AB" if code.prompt == "old" else items):
                await self.say(agent, text, f"row-{at}")
            await agent.receive()

        async def scenario(_cluster, client):
            run = await deploy_during(client, body)
            await client.agent("ann").send("go on")
            with pytest.raises(tallystick.Invalid, match="a stored prompt under another key"):
                await run.result(timeout_s=60)
            assert paid() == "AB"
            code.prompt = "old" if rolls_back else "new"
            await run.retry()
            await run.result(timeout_s=60)
            warnings = (await run.info()).warnings
            assert any("under another key" in each for each in warnings) != rolls_back
            assert not rolls_back or (paid(), warnings) == ("AB", ())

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
    @pytest.mark.parametrize("key", ["turn", None])
    def test_a_retry_with_another_prompt_is_held(self, decision, key):
        async def body(agent):
            await self.say(agent, "fail" if code.prompt == "old" else "B", key)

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

    @pytest.mark.long
    @pytest.mark.parametrize("texts", ["AB", "A"])
    def test_a_call_with_a_changed_input_can_keep_a_displaced_turn(self, texts):
        async def body(agent):
            if code.prompt == "new":
                await self.say(agent, await think("C"))
            for text in texts:
                await self.say(agent, worded(text))
            await agent.receive()

        async def scenario(_cluster, client):
            run = await deploy_during(client, body)
            await client.agent("ann").send("go on")
            await decide(run, "repeat")
            await keep_displaced(run)
            for _ in texts[1:]:
                await decide(run, "keep")
            await run.result(timeout_s=60)
            assert (paid(), await self.prompts(client)) == (f"{texts}C", [*texts, "C"])
            assert not (await run.info()).warnings

        with_worker(scenario)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("was_held", [False, True])
    @pytest.mark.parametrize(("decision", "undone"), [("rollback", ["A"]), ("keep", ["a"]), ("repeat", [])])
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
            assert "stored turn, but has another input" in (await is_held(run)).detail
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
            await has_status(run, "cancelled")
            assert "r" not in await self.prompts(client)
            assert any("another input than before" in each for each in (await run.info()).warnings)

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

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("has_inner_effect", [True, False])
    def test_one_repeat_lets_a_new_turn_act_on_the_result_of_a_changed_step(self, has_inner_effect):
        async def body(agent):
            answer = await self.say(agent, await think("A" if code.prompt == "old" else "B"))
            await agent.receive()
            return answer

        async def scenario(_cluster, client):
            run = await deploy_during(client, body)
            world.in_tool = (lambda: hand_in("receipt")) if has_inner_effect else None
            await client.agent("ann").send("go on")
            await decide(run, "repeat")
            assert (await run.result(timeout_s=60), paid(), (await run.info()).warnings) == ("done: B", "AB", ())

        with_worker(scenario)

    @pytest.mark.long
    def test_repeat_for_a_turn_does_not_cover_an_added_effect_of_the_program(self):
        async def body(agent):
            await self.say(agent, text := await think("A" if code.prompt == "old" else "B"))
            if text == "B":
                await hand_in(text)
            await agent.receive()

        async def scenario(_cluster, client):
            run = await deploy_during(client, body)
            await client.agent("ann").send("go on")
            await decide(run, "repeat")
            assert "hand_in before a wait that the run had already reached" in (await is_held(run)).detail

        with_worker(scenario)

    @pytest.mark.long
    def test_repeat_for_a_turn_does_not_cover_a_step_that_a_later_deploy_changes(self):
        async def body(agent):
            extra = await look_up("C" if code.prompt == "newer" else "nothing")
            await self.say(agent, await think("Hello" if code.prompt == "old" else "B"), "first")
            if extra == "C":
                await self.say(agent, extra, "second")
            for _ in range(2):
                await agent.receive()

        async def scenario(_cluster, client):
            run = await deploy_during(client, body)
            await client.agent("ann").send("go on")
            await decide(run, "repeat")
            code.prompt = "newer"
            await client.agent("ann").send("go on")
            assert "before a wait that the run had already reached" in (await is_held(run)).detail
            assert paid() == "B"

        with_worker(scenario)

    @pytest.mark.long
    def test_a_rollback_after_repeat_gets_the_earlier_turn(self):
        async def body(agent):
            answer = await self.say(agent, await think("A" if code.prompt == "old" else "B"))
            for _ in range(2):
                await agent.receive()
            return answer

        async def scenario(_cluster, client):
            run = await deploy_during(client, body)
            await client.agent("ann").send("go on")
            await decide(run, "repeat")
            code.prompt = "old"
            await client.agent("ann").send("go on")
            assert await run.result(timeout_s=60) == "done: A"
            assert (paid(), await self.prompts(client)) == ("AB", ["A", "B"])
            assert "without asking for its stored call" in (await run.info()).warnings[0]

        with_worker(scenario)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("adds_step", [True, False])
    def test_a_heartbeat_hides_no_step_in_a_child_task(self, adds_step):
        async def beat(agent):
            while True:
                await agent.sleep(30, key="beat")

        async def body(agent):
            heartbeat = asyncio.create_task(beat(agent))
            await think("first")
            if adds_step and code.prompt == "new":
                await asyncio.gather(think("added"))
            await self.say(agent, worded("A"), "turn")
            await agent.receive()
            heartbeat.cancel()

        async def scenario(_cluster, client):
            run = await deploy_during(client, body)
            await client.agent("ann").send("go on")
            await (is_held(run) if adds_step else run.result(timeout_s=60))

        with_worker(scenario)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("flags", ["", "01"])
    def test_a_turn_that_was_stored_with_flags_says_nothing_about_its_tasks(self, flags, monkeypatch):
        async def body(agent):
            if code.prompt == "new":
                await asyncio.gather(think("added"))
            [answer] = await asyncio.gather(self.say(agent, worded("A"), "turn"))
            await agent.receive()
            return answer

        async def scenario(_cluster, client):
            run = await deploy_during(client, body)
            await client.agent("ann").send("go on")
            assert await run.result(timeout_s=60) == "done: A"

        monkeypatch.setattr(LoopInput, "to_store", property(lambda given: f"{given.digest}/{flags}"))
        with_worker(scenario)
