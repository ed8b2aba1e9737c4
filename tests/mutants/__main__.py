"""Removes each guard in turn and runs seeds until one fails; exit code 1 if a guard isn't missed."""

from __future__ import annotations

import multiprocessing
import os
import sys
from concurrent.futures import ProcessPoolExecutor, as_completed

import click

from tests.mutants.search import load_guards, renew, search_by_name
from tests.seeds.__main__ import parse_seeds


@click.command()
@click.argument("names", nargs=-1)
@click.option("--seeds", default="0..100", show_default=True, help="Seeds to try if the stored one is stale.")
@click.option("--jobs", default=os.cpu_count() or 1, show_default=True, help="Processes.")
@click.option("--renew", "renews", is_flag=True, help="Store the seeds that were found in seeds.json.")
def main(names: tuple[str, ...], seeds: str, jobs: int, *, renews: bool) -> None:
    """Check that a seed fails without each guard (all, unless NAMES are given), and passes with it."""
    guards = load_guards()
    if unknown := [name for name in names if name not in guards]:
        raise click.BadParameter(f"no guard {', '.join(unknown)}; there are {', '.join(guards)}")
    missed, stale = [], []
    with ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn")) as pool:
        searches = {pool.submit(search_by_name, name, parse_seeds(seeds)): name for name in names or guards}
        for done in as_completed(searches):
            name, (seed, text) = searches[done], done.result()
            click.echo(f"{name}: {text}")
            if seed is None:
                missed.append(name)
            elif renews:
                renew({name: seed})  # At once, so that an interrupted search keeps what it has found.
            elif seed not in guards[name].seeds:
                stale.append(name)
    if stale:
        click.echo(f"To store the seeds that needed a search, run: make guards RENEW=1 NAMES='{' '.join(stale)}'")
    if missed:
        sys.exit(f"These guards have no seed that shows them: {', '.join(missed)}")


if __name__ == "__main__":
    main()
