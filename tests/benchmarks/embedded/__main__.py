"""Measures a store in a folder in turns with libraries on SQLite, one call at a time. Part of `make bench-peers`."""

from __future__ import annotations

import argparse
import contextlib
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Final

from tests.benchmarks import machine, page
from tests.benchmarks.report import MET, number
from tests.cluster.harness.folder import Store

COLUMNS: Final = ("work", "Tallystick, ms", "compared with", "its time, ms", "ratio", "target", "met")
_DATA_FOLDER: Final = "/var/tmp"  # noqa: S108 - a disk, where /tmp may be memory
_ROOT: Final = Path(__file__).resolve().parents[3]
_PEERS: Final = ("dbos", "langgraph", "langgraph-checkpoint-sqlite")
_DBOS: Final = "DBOS on SQLite"

Measure = Callable[[], float]
Rows = Iterator[list[str]]


@dataclass(frozen=True, slots=True)
class Plan:
    """How much is measured. Each side gives `rounds` readings, which are means of the counts here."""

    rounds: int = 5
    steps: int = 200
    runs: int = 30
    threads: int = 5
    late_turns: int = 3


QUICK: Final = Plan(rounds=1, steps=20, runs=3, threads=1, late_turns=1)


def _source(module: str) -> str:
    return f"import sys; from tests.benchmarks.embedded.{module} import main; main(*sys.argv[1:])"


@contextlib.contextmanager
def new_store(parent: Path) -> Iterator[Store]:
    """Yields a store in a new folder. Its node is killed at the end, so that it takes no time from the next reading."""
    with contextlib.closing(Store(Path(tempfile.mkdtemp(dir=parent), "store"))) as store:
        yield store
        store.kill_node()


@contextlib.contextmanager
def started(parent: Path, module: str, *arguments: str) -> Iterator[Callable[[str, int], float]]:
    """Starts a program, and yields a function that lets it measure a work."""
    with new_store(parent) as store:
        program = store.start(_source(module), *arguments, cwd=_ROOT, environment={"LANGSMITH_TRACING": "false"})

        def measure(work: str, count: int) -> float:
            print(work, count, file=program.stdin, flush=True)
            if not (answer := program.stdout.readline()):
                sys.exit(f"{module} has ended:\n{program.stderr.read()}")
            return float(answer)

        yield measure
        program.kill()


def in_turns(rounds: int, *measures: Measure) -> list[list[float]]:
    """Returns the readings of each measure. A first round warms up and is left out, and the order alternates."""
    readings: list[list[float]] = [[] for _ in measures]
    pairs = list(zip(measures, readings, strict=True))
    for _ in range(1 + rounds):
        for measure, own in pairs:
            own.append(measure())
        pairs.reverse()
    return [own[1:] for own in readings]


def steps(folder: Path, plan: Plan) -> Rows:
    works = (("one step", "step", plan.steps, 0.7), ("a run of three steps", "run", plan.runs, 0.8))
    with started(folder, "with_tallystick") as tallystick, started(folder, "with_dbos") as dbos:
        for title, work, count, target in works:
            ours, theirs = in_turns(plan.rounds, partial(tallystick, work, count), partial(dbos, work, count))
            yield _row(title, ours, _DBOS, theirs, target)


def program(folder: Path, plan: Plan) -> Rows:
    def whole_ms(module: str) -> float:
        with new_store(folder) as store:
            began_s = time.perf_counter()
            store.run(_source(module), cwd=_ROOT)
            return (time.perf_counter() - began_s) * 1000

    ours, theirs = in_turns(plan.rounds, partial(whole_ms, "with_tallystick"), partial(whole_ms, "with_dbos"))
    yield _row("a whole small program, from a new folder", ours, _DBOS, theirs, 1.0)


def turns(folder: Path, plan: Plan) -> Rows:
    with contextlib.ExitStack() as stack:
        tallystick, sqlite, memory, references = (
            stack.enter_context(started(folder, "with_langgraph", saver))
            for saver in ("tallystick", "sqlite", "memory", "references")
        )
        ours, theirs = in_turns(plan.rounds, *(partial(each, "turn", plan.threads) for each in (tallystick, sqlite)))
        yield _row("a turn of a LangGraph graph", ours, "`SqliteSaver`", theirs, 1.5)
        late, late_bare, late_memory, early, early_bare = in_turns(
            plan.rounds,
            *(partial(each, "late", plan.late_turns) for each in (tallystick, references, memory)),
            *(partial(each, "early", plan.threads) for each in (tallystick, references)),
        )
    yield _row("turn 2,000", late, "turn 10", early, 1.25)
    late_own, early_own = _less(late, late_bare), _less(early, early_bare)
    yield _row("turn 2,000, without LangGraph's own work", late_own, "the same of turn 10", early_own, 1.25)
    yield _row("turn 2,000", late, "`InMemorySaver`", late_memory, None)


PARTS: Final = {"steps": steps, "program": program, "turns": turns}


def _less(whole: Sequence[float], part: Sequence[float]) -> list[float]:
    return [one - other for one, other in zip(whole, part, strict=True)]


def _row(title: str, ours: Sequence[float], other: str, theirs: Sequence[float], target: float | None) -> list[str]:
    ratios = [one / its for one, its in zip(ours, theirs, strict=True)]
    verdict = ["", ""] if target is None else [f"<= {target:g}", MET[statistics.median(ratios) <= target]]
    return [title, _spread(ours), other, _spread(theirs), _spread(ratios), *verdict]


def _spread(values: Sequence[float]) -> str:
    return f"{number(statistics.median(values))} ({number(min(values))} .. {number(max(values))})"


def _print(*lines: Sequence[str]) -> None:
    print(*("| " + " | ".join(cells) + " |" for cells in lines), sep="\n", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.embedded", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=list(PARTS), help="only these figures")
    parser.add_argument("--quick", action="store_true", help="tiny sizes, to see that it works")
    parser.add_argument("--write", action="store_true", help="also write the table to measurements.md")
    parser.add_argument("--folder", type=Path, default=Path(_DATA_FOLDER), help="where data goes meanwhile")
    given, began_s = parser.parse_args(), time.monotonic()
    if given.write and given.only:
        parser.error("--write replaces the whole table: not with --only")
    described = machine.describe(given.folder) | {"peers": ", ".join(f"{name} {version(name)}" for name in _PEERS)}
    _print(COLUMNS, ["---"] * len(COLUMNS))
    rows = []
    with tempfile.TemporaryDirectory(prefix="tallystick-bench-", dir=given.folder) as folder:
        for name in given.only or PARTS:
            for row in PARTS[name](Path(folder), QUICK if given.quick else Plan()):
                rows.append(row)
                _print(row)
    print("", *(f"- {title}: {text}" for title, text in described.items()), sep="\n")
    if given.write:
        page.write("embedded", described, COLUMNS, rows)
    print(f"\nThis took {time.monotonic() - began_s:.0f} s.", file=sys.stderr)


if __name__ == "__main__":
    main()
