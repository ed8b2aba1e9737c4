"""The points that two branches of an agent have in common.

The nodes find them, with all merges (`Branches.merge_bases`).
"""

from __future__ import annotations

from msgspec import Struct


class BranchPoint(Struct, frozen=True):
    """The last point that two branches share: after mutation `seq` of `branch`."""

    branch: str
    seq: int


class TakenBackMerge(Struct, frozen=True):
    """A merge that a branch made and took back.

    Attributes:
        at: the last mutation of the merge.
        until_seq: the last mutation before it was taken back.
        by_other: it was the other branch, not the first one.
    """

    at: BranchPoint
    until_seq: int
    by_other: bool


class MergeBases(Struct, frozen=True):
    """The common points of two branches at which a merge begins.

    Attributes:
        bases: the newest common points; several if the branches were merged into each other at the same time.
        branch_point: up to here, both branches are one log.
        since, other_since: the seqs at which the branches last met, by a merge in either direction.
        other_merged: the newest seq of the other branch that the first one has.
        taken_back: merges between the two that the bases have, and that one branch took back since.
    """

    bases: tuple[BranchPoint, ...]
    branch_point: BranchPoint
    since: int
    other_since: int
    other_merged: int
    taken_back: tuple[TakenBackMerge, ...] = ()
