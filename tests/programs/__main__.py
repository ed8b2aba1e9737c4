"""`python -m tests.programs 0..2000`: checks the programs of these seeds, and shrinks the first that fails."""

from __future__ import annotations

import logging
import math
import sys
import time

import click

from tests.programs.histories import USUAL, run_seed, run_workflow_seed, shrink
from tests.seeds.__main__ import parse_seeds

_COSTLY_EVERY = 50
_WORKFLOWS_EVERY = 10


@click.command()
@click.argument("seeds", default="0..200")
@click.option("--node", is_flag=True, help="Use a simulated node for all seeds, and not only for one in 50.")
@click.option("--separately", is_flag=True, help="Give each kill its own history in all seeds, not only in one in 50.")
@click.option("--workflows", is_flag=True, help="Make workflows of the programs of all seeds, not only of one in 10.")
@click.option("--minutes", default=math.inf, help="Begin no further seed after this much real time.")
def main(seeds: str, node: bool, separately: bool, workflows: bool, minutes: float) -> None:
    """Check the generated programs of SEEDS, given as FROM..TO."""
    logging.disable(logging.CRITICAL)
    chosen, ends_s = parse_seeds(seeds), time.monotonic() + minutes * 60
    for seed in chosen:
        has_node = node or seed % _COSTLY_EVERY == 0
        histories = (*USUAL, "separately") if separately or seed % _COSTLY_EVERY == 1 else USUAL
        if failure := run_seed(seed, histories, has_node=has_node):
            click.echo(f"seed {seed}: {shrink(seed, failure, has_node=has_node)}")
            sys.exit(1)
        if (workflows or seed % _WORKFLOWS_EVERY == 0) and (failure := run_workflow_seed(seed)):
            click.echo(f"seed {seed}, as a workflow: {shrink(seed, failure, has_node=True)}")
            sys.exit(1)
        if time.monotonic() >= ends_s:
            break
    click.echo(f"the programs of the seeds {chosen.start}..{seed + 1} passed")


if __name__ == "__main__":
    main()
