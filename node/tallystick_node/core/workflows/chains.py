"""Lets a run continue as another call of a workflow, with a history of its own.

The successor takes over the row of the run, and gets a new token. So all that refers to the run by its id or number
follows the chain: callers, waiting parents, children, cancels, messages, the deadline, the budget and the output. The
run keeps its agent's turn, and its fingerprint, by which a repeated start is recognized.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import Struct

from tallystick_node.core import checks, limits
from tallystick_node.core.types import Applied, Target
from tallystick_node.core.workflows.queues import free_permits, release, withdraw_questions
from tallystick_node.core.workflows.records import (
    Link,
    Mark,
    RunRecord,
    RunStatus,
    Text,
    WaitKind,
    WorkflowTables,
    address,
    check_agent,
    check_label,
    check_numbers,
    check_value,
    link_of,
)
from tallystick_node.core.workflows.references import check_payloads, refer_to_payloads
from tallystick_node.core.workflows.runs import RunsResult, running_run, token_of

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables

_KEPT_OUTPUT_BYTES: Final = limits.RUN_OUTPUT_BYTES // 2


class ContinueRun(Struct, frozen=True):
    """End the history of a run, and queue it with another workflow and arguments. `unseen` is as in `EndRun`.

    A stored cancel stays for the successor's code. A repetition is refused, since the lease has ended.
    """

    time_unix_ms: int
    target: Target
    number: int
    epoch: int
    workflow: str
    arguments: bytes
    unseen: tuple[str, ...] = ()
    actor: str = ""

    def check(self) -> None:
        check_agent(self.target)
        check_numbers(number=self.number)
        check_label("workflow", self.workflow)
        check_value("arguments", self.arguments)
        checks.check_count("unseen", len(self.unseen), limits.RUN_CALLS)
        for step in self.unseen:
            checks.check_name("unseen", step)
        checks.check_actor(self.actor)


def continue_run(tables: Tables, command: ContinueRun) -> Applied:
    rows, now = tables.workflows, command.time_unix_ms
    run = running_run(tables, command.target, command.number, command.epoch)
    check_payloads(tables, run.target, command.arguments)
    for taker in command.unseen:
        if (message := rows.taken_by(run.target, taker)) is not None:
            waiting = address(run.number) if message.is_for_one_run else ""
            rows.save_message(message._replace(taker=waiting, taken_unix_ms=0))
    free_permits(tables, run)
    _save_successor(rows, run, command)
    refer_to_payloads(tables, run.target, run.number, now, command.arguments)
    events = release(tables, run, now, command.actor) + withdraw_questions(tables, run, now)
    return Applied(RunsResult((rows.run_numbered(run.number) or run,)), tuple(events))


def _save_successor(rows: WorkflowTables, run: RunRecord, command: ContinueRun) -> None:
    now, link, output_bytes = command.time_unix_ms, link_of(rows, run), run.output_bytes
    if output_bytes - link.older_bytes > _KEPT_OUTPUT_BYTES:
        rows.remove_output_upto(run.number, link.older_seq)
        output_bytes -= link.older_bytes
        link = link._replace(removed_seq=link.older_seq, older_seq=run.outputs, older_bytes=output_bytes)
    successor = run._replace(
        workflow=command.workflow,
        token=token_of(f"{run.token}\nsuccessor"),  # So it gets the same effect keys again after a restore.
        status=RunStatus.QUEUED,
        due_unix_ms=now,
        ready_unix_ms=now,
        started_unix_ms=0,
        claims=run.claims + 1,  # See `link_of`.
        fruitless=0,
        first_seq=0,
        read_seq=0,
        output_bytes=output_bytes,
    )
    link = Link(
        rows.last_number, link.number + 1, now, successor.claims, run.retries, run.outputs, output_bytes, *link[-3:]
    )
    rows.save_run(successor)
    rows.save_mark(successor, Mark.LINK, link)
    rows.remove_kinds(run.number, Mark.COLLECTS, Mark.OLDEST_READ, Mark.MET, WaitKind.VALUE)
    rows.save_text(run.number, Text.ARGUMENTS, command.arguments)
    if run.retries:  # It has kept its error.
        rows.save_text(run.number, Text.RESULT, b"")
