"""For each safeguard of consensus, a seed fails without it and passes with it. `make guards` searches for others."""

from __future__ import annotations

import pytest

from tests.mutants import read_leases
from tests.mutants.consensus import GUARDS


@pytest.mark.long
@pytest.mark.parametrize("guard", GUARDS, ids=lambda guard: guard.name)
def test_without_the_guard_a_seed_fails_and_with_it_not(guard) -> None:
    """A known seed no longer fails once times have changed: then any of the first 100 will do."""
    for seed in (*guard.seeds, *range(100)):
        with guard.removed():
            failure = guard.run(seed)
        if guard.is_found(failure):
            assert guard.run(seed) is None
            return
    raise AssertionError("no seed fails without it")


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("guard", read_leases.GUARDS, ids=lambda guard: guard.name)
def test_a_read_is_stale_without_each_condition_of_the_lease(guard) -> None:
    test_without_the_guard_a_seed_fails_and_with_it_not(guard)


def test_the_faults_of_pysyncobj_have_guards() -> None:
    assert {guard.fault for guard in GUARDS} == {1, 2, 3, 4, 5, 6, 8, 12, 13, 15}
