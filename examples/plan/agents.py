"""The agents: one plans, two work. Read this file first.

All three share one context, the plan:

    tasks      board       files whose lines are to be counted; fields merge, claims need a majority
    notes      text        messages between the agents
    lines      counter     total number of lines counted
    seen       set         file extensions found
    deadline   register    keeps both values if two agents set it concurrently

- Edits are local and never wait for the network.
- An agent claims a task that must not be done twice, and finishes the claim afterwards. Both are committed by a
  majority; if that fails, the agent retries later.
- Each action is also recorded outside the plan, to verify the plan against.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import tallystick

CONTEXT: Final = "survey"
CLAIM_S: Final = 60.0
TRY_S: Final = 3.0
PAUSE_S: Final = 0.05


@dataclass(slots=True)
class Notebook:
    """The agents' own record of their actions.

    Attributes:
        planned: tasks that were put on the board.
        notes: lines appended to the notes.
        counted: agent, task and line count of each finished task, in order.
        epochs: the fencing token of each task's claim.
        deadlines: the deadlines that were set, in order.
    """

    planned: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    counted: list[tuple[str, str, int]] = field(default_factory=list)
    epochs: list[int] = field(default_factory=list)
    deadlines: list[str] = field(default_factory=list)


class Agent:
    """One agent with its replica of the plan."""

    def __init__(self, name: str, plan: tallystick.Context, notebook: Notebook) -> None:
        self.name = name
        self.plan = plan
        self._notebook = notebook

    def add_note(self, line: str) -> None:
        """Append a line to the shared notes."""
        line = f"{self.name}: {line}"
        self.plan.text("notes").append(f"{line}\n")
        self._notebook.notes.append(line)

    def add_tasks(self, files: list[Path]) -> None:
        """Add a task for each file to the board."""
        with self.plan.transaction(cause="planning"):
            for file in files:
                task = str(file).replace("/", ":")
                self.plan.board("tasks").add(task, file=str(file))
                self._notebook.planned.append(task)
        self.add_note(f"{len(files)} more files, from {files[0].name} on")

    def set_deadline(self, when: str) -> None:
        """Set the deadline, replacing all values that this replica has seen."""
        self.plan.register("deadline").set(when)
        self._notebook.deadlines.append(when)

    async def work(self, root: Path, is_over: Callable[[], bool]) -> None:
        """Claim and complete open tasks, one at a time."""
        board = self.plan.board("tasks")
        while not is_over():
            for task, fields in board.tasks(status="open").items():
                try:
                    claim = await board.claim(task, ttl_s=CLAIM_S, timeout_s=TRY_S)
                except tallystick.Conflict:
                    continue  # another agent holds the task, or finished it and its edit has not arrived yet
                except tallystick.Unavailable, tallystick.Undecided:
                    break  # no majority just now
                await self._do(claim, root / str(fields["file"]))
            await asyncio.sleep(PAUSE_S)

    async def _do(self, claim: tallystick.contexts.Claim, file: Path) -> None:
        lines = await asyncio.to_thread(lambda: len(file.read_bytes().splitlines()))
        with self.plan.transaction(cause=f"count:{claim.task}"):
            self.plan.board("tasks").set(claim.task, status="done", by=self.name, lines=lines)
            self.plan.counter("lines").add(lines)
            self.plan.set("seen").add(file.suffix)
        self._notebook.counted.append((self.name, claim.task, lines))
        self._notebook.epochs.append(claim.epoch)
        while claim.is_held:
            try:
                await claim.finish(timeout_s=TRY_S)
            except tallystick.Unavailable, tallystick.Undecided:
                await asyncio.sleep(PAUSE_S)
