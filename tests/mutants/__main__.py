"""Removes each guard in turn and runs seeds until one fails; exit code 1 if a guard isn't missed."""

from __future__ import annotations

import multiprocessing
import os
import sys
import time
from concurrent.futures import ProcessPoolExecutor

import click

from tests.mutants.search import find, load_guards, run
from tests.seeds.__main__ import parse_seeds


@click.command()
@click.argument("names", nargs=-1)
@click.option("--seeds", default="0..100", show_default=True, help="Seeds to try, as FROM..TO.")
@click.option("--jobs", default=os.cpu_count() or 1, show_default=True, help="Processes.")
def main(names: tuple[str, ...], seeds: str, jobs: int) -> None:
    """Searches for a seed that fails without each guard (all, unless NAMES are given), and passes with it."""
    guards = load_guards()
    unknown = [name for name in names if name not in guards]
    if unknown:
        raise click.BadParameter(f"no guard {', '.join(unknown)}; there are {', '.join(guards)}")
    missed = 0
    with ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool:
        for name in names or guards:
            began_s = time.monotonic()
            found = find(pool, guards[name], parse_seeds(seeds), jobs)
            if found is None:
                missed += 1
                click.echo(f"{name}: no seed of {seeds} fails without it")
                continue
            seed, failure = found
            still = pool.submit(run, name, seed, guarded=True).result()
            missed += still is not None
            result = "passes with it" if still is None else f"fails with it too: {still.splitlines()[0][:200]}"
            click.echo(
                f"{name}: seed {seed} fails without it ({failure.splitlines()[0][:120]}) and {result};"
                f" {time.monotonic() - began_s:.0f} s"
            )
    sys.exit(1 if missed else 0)


if __name__ == "__main__":
    main()
