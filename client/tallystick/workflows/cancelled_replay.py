"""Keeps changed code from getting a cancel too early, which would skip the cleanup of the run's stored effects.

A replay gets the cancel at its first new call. If it hasn't asked for all stored effects by then, a strict run is held
at that call. A block of `Agent.limit` does nothing by itself, so any run enters that instead. A strict run is
also held if a new error has led to the call, which may then be the cleanup itself.
"""

from __future__ import annotations

import logging
from typing import Final

from tallystick._model.digests import digest_of
from tallystick.runs.divergence import BUSY_OTHERS_S, OTHERS_S
from tallystick.runs.identity import LIMIT
from tallystick.runs.notes import DIVERGED
from tallystick.runs.replay import Call
from tallystick.runs.scope import Scope
from tallystick.runs.stored_calls import StoredCall
from tallystick.workflows.cancellation import Cancellation
from tallystick.workflows.hold import Hold
from tallystick.workflows.new_errors import NewErrors

_WARNING_KEY: Final = digest_of(["new error"])

logger = logging.getLogger(__name__)


class CancelledReplay:
    """Checks the new calls of an execution whose run was cancelled before it began. `scope` is that of its code."""

    def __init__(self, scope: Scope, cancellation: Cancellation, hold: Hold) -> None:
        self._scope, self._replay, self._cancellation, self._hold = scope, scope.run.replay, cancellation, hold
        self._effects: list[StoredCall] | None = None
        self._has_added_block = False
        self._errors = NewErrors(scope)

    async def check(self, call: Call) -> bool:
        """Hold the run if its cancel would come too early. Return whether the call has got a stored outcome."""
        replay, divergence, name = self._replay, self._replay.divergence, call.name
        if call.has_outcome or replay.stored.get(name) or not self._cancellation.may_first_reach(call):
            return False
        if call.label == LIMIT and not call.caller.scope.inside:
            if await self._is_early(call, 0 if self._has_added_block else OTHERS_S):
                self._has_added_block = True
                await replay.keep(call, None)
                return True
        elif self._hold.may_delay_cancel and await self._is_early(call, 2 * OTHERS_S):  # Added blocks come first,
            await divergence.check(call)
            if call.name == name and await self._is_early(call, 4 * OTHERS_S):  # and then calls that can be kept.
                await self._hold.decide(call, [], self._errors.at(call))
        if call.name == name and (error := self._errors.at(call)):
            if self._hold.may_delay_cancel:
                await self._hold.decide(call, [], error)
            self.warn_of_error()
        return call.name != name

    def warn_of_error(self, cancel: BaseException | None = None) -> None:
        """Give the run a warning if its cancel stops the handling of a new error."""
        if (error := self._errors.behind(cancel)) and not self._replay.notes.get(DIVERGED, _WARNING_KEY):
            warning = (
                f"the replay of a cancelled run of agent {self._scope.run.agent[1]} has raised {error}. The cancel has "
                "stopped a call in its `except` or `finally` block, so check whether a cleanup was skipped"
            )
            logger.warning("%s", warning)
            self._replay.notes.add_warning(_WARNING_KEY, warning)

    async def _is_early(self, call: Call, patience_s: float) -> bool:
        """Return whether a stored effect is still unasked once the run's other tasks have come to rest."""
        divergence = self._replay.divergence
        if self._effects is None:
            self._effects = await divergence.candidates.unasked_effects(self._scope)
        while self._effects and self._cancellation.may_first_reach(call):
            quiet_s = self._scope.run.loop.time() - divergence.asked_s
            if not self._effects[-1].is_unasked(self._scope):
                self._effects.pop()
            elif quiet_s >= patience_s and (quiet_s >= BUSY_OTHERS_S or not divergence.is_busy()):
                return True
            else:
                await self._replay.stored.until_asked(self._effects[-1], OTHERS_S)
        return False
