"""Code that reads its effect key several times may be using it for several effects."""

import pytest

import tallystick
from tests.simulated.workflows.harness import simulated

pytestmark = pytest.mark.slow


@tallystick.step(name="pay_invoices")
async def pay_invoices(count):
    return [tallystick.current_run().effect_key for _ in range(count)]


@tallystick.workflow
async def paying(_agent, count):
    return await pay_invoices(count)


@pytest.mark.parametrize("count", [1, 3])
@simulated()
async def test_a_second_read_is_logged(cluster, client, caplog, count):
    assert len(set(await client.agent("ann").run(paying, count))) == 1
    assert ("pay_invoices reads its effect_key more than once" in caplog.text) == (count > 1)
