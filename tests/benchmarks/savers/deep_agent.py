"""`python -m tests.benchmarks.savers.deep_agent`: the CPU time of a deep agent's turn, with SQLite and with one node.

It runs in the newest environment of LangGraph. The savers take turns, and the model answers at once.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from pathlib import Path

import psutil
from deepagents import create_deep_agent
from langchain_core.language_models.fake_chat_models import FakeListChatModel
from langgraph.checkpoint.sqlite import SqliteSaver

from tallystick.integrations.langgraph import TallystickSaver
from tallystick.testing import LocalCluster

BLOCK = 25
"""Turns that one saver takes before the other. A deep agent stores a snapshot of its messages once in so many."""


class Model(FakeListChatModel):
    def bind_tools(self, *_args, **_options):
        return self


def node_cpu_s():
    return sum(sum(child.cpu_times()[:2]) for child in psutil.Process().children(recursive=True))


def block_ms(agent):
    """Returns the CPU time of a turn in this process, and in the node."""
    own_s, node_s = time.process_time(), node_cpu_s()
    for _ in range(BLOCK):
        agent.invoke({"messages": ["q" * 300]}, {"configurable": {"thread_id": "t"}})
    return (time.process_time() - own_s) * 1000 / BLOCK, (node_cpu_s() - node_s) * 1000 / BLOCK


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.savers.deep_agent", description=__doc__)
    parser.add_argument("--turns", type=int, default=200)
    turns = parser.parse_args().turns
    os.environ["LANGSMITH_TRACING"] = "false"
    with (
        tempfile.TemporaryDirectory() as folder,
        SqliteSaver.from_conn_string(str(Path(folder, "checkpoints.db"))) as sqlite,
        LocalCluster(1).sync() as cluster,
        TallystickSaver(cluster.endpoints, namespace="bench") as ours,
    ):
        agents = [create_deep_agent(Model(responses=["a" * 300]), checkpointer=each) for each in (sqlite, ours)]
        print("| turns | SQLite, ms | Tallystick, program, ms | ratio | node, ms | ratio with the node |")
        print("|---|---|---|---|---|---|")
        for first in range(0, turns, BLOCK):
            (base, _), (own, node) = map(block_ms, agents)
            ratios = f"{own / base:.2f} | {node:.1f} | {(own + node) / base:.2f}"
            print(f"| {first + 1} to {first + BLOCK} | {base:.1f} | {own:.1f} | {ratios} |", flush=True)


if __name__ == "__main__":
    main()
