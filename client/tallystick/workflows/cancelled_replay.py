"""Keeps changed code from getting a cancel too early, which would skip the cleanup of the run's stored effects.

A replay gets the cancel at its first new call. If it hasn't asked for all stored effects by then, or hasn't come to the
run's last call after them, a strict run is held at that call, and any other gets a warning. A block of `Agent.limit`
does nothing by itself, so any run enters that instead. A strict run is also held if a new error has led to the call,
which may then be the cleanup itself. Once the cleanup has begun, a strict run is held at a new call that comes before
the place where it got the cancel, since the rest of that cleanup would be lost.

A run without effects gets the warning even if it is strict, since its steps are free to change their arguments.

A cancel can also come during a replay, as when a changed step uses up the budget. While stored effects are unasked, a
strict run lets that step finish and continues its replay. It is held if the step takes longer than `SLOW_REPLAY_S`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from tallystick._model.digests import digest_of
from tallystick.runs.call import Call
from tallystick.runs.changes.divergence import BUSY_OTHERS_S, OTHERS_S
from tallystick.runs.dry_runs import is_dry_run
from tallystick.runs.identity import LIMIT, WAITS
from tallystick.runs.limits.limit_block import ADDED
from tallystick.runs.log import StoredStep
from tallystick.runs.notes import DIVERGED
from tallystick.runs.previews import with_stored_path
from tallystick.runs.scope import Scope
from tallystick.workflows.cancellation import Cancellation
from tallystick.workflows.hold import Hold
from tallystick.workflows.new_errors import NewErrors

_WARNING_KEY: Final = digest_of(["new error"])
_EARLY_KEY: Final = digest_of(["early cancel"])

logger = logging.getLogger(__name__)
logger.addFilter(lambda _record: not is_dry_run())


class CancelledReplay:
    """Checks the new calls of a replay whose run is cancelled.

    Args:
        scope: that of its code.
        stored_path: names the file of an error in a hold or a warning; by default with its whole path.
    """

    def __init__(
        self, scope: Scope, cancellation: Cancellation, hold: Hold, stored_path: Callable[[str], str] = str
    ) -> None:
        self._scope, self._replay, self._cancellation, self._hold = scope, scope.run.replay, cancellation, hold
        self._progress, self._stored_path = cancellation.progress, stored_path
        self._errors = NewErrors(scope, self._progress)

    @property
    def may_hold(self) -> bool:
        return self._hold.may_delay_cancel

    @property
    def has_warned_of_error(self) -> bool:
        """Whether the run has the warning of `warn_of_error`."""
        return self._replay.notes.get(DIVERGED, _WARNING_KEY) is not None

    async def hold(self, call: Call) -> None:
        await self._hold.decide(call, [], self._error_at(call))

    def warn_if_early(self) -> None:
        progress, notes = self._progress, self._replay.notes
        if progress.unasked_effect() or self.has_warned_of_error:  # Those have their own warnings.
            return
        calls = progress.open.values()
        was_further = self._cancellation.is_replaying and (progress.waits or progress.lacks_newest_call())
        if any(map(self._is_before_last_call, calls)) if calls else was_further:
            warning = (
                f"a run of agent {self._scope.run.agent[1]} has got its cancel before its replay had come as far as "
                "the run had been, so check whether a cleanup was skipped"
            )
            logger.warning("%s", warning)
            notes.add_warning(_EARLY_KEY, warning)

    async def check(self, call: Call) -> bool:
        """Hold the run if its cancel would come too early. Return whether the call has got a stored outcome."""
        replay, name = self._replay, call.name
        if call.has_outcome:
            return False
        if self._cancellation.has_begun_cleanup:
            return await self._check_way_to_cleanup(call)
        if not self._cancellation.may_first_reach(call):
            return False
        if not (self.may_hold or self._cancellation.is_replaying):
            return False
        await self._progress.load()
        if (begun := replay.stored.get(name)) and not (
            (effect := self._progress.unasked_effect()) and effect.seq < begun.seq
        ):
            return False
        if call.label == LIMIT and not call.caller.scope.inside:
            if await self._is_early(call, 0 if self._progress.has_added_block else OTHERS_S):
                self._progress.has_added_block = True
                return await self._enter_block(call)
        else:
            await self._hold_if_early(call)
        if call.name == name and self._error_at(call):
            if self.may_hold:
                await self.hold(call)
            self.warn_of_error()
        return call.name != name

    async def _check_way_to_cleanup(self, call: Call) -> bool:
        name = call.name
        if self._replay.stored.get(name) or not self._cancellation.is_before_earlier_place(call):
            return False
        await self._progress.load()
        if call.label == LIMIT and not call.caller.scope.inside:
            return await self._is_early(call, OTHERS_S) and await self._enter_block(call)
        await self._hold_if_early(call)
        return call.name != name

    async def _hold_if_early(self, call: Call) -> None:
        name = call.name
        if self.may_hold and await self._is_early(call, 2 * OTHERS_S):  # Added blocks come first,
            await self._replay.divergence.check(call)
            if call.name == name and await self._is_early(call, 4 * OTHERS_S):  # and then calls that can be kept.
                await self.hold(call)

    def warn_of_error(self, cancel: BaseException | None = None) -> None:
        """Give the run a warning if its cancel stops the handling of a new error."""
        if (error := self._errors.behind(cancel)) and not self.has_warned_of_error:
            error = with_stored_path(error, self._stored_path)
            warning = (
                f"the replay of a cancelled run of agent {self._scope.run.agent[1]} has raised {error}. The cancel has "
                "stopped a call in its `except` or `finally` block, so check whether a cleanup was skipped"
            )
            logger.warning("%s", warning)
            self._replay.notes.withdraw(filter(None, [self._replay.notes.get(DIVERGED, _EARLY_KEY)]))
            self._replay.notes.add_warning(_WARNING_KEY, warning)

    async def _enter_block(self, call: Call) -> bool:
        await self._replay.keep(call, ADDED)
        self._progress.keep_waits()
        return True

    def _error_at(self, call: Call) -> str:
        """After a new call, an error may be the result of that call rather than of changed code."""
        return with_stored_path(self._errors.at(call), self._stored_path) if self._cancellation.is_replaying else ""

    def _is_before_last_call(self, call: Call) -> bool:
        """Return whether the run has been further than a new call, and so has not made that call on its way."""
        progress = self._progress
        if not self._cancellation.is_replaying or call.caller.scope.inside or self._replay.stored.get(call.name):
            return False
        if progress.waits and not progress.has_waited_in(call):
            return progress.lacks_wait()
        if (call.label == LIMIT or call.is_limited) and (progress.waits or call.digest in self._replay.stored.digests):
            return False  # Tasks may have got their permits in another order.
        unasked = progress.unasked_call()
        if call.label == LIMIT and progress.has_added_block and unasked and unasked.seq > call.after_seq:
            return True  # The newest call was in the added block of another task.
        is_behind = progress.lacks_call_before_waits() if progress.waits else progress.lacks_newest_call()
        if not is_behind or (call.label in WAITS and progress.has_outrun_calls()):
            return False
        return not self._cancellation.may_continue()

    def _may_intervene(self, call: Call) -> bool:
        """Return whether an early call leads to more than a warning."""
        progress = self._progress
        if progress.waits:
            return True
        if call.label == LIMIT:  # Beside a changed step, the missing call need not be in the block.
            return all(each.label in WAITS for each in progress.open.values())
        return progress.lacks_call_after_effect() and not call.is_limited

    def _is_behind(self, call: Call) -> bool:
        if self._cancellation.has_begun_cleanup:
            return self._cancellation.is_before_earlier_place(call) and self._progress.has_effects()
        if not self._cancellation.may_first_reach(call):
            return False
        return bool(self._progress.unasked_effect()) or (
            self._may_intervene(call) and self._is_before_last_call(call) and not self._error_at(call)
        )

    async def _is_early(self, call: Call, patience_s: float) -> bool:
        """Return whether the replay is still behind once the run's other tasks have come to rest."""
        while self._is_behind(call):
            quiet_s = self._scope.run.loop.time() - self._replay.divergence.asked_s
            effect = self._progress.unasked_effect()
            if quiet_s >= patience_s and (quiet_s >= BUSY_OTHERS_S or not self._cancellation.may_continue()):
                return True
            await (self._replay.stored.until_asked(effect, OTHERS_S) if effect else asyncio.sleep(OTHERS_S))
        return False


class DryCancelledReplay(CancelledReplay):
    """Reaches the same verdicts for `Client.check_runs`, but stores nothing and holds no run."""

    _held_at = ""
    begins_cleanup = False
    """This replay is the first to get the cancel, so the calls of its cleanup are new with any code."""

    def problem(self) -> str:
        """Once the replay is over, say why a worker would hold the run or warn about its cancel, or return ""."""
        if self._held_at:
            return (
                f"it would be held, because its cancel would stop the replay at a new call of {self._held_at}, and "
                "may skip a cleanup"
            )
        is_early = self._progress.unasked_effect() or self._replay.notes.get(DIVERGED, _EARLY_KEY)
        if (self.begins_cleanup and is_early) or self._cancellation.has_missed_place:
            return "its cancel would stop the replay before it has come as far as the run had, and may skip a cleanup"
        return ""

    async def hold(self, call: Call) -> None:
        self._held_at = self._held_at or call.label

    def warn_if_early(self) -> None:
        self.begins_cleanup = True
        super().warn_if_early()

    async def _enter_block(self, call: Call) -> bool:
        call.found = StoredStep(is_completed=True)
        return False
