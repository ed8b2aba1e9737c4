"""Finds the regular checks by which open contexts notice a node that is cut off, if they would find nothing new."""
# ruff: noqa: SLF001

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, cast

from tallystick._rpc.endpoint import Endpoint
from tallystick.contexts.leader_contact import Contact, LeaderContacts
from tallystick_node.sim.channel import SimChannel
from tallystick_node.sim.idle_node import IdleNode
from tallystick_node.sim.loop import Due, SimLoop
from tallystick_node.sim.waiting import frames_of

_CHECKS: Final = LeaderContacts.until_better_node.__code__


def settled_contact_checks(
    loop: SimLoop, nodes: Mapping[str, IdleNode], is_unreachable: Callable[[str, str], bool]
) -> set[Due]:
    """Return the timers of the checks after which the stream would stay at its node."""

    def is_settled(contacts: LeaderContacts, endpoint: Endpoint) -> bool:
        channel = cast("SimChannel | None", endpoint._channel)
        if channel is None:
            return False

        name = channel._address.rpartition(":")[0]
        is_served = name in nodes and not is_unreachable(channel._place, name) and nodes[name]._parts.status.has_leader
        _, last = contacts._checked.get(endpoint, (0.0, None))
        return len(contacts._calls.endpoints.all()) == 1 or is_served or last is Contact.NO_MAJORITY

    sleeping = set()
    for task in loop.tasks_outside_nodes():
        frames = frames_of(task)
        waiting = frames[-1].f_locals if frames and frames[-1].f_code is _CHECKS else None
        if waiting is not None and is_settled(waiting["self"], waiting["endpoint"]):
            sleeping.add(getattr(task, "_fut_waiter", task))
    return {timer for timer in loop.timers() if timer.args and any(timer.args[0] is each for each in sleeping)}
