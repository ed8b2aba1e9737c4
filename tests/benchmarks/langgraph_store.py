"""Searches and listings of LangGraph's store, and moving threads: `python -m tests.benchmarks.langgraph_store`.

It needs langgraph, langgraph-checkpoint-sqlite and NumPy. Times are the CPU time of the program and of the node
together, which is close to the time that a call takes on an idle machine. The embedding model's time is not in them.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
import tracemalloc
import zlib
from functools import partial

import numpy as np
import psutil
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.base import PutOp
from langgraph.store.sqlite import SqliteStore

from tallystick.integrations.langgraph import TallystickSaver, TallystickStore, copy_threads
from tallystick.testing import LocalCluster

DIMS = 384


def embed(texts):
    return [np.random.default_rng(zlib.crc32(text.encode())).normal(size=DIMS) for text in texts]


def cpu_s():
    nodes = [each.cpu_times() for each in psutil.Process().children(recursive=True)]
    return time.process_time(), sum(each.user + each.system for each in nodes)


def cost(work, before=lambda: None, repeats=7):
    """Returns the mean CPU time of a call as text."""
    program, node = [], []
    for _ in range(repeats):
        before()
        start = cpu_s()
        work()
        end = cpu_s()
        program.append(end[0] - start[0])
        node.append(end[1] - start[1])
    program_ms, node_ms = (1000 * statistics.mean(each) for each in (program, node))
    return f"{program_ms + node_ms:.0f} ms (program {program_ms:.0f})"


def searches(where, sizes):
    new_store = partial(TallystickStore, where, index={"dims": DIMS, "embed": embed, "fields": ["text"]})
    for size in sizes:
        with new_store() as writer, new_store() as store:
            below = (f"memories-{size}",)
            writer.batch(PutOp(below, str(n), {"text": f"{n} " + "word " * 40}) for n in range(size))
            search = partial(store.search, below, query="tea")
            first, unchanged = cost(search, repeats=1), cost(search)
            changed = cost(search, partial(writer.put, below, "new", {"text": "new"}))
            print(f"search of {size:,} items: first {first}; unchanged {unchanged}; after a put {changed}")


def listings(where):
    def list_all(store, between=lambda: None):
        for offset in range(0, 2001, 100):
            store.search(("files",), limit=100, offset=offset)
            between()

    with TallystickStore(where) as ours, tempfile.TemporaryDirectory() as folder:
        with SqliteStore.from_conn_string(f"{folder}/store.db") as theirs:
            theirs.setup()
            for each in (ours, theirs):
                each.batch([PutOp(("files",), f"/{n}.md", {"content": "a note " * 300}) for n in range(2000)])
            print("listing of 2,000 files with SQLite:", cost(partial(list_all, theirs), repeats=3))
        first, again = cost(partial(list_all, ours), repeats=1), cost(partial(list_all, ours))
        busy = cost(partial(list_all, ours, partial(ours.put, ("other",), "k", {})), repeats=3)
        print(f"listing of 2,000 files: first {first}; again {again}; with a write after each page {busy}")


def moves(where, counts):
    builder = StateGraph(MessagesState).add_node("model", lambda _: {"messages": [("ai", "word " * 400)]})
    builder.add_edge(START, "model")
    for count in counts:
        with tempfile.TemporaryDirectory() as folder, SqliteSaver.from_conn_string(f"{folder}/old.db") as old:
            graph = builder.compile(checkpointer=old)
            for number in range(count * 5):
                graph.invoke({"messages": ["hi"]}, {"configurable": {"thread_id": str(number % count)}})
            with TallystickSaver(where, prefix=f"timed-{count}/") as new:
                took = cost(partial(copy_threads, old, new), repeats=1)
            with TallystickSaver(where, prefix=f"traced-{count}/") as new:
                tracemalloc.start()
                copied = copy_threads(old, new)
                peak_bytes = tracemalloc.get_traced_memory()[1]
                tracemalloc.stop()
            print(f"move of {count} threads, {copied:,} checkpoints: {took}; at most {peak_bytes / 2**20:.1f} MiB")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--items", type=int, nargs="*", default=[500, 1000, 2000, 20_000])
    parser.add_argument("--threads", type=int, nargs="*", default=[100])
    arguments = parser.parse_args()
    with LocalCluster(1).sync() as cluster:
        where = ",".join(cluster.endpoints)
        searches(where, arguments.items)
        listings(where)
        moves(where, arguments.threads)


if __name__ == "__main__":
    main()
