"""Warn where a retry can't know what the code around its error has meant."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any

from tallystick.runs.dry_runs import is_dry_run
from tallystick.runs.notes import FAILURE, Note
from tallystick.runs.replay import Replay

logger = logging.getLogger(__name__)
logger.addFilter(lambda _record: not is_dry_run())


def warn_of_failure(replay: Replay, run_id: str, *, may_repeat_call: bool) -> None:
    """Check a run that fails. With `may_repeat_call`, a retry would make a call whose handler has done work."""
    if may_repeat_call:
        replay.notes.warn(
            "a run has failed with a new error in an `except` block that had done work. A retry repeats the call that "
            "had led there, so start a new run if that work has replaced the call. If the block only reports the "
            "error, raise the new one with `from`"
        )
    if replay.retries and not replay.has_made_call:
        logger.warning(
            "the retry of run %s has made no call again, since its code has raised the error itself. To repeat a "
            "failed call, raise your error `from` that call's error. Otherwise, change the code or start a new run",
            run_id,
        )


def warn_of_retry(replay: Replay, run_id: str, failure: Mapping[str, Any], forgotten: Sequence[Note]) -> None:
    """Check the stored failure with which a retry begins. Only its first execution has notes to forget."""
    seqs = sorted(note.seq for note in forgotten if note.kind == FAILURE)
    if seqs and (cleanup := failure.get("cleanup")):  # `Agent.run` retries without `RunHandle.retry`.
        text = "run %s is retried, and had called %s after its error. If that undid earlier steps, they stay undone"
        logger.warning(text, run_id, cleanup)
    is_of_older_worker = "step_after" not in failure
    if is_of_older_worker and seqs and any(seqs[0] < each.seq < seqs[-1] for each in replay.stored.by_name.values()):
        replay.notes.warn(
            "a run that has failed on a worker of an older version repeats several failed calls in its retry. If one "
            "of them was the fallback for another, check whether both have happened"
        )
