"""`python -m tests.benchmarks`: measures, prints, and exits 0 whatever it finds. `--help` names the flags."""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Final

from tests.benchmarks import bench, page, report, run
from tests.benchmarks.contexts import figures as context_figures
from tests.benchmarks.contexts import plan as context_plan
from tests.benchmarks.contexts import run as context_run
from tests.benchmarks.figures import AGENTS, IN_MANUAL, Result, gather
from tests.benchmarks.machine import describe

_BEGAN_S: Final = time.monotonic()
_DATA_FOLDER: Final = "/var/tmp"  # noqa: S108 - a disk, where /tmp may be memory


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.benchmarks", description="What Tallystick costs on this machine."
    )
    parser.add_argument("--quick", action="store_true", help="fewer and shorter rounds, fewer agents: under 45 s")
    parser.add_argument("--contexts", action="store_true", help="shared contexts, in place of agents and their logs")
    names = f"{', '.join(run.NAMES)}; with --contexts: {', '.join(context_run.NAMES)}"
    parser.add_argument(
        "--only",
        choices=(*run.NAMES, *context_run.NAMES),
        metavar="NAME",
        help=f"this one beside the raw ones: {names}",
    )
    parser.add_argument("--agents", type=int, choices=AGENTS, help="how many agents are stored at most")
    parser.add_argument("--json", action="store_true", help="JSON instead of a table")
    parser.add_argument("--write", action="store_true", help="also write the table to measurements.md")
    parser.add_argument("--folder", type=Path, default=Path(_DATA_FOLDER), help="where data goes meanwhile")
    arguments = parser.parse_args()
    if arguments.write and arguments.only:
        parser.error("--write replaces whole tables: not with --only")
    return arguments


def _say(text: str) -> None:
    print(f"{time.monotonic() - _BEGAN_S:4.0f} s: {text}", file=sys.stderr, flush=True)


def _measure(arguments: argparse.Namespace, folder: Path) -> list[Result]:
    if arguments.contexts:
        plan = context_plan.QUICK if arguments.quick else context_plan.FULL
        readings = asyncio.run(context_run.run(folder, plan, arguments.only, _say))
        return gather(readings, context_figures.FIGURES)
    log_plan = bench.QUICK if arguments.quick else bench.FULL
    log_plan = replace(log_plan, agents=arguments.agents or log_plan.agents)
    return gather(asyncio.run(run.run(folder, log_plan, arguments.only, _say)))


def main() -> None:
    """See the module."""
    arguments = _arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so that nodes and their data go
    machine = describe(arguments.folder)
    with tempfile.TemporaryDirectory(prefix="tallystick-bench-", dir=arguments.folder) as folder:
        results = _measure(arguments, Path(folder))
    machine = report.head(results, machine)
    if arguments.json:
        print(report.document(results, machine))
    else:
        report.print_rows(machine, report.COLUMNS, report.rows(results))
    if arguments.write:
        name = "contexts" if arguments.contexts else "agents"
        shown = [result for result in results if arguments.contexts or result.figure.key in IN_MANUAL]
        page.write(name, machine, report.COLUMNS, report.rows(shown))


if __name__ == "__main__":
    main()
