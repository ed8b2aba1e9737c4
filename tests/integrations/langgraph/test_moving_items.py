"""`copy_items`: from LangGraph's stores to Tallystick, and back."""

import asyncio
import contextlib

import pytest
from langgraph.store.base import PutOp
from langgraph.store.memory import InMemoryStore
from langgraph.store.postgres import AsyncPostgresStore, PostgresStore
from langgraph.store.sqlite import AsyncSqliteStore, SqliteStore

from tallystick.integrations.langgraph import acopy_items, copy_items
from tallystick.integrations.langgraph.store.records import to_us
from tests.benchmarks.savers import postgres
from tests.integrations.langgraph import store_fixtures

make_store, store, clock = store_fixtures.make_store, store_fixtures.store, store_fixtures.clock

PUTS = [PutOp(("users", "a", "b")[: 1 + n % 3], str(n // 2), {"n": n}) for n in range(230)]


def contents(store, times=True):
    items = store.search((), limit=1000, refresh_ttl=False)
    return {
        (each.namespace, each.key): (each.value, times and (to_us(each.created_at), to_us(each.updated_at)))
        for each in items
    }


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_items_of_a_database_move_with_their_times_and_times_to_live(kind, make_store, clock, tmp_path):
    if kind == "postgres" and postgres.programs() is None:
        pytest.skip("Postgres is not installed")
    blocking, awaited = make_store(), make_store(prefix="awaited/")
    kinds = (SqliteStore, AsyncSqliteStore) if kind == "sqlite" else (PostgresStore, AsyncPostgresStore)

    async def copy(where):
        async with kinds[1].from_conn_string(where) as source:
            return await acopy_items(source, awaited)

    with contextlib.ExitStack() as stack:
        where = str(tmp_path / "old.db") if kind == "sqlite" else stack.enter_context(postgres.started()).url()
        old = stack.enter_context(kinds[0].from_conn_string(where))
        old.setup()
        old.batch([*PUTS, PutOp(("notes",), "hour", {}, ttl=60)])
        wanted = contents(old)
        old.put(("notes",), "over", {}, ttl=-5)
        assert copy_items(old, blocking) == asyncio.run(copy(where)) == len(PUTS) + 1

    assert contents(blocking) == contents(awaited) == wanted
    clock.ahead_minutes = 61
    assert (blocking.get(("notes",), "hour"), len(contents(blocking))) == (None, len(PUTS))


def test_a_second_call_continues_brings_changes_and_leaves_newer_items_alone(store, caplog):
    def stop(_):
        raise KeyboardInterrupt

    old, reports = InMemoryStore(), []
    old.batch(PUTS)
    with pytest.raises(KeyboardInterrupt):
        copy_items(old, store, progress=stop)
    assert copy_items(old, store) == len(PUTS) - 100
    old.put(("users",), "0", {"by": "old"})
    store.put(("users",), "3", {"by": "new"})

    assert copy_items(old, store, progress=reports.append) == 1

    assert [each for report in reports for each in report.skipped] == [(("users",), "3")]
    assert [each.seen for each in reports] == [100, 200, 230]
    assert [store.get(("users",), key).value["by"] for key in "03"] == ["old", "new"]
    assert copy_items(old, store) == 0 and "left 1 items alone" in caplog.text


def test_the_way_back_keeps_times_to_live(store):
    store.batch([*PUTS, PutOp(("notes",), "hour", {}, ttl=60), PutOp(("notes",), "over", {}, ttl=0)])
    with SqliteStore.from_conn_string(":memory:") as back:
        back.setup()
        assert copy_items(store, back) == len(PUTS) + 1
        assert contents(back, times=False) == contents(store, times=False)
        assert back.conn.execute("SELECT key, ttl_minutes FROM store WHERE ttl_minutes").fetchall() == [("hour", 60)]


def test_the_new_store_s_index_embeds_the_items(make_store):
    pytest.importorskip("numpy")
    old, new = InMemoryStore(), make_store(index={"dims": 1, "embed": lambda texts: [[2.0]] * len(texts)})
    old.batch(PUTS[:1])
    copy_items(old, new)
    assert [each.score for each in new.search((), query="any")] == [1]
