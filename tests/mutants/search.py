"""Runs seeds in processes until one fails without a guard."""

from __future__ import annotations

import logging
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from contextlib import nullcontext
from importlib import import_module
from pkgutil import iter_modules

import click

import tests.mutants
from tests.mutants.guard import Guard

_OTHERS = ("guard", "search", "__main__")


def load_guards() -> dict[str, Guard]:
    """All guards, by name."""
    names = (module.name for module in iter_modules(tests.mutants.__path__) if module.name not in _OTHERS)
    guards = [guard for name in names for guard in import_module(f"tests.mutants.{name}").GUARDS]
    return {guard.name: guard for guard in guards}


def run(name: str, seed: int, *, guarded: bool) -> str | None:
    """Runs a seed in this process, with or without the guard; the failure, or None."""
    logging.disable(logging.CRITICAL)
    guard = load_guards()[name]
    with nullcontext() if guarded else guard.removed():
        return guard.run(seed)


def find(pool: ProcessPoolExecutor, guard: Guard, seeds: range, jobs: int) -> tuple[int, str] | None:
    """The first seed found that fails without the guard, and its failure."""
    left = iter(dict.fromkeys((*guard.seeds, *seeds)))
    running: dict[Future[str | None], int] = {}
    while True:
        for seed in left:
            running[pool.submit(run, guard.name, seed, guarded=False)] = seed
            if len(running) == jobs:
                break
        if not running:
            return None
        done, _ = wait(running, return_when=FIRST_COMPLETED)
        for future in done:
            seed, failure = running.pop(future), future.result()
            if failure is not None and guard.is_found(failure):
                for waiting in running:
                    waiting.cancel()
                return seed, failure
            if failure is not None:
                click.echo(f"{guard.name}: seed {seed} fails otherwise: {failure.splitlines()[0][:200]}")
