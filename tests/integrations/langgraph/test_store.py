"""The store's items, searches, listings and batches."""

import asyncio
import dataclasses
import datetime
import enum
import json
import random
import threading
import uuid

import pytest
from langgraph.graph import START, StateGraph
from langgraph.store.base import GetOp, InvalidNamespaceError, ListNamespacesOp, MatchCondition, PutOp, SearchOp
from langgraph.store.sqlite import SqliteStore

import tallystick
from tallystick import Invalid, ops
from tallystick.integrations.langgraph import TallystickStore
from tallystick.integrations.langgraph.store.records import name_of
from tallystick.integrations.langgraph.store.writes import ATOMIC_WRITES, KEPT_WRITES
from tests.integrations.langgraph import store_fixtures
from tests.integrations.langgraph.store_fixtures import keys

make_store, store, plain_client = store_fixtures.make_store, store_fixtures.store, store_fixtures.plain_client

DOCS = ("docs",)


def test_an_item_is_put_replaced_and_deleted(store, make_store, plain_client):
    assert store.get(DOCS, "a") is None
    before = datetime.datetime.now(datetime.UTC)
    store.put(DOCS, "a", {"old": 1})
    first = make_store().get(DOCS, "a")
    assert (first.namespace, first.key, first.value) == (DOCS, "a", {"old": 1})
    assert before <= first.created_at == first.updated_at <= datetime.datetime.now(datetime.UTC)
    store.put(DOCS, "a", {})
    second = store.get(DOCS, "a")
    assert (second.value, second.created_at) == ({}, first.created_at)
    assert second.updated_at > first.updated_at
    store.delete(DOCS, "a")
    store.delete(DOCS, "a")
    assert (store.get(DOCS, "a"), store.list_namespaces(), list(plain_client.agents())) == (None, [], [])
    store.put(DOCS, "a", {"new": 1})
    assert store.get(DOCS, "a").created_at > second.updated_at


async def test_async_and_blocking_calls_share_the_items(store):
    await asyncio.gather(*(store.aput(DOCS, str(n), {"n": n}) for n in range(20)))
    await store.adelete(DOCS, "3")
    assert await store.aget(DOCS, "4") == store.get(DOCS, "4")
    assert sorted(keys(await store.asearch(DOCS, filter={"n": {"$lt": 5}}))) == ["0", "1", "2", "4"]
    assert await store.alist_namespaces() == [DOCS]


def test_any_text_is_a_key_or_a_label(store):
    long = "x" * 1000
    texts = ["", "a", "A", "a/b", "a.b", "a%", "a_", "*", " ", "\0", "\n", "é😀", "\ud83d", "@_", long, long + "y"]
    texts.append("z" * 100_000)
    ids = [((text,), "k") for text in texts] + [(("keys",), text) for text in texts] + [(("a", "b"), "k"), ((), "k")]
    store.batch(PutOp(*each, {"n": n}) for n, each in enumerate(ids))
    found = store.batch(GetOp(*each) for each in ids)
    assert [(item.namespace, item.key, item.value["n"]) for item in found] == [(*id_, n) for n, id_ in enumerate(ids)]
    for text, items in zip(texts, store.batch(SearchOp((text,)) for text in texts), strict=True):
        assert {item.namespace for item in items} == {(text,)} | ({("a", "b")} if text == "a" else set())
    assert store.list_namespaces() == sorted({namespace for namespace, _ in ids})


def test_a_list_is_a_namespace_too(store):
    store.put(["a", "b"], 7, {})
    assert store.get(("a", "b"), "7").namespace == ("a", "b")
    assert keys(store.search(["a"])) == ["7"]
    assert store.list_namespaces(prefix=["a"], suffix=["b"]) == [("a", "b")]


def test_a_deletion_takes_no_other_item(store):
    digest = name_of("langgraph-store/", DOCS, "a").rpartition("/")[2]
    others = [(DOCS, "ab"), (DOCS, digest), (("docs", "a"), "k"), (("docs", digest), "k")]
    store.batch(PutOp(*each, {}) for each in [(DOCS, "a"), *others])
    store.delete(DOCS, "a")
    assert sorted((item.namespace, item.key) for item in store.search(())) == sorted(others)


