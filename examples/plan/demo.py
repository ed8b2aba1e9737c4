"""Three agents edit one plan through a partition: part 2 of `make demo-cluster`, or `python examples/plan/demo.py`.

Ann, Bob and Cleo are each connected to one of three real nodes. Ann adds files to a board; Bob and Cleo count their
lines. Then Ann and her node are partitioned from the others, and both sides keep planning. After the partition heals,
the remaining tasks are done and the result is verified. Exit code 0 means that all checks passed.

The content of the replicas drives the demo, not timers.
"""

import argparse
import asyncio
import json
import sys
import sysconfig
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # allows running this file as a script

import tallystick
from examples.plan.agents import CONTEXT, Agent, Notebook
from examples.plan.verify import Check, Evidence, verify
from tallystick import JSON
from tallystick.testing import LocalCluster
from tallystick.testing.wait import eventually

AGENTS: Final = {"ann": "a", "bob": "b", "cleo": "c"}
FILES: Final = 12
DEADLINE_S: Final = 120.0
REFUSAL_S: Final = 1.0
FAILED, INTERRUPTED = 1, 130


class Progress:
    """Collects and prints the demo's progress messages."""

    def __init__(self, *, is_quiet: bool) -> None:
        self._began_s = time.monotonic()
        self._is_quiet = is_quiet
        self.moments: list[str] = []

    def log(self, message: str) -> None:
        """Record a message, and print it unless quiet."""
        self.moments.append(message)
        if not self._is_quiet:
            print(f"{time.monotonic() - self._began_s:7.2f} s  {message}", flush=True)


class Scenario:
    """Starts the agents, creates and heals the partition, and collects the results."""

    def __init__(self, cluster: LocalCluster, root: Path, files: Sequence[Path], progress: Progress) -> None:
        self._cluster, self._root, self._progress = cluster, root, progress
        third = len(files) // 3
        self._first, self._anns, self._bobs = files[:third], files[third : 2 * third], files[2 * third :]
        self._notebook = Notebook()
        self._agents: dict[str, Agent] = {}
        self._is_over = False

    async def run(self) -> Evidence:
        """Run the scenario and return the input of the checks."""
        async with AsyncExitStack() as stack, asyncio.TaskGroup() as workers:
            for name, node in AGENTS.items():
                client = await stack.enter_async_context(self._cluster.connect_via(node, actor=name))
                plan = await stack.enter_async_context(client.context(CONTEXT))
                self._agents[name] = Agent(name, plan, self._notebook)
            for name in ("bob", "cleo"):
                workers.create_task(self._agents[name].work(self._root, lambda: self._is_over))
            self._progress.log("three nodes are running; Ann, Bob and Cleo share one plan")
            await self._before_partition()
            await self._cluster.partition(["a"], ["b", "c"])
            self._progress.log("node a and Ann are partitioned from the majority")
            refused = await self._during_partition()
            await self._cluster.heal()
            self._progress.log("the partition is healed")
            disputed = await self._after_partition()
            nodes = await self._read_nodes()
            plans = {name: agent.plan.to_json() for name, agent in self._agents.items()}
            self._is_over = True
        return Evidence(self._notebook, plans, nodes, disputed, refused)

    async def _before_partition(self) -> None:
        ann = self._agents["ann"]
        ann.add_tasks(list(self._first))
        await self._all_see(lambda plan: _done(plan) == len(self._first))
        self._progress.log(f"Ann planned {len(self._first)} files, Bob and Cleo counted them")

    async def _during_partition(self) -> list[str]:
        """Edit on both sides. Return the operations that were refused on the minority side."""
        ann, bob, cleo = self._agents.values()
        ann.add_tasks(list(self._anns))
        ann.set_deadline("Friday")
        await ann.plan.flush(ack="local")
        self._progress.log(f"Ann plans {len(self._anns)} more files; her node has them on its disk")
        refused = []
        try:
            await ann.plan.flush(timeout_s=REFUSAL_S)
        except tallystick.Unavailable:
            refused.append("a majority's acknowledgement")
        task = self._notebook.planned[-1]
        try:
            await ann.plan.board("tasks").claim(task, timeout_s=REFUSAL_S)
        except tallystick.Unavailable, tallystick.Undecided:
            refused.append("a claim")
        self._progress.log(f"on the minority side she cannot get {' or '.join(refused)}")
        bob.add_tasks(list(self._bobs))
        cleo.set_deadline("Monday")
        await self._see([bob, cleo], lambda plan: _done(plan) == len(self._first) + len(self._bobs))
        await cleo.plan.flush()
        self._progress.log(f"the others planned and counted {len(self._bobs)} files meanwhile")
        return refused

    async def _after_partition(self) -> list[JSON]:
        """Wait until all tasks are done and the replicas converge. Return the conflicting deadlines."""
        healed_s = time.monotonic()
        await self._all_see(lambda plan: len(plan.board("tasks")) == len(self._notebook.planned))
        await self._all_see(lambda plan: plan.register("deadline").is_conflicted)
        self._progress.log(f"after {time.monotonic() - healed_s:.2f} s, every agent sees all tasks and both deadlines")
        cleo = self._agents["cleo"]
        disputed: list[JSON] = [str(value) for value in cleo.plan.register("deadline").values()]
        cleo.set_deadline("Monday at noon")
        await self._all_see(lambda plan: _done(plan) == len(self._notebook.planned))
        for agent in self._agents.values():
            await agent.plan.flush()
        first = cleo.plan
        await self._all_see(lambda plan: plan.to_json() == first.to_json())
        self._progress.log("all files are counted, and all three see the same plan")
        return disputed

    async def _read_nodes(self) -> dict[str, dict[str, JSON]]:
        """Return each node's copy of the plan, read through a new replica."""
        cursor = self._agents["cleo"].plan.cursor
        found = {}
        for node in self._cluster.node_ids:
            async with (
                self._cluster.connect_via(node, actor="reader") as client,
                client.context(CONTEXT, create=False, after=cursor) as plan,
            ):
                found[f"node {node}"] = plan.to_json()
        return found

    async def _all_see(self, condition: Callable[[tallystick.Context], bool]) -> None:
        await self._see(list(self._agents.values()), condition)

    async def _see(self, agents: Sequence[Agent], condition: Callable[[tallystick.Context], bool]) -> None:
        async def is_met() -> bool:
            return all(condition(agent.plan) for agent in agents)

        await eventually(is_met, within_s=DEADLINE_S, what="the replicas reach the expected state")


