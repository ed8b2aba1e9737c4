"""Notice that a deploy has ported an agent to another framework, which can't use its stored calls."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final
from weakref import WeakKeyDictionary

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import Invalid
from tallystick.integrations._loops.races import loops_of_other_races
from tallystick.runs.call import Call
from tallystick.runs.dry_runs import is_dry_run
from tallystick.runs.identity import STEP_LABELS
from tallystick.runs.notes import DIVERGED, KEPT
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.races.contestants import Contestant
from tallystick.runs.scope import Scope, outside_runs
from tallystick.runs.history import StoredCall
from tallystick.workflows.execution import execution_of

_GRAPH: Final = "graph.begin"

_opened: Final[WeakKeyDictionary[Scope, list[list[JSON]]]] = WeakKeyDictionary()
"""The ids of the loops that each scope has opened."""


class PortCheck:
    """Compares a loop with the stored loops of its scope that this execution hasn't opened."""

    def __init__(self, scope: Scope, name: str, loop_id: list[JSON], contestants: tuple[Contestant, ...]) -> None:
        self._contestants = contestants
        self._scope, self._replay, self._name = scope, scope.run.replay, name
        self._loop_id = loop_id
        self._lock, self._is_done = asyncio.Lock(), False
        _opened.setdefault(scope, []).append(loop_id)

    async def before_effect(self, label: str, *, is_stored: bool) -> None:
        """Hold the run or warn, if the loop's first effect is new and passes over those of another framework."""
        async with self._lock:
            if not (self._is_done or is_stored):
                await self._check(label)
            self._is_done = True

    async def _check(self, label: str) -> None:
        stored, execution = self._replay.stored, execution_of(self._scope)
        labels = [*stored.undefined_labels(), *filter(stored.has_label, [*STEP_LABELS])]
        others = [each for each in labels if each.startswith("tool/" if label == _GRAPH else _GRAPH)]
        if not (others and execution) or execution.cancellation.early:  # The replay of a cancel has its own check.
            return
        with execution.suspension.calling(self._scope), outside_runs():
            find, now_s = partial(self._passed, others), self._scope.run.loop.time()
            passed = await find()
            if passed and (passed := await self._replay.divergence.after_other_tasks(passed, find, now_s)):
                await self._diverge(label, passed)

    async def _passed(self, labels: list[str]) -> list[StoredCall]:
        unasked = [each for label in labels for each in await self._replay.stored.unasked(self._scope, label)]
        if not (passed := sorted(filter(self._is_passed, unasked), key=lambda each: each.seq)):
            return []
        skipped = loops_of_other_races(self._scope, self._contestants)
        skipped.update((digest_of(each[0]), digest_of(each[1:])) for each in _opened[self._scope])
        return [each for each in passed if _loop_of(each) not in skipped]

    def _is_passed(self, stored: StoredCall) -> bool:
        origin, notes = stored.origin, self._replay.notes
        if not (stored.step and origin.effect) or origin.scope_id != self._scope.id:
            return False
        is_replaced = notes.get(DIVERGED, stored.id) or notes.get(KEPT, stored.id)
        return not (is_replaced or origin.in_handler or origin.is_skippable)

    async def _diverge(self, label: str, passed: list[StoredCall]) -> None:
        notes, decide = self._replay.notes, self._replay.divergence.decide
        key = digest_of(["ported", self._scope.id, self._loop_id])
        problem = (
            f"it runs agent {self._name!r} and has passed over a turn of another framework, with its stored call of "
            f"{passed[0].label}, so the effects of that turn may happen twice. If the code still runs that turn too, "
            "as in a task that waits for a lock, this is a different call, which should be made"
        )
        call = Call(self._scope.caller(), label, "", name=key, key=key)
        call.identity = f"{key}/{key}"  # It matches no stored turn, so `keep` isn't offered.
        value: dict[str, object]
        if decide and (decision := await decide(call, passed[:1], problem)):
            value = {"names": notes.drop([decision.hold])}
        else:
            warning = f"a run of agent {self._scope.run.agent[1]} goes another way in its replay: {problem}"
            value = {"warning": warning}
            if not is_dry_run():
                warn_once(warning)
        for each in passed:
            if _loop_of(each) == _loop_of(passed[0]):
                notes.add(DIVERGED, each.id, {"new": key, **(value if each is passed[0] else {})})


def check_own_reply(name: str, stored: dict[str, JSON], *, is_openai: bool) -> None:
    """Refuse a reply of the other adapter. Those for OpenAI's SDK and Pydantic AI give their calls the same names."""
    if ("output" in stored) != is_openai:
        raise Invalid(
            f"agent {name!r} has begun its turn in this run with another framework, whose stored replies it can't "
            "use. Retry the run with the earlier code, and give the new workflow another name",
            metadata={"loop": name},
        )


def _loop_of(stored: StoredCall) -> tuple[str, str]:
    return stored.origin.effect, stored.origin.identity.partition("/")[0]
