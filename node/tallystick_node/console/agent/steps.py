"""The steps of a log, within limits."""

from __future__ import annotations

from dataclasses import dataclass

from tallystick import Agent, Step, StepStatus, TimelineStep
from tallystick_node.console import formats, limits
from tallystick_node.console.agent.log_reads import Head, read_mutation
from tallystick_node.console.agent.summaries import member


@dataclass(frozen=True, slots=True)
class Attempts:
    """Attempts at steps: those that wait for a result (`open`) first, then the newest.

    Attributes:
        seqs: if the log has too many, the range of those that are not open; else None.
    """

    every: list[TimelineStep]
    open: frozenset[TimelineStep]
    seqs: tuple[int, int] | None


async def read_attempts(agent: Agent, head: Head, near: int) -> Attempts:
    """Return all attempts, or if these are too many, those near a seq."""
    timeline, seqs = await agent.timeline(samples=1, limit=limits.AGENT_ITEMS), None
    if "steps" in timeline.partial:
        # The range moves in strides, so that a click on a row doesn't move the list.
        stride = max(limits.AGENT_ITEMS // 2, 1)
        last = min((max(near, head.oldest) // stride + 2) * stride, head.seq)
        seqs = max(last - 4 * stride, head.oldest) + 1, last
        timeline = await agent.timeline(first_seq=seqs[0], last_seq=last, samples=1, limit=limits.AGENT_ITEMS)
    waiting = frozenset(timeline.open_steps)
    every = sorted({*timeline.steps, *waiting}, key=lambda step: (step not in waiting, -step.begun_seq))
    return Attempts(every, waiting, seqs)


async def read_outcome(agent: Agent, step: TimelineStep, head: Head) -> str:
    """Return the start of an attempt's result or error; "" if it has none."""
    # The log has a reference to a large result, which `steps.get` would download.
    if step.ended_seq <= head.oldest or (ended := await read_mutation(agent, step.ended_seq)) is None:
        return ""
    error = member(ended, "error")
    if isinstance(error, dict):
        return formats.line(f"{error.get('type')!s}: {error.get('message')!s}")
    return formats.brief(member(ended, "result"))


def is_running(step: Step, head: Head) -> bool:
    """Return whether a step has no result, and was begun under the lease that is held now."""
    return step.status is StepStatus.BEGUN and head.lease.is_held and step.epoch == head.lease.epoch
