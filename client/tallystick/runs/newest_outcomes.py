"""Remember how new the outcomes are that the code has got, which shows whether a stored call follows a newer one."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from weakref import WeakKeyDictionary

from tallystick.runs.scope import Scope
from tallystick.runs.stored_calls import StoredCall


class NewestOutcomes:
    """For one execution, the seqs at which those outcomes were stored. One that this execution has made is infinite."""

    def __init__(self) -> None:
        self._by_task: WeakKeyDictionary[object, dict[str, float]] = WeakKeyDictionary()
        self._by_label: dict[str, float] = {}

    def add(self, scope: Scope, label: str, seq: float, task: object = None) -> None:
        """Record that the code in a scope has got an outcome. The task is the current one by default."""
        seqs = self._by_task.setdefault(task or asyncio.current_task(), {})
        seqs[scope.id] = max(seqs.get(scope.id, 0), seq)
        self._by_label[label] = max(self._by_label.get(label, 0), seq)

    def of_tasks(self, scope: Scope, tasks: Iterable[object]) -> float:
        """Return the seq of the newest outcome that one of these tasks has got in a scope, or 0."""
        return max((self._by_task.get(task, {}).get(scope.id, 0) for task in tasks if task), default=0)

    def has_later_call(self, stored: StoredCall) -> bool:
        """Return whether the code has got the outcome of a later call of the same function."""
        return self._by_label.get(stored.label, 0) > stored.seq
