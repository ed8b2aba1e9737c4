"""A seed repeats on another machine."""

from __future__ import annotations

import runpy

import pytest

from tallystick import ops
from tallystick.contexts.changes import differences
from tallystick.testing import SimCluster, check_repeatable

FAILING = """
import tallystick

@tallystick.step(attempts=2, backoff=lambda failed: 61)  # Such a long pause is stored, with its error.
async def knock():
    raise ValueError("nobody is there")

@tallystick.workflow
async def visit(agent):
    await knock()
"""


async def do_nothing_anywhere(agent):
    pass


def test_the_trace_of_a_run_does_not_depend_on_the_host(monkeypatch):
    async def scenario(cluster):
        async with cluster.connect() as client:
            await client.agent("a").run(do_nothing_anywhere)

    def trace_on(host):
        monkeypatch.setattr("socket.gethostname", lambda: host)
        with SimCluster(nodes=1, seed=1) as cluster:
            cluster.run(scenario)
            return cluster.trace_hash

    assert trace_on("short") == trace_on("a-much-longer-name")


def test_the_ids_of_an_outbox_come_from_the_seed():
    """Ids are keys in the database. They decide which pages a commit writes, and so what a power cut leaves."""
    prefixes = []

    async def scenario(cluster):
        async with cluster.connect() as client, client.agent("a").outbox(cluster.folder / "outbox") as outbox:
            await outbox.append(ops.set("/n", 1))
            prefixes.append(outbox._entries.branch_prefix)

    check_repeatable(scenario)
    assert prefixes[0] == prefixes[1]


def fail_in(folder):
    """Run a failing workflow whose file is in this folder. Return the hash of the trace and the stored traceback."""
    folder.mkdir()
    (folder / "visits.py").write_text(FAILING)
    visit = runpy.run_path(str(folder / "visits.py"), run_name="visits")["visit"]

    async def scenario(cluster):
        async with cluster.connect() as client, client.worker(visit):
            run = await client.agent("a").start(visit)
            with pytest.raises(ValueError, match="nobody is there") as raised:
                await run.result()
        return "".join(raised.value.__notes__)

    with SimCluster(nodes=1, seed=1) as cluster:
        frames = cluster.run(scenario)
        return cluster.trace_hash, frames


def test_the_trace_of_a_failing_workflow_does_not_depend_on_its_folder(tmp_path):
    assert fail_in(tmp_path / "short") == fail_in(tmp_path / "a much longer name")


def test_a_workflow_in_a_folder_named_like_the_package_keeps_its_traceback(tmp_path):
    _, frames = fail_in(tmp_path / "tallystick")
    assert 'File "visits.py", line 10, in visit\n    await knock()' in frames


def test_the_keys_of_a_context_are_read_in_one_order():
    """pycrdt's order changes with each map, and that of a set with `PYTHONHASHSEED`."""
    keys = list("abcdefghij")
    ones = dict.fromkeys(reversed(keys), 1)

    async def scenario(cluster):
        async with cluster.connect() as client, client.context("plan") as context:
            for root in ones:
                context.map(root)["inner"] = ones
            return context.map("a")["inner"], context.to_json()

    with SimCluster(nodes=1, seed=1, contexts=True) as cluster:
        inner, content = cluster.run(scenario)
    assert list(inner) == list(content) == list(content["a"]["inner"]) == keys
    assert [change.path for change in differences({}, ones)] == [f"/{key}" for key in keys]
