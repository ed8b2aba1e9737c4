"""Verifies the demo. Each check is a function of `Evidence`, so that tests can pass in faulty data."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from examples.owners.payer import INVOICES, STALE
from tallystick import JSON


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one check. `detail` has a summary or the problem."""

    name: str
    ok: bool
    detail: str


@dataclass(frozen=True, slots=True)
class Evidence:
    """The input of the checks.

    Attributes:
        ledger: invoice, key and payer of each payment, in order.
        paused_exit: the exit code of the payer that was paused and resumed.
        actors: the actor of each mutation in the payer's log, in order.
        paid: the payer of each invoice, according to the agent's state.
        queued: the places that the scout recorded offline.
        found: the places in the scout's state after the merge.
        outcomes: the outcome of each offline write, from the reconcile report.
        conflicts: the paths that the merge could not resolve automatically.
    """

    ledger: Sequence[dict[str, JSON]]
    paused_exit: int
    actors: Sequence[str]
    paid: JSON
    queued: Sequence[str]
    found: Sequence[str]
    outcomes: Sequence[str]
    conflicts: Sequence[str]


def verify(evidence: Evidence) -> list[Check]:
    """Run all checks."""
    return [
        check_paid_once(evidence),
        check_stale(evidence),
        check_one_writer(evidence),
        check_state(evidence),
        check_outcomes(evidence),
        check_reconciled(evidence),
        check_conflicts(evidence),
    ]


def check_paid_once(evidence: Evidence) -> Check:
    """The bank paid each invoice once."""
    paid = Counter(str(entry["invoice"]) for entry in evidence.ledger)
    wrong = [f"{number}: {paid[str(number)]} times" for number in range(INVOICES) if paid[str(number)] != 1]
    return Check("each invoice is paid once", not wrong, ", ".join(wrong) or f"{INVOICES} invoices")


def check_stale(evidence: Evidence) -> Check:
    """The resumed payer got `StaleOwner`."""
    return Check("the paused payer was refused", evidence.paused_exit == STALE, f"exit code {evidence.paused_exit}")


def check_one_writer(evidence: Evidence) -> Check:
    """Once the second payer wrote, the first never did again."""
    changes = sum(before != after for before, after in zip(evidence.actors, evidence.actors[1:], strict=False))
    return Check("the log's writer changed once", changes == 1, f"changes: {changes}")


def check_state(evidence: Evidence) -> Check:
    """The state names a payer for each invoice."""
    paid = evidence.paid
    ok = isinstance(paid, dict) and paid.keys() == {str(number) for number in range(INVOICES)}
    return Check("the state lists every invoice", ok, f"{len(paid) if isinstance(paid, dict) else 0} invoices")


def check_outcomes(evidence: Evidence) -> Check:
    """The reconcile report lists every offline write as moved to a branch."""
    ok = len(evidence.outcomes) == len(evidence.queued) and set(evidence.outcomes) == {"branched"}
    return Check("every offline write has a reported outcome", ok, ", ".join(evidence.outcomes) or "none")


def check_reconciled(evidence: Evidence) -> Check:
    """Every offline write is present exactly once."""
    ok = bool(evidence.queued) and Counter(evidence.found) == Counter(evidence.queued)
    return Check("every offline write is present once", ok, f"{len(evidence.found)} of {len(evidence.queued)}")


def check_conflicts(evidence: Evidence) -> Check:
    """The merge reported only the path that both sides changed."""
    ok = list(evidence.conflicts) == ["/mood"]
    return Check("the merge reported the conflict", ok, ", ".join(evidence.conflicts) or "nothing")
