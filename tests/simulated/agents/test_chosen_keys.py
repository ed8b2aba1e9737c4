"""An idempotency key that a caller has chosen is kept for a day, however many writes follow."""

from __future__ import annotations

import pytest

from tallystick import Invalid, Reason, ops
from tallystick_node.core import limits
from tests.simulated.workflows.harness import simulated

DAY_S = limits.KEYS_KEPT_MS / 1000


@pytest.fixture(autouse=True)
def few_keys(monkeypatch):
    monkeypatch.setattr(limits, "KEYS_REMEMBERED", 2)
    monkeypatch.setattr(limits, "KEYS_PRUNE_STEP", 1)


async def append(client, amount=1):
    await client.agent("a").append(ops.increment("/credit", amount), idempotency_key="event")


async def stream(client, amount=1):
    async with client.agent("a").stream() as appends:
        await (await appends.append(ops.increment("/credit", amount), idempotency_key="event"))


async def transaction(client, amount=1):
    async with client.transaction(idempotency_key="event") as both:
        for name in "ab":
            both.agent(name).append(ops.increment("/credit", amount))


async def write_others(client):
    for name in "ab" * 4:
        await client.agent(name).append(ops.increment("/rows"))


@pytest.mark.parametrize("pay", [append, stream, transaction])
@simulated()
async def test_a_chosen_key_outlasts_later_writes_and_a_compaction(cluster, client, pay):
    await pay(client)
    await write_others(client)
    await client.agent("a").compact()
    await pay(client)
    with pytest.raises(Invalid) as raised:
        await pay(client, 2)
    assert (raised.value.reason, (await client.agent("a").get_state())["credit"]) == (Reason.KEY_REUSED, 1)


@pytest.mark.parametrize(("days", "credit"), [(0.99, 1), (2, 2)])
@simulated()
async def test_a_chosen_key_is_kept_for_a_day_but_not_for_ever(cluster, client, days, credit):
    await cluster.sleep(DAY_S / 2)
    await append(client)
    await cluster.sleep(days * DAY_S)
    await write_others(client)
    await append(client)
    assert (await client.agent("a").get_state())["credit"] == credit
