"""Decides which failed runs are safe to retry without a look at each."""

from __future__ import annotations

from collections.abc import Sequence

from tallystick.workflows.store import WorkflowStore
from tallystick.workflows.values import RunInfo


async def without_children(store: WorkflowStore, failed: Sequence[RunInfo]) -> list[RunInfo]:
    """Leave out each run that failed while its parent was open, since the parent may have taken a fallback.

    A parent that has failed with the error of a child retries that child itself.
    """
    names = list(dict.fromkeys((run.parent.agent, run.parent.id) for run in failed if run.parent))
    ends = {(each.agent, each.id): each.ended_unix_ms async for each in store.get_many(names) if each is not None}

    def is_left(run: RunInfo) -> bool:
        if run.parent is None or run.ended is None or run.parent.agent == run.agent:
            return False
        end_ms = ends.get((run.parent.agent, run.parent.id))
        return end_ms is not None and not 0 < end_ms < round(run.ended.timestamp() * 1000)

    return [run for run in failed if not is_left(run)]
