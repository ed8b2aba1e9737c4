"""A plain child that has no result yet is an effect of its caller, since it may already have had effects itself."""

import asyncio
from contextlib import suppress

import pytest

from tallystick import Invalid
from tallystick.workflows.hold import HOLD_S
from tests.simulated.workflows.harness import simulated
from tests.simulated.workflows.test_check_runs import checked
from tests.simulated.workflows.test_deploys import (
    _first_version,  # noqa: F401 - a fixture
    before_deploy,
    code,
    dataclass_with,
    deployed,
    finished,
    is_held,
    keys,
    killed_in_payment,
    pay,
)

pytestmark = pytest.mark.slow


async def child(agent, text):
    await pay(7, text)


async def failing(agent, text):
    await pay(7, text)
    raise ValueError


def calls_child(agent):
    return agent.client.agent("b").run(child, code.prompt)


@simulated()
async def test_other_arguments_get_a_warning(cluster, client):
    run = await killed_in_payment(cluster, client, calls_child)
    assert (await checked(client)).may_repeat[0].startswith("run/b")
    async with client.worker(deployed):
        await run.result(timeout_s=100)
    (warning,) = (await run.info()).warnings
    assert "run/b with other arguments" in warning


@pytest.mark.parametrize(("way_out", "payments"), [("roll back", 1), ("repeat", 2)])
@simulated()
async def test_a_strict_run_is_held_and_cannot_keep_the_child(cluster, client, way_out, payments):
    run = await killed_in_payment(cluster, client, calls_child)
    async with client.worker(deployed, strict=True):
        assert "no result to keep" in (await is_held(run)).detail
        with pytest.raises(Invalid, match="no stored call fits 'keep'"):
            await run.resolve("keep")
        if way_out == "repeat":
            await run.resolve("repeat")
        else:
            code.prompt = "old"
        await run.result(timeout_s=2 * HOLD_S)
    assert len(keys()) == payments
    assert not (await run.info()).warnings


@simulated()
async def test_a_child_whose_failure_was_handled_counts_too(cluster, client):
    async def body(agent):
        with suppress(ValueError):
            await agent.client.agent("b").run(failing, code.prompt)

    run = await before_deploy(client, body)
    async with client.worker(deployed, strict=True):
        await is_held(run)
    assert len(keys()) == 1


@pytest.mark.parametrize(("old", "new"), [(40, 40.0), (dataclass_with()(1), dataclass_with(added=0)(1))])
@simulated()
async def test_arguments_that_mean_the_same_continue_the_child(cluster, client, old, new):
    def body(agent):
        return agent.client.agent("b").run(child, old if code.prompt == "old" else new)

    run = await killed_in_payment(cluster, client, body)
    await finished(client, run)
    assert len(keys()) == 1
    assert not (await run.info()).warnings


@simulated()
async def test_unchanged_parallel_children_raise_no_alarm(cluster, client):
    def body(agent):
        return asyncio.gather(*(agent.client.agent(name).run(child, n) for name in "bc" for n in range(3)))

    run = await killed_in_payment(cluster, client, body)
    await finished(client, run)
    assert len(keys()) == 6
    assert not (await run.info()).warnings
