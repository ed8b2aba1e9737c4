"""The conditions of `agent.wait_for`. The core only stores them, since contexts are no part of its state."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import orjson

from tallystick_node.core import limits
from tallystick_node.core.types import Applied
from tallystick_node.core.workflows.queues import make_due
from tallystick_node.core.workflows.records import Mark, Wait, WaitKind
from tallystick_node.core.workflows.runs import RunsResult

if TYPE_CHECKING:
    from tallystick_node.core.state_machine import Tables


class Source(NamedTuple):
    """A branch of an agent, or a context if `branch` is empty."""

    namespace: str
    name: str
    branch: str = ""

    @property
    def prefix(self) -> str:
        """The beginning of the texts of its conditions."""
        return orjson.dumps([self.name, self.branch]).decode()[:-1]


class Condition(NamedTuple):
    """As `ValueCondition` in `workflow.proto`, with the digest in hex. The order of the fields is stored."""

    name: str
    branch: str
    path: str
    digest: str
    differs: bool
    has_existed: bool

    @classmethod
    def of(cls, text: str) -> Condition:
        return cls(*orjson.loads(text))

    @property
    def text(self) -> str:
        """The name of its `Wait`."""
        return orjson.dumps(list(self)).decode()

    @property
    def number(self) -> int:
        """Distinguishes it from the other conditions of a run, whether or not its source exists."""
        return int.from_bytes(hashlib.sha256(self._replace(has_existed=True).text.encode()).digest()[:6])

    def source(self, namespace: str) -> Source:
        return Source(namespace, self.name, self.branch)


@dataclass(frozen=True, slots=True)
class WakeRuns:
    """Wake some of the runs that wait for a condition. They compare again, so a late command does no harm."""

    time_unix_ms: int
    namespace: str
    condition: str

    def check(self) -> None:
        """Only a node makes this command."""


def wake_runs(tables: Tables, command: WakeRuns) -> Applied:
    wait = Wait(WaitKind.VALUE, command.condition)
    for run in tables.workflows.waiting_for(command.namespace, wait, limits.RUNS_WOKEN_AT_ONCE):
        mark = command.time_unix_ms, Condition.of(command.condition).number
        tables.workflows.save_mark(run, Mark.WOKEN_BY_VALUE, mark)
        make_due(tables, run, command.time_unix_ms)
    return Applied(RunsResult())
