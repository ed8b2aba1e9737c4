"""A tool's question has a value that differs in each execution."""

from itertools import count

import pytest

import tallystick
from tests.integrations.durable_scenario import SCRIPTS
from tests.integrations.loop_checks import execute, held
from tests.integrations.pydantic_ai.test_durable import answer, bot


@pytest.mark.slow
def test_the_run_is_held_before_it_asks_a_second_time(monkeypatch):
    monkeypatch.setitem(SCRIPTS, "go", [[("pay", 1)]])
    ids = count(1)

    async def pay(amount: int) -> bool:
        return await tallystick.current_run().agent.ask([amount, next(ids)])

    with held("changed_arguments"):
        execute(lambda _agent: answer(bot(pay), "go"), [True])