def _done(plan: tallystick.Context) -> int:
    return len(plan.board("tasks").tasks(status="done"))


async def run_demo(progress: Progress, root: Path, files: Sequence[Path]) -> list[Check]:
    """Run and verify the scenario. Raises `TimeoutError` if it does not finish."""
    async with asyncio.timeout(DEADLINE_S), LocalCluster(nodes=3) as cluster:
        return verify(await Scenario(cluster, root, files, progress).run())


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the demo and return the exit code."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n\n")[0])
    parser.add_argument("--json", action="store_true", help="print the result as one JSON object")
    options = parser.parse_args(arguments)
    root = Path(sysconfig.get_path("stdlib"))
    files = sorted(file.relative_to(root) for file in root.glob("*.py"))[:FILES]
    progress = Progress(is_quiet=options.json)
    try:
        checks = asyncio.run(run_demo(progress, root, files))
    except (TimeoutError, AssertionError, ExceptionGroup, tallystick.TallystickError) as error:
        print(f"the demo failed: {str(error) or f'timed out after {DEADLINE_S:.0f} s'}", file=sys.stderr)
        return FAILED
    except KeyboardInterrupt:
        return INTERRUPTED
    is_ok = all(check.ok for check in checks)
    if options.json:
        print(json.dumps({"ok": is_ok, "moments": progress.moments, "checks": [asdict(check) for check in checks]}))
    else:
        for check in checks:
            print(f"  {'yes' if check.ok else 'NO '}  {check.name}: {check.detail}")
        print("all checks passed" if is_ok else "verification FAILED")
    return 0 if is_ok else FAILED


if __name__ == "__main__":
    sys.exit(main())
