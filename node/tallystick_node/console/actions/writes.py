"""Forks and settled steps. Each object is one action: sent again after `Undecided`, it has one effect."""

from __future__ import annotations

import uuid
from typing import Final

from tallystick import JSON, Agent, Consistency, StateDigest, Step, StepStatus, Undecided
from tallystick.runs.step_values import SETTLED, StepError
from tallystick_node.console.actions.refusal import NotSent

SETTLE_CAUSE: Final = "console:settle"


class Fork:
    """A new branch at a point that was shown."""

    def __init__(self, agent: Agent, point: StateDigest) -> None:
        self._agent, self._point = agent, point
        self._key = uuid.uuid4().hex

    async def send(self, branch: str) -> None:
        """Create the branch.

        Raises:
            NotSent: the log has another mutation at this seq now.
        """
        if not branch:
            raise NotSent("Give the branch a name.")
        now = await self._agent.state_digest(seq=self._point.seq, consistency=Consistency.LINEARIZABLE)
        if now.hash != self._point.hash:
            raise NotSent("The agent was deleted and created again meanwhile. Nothing was sent. Reload the page.")
        await self._agent.fork(branch, at=self._point.seq, idempotency_key=self._key)


class Settlement:
    """The end of the attempt at a step that was shown."""

    def __init__(self, step: Step) -> None:
        self._step = step
        self._key = uuid.uuid4().hex
        self._may_be_sent = False

    async def check(self, agent: Agent) -> None:
        """Raise `NotSent` unless the attempt is still open."""
        if self._may_be_sent:
            return
        now = await agent.steps.get(self._step.name, consistency=Consistency.LINEARIZABLE)
        if now.status is not StepStatus.BEGUN:
            raise NotSent(f"The step has {now.status} meanwhile. Nothing was sent.")
        if now.revision != self._step.revision:
            raise NotSent("The step was begun again meanwhile. Nothing was sent. Close this, and look at it again.")

    async def send(self, agent: Agent, outcome: JSON | StepError) -> None:
        """Complete the step with a result, or fail it."""
        await self.check(agent)
        name, attempt = self._step.name, self._step.attempt
        try:
            if isinstance(outcome, StepError):
                await agent.steps.fail(name, attempt, outcome, cause=SETTLE_CAUSE, idempotency_key=self._key)
            else:
                await agent.steps.complete(name, attempt, outcome, cause=SETTLE_CAUSE, idempotency_key=self._key)
        except Undecided:
            self._may_be_sent = True
            raise


def failure(reason: str) -> StepError:
    """Return the error that `tallystick agent end-step --failed` stores."""
    if not reason.strip():
        raise NotSent("Say why the step failed.")
    return StepError(SETTLED, reason)
