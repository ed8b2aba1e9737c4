"""Runs seeds, for example `python -m tests.seeds 0..200 --nodes 3 --seconds 20`."""

from __future__ import annotations

import math
import os
import sys
from functools import partial
from pathlib import Path

import click

from tests.seeds.nemesis import CONTEXT_KINDS, KINDS, MEMBER_KINDS
from tests.seeds.runs import MAX_SHOWN, SHRINK_S, run_all, show
from tests.seeds.script import load_script
from tests.seeds.seed import SECONDS, Plan


@click.command()
@click.argument("seeds", metavar="SEED|FROM..TO")
@click.option("--nodes", default="3", show_default=True, help="How many; several counts with commas.")
@click.option("--seconds", default=SECONDS, show_default=True, help="Virtual time under load and faults.")
@click.option(
    "--kinds",
    default="",
    help=f"Kinds of faults, with commas; all: {','.join(dict.fromkeys((*KINDS, *CONTEXT_KINDS, *MEMBER_KINDS)))}.",
)
@click.option("--script", type=click.Path(exists=True, path_type=Path), help="Faults from a file, not from the seed.")
@click.option("--jobs", default=os.cpu_count() or 1, show_default=True, help="Processes.")
@click.option("--minutes", default=math.inf, help="Begin no further seed after this much real time.")
@click.option("--contexts", is_flag=True, help="The nodes of each seed hold contexts, not those of each fifth alone.")
@click.option("--members", is_flag=True, help="Members are added, removed and replaced meanwhile.")
@click.option("--access", is_flag=True, help="The access rules change in each seed, not in each fifth alone.")
@click.option("--erasures", is_flag=True, help="Agents are erased in each seed, not in each seventh alone.")
@click.option("--workflows", is_flag=True, help="Workers execute workflows in each seed, not in each tenth alone.")
@click.option("--shrink-seconds", default=SHRINK_S, show_default=True, help="Time limit for shrinking each failure.")
@click.option("--basic", is_flag=True, help="Clients use only agents, and documents with --contexts: much quicker.")
@click.option("--no-shrink", is_flag=True, help="Show failures as they are.")
def main(
    seeds: str,
    nodes: str,
    seconds: float,
    kinds: str,
    script: Path | None,
    jobs: int,
    minutes: float,
    *,
    contexts: bool,
    members: bool,
    access: bool,
    erasures: bool,
    workflows: bool,
    basic: bool,
    shrink_seconds: float,
    no_shrink: bool,
) -> None:
    """Run seeds of the simulation and check all guarantees; exit with 1 if one is violated."""
    counts = [int(count) for count in nodes.split(",")]
    chosen = tuple(kinds.split(",")) if kinds else None
    plan = partial(Plan, members=members, basic=basic, access=access, erasures=erasures, workflows=workflows)
    plans = [plan(seed, count, seconds, chosen, contexts) for seed in parse_seeds(seeds) for count in counts]
    steps = load_script(script) if script is not None else None
    failures = run_all(plans, steps, jobs, limit_s=minutes * 60)
    for plan, failure in failures[:MAX_SHOWN]:
        show(plan, failure, steps, shrink_s=0 if no_shrink else shrink_seconds)
    if failures:
        sys.exit(1)


def parse_seeds(text: str) -> range:
    """Parse `7` or `0..200`; the last number is excluded.

    Raises:
        click.BadParameter: the text has another form, or no seed is in the range.
    """
    first, dots, last = text.partition("..")
    try:
        seeds = range(int(first), int(last) if dots else int(first) + 1)
    except ValueError:
        seeds = range(0)
    if not seeds:
        raise click.BadParameter(f"write a seed, or FROM..TO with TO above FROM, not {text!r}")
    return seeds


if __name__ == "__main__":
    main()
