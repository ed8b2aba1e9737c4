"""A tool's question has a value that differs in each execution."""

from itertools import count

import pytest

import tallystick
from tests.integrations.durable_scenario import SCRIPTS
from tests.integrations.loop_checks import PROGRAM, execute
from tests.integrations.pydantic_ai.test_durable import answer, bot


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize(("questions", "warnings"), [(2, 0), (3, 1)])
def test_the_run_warns_once_two_yeses_have_gone_unused(questions, warnings, monkeypatch):
    monkeypatch.setitem(SCRIPTS, "go", [[("pay", 1)]])
    ids = count(1)

    async def pay(amount: int) -> bool:
        return await tallystick.current_run().agent.ask([amount, min(next(ids), questions)])

    execute(lambda _agent: answer(bot(pay), "go"), [True] * questions)
    assert sum("a new question after each yes" in each for each in PROGRAM["warnings"]) == warnings
