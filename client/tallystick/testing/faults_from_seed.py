"""`faults`: random or listed faults that run beside a block of a test."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self

from tallystick.testing.fault import Fault
from tallystick.testing.fault_runner import FaultRunner, check_plan
from tallystick.testing.nemesis import EVERY_S, SECONDS, draw_faults
from tallystick.testing.sync_cluster import SyncLocalCluster

if TYPE_CHECKING:
    from tallystick.testing.local_cluster import LocalCluster
    from tallystick.testing.sim_cluster import SimCluster

FAULTS_MAX: Final = 10_000
"""Maximum length of a list of faults."""
SHOWN_MAX: Final = 100
"""An error that leaves a block lists this many of its faults."""


@dataclass(slots=True)
class Trial:
    """One run of a scenario by `find` or `replay`.

    Attributes:
        plan: faults in place of those that the scenario's block names; None leaves them.
        blocks: blocks that the scenario entered.
    """

    plan: Sequence[Fault] | None
    blocks: list[FaultBlock] = field(default_factory=list)


TRIAL: Final[ContextVar[Trial | None]] = ContextVar("trial", default=None)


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
        self._blocking = cluster if isinstance(cluster, SyncLocalCluster) else None
        inner = cluster._inner if isinstance(cluster, SyncLocalCluster) else cluster  # noqa: SLF001
        check_plan(inner, plan)
        self.plan = list(plan)
        self._runner = FaultRunner(inner, plan)
        self._was_entered = False

    @property
    def begun(self) -> list[Fault]:
        """Faults that have begun so far."""
        return list(self._runner.begun)

    async def __aenter__(self) -> Self:
        if self._blocking is not None:
            raise TypeError("a SyncLocalCluster blocks: write `with faults(...)`")
        await self._start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not isinstance(error, GeneratorExit):  # a coroutine that is being closed can't wait
            await self._finish(error)

    def __enter__(self) -> Self:
        if self._blocking is None:
            raise TypeError("this cluster needs an event loop: write `async with faults(...)`")
        self._blocking._run(self._start())  # noqa: SLF001
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._blocking is not None:
            self._blocking._run(self._finish(error))  # noqa: SLF001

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
