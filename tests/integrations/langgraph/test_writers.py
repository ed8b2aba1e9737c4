"""Two writers of one thread, and writes that do not come right after their checkpoint."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from langgraph.checkpoint.serde.types import ERROR

from tallystick import Conflict
from tallystick.integrations.langgraph.saver import history
from tests.integrations.langgraph.graphs import chain, checkpoint_of, everything, put, say, thread, values_of

NODES = 3


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
@pytest.mark.parametrize("is_new", [True, False])
@pytest.mark.parametrize("is_shared", [True, False])
def test_of_two_runs_that_loaded_the_same_state_one_is_refused(new_saver, monkeypatch, durability, is_new, is_shared):
    first = new_saver()
    savers = [first, first if is_shared else new_saver()]
    start = [] if is_new else chain(first, a=say("a")).invoke({"log": ["start"]}, thread())["log"]
    loaded, get_tuple = threading.Barrier(2), type(first).get_tuple

    def load_and_wait(self, config):
        found = get_tuple(self, config)
        loaded.wait(60)
        return found

    def run(saver, text):
        return chain(saver, a=say("a")).invoke({"log": [text]}, thread(), durability=durability)["log"]

    with monkeypatch.context() as patch, ThreadPoolExecutor() as pool:
        patch.setattr(type(first), "get_tuple", load_and_wait)
        runs = dict(zip("xy", (pool.submit(run, *each) for each in zip(savers, "xy", strict=True)), strict=True))

    (winner,) = (text for text, each in runs.items() if each.exception() is None)
    assert [type(each.exception()) for text, each in runs.items() if text != winner] == [Conflict]
    assert values_of(first, thread())["log"] == [*start, winner, "a"]
    assert all(run(each, "again")[-2:] == ["again", "a"] for each in savers)


def test_two_first_updates_of_a_state(saver):
    put(saver, thread(), {"n": 1}, source="update")
    with pytest.raises(Conflict, match="changed by another writer"):
        put(saver, thread(), {"n": 2}, source="update")


def test_processes_may_take_turns_without_loading(new_saver):
    savers, config = [new_saver(), new_saver()], thread()
    for n in range(1, 6):
        config = put(savers[n % 2], config, {"list": list("abcde"[:n])})
    assert values_of(new_saver(), thread()) == {"list": list("abcde")}


def test_a_fork_needs_a_loaded_config_and_an_unchanged_thread(saver, new_saver):
    first = put(saver, thread(), {"n": 1})
    second = put(saver, first, {"n": 2})
    with pytest.raises(Conflict):
        put(saver, first, {"n": "not loaded"})
    loaded = saver.get_tuple(first).config

    fork = put(new_saver(), loaded, {"n": 3})

    with pytest.raises(Conflict):
        put(saver, loaded, {"n": "loaded before the other fork"})
    with pytest.raises(Conflict):
        put(saver, second, {"n": "no longer the newest"})
    assert saver.get_tuple(thread())[:1] + saver.get_tuple(fork)[3:4] == (fork, first)
    assert [each.checkpoint["channel_values"]["n"] for each in saver.list(thread())] == [3, 2, 1]


def test_an_old_config_of_a_checkpoint_that_is_the_newest_again(saver):
    graph = chain(saver, a=say("a"))
    graph.invoke({"log": ["x"]}, thread(run_id="1"))
    end_of_first = graph.get_state(thread()).config
    graph.invoke({"log": ["y"]}, thread(run_id="2"))
    kept = graph.get_state(end_of_first).config
    saver.delete_for_runs(["2"])

    assert graph.invoke({"log": ["z"]}, kept) == {"log": list("xaza")}


def test_a_run_does_not_bring_a_deleted_thread_back(saver, new_saver):
    config = put(saver, thread(), {"n": 1})
    new_saver().delete_thread("t")
    with pytest.raises(Conflict, match="it has no checkpoint"):
        put(saver, config, {"n": 2})
    assert saver.get_tuple(thread()) is None


def test_a_put_may_be_repeated(saver, new_saver):
    first, checkpoint = put(saver, thread(), {}), checkpoint_of({"n": 2})
    config = saver.put(first, checkpoint, {}, {"n": 1})
    saver.put_writes(config, [("n", 3)], "task")

    assert new_saver().put(first, checkpoint, {}, {"n": 1}) == config
    assert [each.pending_writes for each in saver.list(thread())] == [[("task", "n", 3)], []]
    assert saver.get_tuple(thread()).pending_writes == [("task", "n", 3)]


def test_writes_before_their_checkpoint_count_once_it_is_there(saver):
    first, second = checkpoint_of({}), checkpoint_of({})
    saver.put_writes(thread(checkpoint_id=second["id"]), [("n", 1)], "task")
    assert (saver.get_tuple(thread()), list(saver.list(None))) == (None, [])

    config = saver.put(thread(), first, {}, {})
    assert saver.get_tuple(thread()).pending_writes == []
    config = saver.put(config, second, {}, {})
    assert saver.get_tuple(thread()).pending_writes == [("task", "n", 1)]
    put(saver, config, {})
    assert saver.get_tuple(config).pending_writes == [("task", "n", 1)]


def test_early_writes_of_a_delta_channel_before_its_snapshot(saver, monkeypatch):
    monkeypatch.setattr(history, "_FIRST_PAGE", 1)
    monkeypatch.setattr(history, "_PAGE", 1)
    seed, second = checkpoint_of({"log": ["seed"]}), checkpoint_of({})
    saver.put_writes(thread(checkpoint_id=second["id"]), [("log", ["early"]), ("other", 1)], "task")
    newest = put(saver, saver.put(saver.put(thread(), seed, {}, {"log": 1}), second, {}, {}), {})

    found = saver.get_delta_channel_history(config=newest, channels=["log"])

    assert found == {"log": {"seed": ["seed"], "writes": [("task", "log", ["early"])]}}


def test_a_copy_of_a_checkpoint_has_its_own_values_although_no_version_is_new(saver):
    copy = saver.put(put(saver, thread(), {"n": 1}), checkpoint_of({"n": 2}), {"source": "fork"}, {})
    assert values_of(saver, copy) == {"n": 2}


def test_late_writes_are_found_and_leave_the_state(saver, blocking_client):
    configs = [thread()]
    for _ in range(3):
        configs.append(put(saver, configs[-1], {}))
    saver.put_writes(configs[1], [("n", "very late")], "task")
    saver.put_writes(configs[2], [("n", "just late")], "task")
    config = put(saver, configs[-1], {})
    assert "just late" not in repr(blocking_client.agent("langgraph/t/graph").read().state)

    put(saver, saver.get_tuple(config).config, {})

    assert blocking_client.agent("langgraph/t/graph").read().state["writes"] == {}
    assert saver.get_tuple(configs[1]).pending_writes == [("task", "n", "very late")]
    assert "very late" in everything(blocking_client)


def test_the_first_write_counts_and_the_last_error(saver):
    config = put(saver, thread(), {})
    saver.put_writes(config, [("n", 1), (ERROR, "old")], "b", "path 1")
    saver.put_writes(config, [("n", 2), ("m", 3), (ERROR, "new")], "b", "path 1")
    saver.put_writes(config, [("n", 4)], "a", "path 2")
    expected = [("b", ERROR, "new"), ("b", "n", 1), ("b", "m", 3), ("a", "n", 4)]

    assert saver.get_tuple(config).pending_writes == expected
    put(saver, config, {})
    assert saver.get_tuple(config).pending_writes == expected


@pytest.mark.long
def test_more_pending_writes_than_a_state_holds(saver):
    config, value = put(saver, thread(), {}), b"\xff" * 190_000
    for n in range(68):
        saver.put_writes(config, [("n", value)], f"{n:02}")

    assert saver.get_tuple(thread()).pending_writes == [(f"{n:02}", "n", value) for n in range(68)]
    assert saver.get_tuple(put(saver, config, {})).pending_writes == []
