"""Shares the places of a worker, so that runs which wait for permits don't keep others from beginning."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from tallystick._model.limit import PARKED_RUNS
from tallystick.workflows.suspension import Suspension


def share_places(runs: Sequence[Suspension], concurrency: int, *, has_work: bool) -> int:
    """Park runs if places are needed, let parked ones continue first, and return how many places work can get."""
    returning = [each for each in runs if each.wants_place]
    if not (has_work or returning or len(runs) > concurrency):
        return 0
    free = concurrency - sum([each.needs_worker for each in runs])
    if free < len(returning) + has_work:
        room = PARKED_RUNS + len(returning) - sum(each.parked is not None for each in runs)
        for each in runs:
            each.press()
            if room > 0 and each.can_park:
                each.parked, free, room = asyncio.get_running_loop().create_future(), free + 1, room - 1
    for each in returning[: max(0, free)]:
        each.unpark()
    return free - len(returning)
