"""Deleting, pruning and copying threads, and that removed data can no longer be read."""

from __future__ import annotations

from typing import TypedDict

import pytest
from langgraph.types import Command, interrupt

from tallystick import AlreadyExists, Compacted, Invalid, Unavailable, ops
from tallystick.agents.agent import Agent
from tallystick.integrations.langgraph import once
from tallystick.integrations.langgraph.saver import removal
from tests.integrations.langgraph.graphs import chain, delta_state, everything, put, say, thread, values_of


class Note(TypedDict):
    note: str


def notes(saver):
    """A graph that replaces its note in each turn, in a subgraph with memory and an effect."""
    inner = chain(True, Note, shout=lambda state: {"note": once("shout", str.upper, state["note"])})  # noqa: FBT003
    return chain(saver, Note, inner=inner)


def test_a_deleted_thread_leaves_nothing_and_takes_one_command(saver, blocking_client, requests):
    graph = chain(saver, inner=chain(None, ask=lambda _: {"log": [once("effect", str), interrupt("?")]}))
    graph.invoke({"log": []}, thread())
    assert len(list(blocking_client.agents())) >= 3
    requests.clear()

    saver.delete_thread("t")

    assert [name for name in requests.names if name != "ListAgentsRequest"] == ["TransactAndDeleteRequest"]
    assert (list(blocking_client.agents()), list(blocking_client.questions())) == ([], [])


@pytest.mark.long
def test_a_thread_with_more_subgraphs_than_a_transaction_deletes(saver, blocking_client):
    put(saver, thread(), {})
    for start in range(0, 1000, 100):
        with blocking_client.transaction() as team:
            for n in range(start, start + 100):
                team.agent(f"langgraph/t/subgraph/{n}").append(ops.set("/writes", {}))
    saver.delete_thread("t")
    assert list(blocking_client.agents()) == []


def test_pruning_removes_old_values_writes_and_results_of_effects(saver, blocking_client):
    graph = notes(saver)
    for note in ("secret", "other", "public"):
        graph.invoke({"note": note}, thread())
    assert "SECRET" in everything(blocking_client)

    saver.prune(["t", "unknown"])

    assert "secret" not in everything(blocking_client).lower()
    assert [each.checkpoint["channel_values"]["note"] for each in saver.list(thread())] == ["PUBLIC"] * 2
    assert graph.invoke({"note": "next"}, thread()) == {"note": "NEXT"}


def test_pruning_keeps_the_question_and_the_effects_of_an_interrupted_node(saver, blocking_client):
    calls = []
    graph = chain(saver, a=say("a"), ask=lambda _: {"log": [once("effect", calls.append, 1), interrupt("?")]})
    graph.invoke({"log": []}, thread())

    saver.prune(["t"])

    assert [each.value for each in blocking_client.questions()] == ["?"]
    assert (graph.invoke(Command(resume="yes"), thread()), calls) == ({"log": ["a", None, "yes"]}, [1])


def test_pruning_releases_the_payloads_of_old_values(saver, blocking_client):
    put(saver, put(saver, thread(), {"large": "x" * 1_000_000}), {"large": ""})
    assert [each.references for each in blocking_client.payloads.list()] == [1]
    saver.prune(["t"])
    assert [each.references for each in blocking_client.payloads.list()] == [0]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("durability", ["async", "exit"])
@pytest.mark.parametrize("snapshot_frequency", [5, 1000])
def test_pruning_keeps_the_ancestors_of_a_delta_channel(saver, snapshot_frequency, durability):
    graph, expected = chain(saver, delta_state(snapshot_frequency), a=say("a")), []
    for turn in range(7):
        expected += [turn, "a"]
        assert graph.invoke({"log": [turn]}, thread(), durability=durability) == {"log": expected}
        saver.prune(["t"])
        assert graph.get_state(thread()).values == {"log": expected}
    assert snapshot_frequency == 1000 or len(list(saver.list(thread()))) <= 7


