"""Count model calls that a timeout, a cancel, a broken stream or a crash has cut off. Providers charge for them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import Context
from dataclasses import dataclass
from typing import Final

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode
from tallystick.errors import Invalid, TallystickError
from tallystick.integrations._adapter.options import LoopOptions
from tallystick.runs.current import CURRENT
from tallystick.runs.history import StoredCall
from tallystick.runs.log import BEGIN_AFTER_S
from tallystick.runs.notes import BEGUN, Notes
from tallystick.runs.scope import Scope
from tallystick.workflows.execution import Execution, execution_of
from tallystick.workflows.uncounted_calls import counts_models

_UNCOUNTED: Final = (
    "a model call was cut off before its cost was known, so the budget hasn't counted it. The provider may still "
    "charge for it"
)
_UNCOUNTED_KEY: Final = digest_of(["cut call"])


@dataclass
class PartialUsage:
    """What one attempt at a model call has reported so far. It `is_accepted` once the provider has begun a reply."""

    model: str
    input_tokens: int = 0
    output_tokens: int = 0
    cache: tuple[int, int] = (0, 0)
    is_accepted: bool = False

    @contextmanager
    def counted_if_cut(self, options: LoopOptions) -> Iterator[None]:
        """Call `count` if the block raises, or if an earlier execution has ended within the current step."""
        scope = CURRENT.get()
        if scope and has_model_budget(scope) and _follows_lost_attempt(scope):
            self.count(options, asyncio.CancelledError())
        try:
            yield
        except (Exception, asyncio.CancelledError) as error:
            is_counted = self.count(options, error)
            if scope and is_counted and isinstance(error, asyncio.CancelledError) and has_model_budget(scope):
                scope.run.replay.notes.add(BEGUN, _counted_key(scope.id, scope.attempt), {})  # Its step may not end.
            raise

    def count(self, options: LoopOptions, error: BaseException) -> bool:
        """Add the tokens to the current step and return True, or give the run a warning if its budget misses them."""
        if not (self.is_accepted or isinstance(error, asyncio.CancelledError | TimeoutError)):
            return False  # Nothing shows that the provider has accepted the request.
        if (scope := CURRENT.get()) is None or (execution := _live_execution(scope)) is None:
            return False
        try:
            options.report(self.model, self.input_tokens, self.output_tokens, cache=self.cache, is_cut=True)
        except Invalid:  # It must not replace the call's own error.
            if execution.budgeted:
                execution.run.replay.notes.warn(_UNCOUNTED, _UNCOUNTED_KEY, code=WarningCode.USAGE_UNCOUNTED)
            return False
        return True


def unfinished_stream(model: str, remedy: str, end: str = "a finish reason") -> ConnectionError:
    """Return the error for a stream that was closed in good order before its end, as a gateway may do."""
    return ConnectionError(
        f"the stream of the model {model!r} has ended without {end}, so its reply may be cut off. If its server never "
        f"sends that, {remedy}"
    )


def note_open_call(scope: Scope, model: str, options: LoopOptions) -> None:
    """Under a budget, note the begin of a model call that is no step. If it has that note, an attempt was lost."""
    if scope.run.replay.notes.get(BEGUN, _open_key(scope)):
        with scope.entered():
            PartialUsage(model).count(options, asyncio.CancelledError())
    elif has_model_budget(scope):
        scope.run.replay.notes.add(BEGUN, _open_key(scope), {"model_call_in": [each.id for each in scope.chain[1:]]})
        write_notes_soon(scope, after_s=0)  # The callback of a graph can't wait for this write.


def note_ended_call(scope: Scope) -> None:
    """Withdraw the note of `note_open_call`, unless the call has ended because the run has left this worker."""
    notes = scope.run.replay.notes
    if (note := notes.get(BEGUN, _open_key(scope))) and _live_execution(scope) and notes.withdraw([note]):
        write_notes_soon(scope)


def warn_of_lost_calls(scope: Scope, name: str, options: LoopOptions) -> None:
    """Take a step that a cancel has kept from its next attempt, which would have noticed a crash in a model call."""
    replay, own = scope.run.replay, digest_of(name)
    if not (has_model_budget(scope) and (execution := _live_execution(scope)) and replay.stored.get(name)):
        return
    is_free = isinstance(options.price, Mapping) and not any(options.price.values())
    if is_free and {"input_tokens", "output_tokens"}.isdisjoint(execution.budgeted):
        return
    within = (each for each in replay.stored.by_name.values() if own == each.id or own in each.origin.outer_ids)
    if any(each.label.startswith("model/") and _was_lost(each, replay.notes) for each in within) or any(
        own in each.value.get("model_call_in", ()) for each in replay.notes.of_kind(BEGUN)
    ):
        execution.run.replay.notes.warn(_UNCOUNTED, _UNCOUNTED_KEY, code=WarningCode.USAGE_UNCOUNTED)


def write_notes_soon(scope: Scope, after_s: float = BEGIN_AFTER_S) -> None:
    """Store the notes in the background. The delay saves the commits for a call that ends at once."""

    async def write() -> None:
        await asyncio.sleep(after_s)
        if _live_execution(scope):
            with suppress(TallystickError):  # The run's next write tries again.
                await scope.run.replay.notes.write()

    scope.run.loop.create_task(write(), context=Context())


def _live_execution(scope: Scope) -> Execution | None:
    """Return the execution that pays for a scope, unless it is over."""
    execution = execution_of(scope.run.payer or scope)
    return None if execution is None or execution.run.has_ended or execution.suspension.over.done() else execution


def _follows_lost_attempt(scope: Scope) -> bool:
    stored = scope.run.replay.stored.get(scope.inside)
    if not (stored and stored.step) or scope.attempt > stored.step.attempt + 1:
        return False
    return _was_lost(stored, scope.run.replay.notes)


def _was_lost(stored: StoredCall, notes: Notes) -> bool:
    """Return whether the last attempt at a step has a stored begin, but has neither ended nor been counted."""
    if not stored.step or stored.step.ended_seq:
        return False
    return notes.get(BEGUN, _counted_key(stored.id, stored.step.attempt)) is None


def _open_key(scope: Scope) -> str:
    return digest_of(["open model call", scope.id])


def _counted_key(step_id: str, attempt: int) -> str:
    return digest_of(["counted attempt", step_id, attempt])


def has_model_budget(scope: Scope) -> bool:
    """Return whether a budget counts the dollars or the tokens of the model calls in a scope."""
    execution = execution_of(scope.run.payer or scope)
    return bool(execution and counts_models(execution.budgeted))
