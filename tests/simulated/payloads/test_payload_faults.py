"""The simulation's checkers detect each bug injected into payloads."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

import pytest

from tallystick_node.core import payloads as core
from tallystick_node.services.payload_collection import PayloadCollectionTask
from tallystick_node.storage.state.payloads import SqlPayloadTables
from tests.seeds.seed import Plan, SeedFailed, run_seed

SEEDS = range(1, 13)
SECONDS = 5.0


def first_failure() -> SeedFailed:
    for seed in SEEDS:
        outcome = run_seed(Plan(seed, seconds=SECONDS, kinds=("pause",)))
        if isinstance(outcome, SeedFailed):
            return outcome
    raise AssertionError(f"not found within {len(SEEDS)} seeds")


def does_nothing(*_args: Any, **_named: Any) -> None:
    return


async def looks_away(_keeper: PayloadCollectionTask) -> None:
    return


def forgets(_tables: SqlPayloadTables, _namespace: str, _agent: str) -> Mapping[bytes, int]:
    return {}


@pytest.mark.long
@pytest.mark.parametrize(
    ("owner", "name", "fault", "found"),
    [
        (core, "check", does_nothing, "was never put"),
        (core, "add_references", does_nothing, "and has|it is gone"),
        (SqlPayloadTables, "remove_references_of_agent", forgets, "named nowhere"),
        (PayloadCollectionTask, "collect", looks_away, "go not"),
    ],
)
def test_a_fault_is_found(
    owner: object, name: str, fault: Callable[..., object], found: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owner, name, fault)
    failure = first_failure()
    assert failure.kind == "payloads"
    assert re.search(found, failure.text)
