"""The rows of an ordinary run wait in memory, and are written once."""

from __future__ import annotations

from contextlib import closing
from copy import replace

import pytest

from tallystick_node.core.workflows.records import Text, Work
from tallystick_node.storage import limits
from tallystick_node.storage.state.run_listings import RunFilter
from tallystick_node.storage.state.verify import verify
from tests.unit.storage.state.test_committing import committed_index
from tests.unit.storage.state.test_steps import begin, complete
from tests.unit.storage.state.test_workflows import NOW, Store, end, start


@pytest.fixture
def store(tmp_path):
    with closing(Store(tmp_path / "state.db", waiting_commands=100)) as store:
        store.start("first")  # The first use of workflows is committed.
        yield store
        verify(store.database._sql)


def test_a_short_run_is_inserted_once_when_a_listing_needs_it(store):
    statements, work = [], Work("demo", ["w"], "a", "")
    store.database._sql._connection.set_trace_callback(statements.append)
    store.start()
    assert store.rows.first_due(work, NOW) and store.rows.ready(work, NOW, 1)
    run = store.claim()
    assert (store.rows.holders("demo", 9), store.rows.cancelled_of(work, "worker")) == (["worker"], [])
    store.all([replace(each, target=run.target, epoch=run.epoch) for each in (begin("x"), complete("x"))])
    (ended,) = store.do(end(run)).runs
    assert (store.rows.text(run.number, Text.RESULT), store.rows.first_due(work, NOW)) == (b"null", None)
    assert committed_index(store.database) == 1
    assert store.rows.listed(RunFilter("demo", agent="a"), 0, 9)[0] == [ended]
    assert committed_index(store.database) == store.database.applied_index
    assert [each.split()[0] for each in statements if each.startswith(("INSERT INTO runs", "UPDATE"))] == ["INSERT"]


def test_large_arguments_are_committed_at_once(store, monkeypatch):
    monkeypatch.setattr(limits, "WAITING_BYTES", 2000)
    store.do(replace(start(), arguments=b'"%b"' % (b"x" * 2000)))
    assert committed_index(store.database) == 2
