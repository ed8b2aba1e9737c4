"""Give each turn its own stored load and save, even if a replay cancels an earlier turn sooner than before."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from tallystick._model.digests import digest_of
from tallystick.errors import Invalid
from tallystick.integrations._adapter.ends import ending_in_order, saves_cut_turn
from tallystick.integrations.pydantic_ai._cut_turns import last_cut, set_last_cut
from tallystick.runs.notes import BEGUN
from tallystick.runs.races.contestants import contestants_in
from tallystick.runs.scope import Scope
from tallystick.workflows.execution import Execution


class TurnPlace:
    """A block of `store.turn` in a workflow. Its `id` doesn't depend on how far the earlier blocks have got."""

    def __init__(self, scope: Scope, execution: Execution, conversation_id: str) -> None:
        self.scope: Final = scope
        self._execution, self._name = execution, conversation_id
        self._notes, self._cut_before = scope.run.replay.notes, last_cut(scope, conversation_id)
        self._races = [each.race for each in contestants_in(scope)]
        self._digest = digest_of(["turn", scope.id, conversation_id, self._cut_before, *self._races])
        self._count = scope.counts.next(self._digest)
        self.id: Final = digest_of([self._digest, self._count])
        self._has_agent = False

    @contextmanager
    def entered(self, digests: Callable[[], list[str]]) -> Iterator[None]:
        """Follow the block. `digests` returns those by which the conversation's reads and saves are counted."""
        if self._races:  # A race keeps the counts of its contestants.
            yield
            return
        try:
            with ending_in_order(self.scope, self.id):
                yield
        except asyncio.CancelledError:
            if saves_cut_turn(self.scope):
                self._restore_end(digests)
                self._note_end(digests())
            raise
        self._note_end(digests())

    def check_key(self, agent: str, key: str) -> None:
        """Raise `Invalid` if the block's first agent has got the load of a turn that ran beside a thread's step."""
        if self._has_agent or self._races:
            return
        self._has_agent = True
        if (note := self._notes.get(BEGUN, note_key := digest_of(["key", self.id]))) is None:
            if any(each.caller.is_thread for each in self._execution.cancellation.open.values()):
                self._notes.add(BEGUN, note_key, {"key": digest_of(key)})
        elif note.value["key"] != digest_of(key):
            raise Invalid(
                f"agent {agent!r} has got the history of a turn with another key, which this replay hasn't reached. "
                "A step on a thread can end sooner in a replay, so it may have cancelled that turn before its start. "
                "Make that step async, or race it against the turn with agent.first",
                metadata={"loop": agent},
            )

    def _restore_end(self, digests: Callable[[], list[str]]) -> None:
        scope, note = self.scope, self._notes.get(BEGUN, self.id)
        has_saved_part = last_cut(scope, self._name) != self._cut_before
        if note is None or (has_saved_part and note.value["retries"] != self._execution.retries):
            return  # A retry may get further.
        set_last_cut(scope, self._name, note.value["cut"])
        for digest, count in zip(digests(), note.value["counts"], strict=True):
            while scope.counts.lowest_free(digest) < count:
                scope.counts.next(digest)

    def _note_end(self, digests: list[str]) -> None:
        if self.scope.counts.lowest_free(self._digest) > self._count + 1:
            return  # The next turn has begun, and some of the counts are its own.
        end = {"cut": last_cut(self.scope, self._name), "counts": [*map(self.scope.counts.lowest_free, digests)]}
        if not ((note := self._notes.get(BEGUN, self.id)) and end.items() <= note.value.items()):
            self._notes.replace(BEGUN, self.id, {**end, "retries": self._execution.retries})