@pytest.mark.parametrize("labels", [(), ("a.b",), ("a", ""), ("langgraph", "x")])
def test_langgraph_s_rules_for_labels_hold(store, labels):
    with pytest.raises(InvalidNamespaceError):
        store.put(labels, "k", {})


def test_values_come_back_unchanged(store):
    reference = {"$payload": "0" * 64, "size_bytes": 1}
    values = [reference, {"in": [reference]}, {"big": 2**80, "bytes": b"\0\xff", "none": None, "text": "\0\ud83d"}]
    values += [
        json.loads('{"a":' * 150 + "1" + "}" * 150),
        {"kind": "large", "text": random.randbytes(1_500_000).hex()},
    ]
    store.batch(PutOp(DOCS, str(n), value) for n, value in enumerate(values))
    assert [store.get(DOCS, str(n)).value for n in range(len(values))] == values
    assert [item.value for item in store.search(DOCS)] == values
    assert keys(store.search(DOCS, filter={"kind": "large"})) == ["4"]


def test_dates_uuids_enums_and_dataclasses_are_converted_as_by_sqlite_s_store(store):
    kind = enum.Enum("Kind", {"FACT": "fact", "TWO": 2})
    when = datetime.datetime(2026, 1, 2, 3, 4, 5, 6, datetime.UTC)
    fields = {"when": when, "naive": when.replace(tzinfo=None, microsecond=0), "day": when.date(), "time": when.time()}
    point = dataclasses.make_dataclass("Point", ["id", "_cache"])(uuid.UUID(int=1), 7)
    value = {**fields, "kinds": (kind.FACT, kind.TWO), "point": point}
    with SqliteStore.from_conn_string(":memory:") as theirs:
        theirs.setup()
        for each in (theirs, store):
            each.put(DOCS, "a", value)
        assert store.get(DOCS, "a").value == theirs.get(DOCS, "a").value
    wanted = {"point.id": uuid.UUID(int=1), "kinds": [kind.FACT, 2], "day": {"$gt": datetime.date(2026, 1, 1)}}
    assert keys(store.search(DOCS, filter=wanted)) == ["a"]
    assert keys(store.search(DOCS, filter={"when": {"$gt": when}})) == []
    value["itself"] = value
    with pytest.raises(Invalid, match="contains itself"):
        store.put(DOCS, "a", value)


def test_a_search_has_the_last_written_first_and_pages_without_gaps(store):
    store.batch(PutOp(("docs", str(n % 3)), f"{n:04}", {"n": n}) for n in range(1100))  # several pages of the nodes
    for key in ("b", "c", "a", "c"):
        store.put(DOCS, key, {"n": -1})
    store.put(("docs2",), "beside", {})
    assert keys(store.search(DOCS, limit=3)) == ["c", "a", "b"]
    assert len(store.search(DOCS)) == 10
    pages = [store.search(DOCS, filter={"n": {"$gte": 0}}, limit=400, offset=offset) for offset in (0, 400, 800)]
    assert sorted(item.value["n"] for page in pages for item in page) == list(range(1100))
    assert store.search(("docs", "0"), limit=0) == store.search(("docs", "0"), offset=2000) == []


ITEMS = {
    "nine": {"n": 9, "day": "2026-01-09", "tags": ["a", "b"], "by": {"id": 1, "role": "x"}, "on": True},
    "ten": {"n": 10.0, "day": "2026-01-10", "tags": ["b"], "by": {"id": 2}, "on": False},
    "odd": {"n": "many", "day": None, "tags": "ab", "by": [1], "by.id": 2, "it's": "' OR 1"},
    "huge": {"n": 2**60 + 1},
    "text": {"n": "9.5"},
}
FILTERS = [
    ({}, "huge nine odd ten text"),
    ({"n": 10}, "ten"),
    ({"n": {"$gt": 9}}, "huge ten text"),
    ({"n": {"$gte": 9, "$lt": 10}}, "nine text"),
    ({"n": {"$lte": 9}}, "nine"),
    ({"n": {"$gt": 2**60}}, "huge"),
    ({"n": {"$ne": 9}, "on": False}, "ten"),
    ({"n": {"$gt": None}}, ""),
    ({"day": {"$gt": "2026-01-09"}}, "ten"),
    ({"day": None}, "huge odd text"),
    ({"day": {"$ne": None}}, "nine ten"),
    ({"on": {"$ne": True}}, "huge odd ten text"),
    ({"tags": ("a", "b")}, "nine"),
    ({"tags": {"$eq": ("b",)}}, "ten"),
    ({"tags": [{"$ne": "b"}, "b"]}, "nine"),
    ({"tags": {"$gt": []}}, ""),
    ({"by": {"id": 1}}, "nine"),
    ({"by": {"id": {"$gte": 1}}}, "nine ten"),
    ({"by": {"$eq": {"id": 1}}}, ""),
    ({"by": {}}, "nine ten"),
    ({"by.id": 2}, "odd ten"),
    ({"it's": "' OR 1"}, "odd"),
]


