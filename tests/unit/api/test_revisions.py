"""Revisions that clients send, as positions of this cluster."""

from __future__ import annotations

import pytest

from tallystick import Compacted, Reason, Unavailable
from tallystick.v1.common_pb2 import Revision
from tallystick_node.api.headers import NoHistory, position_in, position_of, revision, revisions_are_of


def test_a_node_that_has_applied_nothing_does_not_judge() -> None:
    """It does not know the group yet: another node may."""
    revisions_are_of(NoHistory(is_begun=False))
    assert position_of(Revision(group=7)) == 0
    for asked in (
        lambda: position_of(Revision(group=7, position=5)),
        lambda: position_in([Revision(group=7, position=5)]),
    ):
        with pytest.raises(Unavailable) as caught:
            asked()
        assert caught.value.reason is Reason.BEHIND


def test_a_session_that_has_seen_this_history_may_have_seen_others() -> None:
    revisions_are_of(NoHistory(group=7, position=9))
    assert revision(9) == Revision(group=7, position=9)
    assert position_in([Revision(group=1, position=500), Revision(group=7, position=3)]) == 3
    assert position_in([Revision(group=1)]) == position_in([]) == 0
    with pytest.raises(Compacted, match=r"revision 1.500 .* at 7.9"):
        position_in([Revision(group=1, position=500)])
