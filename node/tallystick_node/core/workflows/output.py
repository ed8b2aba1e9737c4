"""The output of a run, and the usage figures that travel with it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import orjson
from msgspec import Struct

from tallystick.errors import Compacted
from tallystick_node.core import checks, limits
from tallystick_node.core.types import Applied, Target
from tallystick_node.core.workflows import budgets
from tallystick_node.core.workflows.lineage import ancestors, summed
from tallystick_node.core.workflows.records import (
    Mark,
    OutputEvent,
    OutputKind,
    RunRecord,
    check_agent,
    check_figures,
    check_label,
    check_numbers,
    check_value,
    link_of,
)
from tallystick_node.core.workflows.references import keep_payloads_of_output
from tallystick_node.core.workflows.runs import RunsResult, running_run

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Event, Tables


class AddOutput(Struct, frozen=True):
    """Add events to the output of a running run. `batch` counts these commands in an epoch, and identifies a retry.

    `read_seq` is a state that the run has read, plus 1. Retention keeps that state while the run is open.
    `deadline_unix_ms` begins the time limit of a run that was claimed while the clocks disagreed.
    `condition` is the text of a `Condition` that the run begins to wait for.
    `dates_usage` also adds the usage to the sums of the current minute.
    `collects` are children whose results are kept until the run has a step that begins with `collects_until`.
    """

    time_unix_ms: int
    target: Target
    number: int
    epoch: int
    batch: int
    events: tuple[OutputEvent, ...]
    read_seq: int = 0
    deadline_unix_ms: int = 0
    condition: str = ""
    dates_usage: bool = False
    collects: tuple[int, ...] = ()
    collects_until: str = ""

    def check(self) -> None:
        check_agent(self.target)
        check_numbers(number=self.number, batch=self.batch, deadline_unix_ms=self.deadline_unix_ms)
        checks.check_count("events", len(self.events), limits.OUTPUT_EVENTS)
        checks.check_count("collects", len(self.collects), limits.RUN_CALLS)
        checks.check_bytes("collects_until", self.collects_until.encode(), limits.RUN_LABEL_BYTES)
        for event in self.events:
            check_label("step", event.step)
            if event.kind is OutputKind.USAGE:
                check_figures("usage", event.value)
            elif event.value or event.kind is OutputKind.VALUE:
                check_value("output", event.value)


def add(tables: Tables, command: AddOutput) -> Applied:
    rows, run = tables.workflows, running_run(tables, command.target, command.number, command.epoch)
    if 0 <= (read := command.read_seq - 1) < run.first_seq:
        if not tables.retention.is_readable(checks.find_log(tables, run.target), read):
            raise Compacted(f"retention has removed the state at seq {read} while run {run.id!r} was reading it")
        rows.save_run(run := run._replace(first_seq=read))
        rows.save_mark(run, Mark.OLDEST_READ, [read])
    if command.deadline_unix_ms and run.timeout_ms and not run.deadline_unix_ms:
        rows.save_run(run := run._replace(deadline_unix_ms=command.deadline_unix_ms))
    if command.condition:
        rows.add_condition(run, command.condition)
    if command.collects:
        rows.add_collected(run, command.collects, command.collects_until)
    if command.batch <= run.batch:
        return Applied(RunsResult(replayed=True))
    seq, size_bytes, used = run.outputs, run.output_bytes, list[bytes]()
    most_bytes = 2 * limits.RUN_OUTPUT_BYTES + link_of(rows, run).output_bytes
    for event in command.events:
        if event.kind is OutputKind.RESET:
            if not rows.has_output(run.number, event.step, OutputKind.VALUE):
                continue
            rows.remove_output(run.number, event.step)  # A reader that comes later never sees the old attempt.
        elif not event.attempt and rows.has_output(run.number, event.step, event.kind):
            continue  # An earlier execution has emitted it outside a step.
        if event.kind is OutputKind.USAGE:
            used.append(event.value)
        # The client refuses output beyond the limit, where the code can see that. This only protects the node.
        if size_bytes <= most_bytes:
            seq, size_bytes = seq + 1, size_bytes + len(event.value) + limits.OUTPUT_EVENT_OVERHEAD_BYTES
            rows.add_output(run.number, seq, event)
            keep_payloads_of_output(tables, run, command.time_unix_ms, event.value)
    run = run._replace(outputs=seq, output_bytes=size_bytes, batch=command.batch)
    if not (used and command.dates_usage):  # `_add_usage` saves it, but the digests of older entries need both writes.
        rows.save_run(run)
    return Applied(RunsResult(), tuple(_add_usage(tables, run, used, command)) if used else ())


def _add_usage(tables: Tables, first: RunRecord, used: list[bytes], command: AddOutput) -> list[Event]:
    """Add figures to the sums of a run and of the runs above it, and enforce their budgets."""
    rows, now, figures = tables.workflows, command.time_unix_ms, dict[str, float]()
    budget_of = {run.number: budget for run, budget in budgets.covering(rows, first)}
    names = set(orjson.loads(first.usage)).union(*(budget.amounts for budget in budget_of.values()))
    for text in used:
        for name, amount in orjson.loads(text).items():
            if name in names or len(names) < limits.USAGE_NAMES:
                names.add(name)
                figures[name] = figures.get(name, 0) + amount
    limited, line = [], (first, *ancestors(rows, first))
    if command.dates_usage:
        rows.link_runs()
        rows.add_usage(first.target, line[-1].workflow, now, figures)
    for run in line:
        budget = budget_of.get(run.number)
        rows.save_run(added := run._replace(usage=summed(run.usage, figures, budget.amounts if budget else ())))
        if budget:
            limited.append((added, budget))
    events: list[Event] = []
    for run, budget in limited:
        if budget.spent and figures.get(budget.spent):
            events += budgets.stop_late_run(tables, first, run, budget, now)
        events += budgets.enforce(tables, run, budget, now)
    return events
