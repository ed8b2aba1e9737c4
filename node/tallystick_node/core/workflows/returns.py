"""Takes back runs that a node has claimed for a worker, which never came for them. They count no recovery."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import Struct

from tallystick_node.core.types import Applied
from tallystick_node.core.workflows.queues import end_run, release
from tallystick_node.core.workflows.records import RunStatus
from tallystick_node.core.workflows.runs import RunsResult

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Event, Tables


class ReturnRuns(Struct, frozen=True):
    """Undo the first claim of runs, each named with its epoch. One that was cancelled meanwhile ends without beginning.

    One whose lease was renewed stays as it is, because its worker has got it by repeating the claim.
    """

    time_unix_ms: int
    numbers: tuple[int, ...]
    epochs: tuple[int, ...]

    def check(self) -> None:
        """Only a node makes this command."""


def give_back(tables: Tables, command: ReturnRuns) -> Applied:
    rows, now = tables.workflows, command.time_unix_ms
    events: list[Event] = []
    for number, epoch in zip(command.numbers, command.epochs, strict=True):
        run = rows.run_numbered(number)
        if run is None or (run.status, run.epoch, run.claims) != (RunStatus.RUNNING, epoch, 1):
            continue
        if (lease := tables.leases.lease(run.target)) is None or lease.mark:
            continue
        run = run._replace(status=RunStatus.QUEUED, due_unix_ms=run.created_unix_ms, has_turn=False, claims=0)
        run = run._replace(holder="", claim="", started_unix_ms=0, deadline_unix_ms=0, first_seq=0)
        if run.cancel:
            events += end_run(tables, run, RunStatus.CANCELLED, b"null", now, "")
        else:
            rows.save_run(run)
            events += release(tables, run, now, "")
    return Applied(RunsResult(), tuple(events))
