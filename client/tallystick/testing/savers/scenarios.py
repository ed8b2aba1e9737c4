"""The scenarios: several programs, programs that end, and faults of the server. Each returns what it has seen."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from tallystick.testing.savers.graph import ASKING, entries_of
from tallystick.testing.savers.results import Failed, NotApplicable
from tallystick.testing.savers.trial import Program, Trial, expect_entries, listed
from tallystick.testing.savers.worker import Run, Seen

_TURNS_AT_ONCE: Final = 5

_RETRY_S: Final = 0.5


def program_restart(trial: Trial) -> str:
    """A program runs two turns and exits. A new one must find the state and all checkpoints, and continue."""
    first = trial.open()
    trial.turns(first, "one", "two")
    before = first.read(trial.thread)
    first.close()
    second = trial.open()
    expect_kept(trial, second, before, second.read(trial.thread), "after the program's restart")
    return "a new program had the state and all checkpoints, and continued"


def killed_after_run(trial: Trial) -> str:
    """A program is killed as soon as a run has returned. A new one must find that turn."""
    first = trial.open()
    trial.turns(first, "one", "two")
    first.kill()
    _, seen = trial.open_after_fault()
    expect_entries(seen.entries, entries_of("one", "two"), "after the kill")
    return "the runs that had returned were kept"


def killed_in_run(trial: Trial) -> str:
    """A program is killed in the last node of a run with `durability="sync"`. A new one must run only that node."""
    first = trial.open()
    first.hold(Run(trial.thread, "one", hold_at="reply", durability="sync"))
    first.kill()
    second, seen = trial.open_after_fault()
    expect_entries(seen.entries, entries_of("one")[:-1], "after the kill")
    _continue_with_reply(trial, second, Run(trial.thread), "one")
    return "a new program continued with the node that was cut short"


def killed_at_interrupt(trial: Trial) -> str:
    """A program is killed while its thread waits for a person. The node beside the question must not run again."""
    first = trial.open()
    first.run(Run(trial.thread, ASKING))
    first.kill()
    second, seen = trial.open_after_fault()
    if not seen.is_asking:
        raise Failed("after the kill, the thread no longer has its question")
    _continue_with_reply(trial, second, Run(trial.thread, answer="yes"), ASKING)
    return "a new program took the answer, and no finished node ran again"


def taking_turns(trial: Trial) -> str:
    """Two programs run turns of one thread, one after the other. Each must build on the other's."""
    first, second = _two(trial)
    turns = ("one", "two", "three", "four")
    for turn, program in zip(turns, (first, second) * 2, strict=True):
        trial.turns(program, turn)
    for program in (first, second):
        trial.expect(program, turns, "after turns of both programs")
    return "each program built on the turns of the other"


def two_threads(trial: Trial) -> str:
    """Two programs write at once, each to its own thread. Neither may disturb the other."""
    programs = dict(zip((trial.thread, trial.thread + "-2"), _two(trial), strict=True))
    turns = {thread: [f"{mark}{n}" for n in range(_TURNS_AT_ONCE)] for thread, mark in zip(programs, "ab", strict=True)}
    for number in range(_TURNS_AT_ONCE):
        for thread, program in programs.items():
            program.begin(Run(thread, turns[thread][number]))
        for program in programs.values():
            program.finish("a run beside one on another thread")
    for thread, program in programs.items():
        expect_entries(program.read(thread).entries, entries_of(*turns[thread]), "after runs beside another thread's")
    return "both threads were complete"


def two_writers(trial: Trial) -> str:
    """A second program runs a turn while the first is within one of the same thread.

    The saver may refuse either, let one wait, or keep both. But a run that returns must be in the thread.
    """
    first, second = _two(trial)
    trial.turns(first, "one")
    first.hold(Run(trial.thread, "first", hold_at="reply", durability="sync"))
    second.begin(Run(trial.thread, "second", durability="sync"))
    second.has_ended(trial.pause_s)  # it may wait for a lock of the first
    first.release()
    if not (first.has_ended() and second.has_ended()):
        raise Failed(f"a run did not end within {trial.timeout_s:g} s")
    errors = {"first": first.error, "second": second.error}
    returned = [turn for turn, error in errors.items() if error is None]
    if not returned:
        raise Failed(f"both runs raised an error: {first.error}; {second.error}")
    reader = trial.open()
    entries = reader.read(trial.thread).entries
    if lost := [entry for entry in entries_of("one", *returned) if entry not in entries]:
        runs = "both runs" if len(returned) > 1 else f"the {returned[0]} run"
        raise Failed(f"{runs} returned without an error, but the thread lacks the entries {listed(lost)}")
    trial.turns(reader, "last")
    expect_entries(reader.read(trial.thread).entries, entries + entries_of("last"), "after another turn")
    refusals = [f"the {turn} run raised {error.partition(':')[0]}" for turn, error in errors.items() if error]
    return f"{refusals[0]}, and the other is in the thread" if refusals else "both runs are in the thread"


def expect_kept(trial: Trial, program: Program, before: Seen, after: Seen, when: str) -> None:
    """Require that the turns "one" and "two" are there with their checkpoints, and that another can follow."""
    expect_entries(after.entries, entries_of("one", "two"), when)
    if lost := set(before.checkpoints) - set(after.checkpoints):
        raise Failed(f"{when}, the history lacks {len(lost)} of {len(before.checkpoints)} checkpoints")
    trial.turns(program, "three")
    trial.expect(program, ("one", "two", "three"), f"{when} and another turn")


def _continue_with_reply(trial: Trial, program: Program, run: Run, turn: str) -> None:
    program.run(run, "continuing the run")
    if again := [node for node in program.nodes if node != "reply"]:
        raise Failed(f"nodes that had finished ran again: {listed(again)}")
    trial.expect(program, [turn], "after the run was continued")


def _two(trial: Trial) -> tuple[Program, Program]:
    if not trial.is_shared:
        raise NotApplicable("the saver is for one process at a time")
    return trial.open(), trial.open()  # one after the other, since `setup` may not be safe in two at once


# Faults of the saver's server.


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
