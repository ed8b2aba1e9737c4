"""A deploy or a retry puts a turn in front of a stored one in the same conversation, or in its place."""

import pytest

from tests.integrations.deploys import code, is_held, look_up, repeat_until_it_goes_on
from tests.integrations.durable_scenario import SCRIPTS, _mortal_worker, simulate, world
from tests.integrations.loop_checks import PROGRAM, replayed
from tests.simulated.workflows.harness import has_status


async def approve_all(cluster, client):
    await cluster.sleep(30)
    for each in [each async for each in client.questions()]:
        await client.answer(each, value=True)


@pytest.mark.slow
class InsertedTurns:
    """Each turn pays the code of its letter. A subclass has `conversation`, and `say` for a turn of that."""

    async def say(self, agent, text, key=None):
        raise NotImplementedError

    @pytest.fixture(autouse=True)
    def _scripts(self, monkeypatch):
        for text in "ABCDEF":
            monkeypatch.setitem(SCRIPTS, text, [[("pay", ord(text))]])

    async def batch(self, agent):
        errors = []
        for text in "ABCDE":
            try:
                await self.say(agent, await look_up(text))
            except ConnectionError as error:
                errors.append(error)
        if errors:
            raise ExceptionGroup("some orders have failed", errors)
        await agent.receive()
        await self.say(agent, "F")

    async def finish(self, client, run, saved):
        await client.agent("ann").send("go on")
        await run.result(timeout_s=100)
        messages = await self.conversation(client, "ann")
        assert "".join(each.text for each in messages if each.role == "user") == saved
        assert [each.text[-1] for each in messages if each.text.startswith("done")] == [*saved]
        assert sorted(chr(abs(each)) for each in world.bank.values()) == sorted(saved)
        assert not (await run.info()).warnings

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("failures", "saved"),
        [(["B"], "ACDEB"), (["ABD"], "CEABD"), (["BD", "B"], "ACEDB"), (["BD", "D"], "ACEBD")],
    )
    def test_the_retry_of_a_batch_saves_and_pays_each_turn_once(self, failures, saved):
        async def scenario(_cluster, client):
            PROGRAM["body"], code.missing = self.batch, failures[0]
            async with client.worker(replayed):
                run = await client.agent("ann").start(replayed)
                for missing in [*failures[1:], ""]:
                    await has_status(run, "failed")
                    code.missing = missing
                    await run.retry()
                    await repeat_until_it_goes_on(run)
                assert (await client.check_runs(replayed))[0].is_unchanged
                await self.finish(client, run, f"{saved}F")
            assert set(world.begun.values()) == {1}

        simulate(scenario)

    @pytest.mark.long
    @pytest.mark.parametrize("writes", range(10, 0, -3))
    def test_a_kill_after_the_decision_loses_and_repeats_no_turn(self, writes):
        async def scenario(cluster, client):
            PROGRAM["body"], code.missing = self.batch, "B"
            async with client.worker(replayed):
                await has_status(run := await client.agent("ann").start(replayed), "failed")
                code.missing = ""
                await run.retry()
                if (held := await is_held(run)).divergence.new_call == "agent.first":  # A race is counted too.
                    await run.resolve("repeat")
                    held = await is_held(run)
            assert held.divergence.code == "retried_call"
            await run.resolve("repeat", hold=held.hold)
            async with _mortal_worker(cluster, replayed, writes):
                await cluster.sleep(30)
            async with client.worker(replayed):
                await self.finish(client, run, "ACDEBF")

        simulate(scenario)

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("key", "tool"), [("added", "pay"), (None, "refund"), (None, "pay"), ("added", "refund")], ids=str
    )
    def test_a_turn_that_a_deploy_inserts_is_appended(self, key, tool):
        SCRIPTS["B"] = [[(tool, ord("B"))]]  # A refund suspends the run.

        async def body(agent):
            await self.say(agent, "A")
            if code.prompt == "new":
                await self.say(agent, "B", key)
            for text in "CD":
                await self.say(agent, text)
            await agent.receive()
            await agent.receive()
            await self.say(agent, "E")

        async def scenario(cluster, client):
            PROGRAM["body"], code.prompt = body, "old"
            async with client.worker(replayed):
                await has_status(run := await client.agent("ann").start(replayed), "waiting")
                code.prompt = "new"
                await client.agent("ann").send("go on")
                await repeat_until_it_goes_on(run)
                await approve_all(cluster, client)
                await repeat_until_it_goes_on(run)
                await self.finish(client, run, "ACDBE")

        simulate(scenario)

    @pytest.mark.long
    def test_a_turn_that_replaces_a_saved_one_is_appended(self):
        async def body(agent):
            await self.say(agent, code.prompt)
            await self.say(agent, "C")
            await agent.receive()
            await self.say(agent, "D")
            await agent.receive()

        async def scenario(_cluster, client):
            PROGRAM["body"], code.prompt = body, "A"
            async with client.worker(replayed):
                await has_status(run := await client.agent("ann").start(replayed), "waiting")
                code.prompt = "B"
                await client.agent("ann").send("go on")
                await repeat_until_it_goes_on(run)
                await self.finish(client, run, "ACBD")

        simulate(scenario)
