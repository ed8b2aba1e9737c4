"""`faults`: runs random or listed faults beside a block of a test, on a real or a simulated cluster."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import Collection, Iterable, Sequence
from contextlib import AsyncExitStack
from contextvars import ContextVar
from dataclasses import dataclass, field
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self

from tallystick._util.signatures import signature
from tallystick.testing.fault import LEADER, Fault
from tallystick.testing.local_cluster import LocalCluster
from tallystick.testing.nemesis import EVERY_S, SECONDS, draw_faults
from tallystick.testing.sync_cluster import SyncLocalCluster

if TYPE_CHECKING:
    from tallystick.testing.sim_cluster import SimCluster

FAULTS_MAX: Final = 10_000
"""Maximum length of a list of faults."""
SHOWN_MAX: Final = 100
"""An error that leaves a block lists this many of its faults."""

TRIAL: Final[ContextVar[Trial | None]] = ContextVar("trial", default=None)

_OF_ONE_NODE: Final = ("kill", "stop", "power_cut", "pause", "fill_disk")
"""A node has one of these at a time: it could not start or stop during another one."""


@dataclass(slots=True)
class Trial:
    """One run of a scenario by `find` or `replay`.

    Attributes:
        plan: faults in place of those that the scenario's block names; None leaves them.
        blocks: blocks that the scenario entered.
    """

    plan: Sequence[Fault] | None
    blocks: list[FaultBlock] = field(default_factory=list)


def faults(
    cluster: LocalCluster | SyncLocalCluster | SimCluster,
    seed: int | Iterable[Fault] | None = None,
    *,
    kinds: Collection[str] | None = None,
    seconds: float = SECONDS,
    every_s: float = EVERY_S,
) -> FaultBlock:
    """Return a context manager that runs faults beside its block: `async with`, or `with` on a `SyncLocalCluster`.

    At the end of the block, also after an error, its faults have ended, the network is healed, and a leader is elected.
    A fault is skipped if it needs a leader and there is none, or if its node is down, or is paused or has a full disk
    by another fault. The end of a fault also ends one of the same kind on the same link or clock.

    Example:
        async with faults(cluster, 7, kinds=["kill", "partition"]):
            await book_trip(client)
        async with faults(cluster, [Fault("kill", "leader", at_s=0.5, for_s=2.0)]):
            await book_trip(client)

    Args:
        seed: source of random faults, or a list of at most `FAULTS_MAX` faults. None: the seed of the `SimCluster`.
        kinds: kinds of random faults, named as the cluster's methods; None: all that `Fault` has.
        seconds: random faults begin in this time, and last up to 25 seconds; at most 1000 times `every_s`.
        every_s: mean time between random faults. They overlap.

    Raises:
        ValueError: an unknown kind or node, an invalid time, too many faults, or no seed for real nodes.
        TypeError: the arguments of a listed fault don't fit its method.
    """
    source = getattr(cluster, "seed", None) if seed is None else seed
    if source is None:
        raise ValueError("real nodes have no seed of their own: call faults(cluster, seed), with a number")
    plan = draw_faults(source, cluster.node_ids, kinds, seconds, every_s) if isinstance(source, int) else list(source)
    trial = TRIAL.get()
    return FaultBlock(cluster, plan if trial is None or trial.plan is None else trial.plan)


class FaultBlock:
    """Context manager that `faults` returns; used once.

    Attributes:
        plan: all its faults, also those that come too late for the block.
    """

    def __init__(self, cluster: LocalCluster | SyncLocalCluster | SimCluster, plan: Sequence[Fault]) -> None:
        if len(plan) > FAULTS_MAX:
            raise ValueError(f"a block has at most {FAULTS_MAX} faults, not {len(plan)}")
        self._run_blocking = cluster._run if isinstance(cluster, SyncLocalCluster) else None  # noqa: SLF001
        inner = cluster._inner if isinstance(cluster, SyncLocalCluster) else cluster  # noqa: SLF001
        _check_plan(inner, plan)
        self.plan = list(plan)
        self._runner = _FaultRunner(inner, plan)
        self._was_entered = False

    @property
    def begun(self) -> list[Fault]:
        """Faults that have begun so far."""
        return list(self._runner.begun)

    async def __aenter__(self) -> Self:
        if self._run_blocking is not None:
            raise TypeError("a SyncLocalCluster blocks: write `with faults(...)`")
        await self._start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not isinstance(error, GeneratorExit):  # a coroutine that is being closed can't wait
            await self._finish(error)

    def __enter__(self) -> Self:
        if self._run_blocking is None:
            raise TypeError("this cluster needs an event loop: write `async with faults(...)`")
        self._run_blocking(self._start())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._run_blocking is not None:
            self._run_blocking(self._finish(error))

    async def _start(self) -> None:
        if self._was_entered:
            raise RuntimeError("this block of faults was used before: call faults(...) again")
        self._was_entered = True
        if (trial := TRIAL.get()) is not None:
            trial.blocks.append(self)
        self._runner.start()

    async def _finish(self, error: BaseException | None) -> None:
        if error is not None:
            begun = self.begun
            error.add_note(f"faults that began in the block ({len(begun)}): {as_python(begun[:SHOWN_MAX])}")
        try:
            await self._runner.finish()
        except Exception as other:
            if error is None:
                raise
            error.add_note(f"the faults did not run or end as planned: {other!r}")  # the test's own error comes first


def as_python(plan: Sequence[Fault]) -> str:
    """Return a list of faults as Python, one on each line."""
    return "".join(("[\n", *(f"    {fault!r},\n" for fault in plan), "]")) if plan else "[]"


class _FaultRunner:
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


def _check_plan(cluster: LocalCluster | SimCluster, plan: Sequence[Fault]) -> None:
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