def test_filters(store):
    store.batch(PutOp(DOCS, key, value) for key, value in ITEMS.items())
    found = store.batch(SearchOp(DOCS, wanted) for wanted, _ in FILTERS)
    assert [(wanted, " ".join(keys(items))) for (wanted, _), items in zip(FILTERS, found, strict=True)] == FILTERS


def test_namespaces_are_listed_by_prefix_suffix_and_depth(store):
    def listed(**options):
        return " ".join("".join(namespace) for namespace in store.list_namespaces(**options))

    store.batch(PutOp(tuple(path), key, {}) for path in ("abc", "abde", "abdf", "acf", "baf", "a") for key in "12")
    assert listed() == "a abc abde abdf acf baf"
    assert listed(prefix=("a", "b")) == "abc abde abdf"
    assert listed(suffix=("f",)) == "abdf acf baf"
    assert listed(prefix=("a",), suffix=("f",)) == "abdf acf"
    assert listed(prefix=("*", "*", "f")) == "acf baf"
    assert listed(prefix=("a", "*"), max_depth=2) == "ab ac"
    assert listed(suffix=("b", "*", "*")) == "abde abdf baf"
    assert listed(suffix=("e",), max_depth=1) == "a"
    assert listed(max_depth=3, offset=1, limit=2) == "abc abd"
    assert listed(prefix=("c",)) == listed(limit=0) == ""


def test_a_query_is_ignored_with_a_warning(store):
    store.put(DOCS, "a", {"text": "tea"}, index=["text"])
    with pytest.warns(UserWarning, match="no vector index") as warned:
        (found,) = store.search(DOCS, query="coffee")
    assert (found.key, found.score, warned[0].filename) == ("a", None, __file__)


def test_a_batch_reads_before_it_writes_and_the_last_write_counts(store):
    store.put(DOCS, "a", {"n": 0})
    writes = [PutOp(DOCS, "a", {"n": 1}), PutOp(DOCS, "a", None), PutOp(DOCS, "b", None), PutOp(DOCS, "b", {"n": 2})]
    *written, got, missing, found, listed = store.batch(
        [*writes, GetOp(DOCS, "a"), GetOp(DOCS, "b"), SearchOp(DOCS), ListNamespacesOp()]
    )
    assert (written, got.value, missing, keys(found), listed) == ([None] * 4, {"n": 0}, None, ["a"], [DOCS])
    assert [(item.key, item.value) for item in store.search(DOCS)] == [("b", {"n": 2})]
    assert store.batch([]) == []


@pytest.mark.parametrize(
    ("wrong", "error"),
    [
        (PutOp(DOCS, "x", {"set": {1}}), Invalid),
        (PutOp(DOCS, "x", ["list"]), ValueError),
        (PutOp(DOCS, 7, {}), ValueError),
        (PutOp(DOCS, "x", {}, ttl=float("inf")), ValueError),
        (PutOp(DOCS, "x", {}, ttl=float("nan")), ValueError),
        (PutOp("docs", "x", {}), InvalidNamespaceError),
        (GetOp((1,), "x"), InvalidNamespaceError),
        (SearchOp("docs"), InvalidNamespaceError),
        (SearchOp(DOCS, {"n": {"$in": [1]}}), ValueError),
        (SearchOp(DOCS, limit=-1), ValueError),
        (ListNamespacesOp(offset=-1), ValueError),
        (ListNamespacesOp(max_depth=-1), ValueError),
        (ListNamespacesOp((MatchCondition("middle", DOCS),)), ValueError),
        ("get", ValueError),
    ],
)
def test_nothing_is_written_if_an_operation_is_not_valid(store, wrong, error):
    with pytest.raises(error):
        store.batch([*(PutOp(DOCS, str(n), {}) for n in range(ATOMIC_WRITES + 1)), wrong])
    assert store.search(()) == []


