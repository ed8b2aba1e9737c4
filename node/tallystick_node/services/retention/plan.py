"""Plans which mutations of a log a retention policy removes, and what blocks it. Pure functions.

The newest mutation of a log is never removed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from tallystick_node.core.retention import Hold, RetentionPolicy
from tallystick_node.core.types import Target


class LogFacts(NamedTuple):
    """Facts about a log. Its own mutations are those after `anchor_seq`.

    Attributes:
        anchor_seq: newest removed mutation, or the one from which the branch was forked.
        old_seq: newest mutation that is older than the policy allows, or 0.
        excess_seq: newest mutation to remove so that the rest has the size that the policy allows, or 0.
    """

    target: Target
    anchor_seq: int
    head_seq: int
    old_seq: int = 0
    excess_seq: int = 0


class Plan(NamedTuple):
    """Mutations to remove from a log: those after `anchor_seq`, up to `upto_seq`.

    Attributes:
        wanted_seq: last mutation that the policy would remove if nothing blocked it.
        held: what blocks removal, by sequence number.
    """

    target: Target
    anchor_seq: int
    head_seq: int
    wanted_seq: int
    upto_seq: int
    held: tuple[Hold, ...]

    @property
    def mutations(self) -> int:
        """Number of mutations to remove."""
        return self.upto_seq - self.anchor_seq


def is_bounded(policy: RetentionPolicy) -> bool:
    """Return whether the policy has any limit."""
    return bool(policy.max_age_s or policy.max_mutations or policy.max_log_bytes)


def wanted_seq(policy: RetentionPolicy, known: LogFacts) -> int:
    """Return the last mutation that the policy would remove if nothing blocked it; `anchor_seq` means none."""
    counted_seq = known.head_seq - policy.max_mutations if policy.max_mutations else 0
    wanted = max(known.old_seq, known.excess_seq, counted_seq)
    return max(min(wanted, known.head_seq - 1), known.anchor_seq)


def plan(policy: RetentionPolicy, known: LogFacts, holds: Sequence[Hold]) -> Plan:
    """Return which mutations of a log to remove, given what blocks removal."""
    wanted = wanted_seq(policy, known)
    held = tuple(sorted((hold for hold in holds if hold.seq < wanted), key=lambda hold: hold.seq))
    upto = max(known.anchor_seq, min([wanted, *(hold.seq for hold in held)]))
    return Plan(known.target, known.anchor_seq, known.head_seq, wanted, upto, held)
