"""Finds renewals of leases that cannot reach any node.

Their attempts fail alike until a fault ends or their time is over, and no node sees them. So they may be skipped.
"""
# ruff: noqa: SLF001

from __future__ import annotations

from collections.abc import Callable
from typing import Final, cast

from tallystick._rpc.calls import Calls
from tallystick._rpc.endpoint import Endpoint
from tallystick.leases.renewals import Renewals
from tallystick_node.sim.channel import SimChannel
from tallystick_node.sim.client_environment import SimEnvironment
from tallystick_node.sim.loop import Due, SimLoop
from tallystick_node.sim.waiting import frames_of

_SENDS: Final = Renewals._renew_together.__code__
_RETRIES: Final = Calls._unary.__code__
_CONNECTS: Final = Endpoint.connect.__code__


def is_cut_off(calls: Calls, is_unreachable: Callable[[str, str], bool]) -> bool:
    """Return whether a client has no connection, and cannot open one."""
    outside = calls.outside
    if not isinstance(outside, SimEnvironment):
        return False
    for endpoint in calls.endpoints.all():
        channel = cast("SimChannel | None", endpoint._channel)
        address = endpoint.address if channel is None else channel._address
        if endpoint.is_connected() or not is_unreachable(outside._place, address.rpartition(":")[0]):
            return False
    return True


def futile_renewals(loop: SimLoop, is_unreachable: Callable[[str, str], bool]) -> dict[Due, float]:
    """Return the timers at which such renewals wait, each with the time at which its renewal gives up."""
    deadlines_s: dict[object, float] = {}
    for task in loop.tasks_outside_nodes():
        if getattr(task.get_coro(), "cr_code", None) is not _SENDS:
            continue
        frames = frames_of(task)
        retrying = next((frame.f_locals for frame in frames if frame.f_code is _RETRIES), None)
        if retrying and frames[-1].f_code in (_RETRIES, _CONNECTS) and is_cut_off(retrying["self"], is_unreachable):
            deadlines_s[getattr(task, "_fut_waiter", task)] = retrying["retry"].deadline_s
    return {
        timer: deadline_s
        for future, deadline_s in deadlines_s.items()
        for timer in loop.timers()
        if timer.args and timer.args[0] is future
    }
