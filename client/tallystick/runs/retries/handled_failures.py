"""Keep a failure if an earlier execution has gone on after it, and this replay has ended before it came that far.

The later calls may be a fallback. A bad deploy, or a part of the error that wasn't stored, can end a replay before
them, and the failed call must not be made beside its fallback when the run is retried.
"""

from __future__ import annotations

from tallystick.runs.identity import ASK
from tallystick.runs.retries.failures import Failure, only_wraps
from tallystick.runs.scope import Scope


async def read_later_calls(scope: Scope) -> None:
    """Prepare for `unless_handled`. Call this after the code of a scope has come to a stored failure."""
    if scope.later_calls is None:
        replay = scope.run.replay
        unasked = [*await replay.divergence.candidates.unasked(scope), *await replay.stored.unasked(scope, ASK)]
        scope.later_calls = [each for each in unasked if not scope.inside or scope.id in each.origin.outer_ids]


def unless_handled(scope: Scope, error: BaseException, failures: list[Failure]) -> list[Failure]:
    """Return the failures without those that have to stay, although this error has ended the code of the scope."""
    if not (replayed := [each for each in failures if each.stored_seq]):
        return failures
    replay = scope.run.replay
    left = [
        each
        for each in scope.later_calls or ()
        if each.is_unasked(scope)
        and not replay.notes.follows_retried_failure(each.seq)  # It may belong to the error of a parallel task.
        and each.label not in replay.made_labels  # The code has come that far, but with other arguments.
    ]
    last_seq = max((each.seq for each in left), default=0)
    handled = {each for each in replayed if each.stored_seq < last_seq}
    if handled and (scope.failures.is_of_calls(error) or only_wraps(error)):
        first_seq = min(each.stored_seq for each in handled)
        label = min((each.seq, each.label) for each in left if each.seq > first_seq)[1]
        replay.notes.warn(
            f"a replay has ended with an error after which the run had already called {label}. That may have been a "
            "fallback, so the failed call isn't tried again. Restore the code that handles the error, or start a new "
            "run"
        )
    return [each for each in failures if each not in handled]
