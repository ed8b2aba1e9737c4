"""Takes back runs that a node has claimed for a worker, which never came for them. They count no recovery."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import Struct

from tallystick_node.core.types import Applied
from tallystick_node.core.workflows.queues import release
from tallystick_node.core.workflows.records import RunRecord, RunStatus
from tallystick_node.core.workflows.runs import RunsResult

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Event, Tables


class ReturnRuns(Struct, frozen=True):
    """Queue runs again, each named with its epoch.

    One whose lease was renewed stays as it is, because its worker has got it by repeating the claim.
    """

    time_unix_ms: int
    numbers: tuple[int, ...]
    epochs: tuple[int, ...]

    def check(self) -> None:
        """Only a node makes this command."""


def give_back(tables: Tables, command: ReturnRuns) -> Applied:
    rows, now, returned = tables.workflows, command.time_unix_ms, list[RunRecord]()
    events: list[Event] = []
    for number, epoch in zip(command.numbers, command.epochs, strict=True):
        run = rows.run_numbered(number)
        if run is None or (run.status, run.epoch) != (RunStatus.RUNNING, epoch):
            continue
        if (lease := tables.leases.lease(run.target)) is None or lease.mark:
            continue
        run = run._replace(status=RunStatus.QUEUED, due_unix_ms=now)
        if run.claims == 1 and not run.cancel:  # It has not begun, so a cancel can still end it at once.
            run = run._replace(due_unix_ms=run.created_unix_ms, has_turn=False, claims=0, holder="", claim="")
            run = run._replace(started_unix_ms=0, deadline_unix_ms=0, first_seq=0)
        rows.save_run(run)
        returned.append(run)
        events += release(tables, run, now, "")
    return Applied(RunsResult(tuple(returned)), tuple(events))
