"""Refuses to give a retry the outcome of a call that it may have made for a task which it has since lost.

The code skips such a task. Equal calls are known only by their order, so the next one would take the skipped one's
outcome, such as a model's answer or a person's approval.
"""

from __future__ import annotations

import math
from functools import cached_property
from typing import Final, NamedTuple, cast

from tallystick._model.digests import digest_of
from tallystick.errors import Invalid
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import IN_LOOP
from tallystick.runs.history import RunHistory, StoredCall
from tallystick.runs.notes import CLAIM, Notes
from tallystick.runs.scope import Scope

CLAIM_LABEL: Final = "agent.claim"

_TURNS: Final = 100
"""A stored call has only a digest of its turn's key and count, so this many turns of a lost task are recognized."""


class _Loss(NamedTuple):
    """The part of the run's log in which it could work on a task."""

    task: str
    claimed_seq: float
    lost_seq: float


class LostTasks:
    """The tasks that one execution has found to be lost. A claim is known by the digest of its call's name."""

    def __init__(self, stored: RunHistory, notes: Notes) -> None:
        self._stored, self._notes = stored, notes
        self._losses: list[_Loss] = []
        self._last_claim_seq = 0.0
        self._turns: dict[str, _Loss] = {}
        """By their identities, the turns of frameworks' agents that have a lost task as their key."""

    def __bool__(self) -> bool:
        return bool(self._losses)

    def add(self, scope: Scope, task: str, claim: str) -> None:
        """Record that the run has lost the task of a claim."""
        note = self._notes.get(CLAIM, key := digest_of([claim, "lost"])) or self._notes.add(CLAIM, key, {})
        self._losses.append(loss := _Loss(task, self._claim_seqs.get(claim, math.inf), note.seq or math.inf))
        self._turns.update((digest_of([task, count]), loss) for count in range(_TURNS))
        scope.run.replay.journal.make_spare(scope, loss.claimed_seq, loss.lost_seq, is_harmless=True)

    def includes(self, stored: StoredCall) -> bool:
        """Return whether a call belongs to a turn that was made under a lost claim, with its task as the key."""
        loss = self._turns.get(stored.origin.identity.partition("/")[0])
        return loss is not None and loss.claimed_seq < stored.seq < loss.lost_seq

    def record_claim(self, claim: str) -> None:
        """Record that the code has got past a claim, so that its further calls can't be older than that one."""
        if self._losses:
            self._last_claim_seq = max(self._last_claim_seq, self._claim_seqs.get(claim, math.inf))

    def check(self, call: Call) -> None:
        """Raise `Invalid` if the stored call that this one has found may belong to a lost task."""
        if call.caller.scope.inside or call.label == CLAIM_LABEL:
            return
        stored = self._stored.by_name.get(call.name)
        seq = stored.seq if stored else call.outcome_seq
        if not (seq and (seq < self._last_claim_seq or _is_known_by_order(call))):
            return
        for loss in reversed(self._losses):
            if loss.claimed_seq < seq < loss.lost_seq:
                raise Invalid(
                    f"the run has lost the task {loss.task!r} before its retry, so this call of {call.label} could "
                    "get the outcome of one that was made for that task. Start a new run. To let such a retry continue "
                    "in future, pass the task to each call as an argument, as its `key` or as a question's `id`",
                    metadata={"task": loss.task},
                )

    @cached_property
    def _claim_seqs(self) -> dict[str, int]:
        return {each.id: each.seq for each in self._stored.with_label(CLAIM_LABEL)}


def _is_known_by_order(call: Call) -> bool:
    """Return whether an equal call may mean something else."""
    if call.step is None:
        return call.is_question and call.own_id is None
    if call.step.step.identified_by == IN_LOOP:
        _agent, key, _count = cast("list[object]", call.step.identity["loop"])
        return not key
    return call.step.step.identified_by == ()
