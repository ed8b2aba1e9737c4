"""A replay that fails before a stored fallback must not make the run forget the error that has led to it."""

from contextlib import suppress

import pytest

import tallystick
from tests.simulated.workflows.harness import happened, has_status, simulated

pytestmark = pytest.mark.slow

deployed = {}


@pytest.fixture(autouse=True)
def _good_code():
    deployed.clear()


@tallystick.step(attempts=1)
async def card(*, effect_key):
    if "refused" not in happened:
        happened.append("refused")
        raise ConnectionError
    happened.append("card")


@tallystick.step
async def debit(*, effect_key):
    happened.append("debit")


@tallystick.step(name="debit-once", once_per="order")
async def debit_once(order, *, effect_key):
    happened.append("debit")


@tallystick.step
async def debit_without_key():
    happened.append("debit")


@tallystick.workflow
async def debits(agent):
    await debit()


@tallystick.workflow
async def charges(agent):
    await card()


def bug(error):
    match deployed.get("bug"):
        case "own":
            raise KeyError
        case "wrapped":
            raise KeyError from error
        case "unhandled":
            raise error


async def child(agent, workflow):
    await (await agent.client.agent("child").start(workflow)).result()


async def pay(agent, way):
    try:
        await (child(agent, charges) if way == "failed child" else card())
    except ConnectionError as error:
        bug(error)
        match way:
            case "once":
                await debit_once(7)
            case "no key":
                await debit_without_key()
            case "child":
                await child(agent, debits)
            case "effect" | "failed child":
                await debit()
    if way == "after the block":
        await debit()


@tallystick.workflow
async def pays(agent, way):
    await pay(agent, way)
    await agent.receive()


CASES = [
    *((way, "own") for way in ("effect", "once", "no key", "child", "failed child", "after the block")),
    ("effect", "wrapped"),
    ("effect", "unhandled"),
]


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize(("way", "kind"), CASES)
@simulated()
async def test_a_retry_after_a_rollback_keeps_the_fallback(cluster, client, way, kind, strict):
    async with client.worker(pays, debits, charges, strict=strict):
        await has_status(run := await client.agent("a").start(pays, way), "waiting")
        await cluster.sleep(30)
        deployed["bug"] = kind
        await client.agent("a").send("thanks")
        await has_status(run, "failed")
        assert any("Restore the code" in each for each in (await run.info()).warnings) == (kind != "own")
        deployed.clear()
        await run.retry()
        await run.result(timeout_s=60)
    assert happened == ["refused", "debit"]


@pytest.mark.parametrize("kind", ["own", "wrapped", "unhandled"])
@pytest.mark.parametrize("is_in_step", [False, True])
@simulated()
async def test_a_continued_run_and_a_step_keep_the_fallback_too(cluster, client, kind, is_in_step):
    async def pay_and_ask():
        await pay(agent, "effect")
        await agent.ask("Go on?", timeout_s=0)

    async def plain(agent):
        await (step() if is_in_step else pay_and_ask())

    agent, step = client.agent("a"), tallystick.step(attempts=1)(pay_and_ask)
    for deployed["bug"] in (None, kind, None):
        with suppress(TimeoutError, KeyError, ConnectionError):
            await agent.run(plain)
    assert happened == ["refused", "debit"]
