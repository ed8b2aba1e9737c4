"""Lease takeover and offline work: part 3 of `make demo-cluster`, or `python examples/owners/demo.py`.

On three real nodes, a payer pays invoices under a lease and is paused with SIGSTOP. A second payer takes over, and the
first is resumed. Then a scout and its node are partitioned from the majority. The scout works offline while another
client writes to its log, and reconciles afterwards. Exit code 0 means that all checks passed.

The agents' output drives the demo, not timers.
"""

import argparse
import asyncio
import json
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # allows running this file as a script

import tallystick
from examples.owners.payer import AGENT, INVOICES, NAMESPACE
from examples.owners.verify import Check, Evidence, verify
from tallystick import JSON, Client, ops
from tallystick.history import MergeConflict
from tallystick.outbox import ReconcileReport
from tallystick.testing import LocalCluster

PAYER: Final = Path(__file__).with_name("payer.py")
PAUSED_AT: Final = 3
PLACES: Final = ("harbour", "mill", "bridge")
DEADLINE_S: Final = 120.0
PATIENCE_S: Final = 0.5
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


class Payer:
    """A payer's process."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def expect(self, word: str) -> str:
        """Wait for an output line that starts with `word`, and return the rest of it."""
        stdout = self._process.stdout
        while stdout is not None and (line := (await stdout.readline()).decode()):
            if line.startswith(word):
                return line.removeprefix(word).strip()
        raise tallystick.TallystickError(f"the payer exited without printing {word!r}")

    def pause(self) -> None:
        """Pause the process. It gets no notice of this."""
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the process."""
        self._process.send_signal(signal.SIGCONT)

    async def wait(self) -> int:
        """Wait for the process to exit, and return its exit code."""
        return await self._process.wait()


@asynccontextmanager
async def payer(cluster: LocalCluster, name: str, ledger: Path) -> AsyncIterator[Payer]:
    """Start a payer, and kill it when the block exits."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, str(PAYER), ",".join(cluster.endpoints), name, str(ledger), stdout=asyncio.subprocess.PIPE
    )
    try:
        yield Payer(process)
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def take_over(cluster: LocalCluster, ledger: Path, progress: Progress) -> int:
    """Pause one payer until another has taken over, then resume it and return its exit code."""
    async with payer(cluster, "first", ledger) as first:
        await first.expect("owner")
        async with payer(cluster, "second", ledger) as second:
            await first.expect(f"paying {PAUSED_AT}")
            first.pause()
            progress.log(f"the first payer is paused while it pays invoice {PAUSED_AT} of {INVOICES}")
            epoch = await second.expect("owner")
            progress.log(f"its lease has expired: the second payer took over with fencing token {epoch}")
            await second.expect("paid")
            first.resume()
            progress.log("the first payer resumes, unaware that it has lost the lease")
            await first.expect("stale")
            progress.log("its next write is refused: StaleOwner")
            await second.expect("done")
            progress.log("the second payer has paid the rest, retrying any unfinished payment with the same key")
            return await first.wait()


async def work_offline(
    cluster: LocalCluster, folder: Path, progress: Progress
) -> tuple[ReconcileReport, list[MergeConflict]]:
    """Let the scout work offline, reconcile its writes onto a branch, and merge that branch."""
    async with (
        cluster.connect_via("a", NAMESPACE, actor="scout") as client,
        cluster.connect_via("b", NAMESPACE, actor="base") as base,
    ):
        scout = client.agent("scout")
        async with scout.outbox(folder / "scout.outbox", patience_s=PATIENCE_S) as box:
            await box.append(ops.set("/mood", "curious"), ops.set("/seen", {}))
            await cluster.partition(["a"], ["b", "c"])
            progress.log("node a and the scout are partitioned from the majority")
            for place in PLACES:
                await box.append(ops.set(f"/seen/{place}", "by the scout"), ops.set("/mood", f"at the {place}"))
            progress.log(f"the scout works offline: {len(box.queued)} writes are in its outbox and its local state")
            await base.agent("scout").append(ops.set("/orders", "come back"), ops.set("/mood", "missed"))
            progress.log("meanwhile, another client wrote to the scout's log")
            await cluster.heal()
            report = await box.reconcile()
            progress.log(f"the partition is healed; the offline writes are on the branch {report.branch}")
            conflicts = list((await scout.history.merge(report.branch)).conflicts)
            merged = await scout.history.merge(report.branch, resolve="theirs")
            progress.log(
                f"the branch is merged: {len(merged.changes)} changes, {len(conflicts)} in conflict and resolved"
            )
        return report, conflicts


def payments(ledger: Path) -> list[dict[str, JSON]]:
    """Return the payments in the bank's ledger."""
    return [json.loads(line) for line in ledger.read_text().splitlines()]


async def read(
    client: Client, paid: list[dict[str, JSON]], paused: int, report: ReconcileReport, conflicts: list[MergeConflict]
) -> Evidence:
    """Collect the input of the checks."""
    state = (await client.agent(AGENT).read()).state
    actors = [mutation.actor async for mutation in client.agent(AGENT).log() if mutation.actor]
    seen: JSON = (await client.agent("scout").read()).state
    places = seen.get("seen") if isinstance(seen, dict) else None
    return Evidence(
        ledger=paid,
        paused_exit=paused,
        actors=actors,
        paid=state.get("paid") if isinstance(state, dict) else None,
        queued=PLACES,
        found=list(places) if isinstance(places, dict) else [],
        outcomes=[str(each.fate) for each in report.settled],
        conflicts=[conflict.path for conflict in conflicts],
    )


async def run_demo(progress: Progress) -> list[Check]:
    """Run and verify the scenario. Raises `TimeoutError` if it does not finish."""
    with tempfile.TemporaryDirectory(prefix="tallystick-owners-") as name:
        folder = Path(name)
        ledger = folder / "ledger"
        async with asyncio.timeout(DEADLINE_S), LocalCluster(nodes=3) as cluster:
            progress.log("three nodes are running")
            paused = await take_over(cluster, ledger, progress)
            report, conflicts = await work_offline(cluster, folder, progress)
            async with cluster.connect(NAMESPACE) as client:
                return verify(await read(client, payments(ledger), paused, report, conflicts))


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the demo and return the exit code."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n\n")[0])
    parser.add_argument("--json", action="store_true", help="print the result as one JSON object")
    options = parser.parse_args(arguments)
    progress = Progress(is_quiet=options.json)
    try:
        checks = asyncio.run(run_demo(progress))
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
