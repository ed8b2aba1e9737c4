"""Scenarios with several programs, and with programs that end. Each returns the behaviour that it has seen."""

from __future__ import annotations

from typing import Final

from tallystick.testing.savers.graph import ASKING, entries_of
from tallystick.testing.savers.program import Program
from tallystick.testing.savers.results import Failed, NotApplicable
from tallystick.testing.savers.trial import Trial, expect_entries, listed
from tallystick.testing.savers.worker import Run, Seen

_TURNS_AT_ONCE: Final = 5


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
