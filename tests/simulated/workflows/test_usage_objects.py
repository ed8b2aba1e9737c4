"""`tallystick.usage` with what SDKs report."""

from dataclasses import make_dataclass
from types import SimpleNamespace

import pydantic
import pytest

import tallystick
from tests.simulated.workflows.harness import happened, simulated

REPORTED = {"tokens": 12, "cached": None, "tier": "fast", "is_free": True, "details": {"read": 3, "audio": 0}}


class Usage(pydantic.BaseModel, extra="allow"):
    tokens: int


@tallystick.workflow
async def report_usage(agent):
    tallystick.usage(None)
    tallystick.usage(happened[0], dollars=0.5, unknown=None)


async def usage_of(client, reported):
    happened.append(reported)
    await client.agent("a").run(report_usage)
    (usage,) = [run.usage async for run in client.runs()]
    return usage


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("kind", [Usage, dict, SimpleNamespace, make_dataclass("Slots", REPORTED, slots=True)])
@simulated()
async def test_the_numbers_of_an_object_are_counted(cluster, client, kind):
    assert await usage_of(client, kind(**REPORTED)) == {"tokens": 12, "details.read": 3, "dollars": 0.5}


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("reported", "tokens"),
    [
        ({"input_tokens": 5, "cache_read_input_tokens": 40, "cache_creation_input_tokens": 10}, 55),
        ({"input_tokens": 0, "cache_read_input_tokens": 40, "cache_creation_input_tokens": None}, 40),
        ({"inputTokens": 5, "cacheReadInputTokens": 40, "cacheWriteInputTokens": 10}, 55),
        ({"input_tokens": 55, "input_tokens_details": {"cached_tokens": 40}}, 55),
        ({"prompt_tokens": 55, "cache_read_input_tokens": 40}, 55),
    ],
)
@simulated()
async def test_the_input_tokens_include_the_cached_ones_once(cluster, client, reported, tokens):
    assert (await usage_of(client, reported))[next(iter(reported))] == tokens


@simulated()
async def test_an_object_with_too_many_numbers_does_not_fail_the_run(cluster, client):
    usage = await usage_of(client, {f"n{number}": 1 for number in range(50)})
    assert (len(usage), usage["dollars"]) == (32, 0.5)


def test_a_number_needs_a_name():
    with pytest.raises(tallystick.Invalid, match="needs a name"):
        tallystick.usage(12)
