"""The items that a store keeps for its searches: they save transfers, and never change a result."""

import random

import pytest
from langgraph.store.base import PutOp

from tallystick._connection.calls import Calls
from tallystick.integrations.langgraph import TallystickStore
from tallystick.integrations.langgraph.store import listings
from tests.cluster.harness.access import AccessCluster, grant
from tests.integrations.langgraph import store_fixtures
from tests.integrations.langgraph.store_fixtures import keys

make_store, store, clock = store_fixtures.make_store, store_fixtures.store, store_fixtures.clock

FILES = ("files",)
TEXT = "a note " * 300


@pytest.fixture
def received(monkeypatch):
    """The sizes of the answers to reads."""
    sizes, read = [], Calls.read

    async def measured(*args, **options):
        answer = await read(*args, **options)
        sizes.append(answer.ByteSize())
        return answer

    monkeypatch.setattr(Calls, "read", measured)
    return sizes


@pytest.mark.parametrize(("is_busy", "most"), [(False, 1.3), (True, 2)])
def test_paging_through_a_namespace_transfers_each_value_once(store, make_store, received, is_busy, most):
    other, found = make_store(), []
    other.batch(PutOp(FILES, str(n), {"text": TEXT}) for n in range(200))
    for offset in range(0, 200, 20):
        found += keys(store.search(FILES, limit=20, offset=offset))
        if is_busy:
            other.put(("elsewhere",), "k", {})
    assert sorted(map(int, found)) == list(range(200))
    assert sum(received) < most * 200 * len(TEXT)


def test_searches_see_each_change_of_another_program_with_any_cache(make_store, monkeypatch):
    monkeypatch.setattr(listings, "_PART_BYTES", 8000)
    writer, chance, wanted = make_store(), random.Random(1), {str(n): 0 for n in range(30)}
    readers = [make_store(), make_store(cache_bytes=0), make_store(cache_bytes=31_000)]
    writer.batch(PutOp(FILES, key, {"n": 0}) for key in wanted)
    for step in range(1, 25):
        key = str(chance.randrange(34))
        wanted.pop(key, None)
        writer.delete(FILES, key)
        if chance.random() < 0.7:  # its agent has the same seq as before
            writer.put(FILES, key, {"n": step})
            wanted[key] = step
        ordered = sorted(wanted.items(), key=lambda pair: (-pair[1], pair[0]))
        for reader in readers:
            assert [(item.key, item.value["n"]) for item in reader.search(FILES, limit=25, offset=2)] == ordered[2:27]
            assert reader._listings._size_bytes <= reader._listings._limit_bytes


def test_a_result_may_be_changed_by_its_caller(store):
    store.put(FILES, "a", {"tags": ["x"]})
    store.search(FILES)[0].value["tags"].append("y")
    assert store.search(FILES)[0].value == {"tags": ["x"]}


def test_a_kept_item_expires(store, clock):
    store.put(FILES, "a", {}, ttl=1)
    assert keys(store.search(FILES, refresh_ttl=False)) == ["a"]
    clock.ahead_minutes = 2
    assert store.search(FILES) == []


async def test_searches_follow_changes_of_the_access_rules(tmp_path):
    async with AccessCluster(tmp_path, node_ids=("a",), contexts=False) as cluster:

        async def allow(labels):
            agents = [f"langgraph-store/{label}/*" for label in labels]
            await cluster.set_rules(grant("app", ["read", "write"], cluster.namespace, agents=agents))

        await allow("ab")
        async with cluster.connect_as("app") as app:
            store = TallystickStore(app)
            await store.abatch(PutOp((label,), label, {}) for label in "ab")
            for labels in ("ab", "a", "ab"):
                await allow(labels)
                assert keys(await store.asearch(())) == list(labels)
