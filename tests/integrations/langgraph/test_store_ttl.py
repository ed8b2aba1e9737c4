"""Times to live: hidden items, refreshes and sweeps, also beside other programs' writes."""

import asyncio
import threading

import pytest
from langgraph.store.base import PutOp

import tallystick
from tallystick.integrations.langgraph.store import writes as store_writes
from tallystick.integrations.langgraph.store.reads import heads
from tallystick.integrations.langgraph.store.writes import KEPT_WRITES
from tests.integrations.langgraph import store_fixtures
from tests.integrations.langgraph.store_fixtures import keys
from tests.wait import until_sync

make_store, store, plain_client = store_fixtures.make_store, store_fixtures.store, store_fixtures.plain_client
clock = store_fixtures.clock

DOCS = ("docs",)
PREFIX = "langgraph-store/"


def living(store):
    return sorted(keys(store.search((), refresh_ttl=False, limit=1000)))


def sweepers():
    return [each for each in threading.enumerate() if each.name == "tallystick-sweeper"]


def test_expired_items_are_hidden_and_then_swept(make_store, clock, plain_client):
    store = make_store(ttl={"default_ttl": 60, "omit_expired": False})
    store.put(("short",), "short", {}, ttl=10)
    store.put(DOCS, "default", {})
    store.put(DOCS, "kept", {}, ttl=None)
    clock.ahead_minutes = 9
    assert (living(store), store.sweep_ttl()) == (["default", "kept", "short"], 0)
    clock.ahead_minutes = 11
    assert store.get(("short",), "short") is None
    assert (living(store), store.list_namespaces()) == (["default", "kept"], [DOCS])
    assert len(list(plain_client.agents())) == 3
    assert (store.sweep_ttl(), store.sweep_ttl(), len(list(plain_client.agents()))) == (1, 0, 2)
    clock.ahead_minutes = 10_000
    assert (living(store), store.sweep_ttl(), len(list(plain_client.agents()))) == (["kept"], 1, 1)


def test_a_put_replaces_the_time_to_live(store, clock):
    for key, first, second in (("longer", 10, 60), ("endless", 10, None), ("shorter", None, 10), ("again", 0, 60)):
        store.put(DOCS, key, {}, ttl=first)
        store.put(DOCS, key, {}, ttl=second)
    clock.ahead_minutes = 30
    assert (store.sweep_ttl(), living(store)) == (1, ["again", "endless", "longer"])


@pytest.mark.parametrize(
    ("configured", "asked", "is_refreshed"),
    [
        ({}, None, True),
        ({}, False, False),
        ({"refresh_on_read": False}, None, False),
        ({"refresh_on_read": False}, True, True),
    ],
)
def test_reads_refresh_only_the_items_that_they_return(make_store, clock, configured, asked, is_refreshed):
    store = make_store(ttl={"default_ttl": 60, **configured})
    for key in ("got", "beyond the page", "found", "before the page", "filtered out"):
        store.put(DOCS, key, {"wanted": key != "filtered out"})
    clock.ahead_minutes = 40
    got = store.get(DOCS, "got", refresh_ttl=asked)
    assert keys(store.search(DOCS, filter={"wanted": True}, offset=1, limit=1, refresh_ttl=asked)) == ["found"]
    assert store.list_namespaces() == [DOCS]
    assert store.get(DOCS, "got", refresh_ttl=False) == got, "a refresh changes no time of the item"
    clock.ahead_minutes = 90
    assert living(store) == (["found", "got"] if is_refreshed else [])
    clock.ahead_minutes = 110
    assert living(store) == []


async def test_many_readers_refresh_one_item_and_its_log_stays_short(store, plain_client):
    await store.aput(DOCS, "a", {"n": 1}, ttl=60)
    found = await asyncio.gather(*(store.aget(DOCS, "a") for _ in range(3 * KEPT_WRITES)))
    assert [item.value for item in found] == [{"n": 1}] * 3 * KEPT_WRITES
    (agent,) = plain_client.agents()
    assert agent.seq == 3 * KEPT_WRITES + 1
    assert agent.seq - agent.first_seq < KEPT_WRITES


