"""Whether the run of an open question still waits for the answer, and until when."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, NamedTuple

from tallystick import Agent, Denied, NotFound, Question
from tallystick._model.json import to_time
from tallystick._model.step_names import BOOKKEEPING, run_step_of
from tallystick.runs.notes import ASKED, WAIT
from tallystick_node.console import formats, limits
from tallystick_node.console.clients import first_items
from tallystick_node.console.rights import narrowed
from tallystick_node.console.view import View
from tallystick_node.console.workflows import IN_PROGRESS, list_runs, status_of


class Standing(NamedTuple):
    """The result of `status_of` for a question's run, and the end of its wait. Each is empty if it is unknown."""

    status: str = ""
    deadline: datetime | None = None
    has_expired: bool = False

    @property
    def words(self) -> str:
        """A sentence for the person who is asked, or ""."""
        if self.status == "cancelling":
            return "Its run is being cancelled."
        until = formats.clock(self.deadline) if self.deadline else ""
        if self.status == "failed":
            when = f"It expired at {until}. " if self.has_expired else f"Answer by {until}. " if until else ""
            return f"{when}Its run has failed, and continues only if you retry it."
        if not until:
            return ""
        return (
            f"It expired at {until}, so its run no longer waits for it." if self.has_expired else f"Answer by {until}."
        )


async def read_standings(view: View, questions: Sequence[Question]) -> list[Standing]:
    """Return the standing of each question. Only workflows store it, and it needs the right to read their agents."""
    readable = await view.patterns("read")

    async def read(question: Question) -> Standing:
        parts = run_step_of(f"{question.run}.ended")
        if parts is not None and parts.is_of_workflow and narrowed(readable, question.agent):
            with suppress(Denied, NotFound):
                return await _standing(view.client.agent(question.agent), question)
        return Standing()

    return await asyncio.gather(*map(read, questions))


async def _standing(agent: Agent, question: Question) -> Standing:
    prefix = f"{question.run}:"
    listed = await list_runs(agent.client, agent.name, limits.AGENT_RUNS, (*IN_PROGRESS, "queued", "failed"))
    status = next((status_of(run) for run in listed.runs if run.steps_prefix == prefix), "")
    waits = await _notes(agent, f"{prefix}{BOOKKEEPING}{WAIT}:")
    asked = await _notes(agent, f"{prefix}{BOOKKEEPING}{ASKED}:") if waits else []
    calls = [note["call"] for note in asked if note.get("id") == question.id and "call" in note][-1:]
    if not (ends := [note["until_unix_ms"] for note in waits if note.get("call") in calls and "until_unix_ms" in note]):
        return Standing(status)
    with suppress(OverflowError, ValueError):  # A timeout may end after the last date.
        return Standing(status, deadline := to_time(ends[-1]), deadline < datetime.now(UTC))
    return Standing(status)


async def _notes(agent: Agent, prefix: str) -> list[dict[str, Any]]:
    steps, _ = await first_items(agent.steps.list(prefix=prefix, results=True), limits.AGENT_ITEMS)
    return [step.result for step in sorted(steps, key=lambda step: step.begun_seq) if isinstance(step.result, dict)]