def test_pruning_removes_a_fork_among_the_ancestors_of_a_delta_channel(saver, blocking_client):
    counters = {"counters_since_delta_snapshot": {"log": (1, 1)}}
    root = put(saver, thread(), {"log": ["seed"]})
    saver.put_writes(root, [("log", ["delta"])], "task")
    put(saver, root, {"other": "secret"})
    checkpoint = saver.get(root) | {"id": "z", "channel_values": {}}
    newest = saver.put(saver.get_tuple(root).config, checkpoint, counters, {})

    saver.prune(["t"])

    assert "secret" not in everything(blocking_client)
    history = saver.get_delta_channel_history(config=newest, channels=["log"])
    assert history == {"log": {"seed": ["seed"], "writes": [("task", "log", ["delta"])]}}


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("position", range(3))
def test_a_run_is_removed_with_its_data(saver, blocking_client, position):
    graph = notes(saver)
    for n in range(3):
        graph.invoke({"note": f"note {n}"}, thread(run_id=f"run-{n}"))
    graph.invoke({"note": "elsewhere"}, thread("other", run_id=f"run-{position}"))
    others = [each for each in saver.list(thread()) if each.metadata["run_id"] != f"run-{position}"]

    saver.delete_for_runs([f"run-{position}"])

    assert (list(saver.list(None)), f"note {position}" in everything(blocking_client)) == (others, False)
    assert values_of(saver, thread())["note"] == ("NOTE 1" if position == 2 else "NOTE 2")
    assert graph.invoke({"note": "next"}, thread()) == {"note": "NEXT"}


def test_a_run_that_a_delta_channel_needs_is_not_removed(saver):
    graph = chain(saver, delta_state(1000), a=say("a"))
    for run_id in "xyz":
        graph.invoke({"log": [run_id]}, thread(run_id=run_id))

    with pytest.raises(Invalid, match="delete the later runs too"):
        saver.delete_for_runs(["y"])
    assert graph.get_state(thread()).values == {"log": list("xayaza")}
    saver.delete_for_runs(["y", "z"])
    assert graph.invoke({"log": ["w"]}, thread()) == {"log": list("xawa")}


def test_the_question_of_a_removed_run_ends(saver, blocking_client):
    graph = chain(saver, ask=lambda state: {"log": [state["log"][-1] == "ask" and interrupt("?")]})
    graph.invoke({"log": ["x"]}, thread(run_id="1"))
    graph.invoke({"log": ["ask"]}, thread(run_id="2"))
    saver.delete_for_runs(["2"])
    assert list(blocking_client.questions()) == []


