"""Finds the base of a merge of two branches. The client merges the states."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import Final

from tallystick.errors import Invalid
from tallystick_node.core import limits
from tallystick_node.core.checks import check_target
from tallystick_node.core.types import Target
from tallystick_node.services.replicated_log import ReadOptions, ReplicatedLog
from tallystick_node.storage.state.merges import MergeBases, MergeQueries

MERGES_VERSION: Final = 2
"""Version from which on nodes record merges."""


class MergeService:
    """Use cases of merges.

    Args:
        version: returns the newest version that every member reads.
    """

    def __init__(self, log: ReplicatedLog, reads: MergeQueries, version: Callable[[], int]) -> None:
        self._log = log
        self._reads = reads
        self._version = version

    @property
    def records_merges(self) -> bool:
        """Whether mutations may say which merges they make."""
        return self._version() >= MERGES_VERSION

    async def bases(
        self, points: Sequence[tuple[Target, int]], other: tuple[Target, int], read_from: ReadOptions
    ) -> MergeBases:
        """Return the bases of a merge of a branch into one or several branches of the same agent, each at a seq.

        Raises:
            NotFound: a branch or a mutation does not exist.
            Invalid: there are no points, or too many.
            Unavailable, Undecided: this node cannot provide the requested consistency.
        """
        if not 0 < len(points) <= limits.AGENT_BRANCHES:
            raise Invalid(f"a merge has 1 to {limits.AGENT_BRANCHES} points", metadata={"field": "points"})
        for target, _ in (*points, other):
            check_target(target)
        await self._log.ready(read_from)
        with contextlib.closing(self._reads.bases(points, other)) as search:
            while True:
                try:
                    self._log.read_or_stop(lambda: next(search))
                except StopIteration as ended:
                    found: MergeBases = ended.value
                    return found
                await asyncio.sleep(0)
