"""Seeds in which agents are erased under random faults."""

from __future__ import annotations

import pytest

from tallystick import ops
from tallystick_node.services.erased_files import ErasedFiles
from tallystick_node.storage.state.database import Database
from tests.sim_cluster.test_erase import SECRET, nodes_with, play
from tests.simulation.seed import Plan, SeedFailed, SeedPassed, run_seed


def test_every_node_finishes_while_members_change():
    outcome = run_seed(Plan(9, seconds=8.0, basic=True, members=True, erasures=True))
    assert isinstance(outcome, SeedPassed), outcome
    assert outcome.erased > 1


async def _nothing(*_):
    return


def _refuse(*_):
    raise OSError("the disk refuses it")


@pytest.mark.parametrize(
    ("broken", "complaint"),
    [((ErasedFiles, "_remove_segments", _nothing), "has data of"), ((Database, "rewrite", _refuse), "not finished")],
)
def test_a_node_that_keeps_erased_data_is_noticed(monkeypatch, broken, complaint):
    monkeypatch.setattr(*broken)
    monkeypatch.setattr("tests.simulation.checks.RECOVERY_S", 8.0)
    outcome = run_seed(Plan(9, nodes=1, seconds=2.0, kinds=(), basic=True, erasures=True))
    assert isinstance(outcome, SeedFailed)
    assert (outcome.kind, complaint in outcome.text) == ("erasures", True), outcome.text


def test_a_delayed_attempt_creates_the_agent_again_and_a_second_erasure_removes_it():
    async def scenario(cluster, client):
        agent = client.agent("a")
        for _ in range(2):
            appended = await agent.append(ops.set("/note", SECRET), idempotency_key="first")
            assert (appended.seq, appended.replayed, nodes_with(cluster)) == (1, False, ["a"])
            assert (await agent.erase()).is_complete and nodes_with(cluster) == []

    play(scenario, nodes=1)