def test_the_writes_of_a_batch_are_atomic(store, plain_client):
    """The nodes refuse the last write, since a lease fences its agent."""
    store.put(DOCS, "old", {})
    text = random.randbytes(20_000).hex()  # together they exceed a command
    writes = [PutOp(DOCS, "old", None), *(PutOp(DOCS, str(n), {"text": text}) for n in range(ATOMIC_WRITES - 1))]
    with plain_client.agent(name_of("langgraph-store/", DOCS, writes[-1].key)).lease():
        with pytest.raises(tallystick.Refused):
            store.batch(writes)
        assert keys(store.search(DOCS)) == ["old"]
    store.batch(writes)
    assert [item.value for item in store.search(DOCS, limit=1000)] == [{"text": text}] * (ATOMIC_WRITES - 1)
    store.batch(PutOp(DOCS, str(n), None) for n in range(2 * ATOMIC_WRITES))
    assert list(plain_client.agents()) == []


def test_two_writers_never_mix_their_batches(make_store):
    def write(writer, order):
        store = make_store()
        for n in range(KEPT_WRITES + 4):
            store.batch(PutOp(DOCS, key, {"by": [writer, n]}) for key in order)

    writers = [threading.Thread(target=write, args=each) for each in enumerate(("abc", "cba"))]
    reader, seen = make_store(), []
    for each in writers:
        each.start()
    while any(each.is_alive() for each in writers) or not seen:
        seen.append({tuple(item.value["by"]) for item in reader.search(DOCS)})
    assert max(map(len, seen)) <= 1
    assert [item.value["by"][1] for item in reader.search(DOCS)] == [KEPT_WRITES + 3] * 3


def test_older_values_are_removed(store, plain_client):
    for n in range(2 * KEPT_WRITES + 1):
        store.put(DOCS, "a", {"n": n})
    (agent,) = plain_client.agents()
    assert (agent.seq, agent.first_seq) == (2 * KEPT_WRITES + 1, 2 * KEPT_WRITES + 1)
    assert store.get(DOCS, "a").value == {"n": 2 * KEPT_WRITES}


def test_prefixes_keep_stores_and_other_agents_apart(make_store, plain_client):
    outer, inner = make_store(prefix="app/"), make_store(prefix="app/docs/")
    plain_client.agent("app/docs/other").append(ops.set("/head", {"id": 7}))
    outer.put(("docs", "x"), "k", {"of": "outer"})
    inner.put(("x",), "k", {"of": "inner"})
    assert [item.value["of"] for each in (outer, inner) for item in each.search(())] == ["outer", "inner"]
    assert (outer.list_namespaces(), inner.list_namespaces()) == ([("docs", "x")], [("x",)])
    longest = make_store(prefix="p" * 100)
    longest.put(("é" * 100,), "k", {}, ttl=0)
    assert longest.sweep_ttl() == 1
    for prefix in ("", "/a", "a b", "p" * 101):
        with pytest.raises(Invalid, match="a prefix has"):
            make_store(prefix=prefix)


async def test_a_graph_uses_it_from_async_and_blocking_nodes(endpoints, namespace):
    async def remember(state, *, store):
        await store.aput(DOCS, "a", {"n": state["n"]})

    def recall(state, *, store):
        return {"n": store.get(DOCS, "a").value["n"] + 1}

    builder = StateGraph(dict).add_sequence([remember, recall]).add_edge(START, "remember")
    async with tallystick.connect(endpoints, namespace=namespace) as client, TallystickStore(client) as store:
        assert await builder.compile(store=store).ainvoke({"n": 1}) == {"n": 2}


@pytest.mark.long
def test_the_example_remembers_in_a_folder_across_programs(run_example):
    first, second = (run_example("integrations/langgraph_memory.py").splitlines() for _ in range(2))
    assert first[0] == "u1: Book a seat. -> Which seat would you like?"
    assert first[2] == second[0] == "u1: Book a seat. -> Booked: by the window."
    assert second[3] == "u2: Book a seat. -> Which seat would you like?"


def test_the_page(run_page):
    run_page("docs/integrations/langgraph-store.md")
