"""Deriving from a log which mutations one undo reverts."""

from __future__ import annotations

from copy import replace

import pytest

from tallystick import DecidedMutation, Mutation, Revision, ops
from tallystick.history.undo_stack import UndoChange, from_a_boundary, stacks, stacks_of_actor


def log_of(*entries: tuple[int, int], first: int = 1, kinds: str = "") -> list[DecidedMutation]:
    """Mutations by their place in their append and the seq that they revert; an `e` in `kinds` is an event."""
    made = []
    for at, (index, reverts) in enumerate(entries):
        is_event = kinds[at : at + 1] == "e"
        mutation = Mutation.event("note") if is_event else Mutation(operations=(ops.set("/n", at),), reverts=reverts)
        made.append(DecidedMutation(first + at, mutation, "", 0, b"", Revision(1, first + at), append_index=index))
    return made


def test_mutations_of_one_append_are_one_step() -> None:
    found = stacks(log_of((0, 0), (0, 0), (1, 0), (2, 0), (0, 0), (1, 0)))
    assert found.undo == (UndoChange(1, 1), UndoChange(2, 4), UndoChange(5, 6))
    undone = stacks(log_of((0, 0), (0, 0), (1, 0), (0, 2), (1, 2)))
    assert (undone.undo, undone.redo) == ((UndoChange(1, 1),), (UndoChange(4, 5),))


def test_events_of_an_append_do_not_part_it() -> None:
    assert stacks(log_of((0, 0), (1, 0), (2, 0), kinds="ses")).undo == (UndoChange(1, 3),)
    assert stacks(log_of((0, 0), (0, 0), (1, 0), kinds="ses")).undo == (UndoChange(1, 1), UndoChange(3, 3))


def test_a_log_of_older_nodes_has_one_step_for_each_mutation_but_for_reverts() -> None:
    found = stacks(log_of((0, 0), (0, 0), (0, 2), (0, 2)))
    assert (found.undo, found.redo) == ((UndoChange(1, 1),), (UndoChange(3, 4),))


@pytest.mark.parametrize(
    ("entries", "kept_from"),
    [
        (((1, 0), (2, 0), (0, 0), (1, 0)), 7),
        (((1, 0), (2, 0), (3, 0)), None),
        (((0, 0), (1, 0)), 5),
        (((0, 3), (0, 3), (0, 0)), 7),
        (((2, 3), (0, 3), (1, 3)), 6),
    ],
)
def test_half_an_append_is_left_out(entries: tuple[tuple[int, int], ...], kept_from: int | None) -> None:
    kept = from_a_boundary(log_of(*entries, first=5))
    assert (kept[0].seq if kept else None) == kept_from
    assert len(from_a_boundary(log_of(*entries))) == len(entries)


def test_each_actor_has_changes_of_its_own() -> None:
    def found(*entries: tuple[str, int]) -> tuple[list[int], list[int]]:
        log = [
            replace(each, actor=actor)
            for each, (actor, _) in zip(log_of(*[(0, reverts) for _, reverts in entries]), entries, strict=True)
        ]
        own = stacks_of_actor(log, "ann")
        return [step.first for step in own.undo], [step.first for step in own.redo]

    assert found(("ann", 0), ("bob", 0), ("ann", 0), ("bob", 0)) == ([1, 3], [])
    assert found(("ann", 0), ("bob", 0), ("ann", 1)) == ([], [3])
    assert found(("ann", 0), ("bob", 0), ("ann", 1), ("bob", 0), ("ann", 3)) == ([5], [])
    assert found(("ann", 0), ("ann", 0), ("bob", 1)) == ([2], [3])  # another undid it
    assert found(("ann", 0), ("ann", 1), ("ann", 0)) == ([3], [])
    assert found(("bob", 0), ("ann", 1)) == ([2], [])  # a change of its own


def test_an_undo_of_something_older_needs_more_of_the_log() -> None:
    log = [replace(each, actor="ann") for each in log_of((0, 3), (0, 0), first=9)]
    assert stacks_of_actor(log[:1], "ann").is_cut
    assert stacks_of_actor(log, "ann").undo == (UndoChange(10, 10),)
