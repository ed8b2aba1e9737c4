"""`Agent.first`: a race between coroutines that has the same winner in every execution of a run."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Coroutine, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final, cast

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode, warn
from tallystick.errors import Invalid
from tallystick.runs.call_identity.identity import call_digest, call_key, call_name
from tallystick.runs.dry_runs import is_dry_run
from tallystick.runs.notes import WINNER
from tallystick.runs.races.contestants import Contestant, contestants_around, contestants_in
from tallystick.runs.scope import CURRENT, Scope, outside_runs

FIRST: Final = "agent.first"
_END: Final = f"{FIRST}.winner"

type _Coroutines = Mapping[str, Coroutine[Any, Any, Any]]

logger = logging.getLogger(__name__)
logger.addFilter(lambda _record: not is_dry_run())


async def first(key: str, coroutines: _Coroutines) -> tuple[str, Any]:
    """Return the name and the result of the coroutine that ends first. See `Agent.first`."""
    try:
        scope = _checked_scope(key, coroutines)
        run, keep = scope.run, scope.run.replay.keep
        # Its begin and its end are calls, so they are counted, ordered and cancelled as all calls are.
        begin = await run.call(scope, FIRST, [key, *sorted(coroutines)], lambda call: keep(call, call.name))
        race_key = digest_of(begin)
    except BaseException:
        for each in (key, *coroutines.values()):
            if isinstance(each, Coroutine):
                each.close()
        raise
    run.replay.has_races = True
    race = _Race(scope, race_key, coroutines, has_begun=begin in run.replay.stored.by_name)
    try:
        with _ending_in_order(scope, race_key):
            name, task = await race.run()
            await run.call(scope, _END, race_key, lambda call: keep(call, name))
    except asyncio.CancelledError:
        race.put_back_messages()
        raise
    finally:
        race.set_outer_turns(math.inf)
    return name, task.result()


def _ending_in_order(scope: Scope, race: str) -> AbstractContextManager[None]:
    """Let later outcomes wait for a finished race with a framework's loop, which replays more slowly than they do."""
    replay, digest = scope.run.replay, call_digest(_END, scope.inside, race)
    note, end = replay.notes.get(WINNER, race), replay.stored.get(call_name(scope.run.name, _END, digest, 1))
    ended_seq = end.step.ended_seq if note and note.value.get("loops") and end and end.step else 0
    return scope.order.racing(race, call_key(digest, 1, 1), frozenset(contestants_in(scope)), ended_seq)


def _checked_scope(key: object, coroutines: Mapping[str, object]) -> Scope:
    if isinstance(key, int):
        raise Invalid("the key of agent.first must be a string, so pass str(key)", metadata={"field": "key"})
    if not (isinstance(key, str) and coroutines and all(isinstance(each, Coroutine) for each in coroutines.values())):
        raise Invalid(
            "agent.first takes coroutines by name, as in agent.first(fast=ask_fast(), slow=ask_slow()). "
            "Don't await them, and create tasks or call `gather` inside an `async def`"
        )
    scope = CURRENT.get()
    if scope is None or scope.run.loop is not asyncio.get_running_loop():
        raise Invalid("agent.first stores its winner with a run: call it in a workflow, run or step")
    scope.run.check_running()
    return scope


class _Race:
    """One race in one execution. The note of its winner is stored before any call that follows, such as a cleanup."""

    def __init__(self, scope: Scope, key: str, coroutines: _Coroutines, *, has_begun: bool) -> None:
        self._notes, self._key = scope.run.replay.notes, key
        self._caller = cast("asyncio.Task[Any]", asyncio.current_task())
        self._cancels = self._caller.cancelling()
        note = self._notes.get(WINNER, key)
        self._winner: str | None = note.value["winner"] if note else None
        self._had_effect: list[str] = note.value.get("had_effect", []) if note else []
        self._outer, self._around = contestants_in(scope), contestants_around(scope)
        self._control = scope.run.replay.control
        rivals, is_continued = list[Contestant](), has_begun and not note
        self._contestants: dict[str, Contestant] = {}
        for name, coroutine in coroutines.items():
            earlier, has_lost = note.value["calls"][name] if note else None, self._winner not in (None, name)
            self._contestants[name] = each = Contestant(
                scope, key, coroutine, rivals, earlier, has_lost=has_lost, is_continued=is_continued
            )
            each.task.add_done_callback(partial(self._ended, name))

    async def run(self) -> tuple[str, asyncio.Task[Any]]:
        """Return the winner's name and task, once the losers have cleaned up."""
        stopping = []
        if self._winner is not None:
            winner = self._contestants[self._winner]
            with outside_runs():
                stopping = [asyncio.create_task(each.stop_as_before(winner)) for each in self._losers()]
        try:
            await asyncio.gather(*(each.task for each in self._contestants.values()), return_exceptions=True)
        finally:
            for task in stopping:
                task.cancel()
        for name, each in self._contestants.items():
            if _ends_execution(each.task):
                each.task.result()
            if name != self._winner and not each.task.cancelled() and (error := each.task.exception()):
                warn(
                    logger,
                    "a loser of agent.first has ended with %s, which is not raised",
                    type(error).__name__,
                    code=WarningCode.CLEANUP_FAILED,
                )
        if self._winner is None:
            raise asyncio.CancelledError
        self.put_back_messages(but=self._winner)
        return self._winner, self._contestants[self._winner].task

    def put_back_messages(self, but: str | None = None) -> None:
        """Keep the messages of the losers from getting lost, or those of all if the race itself is cancelled."""
        for name, each in self._contestants.items():
            if name != but:
                each.put_back_message(had_effect=name in self._had_effect)

    def set_outer_turns(self, unix_ms: float) -> None:
        """With 0, keep the later waits of outer races from overtaking the winner while it is being stored."""
        for each in self._outer:
            each.set_turn(self._key, unix_ms)

    def _losers(self) -> list[Contestant]:
        return [each for name, each in self._contestants.items() if name != self._winner]

    def _is_cancel_final(self) -> bool:
        """Return whether the run or an outer race has cancelled this race, so that no later execution finishes it."""
        is_lost = any(each.is_stopped for each in self._around)
        return is_lost or (self._control is not None and self._control.replays_cancel(FIRST))

    def _ended(self, name: str, task: asyncio.Task[Any]) -> None:
        if self._caller.cancelling() > self._cancels:
            if self._is_cancel_final():
                self._contestants[name].loose_ends.warn_of_second_cancel()
            return  # The whole race is cancelled, and `gather` has passed that on.
        if _ends_execution(task):
            for each in self._contestants.values():
                each.stop()
        elif self._winner is None and not self._contestants[name].is_stopped:
            self._winner = name
            for each in self._losers():
                each.loose_ends.warn()
                each.loose_ends.note_running_steps()
            calls = {
                name: {key: list(call) for key, call in each.calls.items()} for name, each in self._contestants.items()
            }
            # A replay doesn't see the effects inside steps.
            busy = [name for name, each in self._contestants.items() if each.received and each.received.has_had_effect]
            value = {"winner": name, "calls": calls, "had_effect": busy}
            if loops := {loop for each in self._contestants.values() for loop in each.loops}:
                value["loops"] = sorted(loops)
            self._notes.add(WINNER, self._key, value)
            self.set_outer_turns(0)
            for each in self._losers():
                each.stop()


def _ends_execution(task: asyncio.Task[Any]) -> bool:
    """Return whether a task has raised something like `Suspended`, which is no outcome."""
    return not (task.cancelled() or isinstance(task.exception(), Exception | None))
