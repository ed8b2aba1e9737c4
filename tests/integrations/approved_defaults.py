"""An approval covers the defaults of the arguments that the model has left out."""

import math
from contextlib import suppress
from itertools import count
from typing import Annotated

import pytest
from pydantic import BaseModel, Field

from tests.integrations import durable_scenario as scenario
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.loop_checks import PROGRAM, execute, replayed
from tests.simulated.workflows.harness import has_status


def with_fee(default, at_most=math.inf):
    async def refund(amount: int, fee: Annotated[float, Field(le=at_most)] = default) -> str:
        return await scenario.refund(amount + min(fee, 1000))

    return refund


def with_lines(default, name="fee"):
    class Line(BaseModel):
        cents: int
        fee: int = Field(default, alias=name)
        note: str | None = None

    async def refund(amount: list[Line] | None) -> str:
        return await scenario.refund(sum(each.cents + each.fee for each in amount))

    return refund


class ApprovedDefaults:
    async def buy_with(self, refund):
        """Run the script "buy" with this tool, which needs an approval. Return the last result that the model got."""
        raise NotImplementedError

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(
        ("versions", "shown", "paid"),
        [
            pytest.param([with_fee(10), with_fee(500)], {"fee": 10}, [-15], id="changed"),
            pytest.param([scenario.refund, with_fee(1)], {}, [-6], id="added"),
            pytest.param([with_fee(10), scenario.refund], {"fee": 10}, [-5], id="removed"),
            pytest.param([with_fee(10), with_fee(1, at_most=1)], {"fee": 10}, [], id="now invalid"),
            pytest.param([with_fee(10), with_fee(10), with_fee(1, at_most=1)], {"fee": 10}, [-15], id="finished"),
            pytest.param([with_fee(math.inf)], {}, [-1005], id="not JSON"),
        ],
    )
    def test_an_approved_call_gets_the_default_that_its_question_has_shown(self, versions, shown, paid):
        tools = iter(versions)
        told = execute(lambda _: self.buy_with(next(tools, versions[-1])), [True])
        assert list(world.bank.values()) == [9, 9, *paid]
        assert PROGRAM["question"]["arguments"] == {"amount": 5, **shown}
        assert ("booked" in told, set(world.begun.values())) == (bool(paid), {1})
        has_changed = len(versions) == 2
        assert ["'fee'" in each for each in PROGRAM["warnings"]] == [True] * has_changed

    def test_a_default_that_differs_in_each_process_needs_only_one_answer(self):
        fees = count(1)
        execute(lambda _: self.buy_with(with_fee(next(fees))), [True])
        assert list(world.bank.values()) == [9, 9, -6]

    def test_an_approval_covers_the_defaults_of_nested_objects(self, monkeypatch):
        monkeypatch.setitem(scenario.SCRIPTS, "buy", [[("refund", [{"cents": 5}, {"cents": 1, "fee": 2}])]])
        fees = iter([10])
        execute(lambda _: self.buy_with(with_lines(next(fees, 500))), [True])
        assert list(world.bank.values()) == [-18]
        assert PROGRAM["question"]["arguments"] == {"amount": [{"cents": 5, "fee": 10}, {"cents": 1, "fee": 2}]}

    def test_a_new_constraint_that_rejects_an_approved_call_is_reported(self):
        async def refund(amount: Annotated[int, Field(le=1)]) -> str:
            return await scenario.refund(amount)

        async def deploy(_cluster, client):
            async with client.worker(replayed):
                await has_status(run := await client.agent("ann").start(replayed), "waiting")
                assert (await client.check_runs(replayed))[0].is_safe
                tools.append(refund)
                assert not (await client.check_runs(replayed))[0].is_safe
                await client.answer((await anext(client.questions())).id, value=True)
                with suppress(Exception):  # A framework may also fail the turn.
                    await run.result(timeout_s=60)
            return await run.info()

        tools, PROGRAM["body"] = [scenario.refund], lambda _: self.buy_with(tools[-1])
        info = simulate(deploy)
        assert list(world.bank.values()) == [9, 9]
        assert info.error or info.is_held or any("constraints for 'amount'" in each for each in info.warnings)

    def test_a_call_is_refused_until_its_tool_takes_the_approved_arguments_again(self, monkeypatch):
        monkeypatch.setitem(scenario.SCRIPTS, "buy", [[("refund", [{"cents": 1, "fee": 2}])]])
        names = ["fee"]

        async def deploy_and_go_back(_cluster, client):
            async with client.worker(replayed):
                await has_status(run := await client.agent("ann").start(replayed), "waiting")
                names.append("charge")
                assert not (await client.check_runs(replayed))[0].is_safe
                await client.answer((await anext(client.questions())).id, value=True)
                with pytest.raises(Exception, match="no longer takes 'fee'"):  # OpenAI's SDK wraps it in its own.
                    await run.result(timeout_s=60)
                names.pop()
                await run.retry()
                await run.result(timeout_s=60)

        PROGRAM["body"] = lambda _: self.buy_with(with_lines(500, names[-1]))
        simulate(deploy_and_go_back)
        assert list(world.bank.values()) == [-3]
