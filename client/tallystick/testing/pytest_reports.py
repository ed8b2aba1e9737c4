"""The part of the pytest plugin that adds the timelines of clusters to the report of a failed test."""

from __future__ import annotations

import contextvars
import functools
import os
import signal
import sys
import threading
from collections.abc import Callable, Generator, Iterator
from types import FrameType
from typing import Final, Protocol

import pytest

SECTION: Final = "tallystick nodes"
REPORTS_SHOWN: Final = 10
"""A failed test reports this many clusters, the newest."""

_MODULE: Final = "tallystick.testing.timeline"
"""Every cluster imports it. Until then there is nothing to report."""
_ERRORS_FOLLOWED: Final = 100
_BEFORE_EXIT_S: Final = 0.5
_SECOND_ALARM_S: Final = 2.0
_STDERR: Final = pytest.StashKey[int]()
_TIMER: Final = pytest.StashKey[threading.Timer]()


class _TimeoutSettings(Protocol):
    timeout: float
    method: str


def pytest_configure(config: pytest.Config) -> None:
    """Keep the real standard error, which is captured during tests."""
    if hasattr(config.hook, "pytest_timeout_set_timer") and sys.__stderr__ is not None:
        descriptor = config.stash[_STDERR] = os.dup(sys.__stderr__.fileno())
        config.add_cleanup(lambda: os.close(descriptor))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Let the reports of clusters that are open already begin with this test."""
    if _MODULE in sys.modules:
        from tallystick.testing.timeline import TIMELINES

        TIMELINES.begin_test()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add a section for each cluster to the report of a failed test."""
    noted = [] if call.excinfo is None else _take_notes(call.excinfo.value)  # before pytest prints them
    report = yield
    if report.failed:
        report.sections += [(SECTION, text) for text in _reports(noted)]
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_keyboard_interrupt(excinfo: pytest.ExceptionInfo[BaseException]) -> None:
    """Say where a test waited when Ctrl-C ended it."""
    if excinfo.type is KeyboardInterrupt and (text := _text(_reports(_take_notes(excinfo.value)))):
        from tallystick._inspection.waiting_places import place_of

        # asyncio cancels the test first, so the place is in the traceback of an earlier error.
        place = next(filter(None, map(place_of, _with_causes(excinfo.value))), "no line of the test")
        sys.stderr.write(f"\nInterrupted at {place}{text}")


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: _TimeoutSettings) -> Generator[None, object, object]:
    """Print the reports just before pytest-timeout ends the process, or let its signal end a simulation."""
    ends_process = settings.method == "thread" or threading.current_thread() is not threading.main_thread()
    if ends_process and _STDERR in item.config.stash:
        wait_s = max(settings.timeout - _BEFORE_EXIT_S, settings.timeout / 2)
        timer = item.stash[_TIMER] = threading.Timer(wait_s, _print_reports, (item,))
        timer.daemon = True
        timer.start()
    result = yield
    if not ends_process and callable(handler := signal.getsignal(signal.SIGALRM)):
        signal.signal(signal.SIGALRM, functools.partial(_on_alarm, handler))
    return result


class Timeout(SystemExit):
    """The failure of pytest-timeout in a simulation. Tasks and callbacks of nodes would swallow any other class."""


def _on_alarm(handler: Callable[[int, FrameType | None], object], number: int, frame: FrameType | None) -> None:
    __tracebackhide__ = True
    try:
        handler(number, frame)
    except pytest.fail.Exception as failure:
        from tallystick._util.caller_thread import running_loop  # a run of pytest may not need asyncio

        loop = running_loop()
        if loop is None or not type(loop).__module__.startswith("tallystick_node.sim"):
            raise
        end = functools.partial(_end_simulation, failure.msg)
        # Between two callbacks no task is damaged. A scenario that never awaits gets a second signal.
        loop.call_soon(end, context=contextvars.Context())
        signal.signal(signal.SIGALRM, end)
        signal.setitimer(signal.ITIMER_REAL, _SECOND_ALARM_S)


def _end_simulation(message: str | None, *_: object) -> None:
    __tracebackhide__ = True
    if signal.getsignal(signal.SIGALRM) is not signal.SIG_IGN:
        signal.signal(signal.SIGALRM, signal.SIG_IGN)
        raise Timeout(message)


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_timeout_cancel_timer(item: pytest.Item) -> Generator[None, object, object]:
    """End the timer of `pytest_timeout_set_timer`."""
    if (timer := item.stash.get(_TIMER, None)) is not None:
        timer.cancel()
        timer.join()
    return (yield)


def _print_reports(item: pytest.Item) -> None:
    if text := _text(_reports([])):
        with open(item.config.stash[_STDERR], "w", errors="replace", closefd=False) as stderr:
            stderr.write(f"\n{item.nodeid} is about to time out{text}")


def _text(reports: list[str]) -> str:
    return "".join(f"\n{f' {SECTION} '.center(80, '-')}\n{report}\n" for report in reports)


def _reports(noted: list[tuple[object, str]]) -> list[str]:
    """Return the reports of the error's clusters and of the open ones. `noted` has the former, with their timelines."""
    if _MODULE not in sys.modules:
        return []
    from tallystick.testing.timeline import TIMELINES

    reports = [text for _, text in noted]
    if not reports and TIMELINES.last_closed is not None:  # a test may check the results after the cluster's block
        reports.append(TIMELINES.last_closed)
    known = [timeline for timeline, _ in noted]
    reports += [timeline.report() for timeline in TIMELINES.open() if timeline.is_in_use and timeline not in known]
    return reports[-REPORTS_SHOWN:]


def _take_notes(error: BaseException) -> list[tuple[object, str]]:
    """Remove the reports from the notes of an error and its causes. Return the newest of each cluster."""
    if _MODULE not in sys.modules:
        return []
    from tallystick.testing.timeline import ReportNote

    taken: dict[int, tuple[object, str]] = {}
    for each in _with_causes(error):
        notes = getattr(each, "__notes__", [])
        for note in [note for note in notes if isinstance(note, ReportNote)]:
            taken.setdefault(id(note.timeline), (note.timeline(), str(note)))
            notes.remove(note)
    return list(taken.values())


def _with_causes(error: BaseException) -> Iterator[BaseException]:
    found = [error]
    for each in found:
        yield each
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        for other in (each.__cause__, each.__context__, *members):
            if other is not None and len(found) < _ERRORS_FOLLOWED and not any(other is known for known in found):
                found.append(other)
