"""What the tests of the adapters' recorded requests share."""

from __future__ import annotations

import json

import tallystick
from tests.integrations.durable_scenario import simulate

_BODY = {}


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
    return calls


async def look_up(order: int) -> str:
    """Find a parcel."""
    return f"order {order} is in Bonn"
