"""Clients that were closed for good are remembered for a short time."""

from __future__ import annotations

from tallystick_node.contexts.limits import YJS_REFUSED_CLIENTS, YJS_REFUSED_S
from tallystick_node.contexts.yjs.connection import RecentRefusals


def test_only_final_codes_are_remembered_and_asking_does_not_prolong_them() -> None:
    refusals = RecentRefusals()
    refusals.add("ada", 4404, 0)
    refusals.add("bob", 4503, 0)
    assert refusals.code_of("bob", 0) is None
    assert [refusals.code_of("ada", now_s) for now_s in (0, YJS_REFUSED_S - 1, YJS_REFUSED_S)] == [4404, 4404, None]


def test_the_oldest_are_forgotten() -> None:
    refusals = RecentRefusals()
    for client in range(YJS_REFUSED_CLIENTS + 1):
        refusals.add(client, 4422, 0)
    assert [refusals.code_of(client, 0) for client in (0, 1)] == [None, 4422]
