"""`check_saver`, and the list of scenarios."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from multiprocessing.reduction import ForkingPickler
from typing import Final

from tallystick.testing.savers import scenarios
from tallystick.testing.savers.results import Failed, NotApplicable, Outcome, Report, Result
from tallystick.testing.savers.trial import Server, Trial

_TITLES: Final[Mapping[Callable[[Trial], str], str]] = {
    scenarios.taking_turns: "two programs take turns on one thread",
    scenarios.two_threads: "two programs write two threads at once",
    scenarios.two_writers: "two programs write one thread at once",
    scenarios.program_restart: "the program restarts",
    scenarios.killed_after_run: "the program is killed after a run",
    scenarios.killed_in_run: "the program is killed in a run",
    scenarios.killed_at_interrupt: "the program is killed at an interrupt",
    scenarios.node_cut_off: "a node of the server is cut off in a run",
    scenarios.node_killed: "a node of the server is killed in a run",
    scenarios.server_restart: "the whole server is killed and restarts",
}

_BY_NAME: Final = {scenario.__name__: scenario for scenario in _TITLES}

SCENARIOS: Final = tuple(_BY_NAME)
"""The names of all scenarios, in the order in which they run."""


def check_saver(
    open_saver: Callable[[], object],
    *,
    server: Server | None = None,
    only: str | Iterable[str] | None = None,
    is_shared: bool = True,
    timeout_s: float = 60.0,
    pause_s: float = 3.0,
) -> Report:
    """Run the scenarios, and return a result for each. It blocks, and leaves the threads that it wrote in the saver.

    Processes are started by `multiprocessing`, so a program calls this below `if __name__ == "__main__":`.

    Example:
        def test_saver(tmp_path):
            open_saver = functools.partial(SqliteSaver.from_conn_string, str(tmp_path / "db"))
            check_saver(open_saver, only="killed_in_run").raise_if_failed()

    Args:
        open_saver: is called in each process, and must open the same data in all. It is a function at the top level of
            a module, or a `functools.partial` of one. It returns a saver, or a context manager that gives one. If it is
            a coroutine function or returns an async context manager, the saver's async methods are used.
        server: how to cause faults of the saver's server, if it has one.
        only: names of `SCENARIOS`. None: all.
        is_shared: False for a saver that only one process may have open.
        timeout_s: the longest time for one run or read, and for a recovery.
        pause_s: how long a server of one node stays away, and how long a writer keeps a second one waiting.

    Raises:
        ValueError: an unknown scenario, or a time that is not positive.
        TypeError: `open_saver` cannot be passed to another process.
        Exception: any error of a function of `server`.
    """
    names = SCENARIOS if only is None else (only,) if isinstance(only, str) else tuple(only)
    if unknown := [name for name in names if name not in _BY_NAME]:
        raise ValueError(f"no such scenario: {', '.join(unknown)}; there are {', '.join(SCENARIOS)}")
    if not (timeout_s > 0 and pause_s > 0):
        raise ValueError("timeout_s and pause_s must be above 0")
    _check_opener(open_saver)
    trials = (Trial(open_saver, server or Server(), is_shared, timeout_s, pause_s) for _ in names)
    return Report(tuple(map(_run, names, trials, strict=False)))


def _run(name: str, trial: Trial) -> Result:
    scenario = _BY_NAME[name]
    try:
        outcome, detail = Outcome.PASSED, scenario(trial)
    except Failed as failed:
        outcome, detail = Outcome.FAILED, str(failed)
    except NotApplicable as reason:
        outcome, detail = Outcome.NOT_APPLICABLE, str(reason)
    finally:
        trial.end()
    return Result(name, _TITLES[scenario], outcome, detail)


def _check_opener(open_saver: object) -> None:
    advice = "open_saver must be a function at the top level of a module, or a functools.partial of one"
    if not callable(open_saver):
        raise TypeError(f"{advice}, not {type(open_saver).__name__}")
    try:
        ForkingPickler.dumps(open_saver)
    except Exception as error:
        raise TypeError(f"{advice} with plain arguments, since other processes call it: {error}") from error
