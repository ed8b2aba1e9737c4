"""`model_call`, `identified_by` and `patched` apart from deploys, which `test_changed_code.py` covers."""

from __future__ import annotations

import asyncio

import pytest

import tallystick
from tallystick.runs.retry import ATTEMPTS
from tests.simulated.workflows.harness import happened, simulated
from tests.simulated.workflows.versions import dataclass_with, paying, thinking


class ProviderError(Exception):
    def __init__(self, status_code):
        super().__init__(status_code)
        self.status_code = status_code


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("error", "options", "attempts"),
    [
        (ConnectionError(), {}, ATTEMPTS),
        (ProviderError(429), {}, ATTEMPTS),
        (ProviderError(503), {"attempts": 2}, 2),
        (ProviderError(400), {}, 1),
        (KeyError("choices"), {}, 1),
        (KeyError("choices"), {"retry_on": KeyError}, ATTEMPTS),
        (ConnectionError(), {"retry_on": KeyError}, 1),
    ],
)
@simulated()
async def test_a_model_call_is_tried_again_only_after_a_transient_error(cluster, client, error, options, attempts):
    @tallystick.model_call(**options)
    async def ask_model():
        happened.append("asked")
        raise error

    async def asks(_agent):
        await ask_model()

    with pytest.raises(type(error)):
        await client.agent("a").run(asks)
    assert len(happened) == attempts


async def without_key():
    happened.append("sent")
    raise KeyError("id")


async def with_key(*, effect_key):
    await without_key()


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("function", "options", "attempts"),
    [
        (without_key, {}, 1),
        (without_key, {"timeout_s": 5}, 1),
        (without_key, {"attempts": 2}, 2),
        (without_key, {"retry_on": KeyError}, ATTEMPTS),
        (without_key, {"backoff": 0}, ATTEMPTS),
        (with_key, {}, ATTEMPTS),
        (with_key, {"attempts": 1}, 1),
    ],
)
@simulated()
async def test_a_step_is_tried_again_only_if_its_options_allow_that(cluster, client, function, options, attempts):
    async def sends(_agent):
        await tallystick.step(**options)(function)()

    with pytest.raises(KeyError):
        await client.agent("a").run(sends)
    assert len(happened) == attempts


@tallystick.model_call(timeout_s=5)
async def overloaded():
    happened.append("asked")
    if len(happened) == 1:
        raise ProviderError(529)
    await asyncio.sleep(60 if len(happened) == 2 else 0)
    return "answer"


@tallystick.workflow
async def asks_and_sleeps(agent):
    answer = await overloaded()
    await agent.sleep(60)
    return answer


@simulated()
async def test_a_replay_gets_the_answer_that_has_followed_an_outage_and_a_timeout(cluster, client):
    assert await client.agent("a").run(asks_and_sleeps) == "answer"
    assert len(happened) == 3


@pytest.mark.parametrize(
    "options",
    [
        {"identified_by": "effect_key"},
        {"identified_by": ["order", "missing"]},
        {"identified_by": "order", "once_per": "order", "name": "identified-twice"},
    ],
)
def test_wrong_identifying_arguments_are_refused(options):
    with pytest.raises(tallystick.Invalid, match=r"identified.by"):
        paying(**options)


@simulated()
async def test_counted_steps_must_not_overlap(cluster, client):
    think = thinking(identified_by=())

    async def overlapping(_agent):
        return [type(each) for each in await asyncio.gather(think("a"), think("b"), return_exceptions=True)]

    assert await client.agent("a").run(overlapping) == [str, tallystick.Invalid]


@pytest.mark.parametrize(("owner", "name"), [("a", ""), ("a", 5), ("a", "x" * 1000), ("b", "change")])
@simulated()
async def test_patched_needs_a_name_and_a_run_of_its_agent(cluster, client, owner, name):
    async def patches(_agent):
        await client.agent(owner).patched(name)

    with pytest.raises(tallystick.Invalid):
        await client.agent("a").run(patches)


async def takes_order(_agent, _order):
    await thinking()("once")
    if "mended" not in happened:
        raise ConnectionError


@simulated()
async def test_a_plain_run_continues_if_its_argument_has_gained_optional_fields(cluster, client):
    with pytest.raises(ConnectionError):
        await client.agent("a").run(takes_order, dataclass_with())
    happened.append("mended")
    await client.agent("a").run(takes_order, dataclass_with(size=1, color=2))
    assert happened == ["think once", "mended"]


@simulated()
async def test_a_new_plain_run_looks_for_those_without_its_optional_fields_with_one_read(cluster, client, called):
    happened.append("mended")
    await client.agent("a").run(takes_order, 1)
    called.clear()
    await client.agent("a").run(takes_order, dataclass_with(**dict.fromkeys("abcdefgh", 0)))
    assert called["ListSteps"] <= 1
