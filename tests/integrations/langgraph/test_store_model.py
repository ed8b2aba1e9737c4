"""Random batches give the same results as with LangGraph's own stores, where these agree with their documentation."""

import contextlib
import random

import pytest
from langgraph.store.base import GetOp, ListNamespacesOp, MatchCondition, PutOp, SearchOp
from langgraph.store.memory import InMemoryStore
from langgraph.store.postgres import PostgresStore
from langgraph.store.sqlite import SqliteStore

from tests.benchmarks.savers import postgres
from tests.integrations.langgraph import store_fixtures

make_store, store = store_fixtures.make_store, store_fixtures.store

ALL = 1000
OPERATORS = ("$eq", "$ne", "$gt", "$gte", "$lt", "$lte")


@contextlib.contextmanager
def opened(kind):
    if kind == "memory":
        yield InMemoryStore()
        return
    with contextlib.ExitStack() as stack:
        if kind == "sqlite":
            other = stack.enter_context(SqliteStore.from_conn_string(":memory:"))
        elif postgres.programs() is None:
            pytest.skip("Postgres is not installed")
        else:
            other = stack.enter_context(PostgresStore.from_conn_string(stack.enter_context(postgres.started()).url()))
        other.setup()
        yield other


class Operations:
    """Labels have one letter and numbers one digit: the SQL stores match labels by their text, Postgres numbers too."""

    def __init__(self, kind, seed):
        self.kind, self.random = kind, random.Random(seed)

    def path(self, least=1, labels="abc"):
        return tuple(self.random.choices(labels, k=self.random.randint(least, 3)))

    def value(self):
        pick = self.random.choice
        return {
            "n": pick(range(10)),
            "color": pick(["red", "é"]),
            "on": pick([True, False]),
            "by": {"id": pick([1, 2])},
        }

    def filter(self):
        like, operator = self.value(), self.random.choice(OPERATORS)
        parts = [("n", like["n"]), ("n", {operator: like["n"]}), ("n", {"$gt": 2, "$lte": like["n"]})]
        parts += [("color", like["color"]), ("color", {"$ne": like["color"]}), ("on", like["on"])]
        nested = {
            "memory": ("by", {"id": {operator: 1}}),
            "sqlite": ("by.id", 1),
            "postgres": ("by", {"$eq": like["by"]}),
        }
        return dict(self.random.sample([*parts, nested[self.kind]], self.random.randint(0, 2)))

    def write(self):
        return PutOp(
            self.path(labels="ab"), self.random.choice("xy"), self.value() if self.random.random() < 0.75 else None
        )

    def read(self):
        pick = self.random.choice
        labels = "abc" if self.kind == "sqlite" else "ab*"  # its wildcard also matches several labels
        conditions = tuple(
            MatchCondition(each, self.path(labels=labels)[:2]) for each in ("prefix", "suffix") if pick([0, 1])
        )
        return pick(
            [
                GetOp(self.path(labels="ab"), pick("xy")),
                SearchOp(self.path(0)[:2], self.filter(), limit=ALL),
                ListNamespacesOp(conditions, pick([None, 1, 2]), limit=pick([2, ALL]), offset=pick([0, 0, 1])),
            ]
        )


def comparable(op, result, *, is_ordered=False):
    if isinstance(op, GetOp):
        return result and (result.namespace, result.key, result.value)
    if isinstance(op, SearchOp):
        items = [(item.namespace, item.key, item.value, item.score) for item in result]
        return items if is_ordered else sorted(items)
    return result


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("kind", ["memory", "sqlite", "postgres"])
def test_random_batches(store, kind):
    make, found = Operations(kind, seed=1), 0
    with opened(kind) as other:
        for _ in range(100):
            reads, writes = [make.read() for _ in range(3)], [make.write() for _ in range(make.random.randint(0, 4))]
            batch = make.random.sample(reads + writes, len(reads + writes))
            if kind == "memory":  # it lists each namespace that was ever read or written
                for namespace in [namespace for namespace, items in other._data.items() if not items]:
                    del other._data[namespace]
                batch.sort(key=lambda op: isinstance(op, GetOp))
            for op, ours, theirs in zip(batch, store.batch(batch), other.batch(batch), strict=True):
                assert comparable(op, ours) == comparable(op, theirs), op
                found += bool(ours)
        assert found > 100
        if kind == "postgres":
            same_pages(store, other, make)


def same_pages(store, other, make):
    """Postgres alone orders by a time that is fine enough to compare."""
    for each in (store, other):
        each.batch([PutOp(item.namespace, item.key, None) for item in each.search((), limit=ALL)])
    for _ in range(60):
        page = SearchOp(
            make.path(0)[:1], make.filter(), limit=make.random.randint(1, 5), offset=make.random.randint(0, 3)
        )
        batch = [page, make.write()]
        ours, theirs = (comparable(page, each.batch(batch)[0], is_ordered=True) for each in (store, other))
        assert ours == theirs, page
