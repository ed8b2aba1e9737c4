"""Encrypted nodes and members without a master key: links, and the alarm."""

from __future__ import annotations

from copy import replace

import pytest

from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.identity import PeerEncryption
from tallystick_node.peers.limits import PLAIN_MEMBER_S
from tallystick_node.peers.plain_members import PlainMembers
from tests.unit.access.audit.helpers import logged
from tests.unit.peers.helpers import Recorder, linked, local, serving
from tests.wait import until


def test_the_alarm_comes_after_an_hour_and_ends_with_the_key(caplog):
    plain, now_s = {"d"}, 0.0
    members = PlainMembers(PeerEncryption.ON, plain.copy, lambda: now_s)
    for now_s in (0.0, PLAIN_MEMBER_S - 1, PLAIN_MEMBER_S, PLAIN_MEMBER_S + 1):
        members.look()
        assert list(members.alarms) == (["UNENCRYPTED:d"] if now_s >= PLAIN_MEMBER_S else [])
    assert len(logged(caplog, "member_not_encrypted")) == 1
    plain.clear()
    members.look()
    assert not members.alarms


@pytest.mark.parametrize(("own", "alarms"), [(PeerEncryption.OFF, []), (PeerEncryption.REQUIRED, ["UNENCRYPTED:d"])])
def test_a_plain_node_has_no_alarm_and_one_that_requires_keys_has_it_at_once(own, alarms):
    members = PlainMembers(own, lambda: {"d"}, lambda: 0.0)
    members.look()
    assert list(members.alarms) == alarms


async def test_a_node_that_requires_encryption_opens_no_link_to_a_plain_one(caplog):
    async with serving("b") as b:
        strict = replace(local("a"), encryption=PeerEncryption.REQUIRED)
        async with linked(strict, {"b": b.endpoint}, Recorder()) as links:
            await until(lambda: any("require_encryption" in each.why for each in logged(caplog, "peer_unreachable")))
            assert not links.connected
            assert links.refused_by(Refusal.NOT_ENCRYPTED)
