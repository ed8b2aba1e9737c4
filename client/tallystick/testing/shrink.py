"""Shortens failing scripts by delta debugging (ddmin of Zeller and Hildebrandt, 2002), in a limited number of runs."""

from __future__ import annotations

from collections.abc import Callable, Sequence


def shrink[T](
    items: Sequence[T],
    fails: Callable[[Sequence[T]], bool],
    *,
    max_runs: int = 100,
    is_over: Callable[[], bool] = lambda: False,
) -> list[T]:
    """Return the items without those that are not needed for `fails` to be true. It must be true for all `items`.

    If no limit is reached, the result is 1-minimal: removing any single item makes `fails` false.

    Args:
        is_over: asked before each run. If it returns True, the shortest version so far is returned.
    """
    kept = list(items)
    runs = 0
    parts = 2
    while kept and runs < max_runs:
        size = max(1, len(kept) // parts)
        for start in range(0, len(kept), size):
            if is_over():
                return kept
            without = kept[:start] + kept[start + size :]
            runs += 1
            if fails(without):
                kept = without
                parts = max(parts - 1, 2)
                break
            if runs >= max_runs:
                return kept
        else:
            if size == 1:
                return kept
            parts = min(parts * 2, len(kept))
    return kept
