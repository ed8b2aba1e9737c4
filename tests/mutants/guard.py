"""`Guard`: code that keeps a promise, the way to remove it, and the simulated runs that need it."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from tests.seeds.script import Step
from tests.seeds.seed import Plan, SeedFailed, run_seed

SEEDS_FILE = Path(__file__).with_name("seeds.json")


def stored_seeds() -> dict[str, int]:
    """The seeds that `make guards RENEW=1` has stored, by the names of their guards."""
    return json.loads(SEEDS_FILE.read_text())


@dataclass(frozen=True, slots=True)
class Guard:
    """One guard.

    Attributes:
        name: as on the command line.
        removed: a context in which the guard is removed, in this process.
        run: runs a seed; None if every promise was kept, else the failure. `run_plan` makes one from a `Plan`.
        promises: beginnings of the failures that count as found; empty: any. A seed that fails for another reason,
            such as an exception in the removal itself, is no proof.
        fault: number of the fault of pysyncobj that it is against, as in docs/architecture.md; 0: none.
    """

    name: str
    removed: Callable[[], AbstractContextManager[object]]
    run: Callable[[int], str | None]
    promises: tuple[str, ...] = ()
    fault: int = 0

    @property
    def seeds(self) -> tuple[int, ...]:
        """The stored seed that failed without it, if there is one. A change of the code may have made it stale."""
        seed = stored_seeds().get(self.name)
        return () if seed is None else (seed,)

    def is_found(self, failure: str | None) -> bool:
        """Whether a failure shows that the guard is missing."""
        return failure is not None and (not self.promises or failure.startswith(self.promises))


def run_plan(
    make: Callable[[int], Plan], script: Callable[[int], Sequence[Step] | None] = lambda _: None
) -> Callable[[int], str | None]:
    """Runs the plan of a seed, with a script for that seed or faults drawn as the plan says."""

    def run(seed: int) -> str | None:
        outcome = run_seed(make(seed), script(seed))
        return f"{outcome.kind}: {outcome.text}" if isinstance(outcome, SeedFailed) else None

    return run


def replaced(owner: object, name: str, value: object) -> Callable[[], AbstractContextManager[object]]:
    """Replaces an attribute of a class or module while the guard is removed."""

    @contextmanager
    def removed() -> Iterator[None]:
        with patch.object(owner, name, value):
            yield

    return removed


def together(*removals: Callable[[], AbstractContextManager[object]]) -> Callable[[], AbstractContextManager[object]]:
    """Removes a guard that is in several places."""

    @contextmanager
    def removed() -> Iterator[None]:
        with ExitStack() as stack:
            for removal in removals:
                stack.enter_context(removal())
            yield

    return removed