@pytest.mark.parametrize("broken", [(removal, "_new_start"), (Agent, "compact"), (removal, "_delete")])
def test_an_interrupted_removal_is_finished_by_the_next(saver, blocking_client, monkeypatch, broken):
    config = thread()
    for n in range(4):
        config = put(saver, config, {"note": f"note {n}"}, run_id=str(n))
    saver.delete_for_runs(["1"])

    async def fail(*args, **kwargs):
        raise Unavailable("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(*broken, fail)
        with pytest.raises(Unavailable):
            saver.delete_for_runs(["2"])
    assert values_of(saver, thread()) == {"note": "note 3"}
    saver.delete_for_runs(["2"])

    assert [each.metadata["run_id"] for each in saver.list(thread())] == ["3", "0"]
    assert "note 2" not in everything(blocking_client)
    assert len(list(blocking_client.agents())) == 2


@pytest.mark.parametrize("runs", ["aba", "ab", "b"])
def test_a_checkpoint_that_is_stored_during_a_removal_stays(saver, new_saver, monkeypatch, runs):
    config, other, cut = thread(), new_saver(), removal._cut
    for run_id in runs:
        config = put(saver, config, {}, run_id=run_id)

    async def store_meanwhile(*args):
        monkeypatch.undo()
        put(other, config, {}, run_id="c")
        return await cut(*args)

    monkeypatch.setattr(removal, "_cut", store_meanwhile)
    saver.delete_for_runs(["b"])

    assert [each.metadata["run_id"] for each in saver.list(thread())] == ["c", *runs.replace("b", "")]


def test_of_two_removals_at_once_each_has_its_effect(saver, new_saver, monkeypatch):
    config, other, new_start = thread(), new_saver(), removal._new_start
    for run_id in "abcd":
        config = put(saver, config, {}, run_id=run_id)

    async def remove_meanwhile(*args):
        monkeypatch.undo()
        other.delete_for_runs(["c"])
        return await new_start(*args)

    monkeypatch.setattr(removal, "_new_start", remove_meanwhile)
    saver.delete_for_runs(["b"])

    assert [each.metadata["run_id"] for each in saver.list(thread())] == ["d", "a"]


def test_pruning_removes_writes_that_came_late(saver, blocking_client):
    first = put(saver, thread(), {})
    newest = put(saver, first, {})
    saver.put_writes(first, [("n", "secret")], "task")
    saver.put_writes(newest, [("n", "pending")], "task")

    saver.prune(["t"])

    assert "secret" not in everything(blocking_client)
    assert [each.pending_writes for each in saver.list(thread())] == [[("task", "n", "pending")]]


def test_a_listing_continues_while_checkpoints_are_removed(saver):
    config = thread()
    for n in range(40):
        config = put(saver, config, {"n": n}, run_id=str(n))
    listed = saver.list(thread())
    first = next(listed)

    saver.delete_for_runs(["3"])

    assert [each.checkpoint["channel_values"]["n"] for each in (first, *listed)] == [*range(39, 3, -1), 2, 1, 0]


def test_a_log_that_retention_has_shortened(saver, new_saver, blocking_client):
    graphs = {"plain": chain(saver, a=say("a")), "delta": chain(saver, delta_state(1000), a=say("a"))}
    for name, graph in graphs.items():
        for turn in "xy":
            graph.invoke({"log": [turn]}, thread(name), durability="sync")
        agent = blocking_client.agent(f"langgraph/{name}/graph")
        for hold in [each.name for each in agent.branches() if each.name != "main"]:  # older savers make none
            blocking_client.agent(agent.name, branch=hold).delete_branch()
        agent.compact(before=agent.read().seq - 1)

    history = [each.values["log"] for each in graphs["plain"].get_state_history(thread("plain"))]
    assert history in ([list("xaya"), list("xay")], [list("xaya")])  # the last entry is a checkpoint, or a late write
    with pytest.raises(Compacted, match="delta channels"):
        chain(new_saver(), delta_state(1000), a=say("a")).get_state(thread("delta"))


def test_a_copy_continues_by_itself_without_repeating_effects(saver, blocking_client):
    calls = []
    inner = chain(None, ask=lambda _: {"log": [once("effect", calls.append, 1), interrupt("?")]})
    graph, target = chain(saver, inner=inner), "long " * 100
    graph.invoke({"log": []}, thread())

    saver.copy_thread("t", target)

    assert len(list(blocking_client.questions())) == 2
    assert [each.config["configurable"]["thread_id"] for each in saver.list(None)].count(target) == 4
    with pytest.raises(AlreadyExists):
        saver.copy_thread("t", target)
    assert graph.invoke(Command(resume="copy"), thread(target)) == {"log": [None, "copy"]}
    saver.delete_thread(target)
    assert (graph.invoke(Command(resume="source"), thread()), calls) == ({"log": [None, "source"]}, [1])


def test_an_interrupted_copy_is_not_visible_and_can_be_repeated(saver, monkeypatch):
    notes(saver).invoke({"note": "a"}, thread())
    copy_to = Agent.copy_to

    async def fail_in_subgraph(self, name):
        if "/effects-" in name:
            raise Unavailable("interrupted")
        return await copy_to(self, name)

    with monkeypatch.context() as patch:
        patch.setattr(Agent, "copy_to", fail_in_subgraph)
        with pytest.raises(Unavailable):
            saver.copy_thread("t", "copy")
    assert saver.get_tuple(thread("copy")) is None
    saver.copy_thread("t", "copy")
    assert [each.checkpoint for each in saver.list(thread("copy"))] == [
        each.checkpoint for each in saver.list(thread())
    ]


def test_wrong_arguments_are_refused(saver, new_saver):
    with pytest.raises(Invalid, match="strategy"):
        saver.prune(["t"], strategy="all")
    with pytest.raises(Invalid, match="a list of ids"):
        saver.prune("abc", strategy="delete")
    with pytest.raises(Invalid, match="prefix"):
        new_saver(prefix="no-slash")
