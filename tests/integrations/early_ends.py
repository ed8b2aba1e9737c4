"""When a turn ends early, the next turn learns what is known about each of its tool calls, or the run has a warning."""

import asyncio
import re
from contextlib import AsyncExitStack

import pytest

import tallystick
from tests.integrations.durable_scenario import SCRIPTS, simulate, world
from tests.integrations.loop_checks import PROGRAM, replayed
from tests.simulated.workflows.harness import killed_afterwards

RUNS, FINISHES, RAISES, ASKS, SPENDS, SPENDS_AND_RAISES = (("pay", amount) for amount in range(6))
APPROVED, REJECTED, UNANSWERED, REJECTED_LATE = (("refund", amount) for amount in range(71, 75))
APPROVED_AND_RUNS = "refund", 0
CALLS = {
    "beside a running call": [FINISHES, RAISES, RUNS],
    "beside a question": [FINISHES, RAISES, ASKS],
    "beside an approval": [FINISHES, RAISES, UNANSWERED],
    "answered beside an approval": [APPROVED, REJECTED, UNANSWERED],
    "answered beside a running call": [APPROVED, REJECTED, APPROVED_AND_RUNS],
    "rejected just before the end": [REJECTED_LATE, UNANSWERED],
}
_END_S = 60


@tallystick.step
async def spend():
    tallystick.usage(dollars=5)


@tallystick.workflow
async def spender(agent):
    await agent.sleep(_END_S)
    await spend()


@pytest.mark.slow
class EarlyEnds:
    """A subclass has `turn` and `conversation` as in `DurableScenario`, and `saved_turn` as in `SavedTurns`."""

    tool_error = ValueError
    """The framework shows an error of this class to the model."""
    not_begun = "not been made"

    def warning(self, calls):
        """Return the warning that takes the place of outcomes which can't reach the conversation, and their calls."""
        return "", []

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("is_killed", [True, False], ids=["killed", "alive"])
    @pytest.mark.parametrize("ending", ["cancel", "interrupt", "timeout", "budget", "race"])
    @pytest.mark.parametrize("calls", CALLS.values(), ids=CALLS)
    def test_the_next_turn_knows_the_calls(self, calls, ending, is_killed, monkeypatch):
        monkeypatch.setitem(SCRIPTS, "go", [calls])
        simulate(self._end_early, ending, is_killed)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("calls", [[SPENDS], [SPENDS_AND_RAISES, RUNS]], ids=["returns", "raises"])
    def test_the_next_turn_knows_a_call_that_has_used_up_the_budget(self, calls, monkeypatch):
        monkeypatch.setitem(SCRIPTS, "go", [calls])
        simulate(self._end_early, "budget")

    async def _end_early(self, cluster, client, ending, is_killed=False):
        ann = client.agent("ann")

        async def pay(amount: int) -> str:
            """Act as the script says."""
            call = "pay", amount
            if call in (RUNS, ASKS):
                await (asyncio.Event().wait() if call == RUNS else tallystick.current_run().agent.ask("Sure?"))
            if call in (SPENDS, SPENDS_AND_RAISES):
                tallystick.usage(dollars=5)
            if call in (RAISES, SPENDS_AND_RAISES):
                raise self.tool_error("An error occurred")
            return "paid"

        async def body(agent):
            if ending == "budget":
                await agent.client.agent("ann/child").start(spender)
            turn = self.saved_turn(agent, "go", pay, price=lambda *_: 0)
            await (agent.first(turn=turn, late=agent.sleep(_END_S)) if ending == "race" else turn)

        async def answer(*calls):
            async for question in client.questions():
                for call in (each for each in calls if str(each[1]) in str(question.value)):
                    await client.answer(question.id, call in (APPROVED, APPROVED_AND_RUNS))

        PROGRAM["body"] = body
        timeout_s = _END_S if ending == "timeout" else None
        async with client.worker(spender, self.turn), AsyncExitStack() as first:
            await first.enter_async_context(killed_afterwards(cluster, replayed, ttl_s=10))
            run = await ann.start(replayed.with_options(budget={"dollars": 4}), timeout=timeout_s)
            await cluster.sleep(_END_S / 3)
            await answer(APPROVED, APPROVED_AND_RUNS, REJECTED)
            await cluster.sleep(_END_S / 3)
            if is_killed:
                await first.aclose()
            await answer(REJECTED_LATE)
            if ending == "cancel":
                await run.cancel()
            later = await ann.start(self.turn, "hi", if_busy="interrupt" if ending == "interrupt" else "queue")
            await cluster.sleep(_END_S / 2)
            async with client.worker(replayed):
                await later.result(timeout_s=150)
        told = [each.text for each in await self.conversation(client, "ann") if each.role == "tool"]
        assert await run.status() == ("done" if ending == "race" else "cancelled")
        self._check(SCRIPTS["go"][0], told, (await run.info()).warnings)

    def _check(self, calls, told, warnings):
        warning, lost = self.warning(calls)
        texts = {
            **dict.fromkeys([FINISHES, SPENDS], "paid"),
            **dict.fromkeys([RAISES, SPENDS_AND_RAISES], "An error occurred"),
            **dict.fromkeys([REJECTED, REJECTED_LATE], "declined"),
            APPROVED: "booked" if world.bank else self.not_begun,
            UNANSWERED: self.not_begun,
            **dict.fromkeys([RUNS, ASKS, APPROVED_AND_RUNS, *lost], "may or may not"),
        }
        gists = [
            next((text for text in texts.values() if text in each.replace("denied", "declined")), each) for each in told
        ]
        assert sorted(gists) == sorted(texts[each] for each in calls)
        of_losses = [each for each in warnings if not re.search("cleanup inside|what a person has approved", each)]
        assert [warning in each for each in of_losses] == [True] * bool(lost), warnings
