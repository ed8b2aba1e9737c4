"""The simulation's checkers detect each bug injected into transactions and team checkpoints."""

from __future__ import annotations

import asyncio
import random
from copy import replace

import pytest

from tallystick.testing import SimCluster
from tallystick_node.core import teams as cuts
from tallystick_node.core import transactions
from tallystick_node.core.editable_state import EditableState
from tallystick_node.core.state_machine import Tables
from tallystick_node.core.teams import TeamMember
from tallystick_node.core.transactions import Transact, TransactionResult
from tallystick_node.core.types import Applied, LogRecord
from tests.seeds.features.teams import Ledger, TeamRecords, TransferClient, broken
from tests.support.decisions import decide_by

SECONDS = 20.0
NODES = ("a",)


def lived(seed: int = 1) -> tuple[TeamRecords, list[str]]:
    """What payers of one node were told, and what the judge finds."""
    records = TeamRecords()

    async def scenario(cluster: SimCluster) -> list[str]:
        async with cluster.connect() as client, cluster.connect() as other:
            ends_s = cluster.now_s + SECONDS
            payers = [
                TransferClient(records, each, f"payer-{at}", random.Random(at))
                for at, each in enumerate((client, other))
            ]
            await asyncio.gather(*(payer.run(cluster, ends_s) for payer in payers))
            return await broken(cluster, client, records, NODES)

    with SimCluster(nodes=1, seed=seed) as cluster:
        return records, cluster.run(scenario)


@pytest.mark.slow
def test_nothing_is_found_where_nothing_is_wrong() -> None:
    records, complaints = lived()
    assert complaints == []
    assert len(records.paid) > 5
    assert records.not_paid
    assert records.cuts


@pytest.mark.slow
def test_a_part_of_a_transaction_that_was_refused_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """What was folded before the refusal stays in the states."""

    def keeps(document: EditableState) -> None:
        document.commit()

    monkeypatch.setattr(EditableState, "rollback", keeps)
    _, complaints = lived()
    assert any("does not match the team checkpoint" in complaint for complaint in complaints)


@pytest.mark.slow
def test_a_transaction_that_is_half_written_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    decide = transactions.transact

    def without_the_last(tables: Tables, command: Transact) -> Applied:
        if command.idempotency is None or command.idempotency.key == "begin":
            return decide(tables, command)
        applied = decide(tables, replace(command, parts=command.parts[:-1]))
        done = applied.outcome
        if not isinstance(done, TransactionResult):
            return applied
        return replace(applied, outcome=replace(done, parts=(*done.parts, done.parts[-1])))

    decide_by(monkeypatch, Transact, without_the_last)
    _, complaints = lived()
    assert any("parts" in complaint for complaint in complaints)


@pytest.mark.slow
def test_a_retry_that_counts_twice_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both payers ask for the beginning with one key."""
    decide = transactions.transact
    decide_by(monkeypatch, Transact, lambda tables, command: decide(tables, replace(command, idempotency=None)))
    _, complaints = lived()
    assert any("2 times" in complaint for complaint in complaints)


@pytest.mark.slow
def test_a_retry_that_is_known_only_in_its_first_order_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """As in version 1."""
    decide = transactions.transact
    decide_by(monkeypatch, Transact, lambda tables, command: decide(tables, replace(command, version=0)))
    _, complaints = lived()
    assert any("2 times" in complaint for complaint in complaints)


@pytest.mark.slow
def test_branches_that_start_inside_a_transaction_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tallystick_node.storage.state.queries.transaction_end", lambda _sql, position: position)
    _, complaints = lived()
    assert any("on branches at" in complaint for complaint in complaints)


@pytest.mark.slow
def test_a_cut_that_is_not_of_one_moment_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    member = cuts._member

    def late(log: LogRecord, state: EditableState) -> TeamMember:
        bound = member(log, state)
        return bound._replace(seq=max(1, bound.seq - 1)) if log.target.agent.endswith("0") else bound

    monkeypatch.setattr(cuts, "_member", late)
    _, complaints = lived()
    assert any("cut" in complaint for complaint in complaints)


def test_what_was_acknowledged_and_is_not_there_is_found() -> None:
    records = TeamRecords(paid={"p.1"}, not_paid={"p.2"})
    assert list(Ledger().compare(records)) == ["p.1 was acknowledged and is not there"]
