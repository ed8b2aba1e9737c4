"""Print the Python calls, tasks, commands, syncs and SQL statements of one run of three steps, for each process.

    python -m tests.benchmarks.counts [CASE ...] [--show PROCESS] [--by-file]

The cases are `busy` (a folder with 64 callers), `alone` (a folder with one caller), `blocking` (one step of a blocking
run on a folder), `plain` (a whole blocking run), `cluster` and `cluster-alone` (three nodes). `--show` lists what one
process has called, such as `worker`, `node` or `leader`. The exit code is 1 if a count is above its limit.
"""

import argparse
import asyncio
import contextlib
import json
import os
import signal
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from tallystick._connection.folder.files import ALIVE_NAME
from tallystick.testing.local_processes import LocalProcesses

HERE = Path(__file__).parent
PATIENCE_S = 300
ATTEMPTS = 3
"""While a machine stalls, timers fire and add calls. So a count above a limit is taken again."""


class Case(NamedTuple):
    nodes: int
    """The size of the cluster, or 0 for a folder."""
    roles: tuple[str, ...]
    callers: int
    runs: int


CASES = {
    "busy": Case(0, ("worker", "caller"), 64, 640),
    "alone": Case(0, ("worker", "caller"), 1, 100),
    "blocking": Case(0, ("blocking",), 1, 300),
    "plain": Case(0, ("plain",), 1, 100),
    "cluster": Case(3, ("worker", "caller"), 64, 640),
    "cluster-alone": Case(3, ("worker", "caller"), 1, 100),
}

LIMITS = {
    ("busy", "worker"): {"calls": 1150, "tasks": 2.2},
    ("busy", "caller"): {"calls": 225},
    ("busy", "node"): {"calls": 1400, "commands": 5.5},
    ("blocking", "blocking"): {"calls": 380},
}
"""What has been reached, and a tenth more, since batches vary. Lower a limit when you save work."""


class Counts(NamedTuple):
    """What a process did for one run."""

    calls: dict[str, float]
    others: dict[str, float]

    def columns(self):
        def total(counts, matches):
            return sum(count for name, count in counts.items() if matches(name))

        return {
            "calls": sum(self.calls.values()),
            "tasks": total(self.calls, lambda name: name.endswith(":BaseEventLoop.create_task")),
            "commands": total(self.calls, lambda name: name.endswith("core/state_machine.py:apply")),
            "syncs": self.others.get("sync", 0),
            "SQL": total(self.others, lambda name: name.startswith("SQL")),
        }


async def toggle(folder, pids):
    """Begin or end the count in these processes, and return what they have written."""
    paths = {name: folder / f"{pid}.json" for name, pid in pids.items()}
    for name, pid in pids.items():
        paths[name].unlink(missing_ok=True)
        os.kill(pid, signal.SIGUSR2)
    while not all(path.exists() for path in paths.values()):  # noqa: ASYNC110 - other processes write them
        await asyncio.sleep(0.002)
    return {name: json.loads(path.read_text()) for name, path in paths.items()}


@contextlib.asynccontextmanager
async def started(role, endpoints, variables):
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        HERE / "roles.py",
        role,
        endpoints,
        stdin=pipe,
        stdout=pipe,
        env=os.environ | variables,
    )
    try:
        assert await process.stdout.readline() == b"ready\n", f"The {role} didn't start."
        yield process
    finally:
        process.kill()
        await process.wait()


async def count(case):
    async with asyncio.timeout(PATIENCE_S), contextlib.AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="counts-", ignore_cleanup_errors=True)))
        variables = {"PYTHONPATH": str(HERE / "probe"), "COUNTS_FOLDER": str(folder)}
        endpoints = str(folder / "store")
        if case.nodes:
            cluster = LocalProcesses(folder, node_ids=list("abcde"[: case.nodes]), proxied=False, environment=variables)
            await stack.enter_async_context(cluster)
            endpoints = ",".join(cluster.endpoints)
        parts = {role: await stack.enter_async_context(started(role, endpoints, variables)) for role in case.roles}
        caller = parts[case.roles[-1]]

        async def order(runs):
            caller.stdin.write(f"{case.callers} {runs}\n".encode())
            assert await caller.stdout.readline() == b"done\n", "The caller failed."

        await order(max(case.callers, 10))  # Imports and caches are no part of a run.
        pids = {role: process.pid for role, process in parts.items()}
        if case.nodes:
            leader = await cluster.wait_for_leader()
            pids |= {"leader": cluster.nodes[leader].pid, "follower": cluster.nodes[cluster.others(leader)[0]].pid}
        else:
            pids["node"] = int((folder / "store" / ALIVE_NAME).read_text().split()[1])
        await toggle(folder, pids)
        await order(case.runs)
        found = await toggle(folder, pids)
    return {
        name: Counts(*({key: total / case.runs for key, total in each[kind].items()} for kind in Counts._fields))
        for name, each in found.items()
    }


def show(counts, by_file):
    listed = Counter()
    for name, each in counts.calls.items():
        path, _, function = name.rpartition(":")
        listed["/".join(Path(path).parts[-3:]) + ("" if by_file else f":{function}")] += each
    for name, each in [*listed.most_common(), *Counter(counts.others).most_common()]:
        if each >= 0.1:
            print(f"{each:10.1f}  {name}")


def excesses_of(name, found):
    return [
        f"{name}: {process} has {each:.1f} {column}, and its limit is {limit}."
        for process, counts in found.items()
        for column, limit in LIMITS.get((name, process), {}).items()
        if (each := counts.columns()[column]) > limit
    ]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", choices=CASES, metavar="CASE")
    parser.add_argument("--show", metavar="PROCESS", action="append", default=[])
    parser.add_argument("--by-file", action="store_true")
    given = parser.parse_args()
    excesses = []
    for name in given.cases or CASES:
        for _ in range(ATTEMPTS):
            found = asyncio.run(count(CASES[name]))
            if not (excess := excesses_of(name, found)):
                break
        excesses += excess
        print(f"{name:14}" + "".join(f"{column:>10}" for column in next(iter(found.values())).columns()))
        for process, counts in found.items():
            print(f"  {process:12}" + "".join(f"{each:10.1f}" for each in counts.columns().values()), flush=True)
        for process in given.show:
            if process in found:
                print(f"\n{process}:")
                show(found[process], given.by_file)
    if excesses:
        sys.exit("\n".join([*excesses, "Run it again with --show PROCESS to see what has been added."]))


if __name__ == "__main__":
    main()
