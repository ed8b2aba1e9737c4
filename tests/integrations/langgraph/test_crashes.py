"""Programs and nodes that are killed with SIGKILL, under LangGraph's default `durability="async"`."""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from tallystick.integrations.langgraph import TallystickSaver
from tests.benchmarks.savers import subjects
from tests.integrations.langgraph.graphs import thread

NODES = 3
RESULT = "['order', 'plan', 'bill', 'pay', 'ship'] ['a', 'b']"


def with_saver(folder, arguments):
    """Writes `program.py` with another checkpointer, and returns its path."""
    text = Path(__file__).with_name("program.py").read_text()
    text = text.replace("checkpointer=InMemorySaver()", f"checkpointer=TallystickSaver({arguments})")
    text = text.replace(
        "langgraph.checkpoint.memory import InMemory", "tallystick.integrations.langgraph import Tallystick"
    )
    (folder / "changed.py").write_text(text)
    return folder / "changed.py"


@contextmanager
def running(*arguments):
    """Runs a program, and kills it at the end."""
    with subprocess.Popen(
        [sys.executable, *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as made:
        try:
            yield made
        finally:
            made.kill()


def lines_until(process, last):
    lines = []
    while last not in lines:
        line = process.stdout.readline()
        assert line, f"the program ended after {lines}"
        lines.append(line.strip())
    return lines


def proceed(process):
    process.stdin.write("\n")
    process.stdin.flush()


def wait_until_stored(saver, text):
    """Waits until a checkpoint's last message is this one, since nodes of a graph run ahead of the saver."""
    end = time.monotonic() + 60
    while True:
        lists = [each.checkpoint["channel_values"].get("messages") for each in saver.list(thread("order-1"))]
        if text in [messages[-1].content for messages in lists if messages]:
            return
        assert time.monotonic() < end, f"{text} was not stored"
        time.sleep(0.02)


@pytest.mark.long
def test_one_changed_line_survives_the_death_of_the_program_and_of_each_node(
    cluster, endpoints, namespace, saver, tmp_path
):
    program = with_saver(tmp_path, f"{endpoints!r}, namespace={namespace!r}")
    with running(program, "pay") as first:
        assert lines_until(first, "pay") == ["plan", "bill", "pay"]
        wait_until_stored(saver, "bill")

    alive = list(cluster.node_ids)
    with running(program, "pay", "b", "ship") as second:
        lines = []
        for stop in ("pay", "b", "ship"):
            lines += lines_until(second, stop)
            victim = alive.pop(0)
            cluster.kill(victim)
            try:
                proceed(second)
                wait_until_stored(saver, "ship" if stop == "ship" else "pay")
            finally:
                cluster.start(victim)
                cluster.wait_equal()
        lines += lines_until(second, RESULT)
        assert second.wait(60) == 0
    assert sorted(lines[:-1]) == ["a", "b", "pay", "ship"]


@pytest.mark.long
def test_one_changed_line_with_a_folder(tmp_path):
    folder = tmp_path / "agents"
    program, (_, node) = with_saver(tmp_path, repr(str(folder))), subjects.on_folder(folder)
    with running(program, "bill", "ship") as first:
        lines_until(first, "bill")
        with TallystickSaver(folder) as saver:
            wait_until_stored(saver, "plan")
            node.kill()
            proceed(first)
            lines_until(first, "ship")
            wait_until_stored(saver, "pay")
        first.kill()

    with running(program) as second:
        lines = lines_until(second, RESULT)
    assert set(lines) <= {"a", "b", "ship", RESULT}  # the branches, if their writes were not stored yet
