"""Delta channels under retention, and the part of the log that a saver keeps for them."""

from __future__ import annotations

from typing import Annotated, TypedDict

import pytest
from langgraph.channels.delta import DeltaChannel

from tallystick import Denied, RetentionPolicy
from tallystick.agents.agent import Agent
from tallystick.integrations.langgraph.saver import checkpoints, holds, runs
from tests.integrations.langgraph.graphs import chain, delta_state, everything, say, thread


def extend(value, writes):
    return [*value, *(item for write in writes for item in write)]


class Two(TypedDict):
    log: Annotated[list, DeltaChannel(extend, snapshot_frequency=4)]
    files: Annotated[list, DeltaChannel(extend, snapshot_frequency=1000)]


def graph_of(saver, frequency=4):
    return chain(saver, delta_state(frequency), a=say("a"))


def turns(graph, texts, config=None, **options):
    for text in texts:
        graph.invoke({"log": [text]}, config or thread(), **options)


def log_of(saver, config=None):
    return "".join(graph_of(saver).get_state(config or thread()).values["log"])


@pytest.fixture
def shorten(blocking_client):
    """Lets retention remove all that it may, and returns the number of removed mutations."""
    blocking_client.retention.set(RetentionPolicy(max_mutations=1))
    return lambda: sum(done.mutations for done in blocking_client.retention.run())


def held(client):
    return [each for each in client.agent("langgraph/t/graph").branches() if each.name != "main"]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("durability", ["async", "exit"])
def test_retention_removes_only_what_is_before_the_last_snapshot(new_saver, blocking_client, shorten, durability):
    removed = 0
    for count, text in enumerate("0123456", 1):
        turns(graph_of(new_saver()), text, durability=durability)
        removed += shorten()
        assert log_of(new_saver()) == "0a1a2a3a4a5a6a"[: 2 * count]
        assert len(held(blocking_client)) <= 1
    assert removed > blocking_client.agent("langgraph/t/graph").read().seq / 2


def test_a_channel_that_is_first_written_after_retention_ran(saver, new_saver, shorten):
    graph = chain(saver, Two, a=say("a"))
    turns(graph, "012")
    assert shorten()
    graph.invoke({"files": ["notes"]}, thread())
    turns(graph, "345")
    shorten()

    values = chain(new_saver(), Two, a=say("a")).get_state(thread()).values

    assert values == {"log": list("0a1a2aa3a4a5a"), "files": ["notes"]}


@pytest.mark.parametrize("frequency", [4, 1000])  # just after a snapshot, and before the first
def test_an_update_keeps_its_ancestors(saver, new_saver, shorten, frequency):
    turns(graph_of(saver, frequency), "01")
    graph_of(new_saver(), frequency).update_state(thread(), {"log": ["u"]})
    shorten()
    saver.prune(["t"])
    assert log_of(new_saver()) == "0a1au"


def test_a_fork_from_before_the_last_snapshot_is_held(saver, new_saver, shorten):
    graph = graph_of(saver)
    turns(graph, "0")
    early = graph.get_state(thread()).config
    turns(graph, "123")
    turns(graph, "f", early)
    shorten()
    assert log_of(new_saver()) == "0afa"


def test_a_copy_is_held(saver, new_saver, shorten):
    turns(graph_of(saver, 1000), "01")
    saver.copy_thread("t", "copy")
    shorten()
    assert log_of(new_saver(), thread("copy")) == "0a1a"


def test_checkpoints_that_were_written_again_are_held_until_the_next_snapshot(
    saver, new_saver, blocking_client, shorten
):
    graph = graph_of(saver, 6)
    turns(graph, "0")
    early = graph.get_state(thread()).config
    turns(graph, ["abandoned"])
    graph.update_state(early, None, as_node="__copy__")
    saver.prune(["t"])
    assert "abandoned" not in everything(blocking_client)
    for count, text in enumerate("1234", 1):
        shorten()
        assert log_of(new_saver()) == "0a1a2a3a"[: 2 * count]
        turns(graph, text)
    agents = [blocking_client.agent(each.name) for each in blocking_client.agents() if "/kept-" in each.name]
    assert [[branch.name for branch in each.branches()] for each in agents] == [["main"]]


def test_a_thread_without_tags_and_holds_gets_its_hold_with_the_next_turn(
    saver, new_saver, blocking_client, shorten, monkeypatch
):
    with monkeypatch.context() as patch:  # as the previous release writes
        patch.setattr(checkpoints, "_delta_notes", lambda *_: {})
        patch.setattr(runs, "begin", lambda *_: None)
        turns(graph_of(new_saver(), 1000), "01")
    assert held(blocking_client) == []
    turns(graph_of(saver, 1000), "2")
    shorten()
    assert log_of(new_saver()) == "0a1a2a"


def test_a_saver_that_may_not_delete_makes_a_limited_number_of_holds(saver, blocking_client, shorten, monkeypatch):
    async def deny(_self):
        raise Denied("no right to delete")

    monkeypatch.setattr(Agent, "delete_branch", deny)
    monkeypatch.setattr(holds, "_HOLDS", 2)
    turns(graph_of(saver), "0123456")
    shorten()
    assert (len(held(blocking_client)), log_of(saver)) == (2, "0a1a2a3a4a5a6a")


def test_a_turn_reads_only_the_log_that_others_wrote(saver, new_saver, requests, no_timer):
    graph = graph_of(saver, 1000)
    turns(graph, "0123456789")
    turns(graph_of(new_saver(), 1000), "x")
    requests.clear()

    assert "".join(graph.invoke({"log": ["y"]}, thread())["log"]).endswith("9axaya")

    assert requests.names == ["ReadRequest", "ListMutationsRequest", "AppendRequest"]
    assert requests[1].after_seq == 10 * 5 - 1


def test_a_kept_log_is_not_used_for_another_thread_of_the_same_name(saver, new_saver):
    other = new_saver()
    turns(graph_of(saver, 1000), "01")
    assert log_of(saver) == "0a1a"
    other.delete_thread("t")
    turns(graph_of(other, 1000), "xyz")
    assert log_of(saver) == "xayaza"
    other.prune(["t"])
    turns(graph_of(other, 1000), "!")
    assert log_of(saver) == "xayaza!a"
