"""The example that runs a graph as a workflow, while its worker and the leader are killed."""

from __future__ import annotations

import pytest

from tests.integrations.langgraph.graphs import thread
from tests.support.example_workers import ModelServer, Programs, process_of
from tests.wait import until_sync

NODES = 3


@pytest.mark.long
def test_another_worker_continues_the_thread(cluster, endpoints, namespace, blocking_client, saver, tmp_path):
    with ModelServer() as server, Programs(tmp_path, endpoints, namespace, server) as programs:
        server.held.add("Shorten")
        workers = [programs.work("examples.graph.writer", "--ttl", "3") for _ in range(2)]
        first, second = (blocking_client.agent("ann").start("write", topic) for topic in ("bees", "ants"))
        until_sync(lambda: server.count("Shorten"), "the second node of the graph runs", within_s=90)

        process_of(first.info().worker, workers).kill()
        leader = cluster.wait_for_leader()
        cluster.kill(leader)
        try:
            server.release()
            results = [run.result(timeout_s=90) for run in (first, second)]
        finally:
            cluster.start(leader)

    answer = "Here is my answer to: "
    assert results == [f"{answer}Shorten this. {answer}Write about {topic}" for topic in ("bees", "ants")]
    assert server.count("Write about bees") - server.count(f"{answer}Write about bees") == 1
    assert server.count(f"{answer}Write about bees") >= 2
    messages = saver.get_tuple(thread("ann")).checkpoint["channel_values"]["messages"]
    assert [message.type for message in messages] == ["human", "ai", "ai"] * 2
