"""A turn that is cut off leaves no reply that its checks haven't passed."""

import asyncio

import pytest

from tests.integrations.durable_scenario import INPUT_TOKENS, simulate, world
from tests.integrations.loop_checks import PROGRAM, execute, replayed
from tests.simulated.workflows.harness import has_status, killed_afterwards, shown_output
from tests.wait import until


def cut_off(body, *, replies=None, then=None):
    """Return the output of a run that is stopped, or whose budget ends after some replies, and the result of `then`."""

    async def scenario(cluster, client):
        workflow = replayed.with_options(budget={"input_tokens": INPUT_TOKENS * replies}) if replies else replayed
        async with client.worker(replayed):
            run = await client.agent("ann").start(workflow)
            if not replies:
                await cluster.sleep(20)
                await run.cancel()
            await has_status(run, "cancelled")
            assert not (await run.info()).warnings
            PROGRAM["body"] = then
            result = then and await (await client.agent("ann").start(replayed)).result()
        return "".join(await shown_output(run)), result

    PROGRAM["body"] = body
    return simulate(scenario)


def check_interrupted_prompt(turn, conversation, *, is_saved):
    """Cancel `turn(agent)` while the model answers "hi". The message is saved, or else the run gets a warning."""

    async def scenario(_cluster, client):
        async with client.worker(replayed):
            run = await client.agent("ann").start(replayed)
            await until(lambda: world.begun["hi", 0])
            await run.cancel()
            await has_status(run, "cancelled")
        assert [each.text for each in await conversation(client, "ann")] == ["hi"] * is_saved
        assert ["the user's message" in each for each in (await run.info()).warnings] == [True] * (not is_saved)

    PROGRAM["body"] = turn
    simulate(scenario)


@pytest.mark.slow
class UncheckedReplies:
    async def turn(self, agent, text, check_s):
        """Run a turn whose answer takes so long to check, and return the conversation as text."""
        raise NotImplementedError

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("replies", [None, 2], ids=["stop", "budget"])
    def test_an_unchecked_answer_is_neither_shown_nor_saved(self, replies):
        shown, saved = cut_off(
            lambda agent: self.turn(agent, "both", 100), replies=replies, then=lambda agent: self.turn(agent, "hi", 0)
        )
        assert (shown, "booked 4" in saved, "done: both" in saved) == ("", True, False)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(("after_s", "ending"), [(2, "cancel"), (2, "deadline"), (9, "cancel"), (9, "deadline")])
    def test_the_unchecked_text_of_a_killed_worker_is_withdrawn(self, after_s, ending):
        async def body(agent):
            turn = self.turn(agent, "hi", 100)
            await (agent.first(turn=turn, late=agent.sleep(20)) if ending == "deadline" else turn)

        async def scenario(cluster, client):
            async with killed_afterwards(cluster, replayed):
                run = await client.agent("ann").start(replayed)
                await cluster.sleep(after_s)
            await (run.cancel() if ending == "cancel" else cluster.sleep(30))
            async with client.worker(replayed):
                return await shown_output(run)

        PROGRAM["body"] = body
        assert simulate(scenario) == []

    @pytest.mark.long
    def test_a_retry_brings_the_answer_back(self):
        checks_s = iter([100])

        async def body(agent):
            async with asyncio.timeout(20):
                await self.turn(agent, "hi", next(checks_s, 0))

        execute(body, retries=1)
        assert "".join(PROGRAM["output"]) == "done: hi"
