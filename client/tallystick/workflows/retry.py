"""Store with a run's error what its retry has to repeat, and warn where a retry can't know what the code has meant."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, Protocol

from tallystick._model.json import JSON
from tallystick._warnings import WarningCode, warn
from tallystick.runs.call_identity.identity import RESULT
from tallystick.runs.call_identity.labels import is_write
from tallystick.runs.dry_runs import is_dry_run
from tallystick.runs.notes import FAILURE, Note
from tallystick.runs.retries.failed_calls import FALLBACK_WARNING, cuts_behind, fallback_among
from tallystick.runs.retries.failures import STEP_AFTER, Failure
from tallystick.runs.retry import GiveUp
from tallystick.runs.scope import Scope
from tallystick.runs.step_function import EFFECTS
from tallystick.workflows.failed_children import FailedChildren
from tallystick.workflows.skipped_cleanups import LEFT_TASKS_KEY

HAS_WORK: Final = "has_work"
"""The field of a stored failure that says whether a step, a child or a write of the run has happened, or may have."""

logger = logging.getLogger(__name__)
logger.addFilter(lambda _record: not is_dry_run())


class HeldClaim(Protocol):
    """A task that the run has claimed. `run_claims.py` implements it."""

    def forgotten_after(self, errors: list[BaseException]) -> list[Note]:
        """Return the note of its release if one of these errors has caused that, so that a retry takes it again."""

    async def run_has_ended(self, *, is_cut: bool) -> None:
        """Free the task for older clients, which don't look at the run."""


class Retry:
    """The part of one execution that continues after the run's last error, and prepares for the next retry."""

    def __init__(self, scope: Scope, run_id: str, children: FailedChildren, claims: Sequence[HeldClaim]) -> None:
        self._scope, self._replay, self._run_id = scope, scope.run.replay, run_id
        self._children, self._claims = children, claims
        self._had_work = False

    async def plan(self, error: BaseException, as_raised: BaseException) -> dict[str, JSON]:
        """Return the fields of a stored error that its retry reads. `as_raised` comes from `Cancellation.as_raised`."""
        failures = self._scope.failures
        fields: dict[str, JSON] = {"forget": [], STEP_AFTER: "", **failures.cleanups(error)}
        fields[HAS_WORK] = self._had_work or failures.has_work
        if not isinstance(error, GiveUp):
            repeated = failures.that_ended(as_raised, is_strict=True)
            replaced = failures.replaced(error, by_own_errors=True)
            self._warn_of_futile_retry()
            if effect := failures.failed_effect_after(repeated):
                self._replay.notes.warn(
                    f"{effect} has failed in an `except` or `finally` block, but may have taken effect. A retry "
                    "repeats the call that had led there, so check that effect first. If it was a fallback, let its "
                    "own error end the run, and a retry will continue with it",
                    code=WarningCode.FALLBACK_REPEATED,
                )
            notes = self._to_forget(error, repeated, replaced)
            if step := fallback_among(notes):
                self._replay.notes.warn(FALLBACK_WARNING.format(step), code=WarningCode.FALLBACK_REPEATED)
            fields["forget"] = [*self._replay.notes.drop([*notes, *cuts_behind(self._scope, error)])]
            self._replay.after_error(self._scope).note_calls(notes)
            fields |= await self._children.that_ended(repeated)
        return fields

    async def begin(self, failure: Mapping[str, Any], now_unix_ms: Callable[[], Awaitable[int]]) -> list[str]:
        """Return the notes that a stored error has to forget. Only the first execution of a retry still has them."""
        self._replay.notes.withdraw_warning(LEFT_TASKS_KEY)
        self._had_work = failure.get(HAS_WORK, True)
        notes = self._replay.notes.named(names := failure.get("forget", ()))
        if "children" not in failure and any(note.value.get("step") == RESULT for note in notes):
            self._children.unlisted_until_ms = await now_unix_ms()
        if STEP_AFTER not in failure:
            notes = self._after_last_effect(notes) if len(notes) == len(set(names)) else []
        return [note.name for note in notes]

    def _after_last_effect(self, notes: list[Note]) -> list[Note]:
        """An older worker lists all errors of a chain, also those whose fallbacks have had an effect."""
        stored, seqs = self._replay.stored, sorted(note.seq for note in notes if note.kind == FAILURE)
        between = [
            each
            for each in (*stored.by_name.values(), *stored.lasting.values())
            if seqs and seqs[0] < each.seq < seqs[-1]
        ]
        effect_seq = max(
            (each.seq for each in between if each.is_lasting or each.label in EFFECTS or is_write(each.label)),
            default=0,
        )
        if effect_seq:
            warn(
                logger,
                "run %s has failed on a worker of an older version, and has made an effect between its errors. That "
                "may have been a fallback, so this retry keeps the errors before it. If the run fails with one of "
                "them, retry it once more",
                self._run_id,
                code=WarningCode.RETRY_INCOMPLETE,
            )
        kept = [note for note in notes if note.kind == FAILURE and note.seq < effect_seq]
        if any(each.seq > seqs[len(kept)] for each in between):
            self._replay.notes.warn(
                "a run that has failed on a worker of an older version repeats several failed calls in its retry. If "
                "one of them was the fallback for another, check whether both have happened",
                code=WarningCode.FALLBACK_REPEATED,
            )
        return [note for note in notes if note not in kept]

    def _to_forget(self, error: BaseException, repeated: list[Failure], replaced: set[Failure]) -> list[Note]:
        notes = [note for failure in repeated for note in failure.notes]
        notes += self._unseen_failures() if repeated else []
        chain = self._scope.failures.chain(error)
        errors = [each for each in chain if not any(failure.is_raised_as(each) for failure in replaced)]
        errors += [failure.error for failure in repeated]
        return notes + [note for claim in self._claims for note in claim.forgotten_after(errors)]

    def _unseen_failures(self) -> list[Note]:
        """Return the stored failures that this replay has ended too early to raise, unless a call has followed them."""
        stored = self._replay.stored
        last = max((each.seq for each in (*stored.by_name.values(), *stored.lasting.values())), default=0)
        return [note for note in self._scope.failures.on_their_way.values() if note.seq > last]

    def _warn_of_futile_retry(self) -> None:
        if self._replay.retries and not self._replay.made_labels:
            warn(
                logger,
                "the retry of run %s has made no call again, since its error doesn't come from a failed call. If your "
                "code replaces a call's error, raise the new one `from` it. Otherwise, change the code or start a new "
                "run",
                self._run_id,
                code=WarningCode.RETRY_INCOMPLETE,
            )
