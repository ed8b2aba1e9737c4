"""`python -m tests.benchmarks.savers.table`: runs the kit on each saver, for the tables of docs/integrations/savers.md.

It runs in the environment of LangGraph. The exit code is 1 if Tallystick fails a scenario, and 2 without Postgres.
"""

from __future__ import annotations

import argparse
import signal
import sqlite3
import sys
import tempfile
from collections.abc import Mapping, Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Final

from tallystick.testing import LocalCluster
from tallystick.testing.savers import SCENARIOS, Outcome, Report, check_saver
from tests.benchmarks.savers import postgres, subjects
from tests.cluster.harness.recorded_page import replaced

PAGE: Final = Path(__file__).resolve().parents[3] / "docs" / "integrations" / "savers.md"

_PACKAGES: Final = ("tallystick", "langgraph", "langgraph-checkpoint-sqlite", "langgraph-checkpoint-postgres")
_DETAILED: Final = ("two_writers", "node_cut_off", "node_killed")
"""Scenarios that can be passed in several ways."""


def main() -> int:
    """Runs the kit; the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.benchmarks.savers.table", description="The kit on each saver."
    )
    parser.add_argument("--write", action="store_true", help=f"also write the tables to {PAGE.name}")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so that servers and their data go
    try:
        reports, servers = _run()
    except postgres.PostgresMissingError as error:
        print(error, file=sys.stderr)
        return 2
    versions = ", ".join([*(f"{package} {version(package)}" for package in _PACKAGES), *servers])
    text = f"\n{_outcomes(reports)}\n\n{_details(reports)}\n\nVersions: {versions}.\n"
    print(text)
    if arguments.write:
        PAGE.write_text(replaced(PAGE.read_text(encoding="utf-8"), "kit", text), encoding="utf-8")
    return 1 if any(report.failed for name, report in reports.items() if name.startswith("Tallystick")) else 0


def _run() -> tuple[dict[str, Report], list[str]]:
    reports: dict[str, Report] = {}

    def check(name: str, subject: subjects.Subject) -> None:
        print(name, file=sys.stderr, flush=True)
        reports[name] = check_saver(subject[0], server=subject[1])

    with tempfile.TemporaryDirectory(prefix="tallystick-kit-") as folder, postgres.started() as server:
        check("SQLite", subjects.on_sqlite(Path(folder)))
        with subjects.on_postgres(server) as subject:
            check("Postgres, one server", subject)
        check("Tallystick, folder", subjects.on_folder(Path(folder, "store")))
        with LocalCluster(3).sync() as cluster:
            check("Tallystick, three nodes", subjects.on_cluster(cluster))
        return reports, [f"SQLite {sqlite3.sqlite_version}", f"Postgres {server.version}"]


def _outcomes(reports: Mapping[str, Report]) -> str:
    rows = []
    for scenario in SCENARIOS:
        results = [report[scenario] for report in reports.values()]
        cells = [f"**{each.outcome}**" if each.outcome is Outcome.FAILED else each.outcome for each in results]
        rows.append([results[0].title, *cells])
    return _table(["scenario", *reports], rows)


def _details(reports: Mapping[str, Report]) -> str:
    rows = [
        [result.title, name, result.detail]
        for scenario in SCENARIOS
        for name, report in reports.items()
        if (result := report[scenario]).outcome is Outcome.FAILED
        or (scenario in _DETAILED and result.outcome is Outcome.PASSED)
    ]
    return _table(["scenario", "saver", "seen"], rows)


def _table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    return "\n".join("| " + " | ".join(cells) + " |" for cells in [columns, ["---"] * len(columns), *rows])


if __name__ == "__main__":
    sys.exit(main())