async def test_two_sweeps_at_once_delete_each_item_once(make_store, plain_client):
    first, second = make_store(), make_store()
    await first.abatch(PutOp(DOCS, str(n), {}, ttl=0 if n % 10 else None) for n in range(130))
    counts = await asyncio.gather(first.asweep_ttl(), second.asweep_ttl())
    assert sum(counts) + await first.asweep_ttl() == 117
    assert len(list(plain_client.agents())) == len(living(first)) == 13


@pytest.fixture
async def client(endpoints, namespace):
    async with tallystick.connect(endpoints, namespace=namespace) as connected:
        yield connected


async def test_a_late_refresh_leaves_newer_writes_alone(store, client, clock):
    await store.abatch(PutOp(DOCS, key, {}, ttl=60) for key in ("deleted", "replaced", "created again", "unchanged"))
    read = [head.expiry async for head in heads(client, PREFIX)]
    await store.abatch([PutOp(DOCS, "deleted", None), PutOp(DOCS, "created again", None), PutOp(DOCS, "replaced", {})])
    await store.aput(DOCS, "created again", {}, ttl=1)  # with the seq that was read
    clock.ahead_minutes = 40
    await store_writes.refresh(client, read)
    clock.ahead_minutes = 90
    assert living(store) == ["replaced", "unchanged"]
    assert len([each async for each in client.agents()]) == 3
    clock.ahead_minutes = 110
    assert living(store) == ["replaced"]


@pytest.mark.parametrize("step", [0, 1], ids=["before the claim", "before the deletion"])
async def test_a_sweep_leaves_items_that_are_written_meanwhile(store, client, clock, monkeypatch, step):
    await store.abatch(PutOp(DOCS, key, {}, ttl=60) for key in ("deleted", "replaced", "again", "refreshed", "over"))
    (refreshed,) = [head.expiry async for head in heads(client, PREFIX) if head.key == "refreshed"]
    clock.ahead_minutes = 61
    for_unchanged, steps = store_writes._for_unchanged, []

    async def with_other_writes(transact, items):
        if transact.__name__ == ("claim", "delete")[step] and not steps:
            steps.append(transact)
            await store.abatch([PutOp(DOCS, "deleted", None), PutOp(DOCS, "again", None), PutOp(DOCS, "replaced", {})])
            for _ in range(step + 1):  # up to the seq that the sweep expects
                await store.aput(DOCS, "again", {})
            await store_writes.refresh(client, [refreshed])
        return await for_unchanged(transact, items)

    monkeypatch.setattr(store_writes, "_for_unchanged", with_other_writes)
    assert await store.asweep_ttl() == 1
    assert living(store) == ["again", "refreshed", "replaced"]
    await store.aput(DOCS, "replaced", {}, ttl=0)
    await store.adelete(DOCS, "again")
    clock.ahead_minutes = 200
    assert await store.asweep_ttl() == 2
    assert [each async for each in client.agents()] == [], "no claim is left"


def test_the_sweeper_runs_until_it_is_stopped_or_the_store_is_closed(make_store, plain_client):
    with make_store(ttl={"default_ttl": 0.002, "sweep_interval_minutes": 0.001}) as store:
        for _ in range(2):
            store.start_ttl_sweeper()
            store.start_ttl_sweeper()
            assert len(sweepers()) == 1
            store.put(DOCS, "a", {})
            until_sync(lambda: not list(plain_client.agents()))
            assert store.stop_ttl_sweeper()
            assert sweepers() == []
        with pytest.raises(ValueError, match="positive"):
            store.start_ttl_sweeper(-1)
        store.start_ttl_sweeper(60)
    until_sync(lambda: not sweepers())


def test_the_sweeper_continues_after_an_error(store, plain_client, caplog):
    store.put(DOCS, "a", {}, ttl=0)
    (agent,) = plain_client.agents()
    with plain_client.agent(agent.name).lease():
        store.start_ttl_sweeper(0.001)
        until_sync(lambda: "a sweep of expired items failed" in caplog.text)
    until_sync(lambda: not list(plain_client.agents()))
    assert store.stop_ttl_sweeper()
