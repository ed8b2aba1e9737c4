"""`python -m tests.benchmarks.peers`: measures, prints, and exits 0 whatever it finds; 2 without etcd."""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from tests.benchmarks import page
from tests.benchmarks.machine import describe
from tests.benchmarks.peers import report
from tests.benchmarks.peers.etcd import EtcdMissingError
from tests.benchmarks.peers.run import FULL, QUICK, WORKS, Plan, run
from tests.benchmarks.report import print_rows

_BEGAN_S: Final = time.monotonic()
_DATA_FOLDER: Final = "/var/tmp"  # noqa: S108 - a disk, where /tmp may be memory


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.peers", description="Tallystick beside etcd.")
    parser.add_argument("--quick", action="store_true", help=f"{QUICK.rounds} short rounds: some 30 s")
    parser.add_argument("--rounds", type=int, help=f"turns of each store ({FULL.rounds})")
    parser.add_argument("--only", choices=[work.name for work in WORKS], help="one row of the table")
    parser.add_argument("--json", action="store_true", help="JSON instead of a table")
    parser.add_argument("--write", action="store_true", help="also write the table to measurements.md")
    parser.add_argument("--folder", type=Path, default=Path(_DATA_FOLDER), help="where data goes meanwhile")
    arguments = parser.parse_args()
    if arguments.write and arguments.only:
        parser.error("--write replaces whole tables: not with --only")
    return arguments


def _say(text: str) -> None:
    print(f"{time.monotonic() - _BEGAN_S:4.0f} s: {text}", file=sys.stderr, flush=True)


def main() -> int:
    """Runs the comparison; the exit code."""
    arguments = _arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so that nodes and their data go
    machine = describe(arguments.folder)
    plan = QUICK if arguments.quick else FULL
    plan = Plan(arguments.rounds or plan.rounds, plan.turn_s)
    with tempfile.TemporaryDirectory(prefix="tallystick-bench-", dir=arguments.folder) as folder:
        try:
            result = asyncio.run(run(Path(folder), plan, arguments.only, _say))
        except EtcdMissingError as error:
            _say(str(error))
            return 2
    machine |= {"servers": result.versions, "others took": f"{result.others_part:.0%} of the CPUs"}
    if arguments.json:
        print(report.document(result, machine))
    else:
        print_rows(machine, report.COLUMNS, report.rows(result))
    if arguments.write:
        page.write("peers", machine, report.COLUMNS, report.rows(result))
    return 0


if __name__ == "__main__":
    sys.exit(main())
