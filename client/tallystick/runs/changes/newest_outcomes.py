"""Remember how new the outcomes are that the code has got, which shows whether a stored call follows a newer one."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable
from contextvars import ContextVar
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary, ref

from tallystick.runs.identity import EVENT_WAITS
from tallystick.runs.scope import Scope
from tallystick.runs.stored_calls import StoredCall

_LEVELS: Final = 16
"""`tasks_around` looks at this many tasks."""


class Subtree(NamedTuple):
    """A task with the tasks and threads that it has started, at one moment.

    Attributes:
        newest_seq: that of the newest outcome that any of them has got in one scope.
        ended_seq: the same for only those of its children that have ended.
        others: how many of its children are running, or infinity while the run has threads.
    """

    newest_seq: float = 0
    ended_seq: float = 0
    others: float = 0

    def settled_seq(self, others_before: float) -> float:
        """Leave out the children that may have been running here in an earlier execution, which had so many of them."""
        if not others_before:
            return self.newest_seq
        return self.ended_seq if others_before <= self.others < math.inf else 0


class TaskNode:
    """One task of a workflow, in the tree of who has started whom. The calls of a thread belong to its starter."""

    def __init__(self, scope: Scope) -> None:
        self.parent: Final = _NODE.get()
        self.scope: Final = ref(scope)
        self.newest_seqs: WeakKeyDictionary[Scope, float] | None = None
        self.ended_seqs: dict[str, float] = {}
        self.parent_at_start: Final = self.parent.subtree(scope) if self.parent else Subtree()
        self.running = 0
        """Counts the task itself, and each child that is running or has a running descendant."""

    def begin(self) -> None:
        """Record that the task begins to run. It must call this itself."""
        _NODE.set(self)
        self._count(1)

    def end(self) -> None:
        """Record that the task has ended."""
        self._count(-1)

    def subtree(self, scope: Scope) -> Subtree:
        """Describe the task and its descendants as they are now."""
        newest_seq = self.newest_seqs.get(scope, 0) if self.newest_seqs else 0
        others = math.inf if scope.run.threads else max(0, self.running - 1)
        return Subtree(newest_seq, self.ended_seqs.get(scope.id, 0), others)

    def _count(self, change: int) -> None:
        node: TaskNode | None = self
        while node:
            was_running, node.running = node.running > 0, node.running + change
            if not node.running and node.parent and node.newest_seqs and (scope := node.scope()):
                ended = node.parent.ended_seqs
                ended[scope.id] = max(ended.get(scope.id, 0), node.newest_seqs.get(scope, 0))
            node = None if was_running == (node.running > 0) else node.parent


_NODE: Final[ContextVar[TaskNode | None]] = ContextVar("tallystick_task_node", default=None)


def tasks_around(scope: Scope) -> list[Subtree]:
    """Describe the current task, and each task above it as it was when it started the next. The outermost is first."""
    found = [node.subtree(scope)] if (node := _NODE.get()) else []
    while node and node.scope() is scope and len(found) < _LEVELS:
        found.append(node.parent_at_start)
        node = node.parent
    return found[::-1]


class NewestOutcomes:
    """For one execution, the seqs at which those outcomes were stored. One that this execution has made is infinite."""

    def __init__(self) -> None:
        self._by_task: WeakKeyDictionary[object, dict[str, float]] = WeakKeyDictionary()
        self._waits_by_task: WeakKeyDictionary[object, dict[str, float]] = WeakKeyDictionary()
        self._by_label: dict[str, float] = {}
        self._by_scope: dict[tuple[str, str], float] = {}

    def add(self, scope: Scope, label: str, seq: float, task: object = None) -> None:
        """Record that the code in a scope has got an outcome. The task is the current one by default."""
        seqs = self._by_task.setdefault(task or asyncio.current_task(), {})
        seqs[scope.id] = max(seqs.get(scope.id, 0), seq)
        if label in EVENT_WAITS:
            waits = self._waits_by_task.setdefault(task or asyncio.current_task(), {})
            waits[scope.id] = max(waits.get(scope.id, 0), seq)
        self._by_label[label] = max(self._by_label.get(label, 0), seq)
        self._by_scope[scope.id, label] = max(self.of_labels(scope, [label]), seq)
        node = _NODE.get()
        while node and node.subtree(scope).newest_seq < seq:
            node.newest_seqs = node.newest_seqs or WeakKeyDictionary()
            node.newest_seqs[scope] = seq
            node = node.parent if node.scope() is scope else None

    def of_tasks(self, scope: Scope, tasks: Iterable[object]) -> float:
        """Return the seq of the newest outcome that one of these tasks has got in a scope, or 0."""
        return max((self._by_task.get(task, {}).get(scope.id, 0) for task in tasks if task), default=0)

    def of_own_waits(self, scope: Scope) -> float:
        """Do the same for the waits of the current task, apart from those for a permit."""
        return self._waits_by_task.get(asyncio.current_task(), {}).get(scope.id, 0)

    def of_labels(self, scope: Scope, labels: Iterable[str]) -> float:
        """Do the same for the calls with these labels."""
        return max(self._by_scope.get((scope.id, label), 0) for label in labels)

    def has_later_call(self, stored: StoredCall) -> bool:
        """Return whether the code has got the outcome of a later call of the same function."""
        return self._by_label.get(stored.label, 0) > stored.seq
