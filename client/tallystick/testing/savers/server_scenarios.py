"""Scenarios with faults of the saver's server. Each returns the behaviour that it has seen."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from tallystick.testing.savers.graph import entries_of
from tallystick.testing.savers.program import Program
from tallystick.testing.savers.program_scenarios import expect_kept
from tallystick.testing.savers.results import Failed, NotApplicable
from tallystick.testing.savers.trial import Trial, expect_entries
from tallystick.testing.savers.worker import Run

_RETRY_S: Final = 0.5


def node_cut_off(trial: Trial) -> str:
    """A node is cut off in the middle of a run."""
    server = trial.server
    if server.cut_off is None or server.reconnect is None:
        raise NotApplicable("no server was given that can be cut off")
    return _run_through(trial, server.cut_off, server.reconnect)


def node_killed(trial: Trial) -> str:
    """A node is killed in the middle of a run."""
    server = trial.server
    kill = server.kill_one or server.kill
    if kill is None or server.start is None:
        raise NotApplicable("no server was given that can be killed")
    return _run_through(trial, kill, server.start)


def server_restart(trial: Trial) -> str:
    """All nodes are killed after a run has returned, and the program too. After their start, all must be there."""
    server = trial.server
    if server.kill is None or server.start is None:
        raise NotApplicable("no server was given that can be restarted")
    first = trial.open()
    trial.turns(first, "one")
    before = first.read(trial.thread)
    trial.turns(first, "two")  # the kill follows at once, before a server that writes late has done so
    try:
        server.kill()
        first.kill()
    finally:
        server.start()
    second, after = trial.open_after_fault()
    expect_kept(trial, second, before, after, "after the server's restart")
    return "the runs that had returned were kept, and the thread continued"


def _run_through(trial: Trial, fault: Callable[[], object], repair: Callable[[], object]) -> str:
    """With one node the run may wait, or raise an error; with several it must be possible to finish it meanwhile.

    Either way, a new program must then find all that was acknowledged, and be able to finish the turn.
    """
    first = trial.open()
    trial.turns(first, "one")
    first.hold(Run(trial.thread, "two", hold_at="reply", durability="sync"))
    try:
        fault()
        first.release()
        if trial.server.is_replicated:
            behaviour = _finish_without_node(trial, first)
        else:
            behaviour = "the run continued" if first.has_ended(trial.pause_s) else "the run waited for the server"
    finally:
        repair()
    if not first.has_ended():
        raise Failed(f"the run did not end within {trial.timeout_s:g} s after the server was back")
    error = first.error
    first.kill()
    second, seen = trial.open_after_fault()
    if error is not None:
        behaviour = f"the run raised {error.partition(':')[0]}, and a new program finished it"
        if seen.entries != entries_of("one", "two"):  # the write that raised the error may have been stored
            expect_entries(seen.entries, entries_of("one", "two")[:-1], "after the run's error")
        second.run(Run(trial.thread), "continuing the run")
    trial.expect(second, ("one", "two"), "after the run was continued" if error else "although the run returned")
    trial.turns(second, "three")
    trial.expect(second, ("one", "two", "three"), "after another turn")
    return f"{behaviour}; nothing was lost"


def _finish_without_node(trial: Trial, program: Program) -> str:
    """Wait for the run, and continue it after errors, as a program does during a failover."""
    ends_s = time.monotonic() + trial.timeout_s
    first_error = None
    while program.has_ended(max(0.0, ends_s - time.monotonic())):
        if program.error is None and first_error is None:
            return "the run continued without the node"
        if program.error is None:
            return f"the run raised {first_error}, and was finished without the node"
        first_error = first_error or program.error.partition(":")[0]
        if time.monotonic() >= ends_s:
            break
        time.sleep(_RETRY_S)
        program.begin(Run(trial.thread, durability="sync"))
    raised = f"; it raised {first_error}" if first_error else ""
    raise Failed(f"the other nodes did not let the run finish within {trial.timeout_s:g} s{raised}")
