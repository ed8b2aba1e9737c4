"""Begins and ends a list of faults on a cluster, real or simulated, by the methods that both kinds have."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any, Final

from tallystick._util.signatures import signature
from tallystick.testing.fault import LEADER, Fault
from tallystick.testing.local_cluster import LocalCluster

if TYPE_CHECKING:
    from tallystick.testing.sim_cluster import SimCluster

_OF_ONE_NODE: Final = ("kill", "stop", "power_cut", "pause", "fill_disk")
"""A node has one of these at a time: it could not start or stop during another one."""


class FaultRunner:
    """Runs faults beside other tasks, once.

    Attributes:
        begun: faults that have begun, by time. Skipped ones are missing.
    """

    def __init__(self, cluster: LocalCluster | SimCluster, plan: Sequence[Fault]) -> None:
        self._cluster = cluster
        self._plan = sorted(plan, key=lambda fault: fault.at_s)
        self._timers: list[asyncio.TimerHandle] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._is_over = asyncio.Event()
        self._busy: set[str] = set()
        self.begun: list[Fault] = []

    def start(self) -> None:
        """Schedule the faults; their times count from now."""
        loop = asyncio.get_running_loop()
        # The clock is read once, since that advances it in a simulation: faults that never begin must change nothing.
        began_s = loop.time()
        self._timers = [loop.call_at(began_s + fault.at_s, self._begin, fault) for fault in self._plan]

    async def finish(self) -> None:
        """End all faults, heal the network, and wait for a leader if all nodes run. Raises a fault's first error."""
        for timer in self._timers:
            timer.cancel()
        self._is_over.set()
        outcomes = await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._call("heal")
        for outcome in outcomes:
            if outcome is not None:
                raise outcome
        if all(self._is_up(node) and not self._cluster.nodes[node].is_paused for node in self._cluster.node_ids):
            await self._cluster.wait_for_leader()

    def _begin(self, fault: Fault) -> None:
        self._tasks.append(asyncio.create_task(self._run(fault), name=repr(fault)))

    async def _run(self, fault: Fault) -> None:
        try:
            args = await self._resolve(fault)
            if args is None or self._is_over.is_set():
                return
            async with AsyncExitStack() as ends:
                if fault.kind in _OF_ONE_NODE:
                    await self._hit_nodes(fault, args, ends)
                else:
                    self.begun.append(fault)
                    await self._hit_others(fault, args, ends)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(fault.for_s):
                        await self._is_over.wait()
        except Exception as error:
            error.add_note(f"in {fault!r}")
            raise

    async def _resolve(self, fault: Fault) -> list[Any] | None:
        """Return the arguments with the leader's name in place of "leader"; None if the fault is skipped."""
        if LEADER not in fault.names or LEADER in self._cluster.node_ids:
            return list(fault.args)
        leader = await self._leader()
        if leader is None or (leader in fault.names and fault.kind not in _OF_ONE_NODE):  # not both ends of a link
            return None

        def named(arg: object) -> object:
            return [named(each) for each in arg] if isinstance(arg, tuple) else leader if arg == LEADER else arg

        return [named(arg) for arg in fault.args]

    async def _leader(self) -> str | None:
        if isinstance(self._cluster, LocalCluster):
            # A paused node would delay the fault until its status request times out.
            awake = [name for name, node in self._cluster.nodes.items() if node.is_running and not node.is_paused]
            return await self._cluster.leader(among=awake) if awake else None
        leaders = (name for name, node in self._cluster.nodes.items() if node.is_leader and not node.is_paused)
        return next(leaders, None)

    async def _hit_nodes(self, fault: Fault, args: Sequence[Any], ends: AsyncExitStack) -> None:
        count = len(fault.names)
        nodes = [node for node in dict.fromkeys(args[:count]) if node not in self._busy and self._is_up(node)]
        if not nodes:
            return
        self.begun.append(fault)
        self._busy.update(nodes)
        ends.callback(self._busy.difference_update, nodes)
        ends.push_async_callback(self._repair, fault.kind, nodes)
        await self._call(fault.kind, *nodes, *args[count:], **dict(fault.options))

    async def _repair(self, kind: str, nodes: Sequence[str]) -> None:
        if kind == "pause":
            await self._call("resume", *nodes)
        elif kind == "fill_disk":
            await self._call("heal_disk", *nodes)
        if down := [node for node in nodes if not self._is_up(node)]:
            await self._call("start", *down)

    async def _hit_others(self, fault: Fault, args: Sequence[Any], ends: AsyncExitStack) -> None:
        if fault.kind == "partition":
            await ends.enter_async_context(self._cluster.partitioned(*args))
            return
        await self._call(fault.kind, *args, **dict(fault.options))
        if fault.kind == "cut":
            ends.push_async_callback(self._call, "mend", *args)
        elif fault.kind in ("delay", "lose", "jump_clock"):
            ends.push_async_callback(self._call, fault.kind, *args[: len(fault.names)], 0.0)

    def _is_up(self, node: str) -> bool:
        if isinstance(self._cluster, LocalCluster):
            return self._cluster.nodes[node].is_running
        return self._cluster.nodes[node].is_up

    async def _call(self, method: str, *args: object, **options: object) -> None:
        result = getattr(self._cluster, method)(*args, **options)
        if inspect.isawaitable(result):
            await result


def check_plan(cluster: LocalCluster | SimCluster, plan: Sequence[Fault]) -> None:
    """Raise `TypeError` or `ValueError` for a fault that doesn't fit the cluster, before any fault begins.

    Ends of links are checked when their fault begins, since a client may get its name later.
    """
    for fault in plan:
        if not isinstance(fault, Fault):
            raise TypeError(f"a list of faults holds `Fault` values, not {type(fault).__name__}")
        try:
            signature(getattr(cluster, fault.kind)).bind(*fault.args, **dict(fault.options))
        except TypeError as error:
            raise TypeError(f"{fault!r}: {error}") from None
        known = (*cluster.node_ids, LEADER)
        if fault.kind in (*_OF_ONE_NODE, "jump_clock") and not all(
            arg in known for arg in fault.args[: len(fault.names)]
        ):
            raise ValueError(f"{fault!r} names a node that is none of {', '.join(known)}")
