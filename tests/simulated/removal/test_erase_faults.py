"""Seeds in which agents are erased under random faults."""

from __future__ import annotations

import pytest

from tallystick_node.services.erased_files import ErasedFiles
from tallystick_node.storage.state.database import Database
from tests.seeds.seed import Plan, SeedFailed, SeedPassed, run_seed


@pytest.mark.long
def test_every_node_finishes_while_members_change():
    outcome = run_seed(Plan(9, seconds=8.0, basic=True, members=True, erasures=True))
    assert isinstance(outcome, SeedPassed), outcome
    assert outcome.erased > 1


async def _nothing(*_):
    return


def _refuse(*_):
    raise OSError("the disk refuses it")


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("broken", "complaint"),
    [((ErasedFiles, "_remove_segments", _nothing), "has data of"), ((Database, "rewrite", _refuse), "not finished")],
)
def test_a_node_that_keeps_erased_data_is_noticed(monkeypatch, broken, complaint):
    monkeypatch.setattr(*broken)
    monkeypatch.setattr("tests.seeds.checks.RECOVERY_S", 8.0)
    outcome = run_seed(Plan(9, nodes=1, seconds=2.0, kinds=(), basic=True, erasures=True))
    assert isinstance(outcome, SeedFailed)
    assert (outcome.kind, complaint in outcome.text) == ("erasures", True), outcome.text
