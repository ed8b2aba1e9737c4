"""Search by meaning."""

import math
import random
import sys
import threading

import pytest
from langgraph.store.base import PutOp
from langgraph.store.memory import InMemoryStore

from tallystick import Invalid, ops
from tallystick.integrations.langgraph.store import listings
from tallystick.integrations.langgraph.store.records import name_of, now_us
from tests.integrations.langgraph import store_fixtures
from tests.integrations.langgraph.store_fixtures import keys

pytest.importorskip("numpy")

make_store, plain_client = store_fixtures.make_store, store_fixtures.plain_client

DOCS = ("docs",)


def index(dims=8, **more):
    def embed(texts):
        return [[chance.gauss(0, 3) for _ in range(dims)] for chance in map(random.Random, texts)]

    return {"dims": dims, "embed": embed, **more}


def scores(store, query="tea", **options):
    return [
        (item.key, item.score and pytest.approx(item.score, abs=1e-5))
        for item in store.search(DOCS, query=query, **options)
    ]


@pytest.mark.parametrize("cache_bytes", [0, 2**20])
@pytest.mark.parametrize("fields", [None, ["title", "tags[*]"]])
def test_results_and_scores_are_those_of_langgraph_s_store(make_store, monkeypatch, fields, cache_bytes):
    monkeypatch.setattr(listings, "_PART_BYTES", 8000)
    ours, theirs = (
        make_store(index=index(fields=fields), cache_bytes=cache_bytes),
        InMemoryStore(index=index(fields=fields)),
    )
    values = [
        {"title": f"t{n}", "tags": [f"{n}-{m}" for m in range(n % 4)], "odd": n % 2, "by": f"b{n}"} for n in range(30)
    ]
    for each in (ours, theirs):
        each.batch(PutOp(DOCS, str(n), value, index=["by"] if n % 7 == 0 else None) for n, value in enumerate(values))
        each.put(DOCS, "plain", {"title": "tea", "odd": 1}, index=False)
        each.put(("other",), "beside", {"title": "tea"})
    for options in ({}, {"limit": 5, "offset": 7}, {"filter": {"odd": 1}, "limit": 99}, {"query": "t3"}):
        found = ours.search(DOCS, **{"query": "tea", **options})
        assert [(item.key, item.score) for item in found] == scores(theirs, **options)
    assert [item.score for item in ours.search(DOCS, limit=2)] == [None, None]


def test_a_put_replaces_or_removes_the_vectors(make_store):
    store, other, without = (
        make_store(index=index(fields=["text"])),
        make_store(index=index(fields=["text"])),
        make_store(),
    )
    store.put(DOCS, "a", {"text": "coffee"})
    assert other.search(DOCS, query="tea")[0].score < 0.99
    for remove in (lambda: store.put(DOCS, "a", {"text": "tea"}, index=False), lambda: without.put(DOCS, "a", {})):
        store.put(DOCS, "a", {"text": "tea"})
        assert scores(other) == [("a", 1)]
        remove()
        assert scores(other) == [("a", None)]


def test_vectors_that_an_older_version_leaves_behind_do_not_count(make_store, plain_client):
    store = make_store(index=index(fields=["text"]))
    store.put(DOCS, "a", {"text": "tea"})
    head = {"id": [list(DOCS), "a"], "updated_us": now_us()}
    plain_client.agent(name_of("langgraph-store/", DOCS, "a")).append(ops.set("/head", head), ops.set("/value", {}))
    assert scores(store) == [("a", None)]


def test_expired_items_large_vectors_bytes_and_zeros(make_store):
    store = make_store(index=index(3072, fields=["parts[*]"]))
    store.put(DOCS, "large", {"parts": [*"abcdefgh", "tea"], "raw": b"\xff"})
    store.put(DOCS, "over", {"parts": ["tea"]}, ttl=0)
    assert scores(store) == [("large", 1)]
    zeros = make_store(prefix="zeros/", index={"dims": 2, "embed": lambda texts: [[0, 0]] * len(texts)})
    zeros.put(DOCS, "a", {"raw": b"\xff"})
    assert scores(zeros) == [("a", 0)]


@pytest.mark.parametrize("result", [[[1.0]], [[math.nan, 1.0]], [], [[1.0, 2.0]] * 2])
def test_nothing_is_written_if_the_model_s_result_does_not_fit(make_store, result):
    store = make_store(index={"dims": 2, "embed": lambda _: result})
    with pytest.raises(ValueError, match="`embed` returned"):
        store.put(DOCS, "a", {})
    assert store.search(DOCS) == []


def test_vectors_of_another_length_are_refused(make_store):
    make_store(index=index(4)).put(DOCS, "a", {})
    with pytest.raises(Invalid, match="query has 8 dimensions"):
        make_store(index=index(8)).search(DOCS, query="tea")


def test_an_index_needs_numpy_and_cosine(make_store, monkeypatch):
    with pytest.raises(ValueError, match="cosine"):
        make_store(index=index(distance_type="l2"))
    monkeypatch.delitem(sys.modules, "tallystick.integrations.langgraph.store.ranking")
    monkeypatch.setitem(sys.modules, "numpy", None)
    with pytest.raises(ImportError, match="pip install numpy"):
        make_store(index=index())
    assert make_store().search(DOCS) == []


async def test_an_async_model_runs_on_the_caller_s_loop_and_gets_each_text_once(make_store):
    calls = []

    async def embed(texts):
        calls.append((texts, threading.current_thread()))
        return index()["embed"](texts)

    store = make_store(index={"dims": 8, "embed": embed, "fields": ["text"]})
    await store.abatch(
        PutOp(DOCS, key, {"text": text}) for key, text in zip("abc", ["tea", "tea", "milk"], strict=True)
    )
    assert keys(await store.asearch(DOCS, query="tea")) == ["a", "b", "c"]
    assert calls == [(["tea", "milk"], threading.current_thread()), (["tea"], threading.current_thread())]


def test_the_page_finds_memories_with_a_real_model(run_page):
    for name in ("onnxruntime", "tokenizers", "huggingface_hub"):
        pytest.importorskip(name)
    run_page("docs/integrations/langgraph-search.md")
