"""An agent that copies a folder in batches and can be killed at any point.

    begin batch n (intent) -> copy -> sync -> batch n done, with checksums (result) -> checkpoint -> next

- Write-ahead: the intent is acknowledged before the first file is touched, the result after the last is on disk.
- A batch with a result is never touched again. An intent without a result has an unknown outcome: the next agent checks
  the target, and records the batch if it is complete or copies it again.
- Every write carries `expected_seq`, so two agents cannot both write. The first append advances the log; the other
  agent's is refused as `Conflict`, and that agent stops.
"""

import argparse
import asyncio
import contextlib
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # allows running this file as a script

import tallystick
from examples.migration import copying, notes
from examples.migration.control import Control
from examples.migration.notes import Notes
from examples.migration.plan import Plan, make_plan
from tallystick import Mutation, Snapshot, ops

NAMESPACE: Final = "demo"
BEGUN, DONE, RESUMED = "batch_begun", "batch_done", "resumed"
TAKEOVER_ATTEMPTS: Final = 3
FENCED: Final = 3
"""Exit code: another agent has written to the log."""


class PlanChanged(Exception):
    """The source folder has changed since the migration started."""


@dataclass(frozen=True, slots=True)
class Progress:
    """The first batch without a result, and the batch in progress, if any."""

    next_batch: int
    doing: int | None


class FencedLog:
    """Writes the agent's log with `expected_seq`, and records each acknowledgement."""

    def __init__(self, agent: tallystick.Agent, written: Notes, seq: int) -> None:
        self._agent = agent
        self._notes = written
        self._seq = seq

    async def append(self, *mutations: Mutation) -> None:
        """Append atomically. Raises `Conflict` if another agent has written since."""
        done = await self._agent.append_many(mutations, expected_seq=self._seq)
        self._seq = done.seq
        self._notes.acknowledged(done.seq, done.hash, str(done.revision))

    async def checkpoint(self, batch: int) -> None:
        """Take a checkpoint after a batch. Raises `Conflict` if another agent has written since."""
        made = await self._agent.checkpoint(f"batch-{batch}", step=batch + 1, expected_seq=self._seq)
        self._notes.acknowledged(made.seq, made.hash, str(made.revision), made.name)


class Migration:
    """Copies the batches that have no result in the log yet."""

    def __init__(self, plan: Plan, source: Path, target: Path, written: Notes) -> None:
        self._plan = plan
        self._source = source
        self._target = target
        self._notes = written

    async def run(self, agent: tallystick.Agent, control: Control, pauses: Sequence[int]) -> None:
        """Resume from the log, pausing in the middle of each batch in `pauses`."""
        log, progress = await self._take_over(agent)
        for batch in range(progress.next_batch, len(self._plan.batches)):
            if batch == progress.doing:  # the previous agent died during this batch
                sums = await asyncio.to_thread(self._find, batch)
            else:
                await log.append(Mutation.of(ops.set("/doing", batch)), Mutation.event(BEGUN, {"batch": batch}))
                sums = None
            if sums is None:
                sums = await self._copy(batch, control if batch in pauses else None)
            await log.append(
                Mutation.event(DONE, {"batch": batch, "sha256": sums}),
                Mutation.of(
                    ops.merge("", {"doing": None, "next_batch": batch + 1}), ops.increment("/files", len(sums))
                ),
            )
            await log.checkpoint(batch)
        copying.remove_staging(self._target)

    async def _take_over(self, agent: tallystick.Agent) -> tuple[FencedLog, Progress]:
        """Become the log's only writer. Retries, since a killed agent's last write may still be in flight."""
        for _ in range(TAKEOVER_ATTEMPTS - 1):
            with contextlib.suppress(tallystick.Conflict):
                return await self._begin(agent)
        return await self._begin(agent)

    async def _begin(self, agent: tallystick.Agent) -> tuple[FencedLog, Progress]:
        """Append the initial state or a `resumed` event, which fences off any earlier agent."""
        snap = await agent.rehydrate()
        log = FencedLog(agent, self._notes, snap.seq)
        if snap.seq == 0:
            plan = {"plan": self._plan.digest, "source": str(self._source), "target": str(self._target)}
            await log.append(Mutation.of(ops.replace({**plan, "next_batch": 0, "files": 0}), cause="migration"))
            return log, Progress(0, None)
        progress = self._progress(snap)
        await log.append(Mutation.event(RESUMED, {"next_batch": progress.next_batch, "doing": progress.doing}))
        if progress.next_batch > (snap.checkpoint.step if snap.checkpoint else 0):  # killed before its checkpoint
            await log.checkpoint(progress.next_batch - 1)
        return log, progress

    def _progress(self, snap: Snapshot) -> Progress:
        match snap.state:
            case {"plan": self._plan.digest, "next_batch": int(next_batch), **rest}:
                doing = rest.get("doing")
                return Progress(next_batch, doing if isinstance(doing, int) else None)
        raise PlanChanged(f"{self._source} has changed since the migration started")

    def _find(self, batch: int) -> dict[str, str] | None:
        """Return a batch's checksums if it is complete in the target, otherwise None."""
        paths = self._plan.batches[batch]
        found = copying.checksums(self._target, paths)
        if found != copying.checksums(self._source, paths):
            return None
        self._notes.worked(notes.FOUND, batch)
        return found

    async def _copy(self, batch: int, control: Control | None) -> dict[str, str]:
        """Copy a batch in two halves. With `control`, pause between them."""
        paths = self._plan.batches[batch]
        half = len(paths) // 2
        self._notes.worked(notes.STARTED, batch)
        sums = await asyncio.to_thread(copying.copy_files, self._source, self._target, paths[:half])
        if control is not None:
            await control.pause(f"batch {batch}")
        sums |= await asyncio.to_thread(copying.copy_files, self._source, self._target, paths[half:])
        self._notes.worked(notes.COPIED, batch)
        return sums


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description="Copy the files of a folder. If killed, run it again to resume.")
    parser.add_argument("--endpoints", required=True, help="addresses of the nodes, separated by commas")
    parser.add_argument("--source", type=Path, required=True)
    parser.add_argument("--target", type=Path, required=True)
    parser.add_argument("--notes", type=Path, required=True, help="folder for the ledger and the work log")
    parser.add_argument("--name", default="migrator", help="name of the agent in the store")
    parser.add_argument("--pattern", default="*", help="files to copy, for example *.py")
    parser.add_argument("--supervised", "--leash", action="store_true", help="exit when standard input closes")
    parser.add_argument("--standby", action="store_true", help="with --supervised: start after a line of input")
    parser.add_argument(
        "--hold-in", type=int, action="append", default=[], metavar="BATCH", help="pause there until a line of input"
    )
    return parser.parse_args(arguments)


async def main(options: argparse.Namespace) -> int:
    """Run the agent and return the exit code."""
    control = Control()
    follower = asyncio.create_task(control.follow()) if options.supervised else None
    plan = await asyncio.to_thread(make_plan, options.source, options.pattern)
    actor = f"{options.name}-{os.getpid()}"
    with Notes(options.notes, actor) as written:
        async with tallystick.connect(options.endpoints, namespace=NAMESPACE, timeout_s=30.0, actor=actor) as client:
            migration = Migration(plan, options.source, options.target, written)
            if options.standby:
                await control.pause("standby")
            try:
                await migration.run(client.agent(options.name), control, options.hold_in)
            except tallystick.Conflict as error:
                print(f"another agent has taken over {options.name}: {error}", file=sys.stderr)
                return FENCED
    if follower is not None:
        follower.cancel()
    return 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main(parse())))
