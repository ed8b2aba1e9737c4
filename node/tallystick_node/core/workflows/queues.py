"""The queue of an agent: which of its runs is ready, and what follows when a run wakes or ends."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tallystick._model.question_names import id_prefix, questions_prefix
from tallystick_node.core import leases, limits
from tallystick_node.core.leases import ReleaseLease
from tallystick_node.core.logs import DeleteAgent, remove_agent
from tallystick_node.core.types import Target
from tallystick_node.core.workflows.records import (
    Mark,
    RunRecord,
    RunStatus,
    Text,
    Wait,
    WaitKind,
    address,
)
from tallystick_node.core.workflows.references import (
    save_text,
)

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Event, Tables


def is_planned(run: RunRecord, now: int) -> bool:
    return run.has_timer and not run.has_turn and run.due_unix_ms > now


def update_queue(tables: Tables, target: Target, now: int) -> None:
    """Give `ready_unix_ms` to the first run of an agent's queue, and take it from any other."""
    rows = tables.workflows
    for first in rows.unended(target, 1):
        if (ready := rows.ready_of(target)) is not None and first.number != ready.number:
            rows.save_run(ready._replace(ready_unix_ms=0))
        lease = tables.leases.lease(target)
        ready_unix_ms = 0 if lease is not None and lease.is_held else first.due_unix_ms
        if ready_unix_ms and rows.mark(first.number, Mark.RESERVED):  # The reservation counts from this time.
            ready_unix_ms = max(ready_unix_ms, min(first.ready_unix_ms or now, now))
        if ready_unix_ms != first.ready_unix_ms:
            rows.save_run(first._replace(ready_unix_ms=ready_unix_ms))


def make_due(tables: Tables, run: RunRecord, now: int) -> None:
    tables.workflows.end_waits(run.number)
    tables.workflows.save_run(run._replace(status=RunStatus.QUEUED, due_unix_ms=now, has_timer=False))
    update_queue(tables, run.target, now)


def wake_waiters(tables: Tables, namespace: str, number: int, now: int) -> None:
    """Make the runs due that wait for one that has ended or is gone, as many as this command may still wake."""
    rows = tables.workflows
    left = limits.RUNS_WOKEN_AT_ONCE - rows.woken
    wait = Wait(WaitKind.RUN, str(number))
    waiting = rows.waiting_for(namespace, wait, left + 1)
    for run in waiting[:left]:
        ends, wakes_on_failure = rows.mark(run.number, Mark.ENDS_LEFT) or (1, 0)
        if ends > 1 and (not wakes_on_failure or is_done(tables, namespace, number)):
            rows.remove_wait(run.number, wait)
            rows.save_mark(run, Mark.ENDS_LEFT, (ends - 1, wakes_on_failure))
        else:
            make_due(tables, run, now)
        rows.woken += 1
    if len(waiting) > left:
        rows.save_pending_wake(namespace, number)


def is_done(tables: Tables, namespace: str, number: int) -> bool:
    run = tables.workflows.run_numbered(number)
    return run is not None and run.namespace == namespace and run.status is RunStatus.DONE


def end_run(tables: Tables, run: RunRecord, status: RunStatus, result: bytes, now: int, actor: str) -> list[Event]:
    rows, log = tables.workflows, tables.log(run.target)
    waits = rows.waits(run.number) if run.status is RunStatus.WAITING else ()
    if waits:
        rows.save_waits(run, ())
    rows.save_run(
        run._replace(status=status, has_turn=False, ready_unix_ms=0, ended_unix_ms=now, last_seq=log.seq if log else 0)
    )
    save_text(tables, run, Text.RESULT, result, now)
    rows.note_end(run, status)
    rows.remove_kinds(run.number, Mark.RESERVED, Mark.COLLECTS, WaitKind.VALUE)
    if run.has_turn and rows.permits.count:
        free_permits(tables, run)
    events = release(tables, run, now, actor)
    if status is not RunStatus.FAILED:  # A retry still needs the answers and the messages.
        discard_messages(tables, run, now)
        events += withdraw_questions(tables, run, now, waits)
    wake_waiters(tables, run.namespace, run.number, now)
    return events


def free_permits(tables: Tables, run: RunRecord) -> None:
    for permit in tables.workflows.permits.of_agent(run.target):
        if permit.run == run.number:
            tables.workflows.permits.remove(permit)


def release(tables: Tables, run: RunRecord, now: int, actor: str) -> list[Event]:
    """Release the lease if it is that of the run, which then has its new status already."""
    lease = tables.leases.lease(target := run.target)
    is_held = lease is not None and lease.is_held and lease.epoch == run.epoch
    events = leases.release_lease(tables, ReleaseLease(now, target, run.epoch, actor)).events if is_held else ()
    update_queue(tables, target, now)
    return list(events)


def discard_messages(tables: Tables, run: RunRecord, now: int) -> None:
    """Let the unread messages for a run count as taken, so that their keys are kept as long as those of others."""
    rows, waiting = tables.workflows, address(run.number)
    while (message := rows.taken_by(run.target, waiting)) is not None:  # They are at most `INBOX_MESSAGES`.
        rows.save_message(message._replace(taker=f"{waiting}unread", taken_unix_ms=now))


def withdraw_questions(tables: Tables, run: RunRecord, now: int, waits: Sequence[Wait] = ()) -> list[Event]:
    """Delete the run's questions. One with an id of the code's choice is known only while the run waits for it."""
    if not run.started_unix_ms:
        return []
    prefix = questions_prefix(run.agent) + id_prefix(run.token)
    named = [each.name for each in waits if each.kind is WaitKind.QUESTION and not each.name.startswith(prefix)]
    logs = [
        *tables.agent_deletions.matching(run.namespace, prefix, "", "", limits.RUN_CALLS),
        *filter(None, (tables.log(Target(run.namespace, name)) for name in named)),
    ]
    return [event for log in logs for event in remove_agent(tables, DeleteAgent(now, log.target), log)]
