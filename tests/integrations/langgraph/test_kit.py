"""The kit for savers: it finds each planted fault, is fair to correct savers, and leaves no process."""

import functools
import multiprocessing
import subprocess
import sys

import pytest

from tallystick.testing.savers import SCENARIOS, Outcome, Server, check_saver
from tests.benchmarks.savers import subjects
from tests.integrations.langgraph import broken_savers as savers

OF_SERVERS = ("node_cut_off", "node_killed", "server_restart")


@pytest.fixture(autouse=True)
def no_process_is_left():
    yield
    assert multiprocessing.active_children() == []


@pytest.fixture
def check(tmp_path):
    """Runs one scenario with a saver of `broken_savers`. Its server is away while a file exists."""
    leave, back = (tmp_path / "away").touch, (tmp_path / "away").unlink

    def run(kind, scenario, *, faults=None, **options):
        server = Server(**{"kill": leave, "start": back, "cut_off": leave, "reconnect": back, **(faults or {})})
        options = {"pause_s": 0.3, **options}
        return check_saver(functools.partial(kind, tmp_path), server=server, only=scenario, **options)[scenario]

    return run


@pytest.mark.long
def test_sqlite_fails_only_with_two_writers(tmp_path):
    report = check_saver(subjects.on_sqlite(tmp_path)[0], pause_s=30)
    expected = dict.fromkeys(SCENARIOS, "passed") | dict.fromkeys(OF_SERVERS, "not applicable")
    assert {each.scenario: each.outcome for each in report.results} == expected | {"two_writers": "failed"}, report
    assert "no server was given" in report["node_killed"].detail
    assert len(str(report).splitlines()) == len(SCENARIOS)
    with pytest.raises(AssertionError) as raised:
        report.raise_if_failed()
    assert str(raised.value) == (
        "two programs write one thread at once: failed: both runs returned without an error, but the thread lacks "
        "the entries second, second/plan, second/act, second/reply"
    )


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    ("kind", "scenario", "seen"),
    [
        (savers.Buffering, "killed_after_run", "after the kill, the thread lacks 8 of 8 entries: one, one/plan,"),
        (savers.Buffering, "killed_in_run", "after the kill, the thread lacks 3 of 3 entries"),
        (savers.Buffering, "killed_at_interrupt", "no longer has its question"),
        (savers.Buffering, "taking_turns", "the thread lacks 8 of 16 entries: two,"),
        (savers.WithoutTaskWrites, "killed_at_interrupt", "nodes that had finished ran again: act"),
        (savers.LosingHistory, "program_restart", "the history lacks 9 of 10 checkpoints"),
        (savers.LosingHistory, "server_restart", "the history lacks 5 of 5 checkpoints"),
        (savers.MixingThreads, "two_threads", "after runs beside another thread's, the thread"),
        (savers.HidingErrors, "node_cut_off", "although the run returned, the thread lacks 1 of 8 entries: two/reply"),
        (savers.Exclusive, "taking_turns", "opening the saver raised BlockingIOError"),
        (savers.Crashing, "program_restart", "the process ended by itself, with exit code 7"),
        (str, "program_restart", "open_saver must give a LangGraph saver, not str"),
    ],
)
def test_a_fault_is_found(check, kind, scenario, seen):
    result = check(kind, scenario, pause_s=30)
    assert result.outcome is Outcome.FAILED
    assert seen in result.detail


@pytest.mark.parametrize("scenario", ["server_restart", "node_killed"])
def test_a_server_that_loses_its_data_is_found(check, tmp_path, scenario):
    def start():
        savers.lose_data(tmp_path)
        (tmp_path / "away").unlink()

    result = check(savers.Raising, scenario, faults={"start": start}, pause_s=30)
    assert result.outcome is Outcome.FAILED
    assert "the thread lacks" in result.detail
    assert "one, one/plan" in result.detail


def test_a_run_that_hangs_is_ended(check):
    result = check(savers.Hanging, "node_cut_off", timeout_s=3, pause_s=1)
    assert (result.outcome, result.detail) == ("failed", "the run did not end within 3 s after the server was back")


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("kind", "scenario", "pause_s", "seen"),
    [
        (savers.Buffering, "program_restart", 1, "a new program had the state and all checkpoints, and continued"),
        (savers.Locking, "two_writers", 0.3, "both runs are in the thread"),
        (savers.Waiting, "node_cut_off", 0.3, "the run waited for the server; nothing was lost"),
        (savers.Raising, "node_killed", 30, "the run raised ConnectionError, and a new program finished it"),
    ],
)
def test_each_correct_behaviour_passes(check, kind, scenario, pause_s, seen):
    result = check(kind, scenario, pause_s=pause_s)
    assert result.outcome is Outcome.PASSED, result
    assert result.detail.startswith(seen)


def test_several_nodes_must_let_the_run_finish(check, tmp_path):
    replicated = {"kill_one": (tmp_path / "away").touch}
    result = check(savers.FailingOver, "node_killed", faults=replicated)
    assert str(result).endswith(
        "passed: the run raised ConnectionError, and was finished without the node; nothing was lost"
    )
    result = check(savers.Raising, "node_cut_off", faults=replicated, timeout_s=3)
    assert str(result).endswith(
        "failed: the other nodes did not let the run finish within 3 s; it raised ConnectionError"
    )
    assert not (tmp_path / "away").exists(), "the fault is repaired after a failure too"


def test_a_saver_for_one_process_is_never_opened_twice(check):
    assert check(savers.Exclusive, "two_writers", is_shared=False).outcome is Outcome.NOT_APPLICABLE
    for scenario in ("program_restart", "node_killed"):
        assert check(savers.Exclusive, scenario, is_shared=False, timeout_s=20).outcome is Outcome.PASSED


def test_a_server_gets_time_to_recover(check, tmp_path):
    result = check(savers.SlowToRecover, "server_restart", faults={"start": lambda: None})
    assert result.outcome is Outcome.PASSED, result


def test_an_error_of_a_fault_is_not_blamed_on_the_saver(check):
    repairs = []
    with pytest.raises(ZeroDivisionError):
        check(savers.OnFolder, "node_killed", faults={"kill": lambda: 1 / 0, "start": lambda: repairs.append(1)})
    assert repairs == [1]


def test_wrong_arguments_are_refused():
    with pytest.raises(TypeError, match="top level of a module"):
        check_saver(lambda: None)
    with pytest.raises(TypeError, match="not str"):
        check_saver("./agents")
    with pytest.raises(ValueError, match="no such scenario: restart; there are taking_turns"):
        check_saver(dict, only=["restart"])
    with pytest.raises(ValueError, match="above 0"):
        check_saver(dict, timeout_s=0)
    with pytest.raises(ValueError, match="needs `start`"):
        Server(kill=print)
    with pytest.raises(ValueError, match="needs `reconnect`"):
        Server(cut_off=print)


@pytest.mark.long
def test_the_rest_of_the_test_kit_needs_no_langgraph():
    program = "import sys; sys.modules['langgraph'] = None; from tallystick.testing import *; print('imported');"
    command = [sys.executable, "-c", program + "import tallystick.testing.savers"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout == "imported\n"
    assert "pip install '.[langgraph]'" in done.stderr
