"""The rest of a turn whose start a session already has."""

import pytest

from tallystick.integrations.openai_agents._turn_session import _without

ITEMS = {
    "user": {"role": "user", "content": "Pay."},
    "why": {"type": "reasoning", "id": "rs_1", "summary": []},
    "call": {"type": "function_call", "call_id": "a", "name": "pay", "arguments": "{}"},
    "result": {"type": "function_call_output", "call_id": "a", "output": "paid"},
    "then": {"type": "reasoning", "id": "rs_2", "summary": []},
    "answer": {"type": "message", "role": "assistant", "content": "Done."},
}


@pytest.mark.parametrize(
    ("turn", "saved", "rest"),
    [
        ("user why call result then answer", "user", "why call result then answer"),
        ("user why call result then answer", "user why call result", "then answer"),
        ("user why call result then answer", "user call result", "then answer"),
        ("user why then answer", "user", "why then answer"),
        ("user why call result then", "user", "why call result"),
    ],
)
def test_reasoning_is_added_only_with_the_item_that_follows_it(turn, saved, rest):
    turn, saved, rest = ([ITEMS[name] for name in names.split()] for names in (turn, saved, rest))
    assert _without(turn, saved) == rest
