"""The simulation's checkers detect each bug injected into leases."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import replace

import msgspec
import pytest

from tallystick_node.core import leases as core
from tallystick_node.core.leases import AcquireLease, ExpireLease, LeaseChange, LeaseRecord
from tallystick_node.core.state_machine import Tables
from tallystick_node.core.types import Applied
from tallystick_node.services.lease_expiry import LeaseExpiryTask
from tests.seeds.seed import Plan, SeedFailed, SeedPassed, run_seed
from tests.support.decisions import decide_by

pytestmark = pytest.mark.slow

SEEDS = range(1, 13)
SECONDS = 8.0


def first_failure(kinds: tuple[str, ...] = ("pause",)) -> SeedFailed:
    for seed in SEEDS:
        outcome = run_seed(Plan(seed, seconds=SECONDS, kinds=kinds))
        if isinstance(outcome, SeedFailed):
            return outcome
    raise AssertionError(f"not found within {len(SEEDS)} seeds")


@pytest.mark.long
def test_nothing_is_found_where_nothing_is_wrong() -> None:
    assert isinstance(run_seed(Plan(SEEDS[0], seconds=SECONDS, kinds=("pause",))), SeedPassed)


@pytest.mark.long
def test_a_write_of_an_older_epoch_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(core, "check_epoch", lambda _tables, _target, _epoch: None)
    failure = first_failure()
    assert (failure.kind, "stands in" in failure.text) == ("leases", True)


def _whatever_the_mark(decide: Callable[[Tables, ExpireLease], Applied]) -> Callable[[Tables, ExpireLease], Applied]:
    def hasty(tables: Tables, command: ExpireLease) -> Applied:
        lease = tables.leases.lease(command.target)
        return decide(tables, replace(command, mark=lease.mark if lease is not None else 0))

    return hasty


@pytest.mark.long
def test_a_holder_given_up_before_its_time_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """Renewals that came in between do not count, and the keeper does not hear of them."""
    decide_by(monkeypatch, ExpireLease, _whatever_the_mark(core.expire_lease))
    heard = LeaseExpiryTask.on_leases_changed

    def hears_no_renewal(keeper: LeaseExpiryTask, records: Sequence[LeaseRecord]) -> None:
        heard(keeper, [record for record in records if not record.is_held or not record.mark])

    monkeypatch.setattr(LeaseExpiryTask, "on_leases_changed", hears_no_renewal)
    failure = first_failure()
    assert (failure.kind, "before its time" in failure.text) == ("leases", True)


@pytest.mark.long
def test_two_holders_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    acquire = core.acquire_lease

    def generous(tables: Tables, command: AcquireLease) -> Applied:
        lease = tables.leases.lease(command.target)
        if lease is not None and lease.is_held and lease.holder != command.holder:
            tables.leases.save(msgspec.structs.replace(lease, change=LeaseChange.RELEASED))
        return acquire(tables, command)

    decide_by(monkeypatch, AcquireLease, generous)
    failure = first_failure()
    assert failure.kind == "leases"


@pytest.mark.long
def test_a_lease_that_never_ends_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    async def looks_away(_keeper: LeaseExpiryTask) -> None:
        return

    monkeypatch.setattr(LeaseExpiryTask, "expire_due", looks_away)
    failure = first_failure()
    assert (failure.kind, "does not end" in failure.text) == ("leases", True)
