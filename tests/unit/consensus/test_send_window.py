"""A follower whose answers were lost gets entries again soon, although the leader's link to it never broke."""

from __future__ import annotations

import pytest

from tallystick_node.consensus import send_window
from tallystick_node.consensus.send_window import SendWindow
from tests.unit.consensus.helpers import TUNING, Group


@pytest.mark.parametrize("is_probed", [True, False], ids=["probed", "full window"])
def test_a_follower_catches_up_within_a_few_heartbeats(monkeypatch, is_probed):
    monkeypatch.setattr(send_window, "SEND_WINDOW_BYTES", 500)
    group = Group()
    leader = group.elect()
    follower = next(member for member in group.members.values() if member is not leader)
    group.cut.add(follower.replica.node_id)
    if is_probed:
        leader.replica.peer_connected(follower.replica.node_id)
    for number in range(10):
        leader.replica.propose(b"%016d" % number, b"x" * 100)
        group.wait(0.01)
    assert follower.journal.last_index == leader.journal.last_index - 10

    group.cut.clear()
    group.wait(3 * TUNING.heartbeat_s)

    assert follower.journal.last_index == leader.journal.last_index


def test_the_answer_to_a_heartbeat_says_nothing_about_later_entries():
    window = SendWindow(probing=True)
    window.heartbeat_sent(4, now_s=0.0)
    window.sent(9, 100, now_s=0.0)
    window.drop_lost(4)
    assert window.is_full(0.1)


def test_the_answer_to_an_earlier_message_says_nothing_about_entries():
    window = SendWindow(probing=True)
    window.sent(9, 100, now_s=0.0)
    window.heartbeat_sent(4, now_s=0.1)
    window.drop_lost(3)
    assert window.is_full(0.1)
    window.drop_lost(4)
    assert not window.is_full(0.1)
