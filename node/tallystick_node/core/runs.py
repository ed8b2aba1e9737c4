"""Find the steps of ended runs, which retention removes. The client's `runs/call_identity/` makes their names.

- A run's steps are removed together with the mutation that ended it.
- The step that ended the newest such run of a function stays. It numbers the next run, whose questions need new ids.
- A step stays while a branch or a pinned checkpoint is between it and the end of its run, which can continue there.
- The pattern of the names is part of the log format: all nodes must remove the same steps.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tallystick_node.core.steps import StepRecord

PREFIX: Final = "run::"
ONCE_PREFIX: Final = "once::"
"""Begins the names of the steps with `once_per`, which stay as long as their agent."""

_NAME: Final = re.compile(
    PREFIX + r"(?P<identity>[0-9a-f]{16}):(?P<number>[0-9]{8})(?:(?P<end>\.ended)|:[^:]+:[0-9a-f]{16}:[0-9]+)"
)
_OF_WORKFLOW: Final = "00000000"
"""Stands for the number in the steps of a workflow's run, whose identity is its token."""


def has_ended_run(record: StepRecord) -> bool:
    """Return whether an attempt has ended a run. The names of that run's calls, and of older runs, sort after it."""
    return record.status.is_completed and record.name.endswith(".ended")


def steps_of_ended_runs(
    attempts: Iterable[StepRecord], anchor_seq: int, points: Sequence[int], is_over: Callable[[str], bool]
) -> Iterator[str]:
    """Yield the names of the steps that can be removed with the mutations up to `anchor_seq`.

    Args:
        attempts: sorted by name and attempt. So newer runs of a function come first, each with its end first.
        points: sorted seqs at which a branch begins, or can begin later.
        is_over: returns whether the run of a workflow with a token can never be executed again.
    """
    identity, ended_seq = "", 0
    for name, group in groupby(attempts, key=lambda attempt: attempt.name):
        parts = _NAME.fullmatch(name)
        if parts is None:
            continue
        if parts["identity"] != identity:
            identity, ended_seq = parts["identity"], 0
        records = list(group)
        first, last = records[0], records[-1]
        if max(last.begun_seq, last.ended_seq) > anchor_seq:
            continue
        if (parts["number"] == _OF_WORKFLOW and is_over(identity)) or (
            ended_seq and bisect_left(points, first.begun_seq) >= bisect_left(points, ended_seq)
        ):
            yield name
        if parts["end"] and last.status.is_completed:
            ended_seq = last.ended_seq
