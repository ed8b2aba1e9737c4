"""Finds a seed that fails without a guard, and stores it."""

from __future__ import annotations

import json
import logging
import time
from importlib import import_module
from pkgutil import iter_modules
from typing import NamedTuple

import click

import tests.mutants
from tests.mutants.guard import SEEDS_FILE, Guard, stored_seeds

_OTHERS = ("guard", "search", "__main__")


def load_guards() -> dict[str, Guard]:
    """All guards, by name."""
    names = (module.name for module in iter_modules(tests.mutants.__path__) if module.name not in _OTHERS)
    guards = [guard for name in names for guard in import_module(f"tests.mutants.{name}").GUARDS]
    return {guard.name: guard for guard in guards}


class Verdict(NamedTuple):
    """The result of a search. `seed` fails without the guard and passes with it, or is None."""

    seed: int | None
    text: str


def search(guard: Guard, seeds: range) -> Verdict:
    """Try the stored seed, and then the others, until one fails without the guard."""
    for seed in dict.fromkeys((*guard.seeds, *seeds)):
        with guard.removed():
            failure = guard.run(seed)
        if failure is None:
            continue
        if not guard.is_found(failure):
            click.echo(f"{guard.name}: seed {seed} fails otherwise: {_first_line(failure)}")
        elif (still := guard.run(seed)) is not None:
            return Verdict(None, f"seed {seed} fails with it too: {_first_line(still)}")
        else:
            return Verdict(seed, f"seed {seed} passes with it, and fails without it: {_first_line(failure)}")
    return Verdict(None, f"no seed of {seeds.start}..{seeds.stop} fails without it")


def search_by_name(name: str, seeds: range) -> Verdict:
    """Do the same in a process of a pool, which can't be sent a guard."""
    logging.disable(logging.CRITICAL)
    began_s = time.process_time()
    seed, text = search(load_guards()[name], seeds)
    return Verdict(seed, f"{text}; {time.process_time() - began_s:.0f} s of CPU")


def renew(found: dict[str, int]) -> None:
    """Store these seeds, keep those of the other guards, and drop those of guards that no longer exist."""
    seeds = stored_seeds() | found
    kept = {name: seeds[name] for name in sorted(seeds.keys() & load_guards().keys())}
    new = SEEDS_FILE.with_suffix(".new")
    new.write_text(json.dumps(kept, indent=2) + "\n")
    new.replace(SEEDS_FILE)  # Other searches read the file meanwhile.


def _first_line(failure: str) -> str:
    return failure.splitlines()[0][:160]
