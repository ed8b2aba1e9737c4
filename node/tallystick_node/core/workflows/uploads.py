"""Remembers what a run uploads, so that an erasure finds it even before anything refers to it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tallystick_node.core import checks, limits, payloads
from tallystick_node.core.payloads import ChunkRecord, PayloadRecord
from tallystick_node.core.types import Applied, Target
from tallystick_node.core.workflows.records import Mark, RunRecord

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables


def put_chunks(tables: Tables, command: payloads.PutChunks) -> Applied:
    run = checks.find_writer(tables, command.namespace, command.for_run)
    applied = payloads.put_chunks(tables, command)
    if run is not None:
        _remember(tables, run, Mark.UPLOADED_AT, command.time_unix_ms)
    return applied


def put_payload(tables: Tables, command: payloads.PutPayload) -> Applied:
    run = checks.find_writer(tables, command.namespace, command.for_run)
    applied = payloads.put_payload(tables, command)
    if run is not None and applied.events:
        _remember(tables, run, Mark.UPLOADED, applied.events[0].position)
    return applied


def unused_uploads(tables: Tables, target: Target) -> tuple[list[PayloadRecord], list[ChunkRecord], set[int]]:
    """Return the payloads and chunks of an agent's runs that nothing uses, and the times of all their chunks."""
    rows, most = tables.workflows, limits.RUN_NUMBER_MAX
    positions, times = (
        {each for number in rows.marked(target, kind) for each in rows.mark(number, kind)}
        for kind in (Mark.UPLOADED, Mark.UPLOADED_AT)
    )
    whole = tables.payloads.unreferenced(target.namespace, most, most) if positions else ()
    chunks = tables.payloads.unused_chunks(target.namespace, most, most) if times else ()
    own = [each for each in whole if each.position in positions]
    return own, [each for each in chunks if each.touched_unix_ms in times], times


def _remember(tables: Tables, run: RunRecord, kind: Mark, number: int) -> None:
    tables.workflows.save_mark(run, kind, [*tables.workflows.mark(run.number, kind), number][-limits.RUN_UPLOADS :])
