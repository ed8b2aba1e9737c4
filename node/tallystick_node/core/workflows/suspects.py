"""Gives a worker of its own to a suspect, which is a run that fails if it loses one more worker.

All runs of a worker are lost with it, so only an execution without neighbours shows which of them kills it. Both waits
for that have a limit, because a step can take days, and can itself wait for a run that is held back here.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from typing import TYPE_CHECKING

from tallystick_node.core import limits
from tallystick_node.core.workflows.records import RunRecord, Work

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables


def admit(tables: Tables, work: Work, holder: str, ready: Sequence[RunRecord], now: int) -> Sequence[RunRecord]:
    """Return those of the ready runs that a worker gets now."""
    rows = tables.workflows
    suspects = [run for run in rows.recovered_of(work, holder) if _is_suspect(run)]
    for run in suspects:
        lease = tables.leases.lease(run.target)
        if lease is not None and now < lease.acquired_unix_ms + limits.SUSPECT_ALONE_MS:
            return ()
    if not ready or not _is_suspect(ready[0]):
        return list(takewhile(lambda run: not _is_suspect(run), ready))
    if rows.is_busy(holder) and now < ready[0].ready_unix_ms + limits.SUSPECT_WAIT_MS:
        return ()
    for run in suspects:  # It has done no harm for a long time, so the next loss is blamed on the new suspect.
        rows.save_run(run._replace(fruitless=max(0, run.max_recoveries - 1)))
    return ready[:1]


def _is_suspect(run: RunRecord) -> bool:
    return run.fruitless >= max(1, run.max_recoveries)
