"""A node refuses late edits in groups, but each edit is handed back only if no node has converted it."""

from __future__ import annotations

from tallystick.contexts.epoch_move import EpochMove
from tallystick.contexts.store import AckLevel, Row
from tallystick.errors import Conflict
from tests.unit.client.contexts.test_replica import WRITER
from tests.unit.contexts.documents.helpers import Replica


def two_edits() -> list[Row]:
    replica = Replica(WRITER)
    return [Row(i, replica.set(str(i), i), is_local=True, writer=WRITER, epoch=1, time_unix_ms=1) for i in (1, 2)]


def send(move: EpochMove, ids: list[int]) -> int:
    """Take the next group, which must have these edits, and return its number."""
    group = move.next_group(0.0)
    assert group is not None
    assert [row.id for row in group.rows] == ids
    return group.number


def test_a_refused_group_that_was_sent_before_is_sent_again_edit_by_edit() -> None:
    move, rows = EpochMove(), two_edits()
    move.begin_stream(rows, sent_id=2)
    move.on_refused(send(move, [1, 2]), Conflict("late"))
    assert not move.refused

    move.begin_stream(rows, sent_id=2)
    move.on_ack(send(move, [1]), AckLevel.QUORUM)
    move.on_refused(send(move, [2]), Conflict("late"))
    assert (list(move.refused), move.is_done) == ([2], True)


def test_an_edit_that_a_majority_has_is_not_handed_back_if_another_node_refuses_it() -> None:
    move, rows = EpochMove(), two_edits()
    move.begin_stream(rows[:1], sent_id=0)
    move.on_ack(send(move, [1]), AckLevel.QUORUM)

    move.begin_stream(rows[:1], sent_id=1)
    move.on_refused(send(move, [1]), Conflict("late"))
    assert (move.refused, move.is_done) == ({}, True)
