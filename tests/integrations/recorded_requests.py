"""What the tests of the adapters' recorded requests, and of retries from those calls, share."""

from __future__ import annotations

import asyncio
import json

import pytest

import tallystick
from tallystick.integrations._conversations.requests import of_request
from tests.integrations.durable_scenario import simulate

_BODY, paid = {}, []


@tallystick.workflow
async def recorded_turn(agent):
    return await _BODY["body"](agent)


def check_requests(body):
    """Take a turn whose model calls `look_up`, and then answers. Its settings have a header and a temperature."""

    async def scenario(_cluster, client):
        async with client.worker(recorded_turn):
            await (run := await client.agent("ann").start(recorded_turn)).result()
        return await run.calls()

    _BODY["body"] = body
    calls = simulate(scenario)
    first, second = (each for each in calls if each.kind == "model")
    for call in (first, second):
        text = json.dumps(call.request)
        assert "Be brief." in text and "Where is it?" in text and "in a header" not in text
        assert call.request["settings"]["temperature"] == 0.5 and "look_up" in json.dumps(call.request["tools"])
        assert call.status == "done" and call.usage["input_tokens"] and call.begun <= call.ended
    assert "in Bonn" not in json.dumps(first.request) and "in Bonn" in json.dumps(second.request["messages"])
    assert "It is on its way." in json.dumps(second.result)
    roles = [each.role for each in of_request(second.request).messages]
    assert roles == ["system", "user", "tool call", "tool result"]
    return calls


async def look_up(order: int) -> str:
    """Find a parcel."""
    return f"order {order} is in Bonn"


async def pay(amount: int) -> str:
    """Pay an amount."""
    paid.append((amount, tallystick.current_run().effect_key))
    return "paid"


def check_retry_from_reply(turn, amounts, decision=None, approvals=0):
    """Retry from the first of two replies, which calls `pay`. `turn` returns the second: first "bad", then "good"."""
    asked, holds = [], []

    async def body(agent):
        if (answer := await turn(agent)) == "bad":
            raise ValueError(answer)
        await agent.sleep(100)  # The replay after it has to find the new calls.
        return answer

    async def attend(client, run):
        """Approve and decide whatever the run waits for, until it has ended."""
        while not (info := await run.info()).status.has_ended:
            if info.is_held:
                holds.append((info.divergence.code, len(paid)))
                await run.resolve(decision)
            for question in [each async for each in client.questions()] if info.questions and not info.is_held else ():
                asked.append(question.value["arguments"]["amount"])
                await client.answer(question.id, value=True)
            await asyncio.sleep(15)

    async def scenario(_cluster, client):
        async with client.worker(recorded_turn):
            await attend(client, run := await client.agent("ann").start(recorded_turn))
            await run.retry(from_call=next(each for each in await run.calls() if each.kind == "model"))
            await attend(client, run)
            return await run.result()

    _BODY["body"] = body
    paid.clear()
    assert simulate(scenario, within_s=1000) == "good"
    assert len({key for _, key in paid}) == len(paid)
    assert [amount for amount, _ in paid] == (amounts if decision == "repeat" else amounts[:1])
    assert holds == [("retried_call", 1)] * bool(decision)
    assert asked == amounts[2 - approvals :]


RETRIES = pytest.mark.parametrize(
    ("amounts", "decision", "approvals"),
    [
        ([5, 5], None, 0),
        ([5, 7], "repeat", 0),
        ([5, 7], "keep", 0),
        ([50, 50], None, 2),
        ([50, 70], "repeat", 2),
        ([5, 70], "repeat", 1),
    ],
)
"""The arguments of `check_retry_from_reply`, for a tool that needs an approval from 50 on."""
