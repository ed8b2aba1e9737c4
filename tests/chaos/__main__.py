"""`python -m tests.chaos --minutes 30`: runs the chaos test, and exits with 1 if a guarantee was violated.

Nodes and clients use the default transports for half of the time, and those of 0.1.0 for the rest.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tests.benchmarks.machine import describe
from tests.chaos import report
from tests.chaos.run import Chaos
from tests.cluster.harness.recorded_page import write_table
from tests.plugins import transports

_SAY_EVERY_S: Final = 10.0


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description="Random faults under load, judged.")
    parser.add_argument("--minutes", type=float, default=30.0, help="of all runs together")
    parser.add_argument("--paths", choices=("new", "old"), help="use only these transports")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--encrypted", action="store_true", help="the nodes use TLS and encrypt their files")
    parser.add_argument("--erasures", action="store_true", help="a further client erases agents meanwhile")
    parser.add_argument("--out", type=Path, help="write the figures here as JSON")
    parser.add_argument("--write", action="store_true", help="write them to docs/reference/measurements.md")
    parser.add_argument("--folder", type=Path, help="data, logs and histories go here and stay; else they are removed")
    return parser.parse_args()


def main() -> int:
    """See the module."""
    arguments = _arguments()
    if arguments.folder is not None:
        arguments.folder.mkdir(parents=True, exist_ok=True)
        return _run(arguments.folder, arguments)
    with tempfile.TemporaryDirectory(prefix="tallystick-chaos-") as folder:
        return _run(Path(folder), arguments)


def _run(folder: Path, arguments: argparse.Namespace) -> int:
    taken = ("new", "old") if arguments.paths is None else (arguments.paths,)
    found = {name: _run_on(name, folder / name, arguments, arguments.minutes * 60 / len(taken)) for name in taken}
    if arguments.out is not None:
        documents = {name: report.document(figures) for name, figures in found.items()}
        arguments.out.write_text(json.dumps(documents, indent=2) + "\n")
    if arguments.write:
        tables = [report.rows(figures) for figures in found.values()]
        rows = [(title, *(table.get(title, "") for table in tables)) for title in tables[0]]
        write_table("chaos", describe(folder), [("figure", *(f"{name} paths" for name in found)), *rows])
    return 0 if all(figures.is_clean for figures in found.values()) else 1


def _run_on(name: str, folder: Path, arguments: argparse.Namespace, duration_s: float) -> report.Figures:
    """One run on the old or the new paths, and what it found."""
    transports.use(name)
    folder.mkdir(exist_ok=True)
    chaos = Chaos(
        folder,
        seed=arguments.seed,
        duration_s=duration_s,
        nodes=arguments.nodes,
        say=_now_and_then(),
        encrypted=arguments.encrypted,
        erases=arguments.erasures,
    )
    figures = asyncio.run(chaos.run())
    table = report.rows(figures)
    print(f"On the {name} paths:\n{report.text(figures, table)}\n", flush=True)
    return figures


def _now_and_then() -> Callable[[str], None]:
    """Says on stderr how far it is, but not every time."""
    began_s = said_s = time.monotonic()

    def say(text: str) -> None:
        nonlocal said_s
        now_s = time.monotonic()
        if now_s - said_s >= _SAY_EVERY_S:
            said_s = now_s
            print(f"{now_s - began_s:.0f} s: {text}", file=sys.stderr, flush=True)

    return say


if __name__ == "__main__":
    sys.exit(main())
