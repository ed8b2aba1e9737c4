"""`python -m tests.benchmarks.savers`: measures, prints, and exits 0 whatever it finds; 2 without Postgres.

It runs in the environment of LangGraph: `python -m tests.integrations langgraph --versions newest --install`.
"""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import signal
import sys
import tempfile
import time
from importlib.metadata import version
from pathlib import Path
from typing import Final

from tests.benchmarks import page
from tests.benchmarks.machine import describe
from tests.benchmarks.report import print_rows
from tests.benchmarks.savers import report
from tests.benchmarks.savers.postgres import PostgresMissingError
from tests.benchmarks.savers.run import run
from tests.benchmarks.savers.works import FULL, QUICK, works

_BEGAN_S: Final = time.monotonic()
_DATA_FOLDER: Final = "/var/tmp"  # noqa: S108 - a disk, where /tmp may be memory
_PACKAGES: Final = ("langgraph", "langgraph-checkpoint-postgres", "langgraph-checkpoint-sqlite", "psycopg")


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.benchmarks.savers",
        description="The LangGraph saver beside those for Postgres and SQLite.",
    )
    names = [work.name for work in works(FULL)]
    parser.add_argument("--quick", action="store_true", help=f"{QUICK.rounds} short rounds, {QUICK.late_turn} turns")
    parser.add_argument("--rounds", type=int, help=f"turns of each saver ({FULL.rounds})")
    parser.add_argument("--only", choices=names, action="append", help="only this work; can be repeated")
    parser.add_argument("--json", action="store_true", help="JSON instead of a table")
    parser.add_argument("--write", action="store_true", help="also write the table to measurements.md")
    parser.add_argument("--folder", type=Path, default=Path(_DATA_FOLDER), help="where data goes meanwhile")
    arguments = parser.parse_args()
    if arguments.write and arguments.only:
        parser.error("--write replaces whole tables: not with --only")
    if arguments.rounds is not None and arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    return arguments


def _say(text: str) -> None:
    print(f"{time.monotonic() - _BEGAN_S:4.0f} s: {text}", file=sys.stderr, flush=True)


def main() -> int:
    """Runs the comparison; the exit code."""
    arguments = _arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so that servers and their data go
    machine = describe(arguments.folder)
    plan = QUICK if arguments.quick else FULL
    plan = dataclasses.replace(plan, rounds=arguments.rounds or plan.rounds)
    chosen = [work for work in works(plan) if not arguments.only or work.name in arguments.only]
    with tempfile.TemporaryDirectory(prefix="tallystick-bench-", dir=arguments.folder) as folder:
        try:
            result = asyncio.run(run(Path(folder), plan, chosen, _say))
        except PostgresMissingError as error:
            _say(str(error))
            return 2
    _say("done")
    machine |= {
        "savers": ", ".join(f"{package} {version(package)}" for package in _PACKAGES),
        "servers": result.versions,
        "others took": f"{result.others_part:.0%} of the CPUs",
    }
    if arguments.json:
        print(report.document(result, machine))
    else:
        print_rows(machine, report.COLUMNS, report.rows(result))
    if arguments.write:
        page.write("savers", machine, report.COLUMNS, report.rows(result))
    return 0


if __name__ == "__main__":
    sys.exit(main())
