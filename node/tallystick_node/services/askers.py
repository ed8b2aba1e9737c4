"""Finds questions by a prefix of the agents that ask them. The name of a question has only a digest of its agent."""

from __future__ import annotations

import bisect
from collections.abc import Callable, Generator
from typing import Final

from tallystick._model.names import QUESTIONS
from tallystick._model.question_names import questions_prefix
from tallystick_node.access.owned_names import owned_prefix
from tallystick_node.core.types import Target
from tallystick_node.storage.pages import NameRange
from tallystick_node.storage.state.queries import StateQueries

_LOGS_AT_ONCE: Final = 200
_CHECKS_PER_ENTRY: Final = 2
"""Each new entry removes up to this many whose questions have ended, so the index grows only with the open ones."""


class AskerIndex:
    """An index in memory, which each search extends by the logs that were created since the last one.

    Args:
        asker: returns the agent of a question, or "" if that is unknown. Every search finds such a question.
    """

    def __init__(self, reads: StateQueries, asker: Callable[[Target], str]) -> None:
        self._reads = reads
        self._asker = asker
        self._entries: list[tuple[str, str, str]] = []
        """Sorted namespaces and agents, each with the prefix of its questions."""
        self._last_log = self._checked = 0

    def search(self, namespace: str, prefix: str) -> Generator[None, None, list[NameRange]]:
        """Return the sorted ranges that have the questions of these agents. Other tasks may run when it yields."""
        while created := self._reads.logs_created_after(self._last_log, _LOGS_AT_ONCE):
            for number, target in created:
                if target.agent.startswith(QUESTIONS):
                    self._add((target.namespace, self._asker(target), owned_prefix(target.agent)))
                self._last_log = number
            if len(created) == _LOGS_AT_ONCE:
                yield
        found = set[NameRange]()
        for names in (NameRange.of_name(""), NameRange.with_prefix(prefix)):
            first, end = (bisect.bisect_left(self._entries, (namespace, name)) for name in names)
            found.update(NameRange.with_prefix(each) for _, _, each in self._entries[first:end])
        return sorted(found)

    def _add(self, entry: tuple[str, str, str]) -> None:
        entries, at = self._entries, bisect.bisect_left(self._entries, entry)
        if len(entry[2]) < len(questions_prefix("")) or entry in entries[at : at + 1]:  # A short name is no question.
            return
        entries.insert(at, entry)
        for _ in range(_CHECKS_PER_ENTRY):
            self._checked = (self._checked - 1) % len(entries)
            namespace, _asker, prefix = entries[self._checked]
            if not self._reads.agent_names(namespace, prefix, "", 1).items:
                del entries[self._checked]
