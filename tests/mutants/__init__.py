"""Searches for seeds that fail without a guard: `make guards`, or `python -m tests.mutants NAME --seeds 0..100`.

Each other module of this package defines `GUARDS`, a tuple of `Guard`. For each one the simulation of whole nodes runs
the seed in `seeds.json` with the guard removed, and then further seeds until one fails. That seed must pass with the
guard in place. `--renew` stores it.
"""
