"""Find in a log what can be undone and redone.

A mutation with `reverts` undoes the one of that seq, and undoing an undo is a redo. Mutations that were appended
together are one change. Old logs do not record that; there, only adjacent mutations that revert the same one are
grouped.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from tallystick._model.log import DecidedMutation
from tallystick._model.schemas import is_schema_migration


class UndoChange(Struct, frozen=True):
    """A change of the state: the mutations with the seqs `first` to `last`."""

    first: int
    last: int


class UndoStack(Struct, frozen=True):
    """The changes that can be undone and redone; the next one is last.

    `is_cut`: a mutation reverts one that is older than those searched, and may be an undo of it. More of the log is
    needed to know.
    """

    undo: tuple[UndoChange, ...]
    redo: tuple[UndoChange, ...]
    is_cut: bool = False


def stacks(log: Sequence[DecidedMutation]) -> UndoStack:
    """Return what can be undone and redone after these mutations.

    A revert of the newest change is an undo, and a revert of the newest undo is a redo. Everything else is a change of
    its own, also a revert of an older change, and clears the redos. Changes before a revert of unknown kind can be
    neither undone nor redone.
    """
    undo: list[UndoChange] = []
    redo: list[UndoChange] = []
    first = log[0].seq if log else 0
    is_cut = False
    for step, reverts in _steps(log):
        if undo and undo[-1].first == reverts:
            undo.pop()
            redo.append(step)
        elif redo and redo[-1].first == reverts:
            redo.pop()
            undo.append(step)
        elif not undo and 0 < reverts < first:
            is_cut = True
            redo.clear()
        else:
            undo.append(step)
            redo.clear()
    return UndoStack(tuple(undo), tuple(redo), is_cut)


def stacks_of_actor(log: Sequence[DecidedMutation], actor: str) -> UndoStack:
    """Return which changes of one actor can be undone and redone after these mutations.

    Anyone may have undone or redone them. A new change of the actor clears the redos; changes of others do not matter.
    """
    undo: list[UndoChange] = []
    redo: list[UndoChange] = []
    first = log[0].seq if log else 0
    actors = {mutation.seq: mutation.actor for mutation in log}
    is_cut = False
    for step, reverts in _steps(log):
        if any(each.first == reverts for each in undo):
            undo = [each for each in undo if each.first != reverts]
            redo.append(step)
        elif any(each.first == reverts for each in redo):
            redo = [each for each in redo if each.first != reverts]
            undo.append(step)
        elif actors[step.first] == actor:
            is_older = not undo and 0 < reverts < first
            is_cut = is_cut or is_older
            if not is_older:
                undo.append(step)
            redo.clear()
    return UndoStack(tuple(undo), tuple(redo), is_cut)


def from_a_boundary(log: Sequence[DecidedMutation]) -> Sequence[DecidedMutation]:
    """Drop leading mutations that may belong to a change that began earlier, since half a change cannot be undone."""
    if not log or log[0].seq == 1:
        return log
    first, reverts = log[0].seq, log[0].mutation.reverts
    if log[0].append_index:
        at = (index for index, each in enumerate(log) if each.seq - each.append_index >= first)
    elif reverts:
        at = (index for index, each in enumerate(log) if each.mutation.reverts != reverts)
    else:
        return log
    return log[next(at, len(log)) :]


def _steps(log: Sequence[DecidedMutation]) -> list[tuple[UndoChange, int]]:
    steps: list[tuple[UndoChange, int]] = []
    appended = 0  # first seq of the append that the previous step belongs to
    for mutation in log:
        if not mutation.operations or is_schema_migration(mutation):
            continue
        reverts = mutation.mutation.reverts
        is_same_append = mutation.append_index > 0 and mutation.seq - mutation.append_index == appended
        is_same_revert = (
            reverts > 0 and steps and steps[-1] == (UndoChange(steps[-1][0].first, mutation.seq - 1), reverts)
        )
        if steps and (is_same_append or is_same_revert):
            steps[-1] = (UndoChange(steps[-1][0].first, mutation.seq), steps[-1][1])
        else:
            steps.append((UndoChange(mutation.seq, mutation.seq), reverts))
        appended = mutation.seq - mutation.append_index
    return steps
