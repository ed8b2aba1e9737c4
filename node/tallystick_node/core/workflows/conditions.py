"""The conditions of `agent.wait_for`. The core only stores them, since contexts are no part of its state."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import orjson
from msgspec import Struct

from tallystick_node.core import limits
from tallystick_node.core.types import Applied
from tallystick_node.core.workflows.queues import make_due
from tallystick_node.core.workflows.records import RunStatus, Wait, WaitKind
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

    def source(self, namespace: str) -> Source:
        return Source(namespace, self.name, self.branch)


class WakeRuns(Struct, frozen=True):
    """Wake some of the runs that wait for a condition. They compare again, so a late command does no harm.

    A condition outlasts the suspension, so that a run which is queued or has lost its worker also learns when it was
    met. With `is_unmet`, its source was only created or deleted.
    """

    time_unix_ms: int
    namespace: str
    condition: str
    is_unmet: bool = False

    def check(self) -> None:
        """Only a node makes this command."""


def wake_runs(tables: Tables, command: WakeRuns) -> Applied:
    rows, wait, condition = tables.workflows, Wait(WaitKind.VALUE, command.condition), Condition.of(command.condition)
    for run in rows.waiting_for(command.namespace, wait, limits.RUNS_WOKEN_AT_ONCE):
        if command.is_unmet:
            rows.add_condition(run, condition._replace(has_existed=not condition.has_existed).text)
        else:
            rows.mark_met(run, command.condition, command.time_unix_ms)
        if run.status is RunStatus.WAITING:
            make_due(tables, run, command.time_unix_ms)
    return Applied(RunsResult())
