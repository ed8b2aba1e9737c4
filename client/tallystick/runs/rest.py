"""Says whether the code of a scope may still make a call by itself, while its other calls wait for the history.

Safety never depends on this. A mistake only leads to a hold that comes late or is needless.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from tallystick._inspection import assumptions
from tallystick._inspection.tasks import Survey
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import LIMIT
from tallystick.runs.scope import CURRENT, Scope

BUSY_S: Final = 600.0
"""A replay that lacks a stored call is held after this long without a call, even if it is busy outside steps."""

UNSEEN_S: Final = 10.0
"""The same for code that can't be looked into, such as the tasks of a framework."""

_LEAST_POOL: Final = 5
"""The pool of `asyncio.to_thread` has at least so many threads. Nothing shows whether it has a queue."""

_THREADS_S: Final = 1.0
"""A thread whose wait is over still looks as if it were waiting, until the system lets it run."""


def survey_of(scope: Scope) -> Survey:
    """Look at what the tasks and threads of a scope wait for."""
    run = scope.run
    if run.survey and not scope.inside:
        return run.survey()
    calls = {task: 1 for task in (*scope.calling.values(), *scope.ending) if task is not None}
    pooled = scope.threads.copy()
    # A thread that waits for a pool to shut down continues only after that pool's tasks.
    threads = [*pooled.values(), *filter(None, [scope.thread])]
    threads = [each for each in threads if run.awaited_tasks.get(each, set()).isdisjoint(pooled)]
    started = run.tasks if run.workflow else asyncio.all_tasks(run.loop)
    main = scope.task if assumptions.hold() else None
    return Survey(
        main, scope.coroutine, calls, threads, started, lambda context: context.get(CURRENT.variable) is scope
    )


def lacks_places(scope: Scope, survey: Survey) -> bool:
    """Return whether a task waits for a pool, a lock or a permit, which a call that waits for the history may have."""
    in_threads = sum(each.caller.is_thread for each in scope.calling)
    fills_default_pool = scope.task is not None and _LEAST_POOL <= in_threads < survey.count_at_work()
    return (
        fills_default_pool
        or (in_threads > 0 and 0 in scope.threads.copy().values())
        or any(each.label == LIMIT and each.is_admitted and not each.has_outcome for each in scope.calling)
        or survey.waits_for_lock()
    )


def patience_s(scope: Scope, survey: Survey, waiting: Sequence[Call], *, expects_cut: bool, may_be_cut: bool) -> float:
    """Return how long the code has to stay as it is now before it counts as being at rest.

    Args:
        waiting: its calls, all of which wait for the history.
        expects_cut: the code may cancel one of them after a time, as it has before.
        may_be_cut: nothing says whether it has.
    """
    if not (assumptions.hold() and (scope.task or scope.thread)):
        return UNSEEN_S
    # A task that awaits a thread looks busy, also while that thread is in one of those calls.
    awaited = sum(each.caller.is_thread for each in waiting) if scope.task else 0
    is_hidden = scope.run.has_joined_threads or any(each.caller.is_in_loop for each in waiting)
    if survey.has_time_limit(in_calls=expects_cut or may_be_cut) or scope.run.loop.time() < scope.timeout_at_s:
        return BUSY_S
    if survey.count_at_work() > awaited:
        return UNSEEN_S if is_hidden and (scope.inside or not scope.run.workflow) else BUSY_S
    if is_hidden or expects_cut or awaited:
        return UNSEEN_S
    is_alone = len(survey.threads) <= min(1, len(waiting))
    return 0 if is_alone else _THREADS_S
