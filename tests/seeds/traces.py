"""Checks that a change only moves code: `python -m tests.seeds.traces REVISION`.

It runs the same seeds with the working tree and with a revision. The trace of a seed has every message and its virtual
time, so equal hashes show that nodes and clients still do the same things in the same order.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import click

ROOT = Path(__file__).parents[2]

SEEDS = (0, 1, 3, 6)
"""Together they have contexts, a restored backup, changes of members, access rules and erasures."""


@click.command()
@click.argument("revision")
@click.argument("seeds", nargs=-1, type=int)
def main(revision: str, seeds: tuple[int, ...]) -> None:
    """Compare the traces of the working tree with those of a revision; exit with 1 if one differs."""
    archive = subprocess.run(["git", "archive", revision], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    is_same = True
    with tempfile.TemporaryDirectory() as other, ThreadPoolExecutor(2) as pool:
        subprocess.run(["tar", "-x", "-C", other], input=archive, check=True)
        for seed in seeds or SEEDS:
            before, after = pool.map(trace_hash, (Path(other), ROOT), (seed, seed))
            click.echo(f"seed {seed}: " + (f"the same, {after:.16}" if before == after else "differs"))
            is_same = is_same and before == after
    sys.exit(0 if is_same else 1)


def trace_hash(tree: Path, seed: int) -> str:
    """Run a seed with the code of a tree, and return the hash of its trace."""
    paths = os.pathsep.join(str(tree / folder) for folder in ("client", "node"))
    command = [sys.executable, "-m", "tests.seeds", str(seed), "--no-shrink"]
    # No trace should depend on the hashes, but that of an older revision may.
    environment = {**os.environ, "PYTHONPATH": paths, "PYTHONHASHSEED": "0"}
    done = subprocess.run(command, cwd=tree, env=environment, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise click.ClickException(f"seed {seed} fails in {tree}:\n{done.stdout}{done.stderr}")
    return done.stdout.partition("trace ")[2].split()[0]


if __name__ == "__main__":
    main()
