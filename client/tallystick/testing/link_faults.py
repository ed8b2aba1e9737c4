"""Faults of the links of a local cluster. An end of a link is a node, "clients", or a client's name."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager
from types import TracebackType

from tallystick.testing.fail_next import FailNext
from tallystick.testing.link_rules import CLIENTS
from tallystick.testing.local_processes import LocalProcesses
from tallystick.testing.timeline import Timeline


class LinkFaults(LocalProcesses):
    """The part of `LocalCluster` that changes its network."""

    timeline: Timeline
    _fail_next: FailNext

    async def partition(self, *groups: Collection[str]) -> None:
        """Cut all links between the groups, in both directions. Links that were cut before stay cut.

        Nodes without a group form another one: `partition(["a"])` separates a from all others. Clients reach every
        node, unless "clients" is in a group too: then they reach only the nodes of that group. A named client in no
        group is on the side of its place.

        Raises:
            ValueError: an unknown name, or one in two groups.
        """
        self.links.partition(groups)
        self.timeline.add_fault(f"partition {_text(groups)}")

    def partitioned(self, *groups: Collection[str]) -> Partitioned:
        """Return a `partition` for the time of a `with` or `async with` block. Its end mends only its own cuts.

        Raises:
            ValueError: (when entered) an unknown name, or one in two groups.

        Example:
            with cluster.partitioned([leader]):
                await agent.append(ops.set("/n", 2))
        """
        return Partitioned(lambda: self._partition_for_a_block(groups))

    @contextlib.contextmanager
    def _partition_for_a_block(self, groups: Sequence[Collection[str]]) -> Iterator[None]:
        owner = object()
        with self.links.changing() as rules:
            rules.partition(groups, owner)
        self.timeline.add_fault(f"partition {_text(groups)}")
        try:
            yield
        finally:
            with self.links.changing() as rules:
                rules.end_partition(owner)
            self.timeline.add_fault(f"end of partition {_text(groups)}")

    async def cut(self, source: str, target: str) -> None:
        """Hold back everything on the connections that `source` opens to `target`. The opposite link stays.

        "clients" stands for all clients without a place. If a client's link to a node is cut, requests do not arrive.
        If the link from a node is cut, requests are applied, but responses do not arrive.

        Raises:
            ValueError: an unknown name, or the same name twice. This also applies to the methods below.
        """
        self.links.cut(source, target)
        self.timeline.add_fault(f"cut {source} -> {target}")

    async def mend(self, source: str, target: str) -> None:
        """End a cut in one direction, also that of a partition. Data that was held back arrives."""
        with self.links.changing() as rules:
            rules.mend(source, target)
        self.timeline.add_fault(f"mend {source} -> {target}")

    async def drop(self, one: str, other: str) -> None:
        """Break the connections between two ends. They reconnect, but messages in transit are lost."""
        await self.links.drop(one, other)
        self.timeline.add_fault(f"drop {one} - {other}")

    async def delay(self, source: str, target: str, most_s: float, least_s: float = 0.0) -> None:
        """Delay each message in one direction by a random time in this range; 0 ends it. Connections keep their order.

        Raises:
            ValueError: an unknown name, or the range is not `0 <= least_s <= most_s`.

        Example:
            await cluster.delay("clients", "a", most_s=0.2, least_s=0.1)
        """
        with self.links.changing() as rules:
            rules.delay(source, target, most_s, least_s)
        self.timeline.add_fault(f"delay {source} -> {target} by {least_s:g} to {most_s:g} s")

    async def lose(self, source: str, target: str, share: float) -> None:
        """Lose each message in one direction with this probability; 0 ends it. A loss breaks its connection.

        A message is the data that the proxy reads at once, so one call may consist of several.

        Raises:
            ValueError: an unknown name, or the share is not between 0 and 1.

        Example:
            await cluster.lose("clients", "a", 0.1)
        """
        with self.links.changing() as rules:
            rules.lose(source, target, share)
        self.timeline.add_fault(f"lose {share:g} of {source} -> {target}")

    async def fail_next(self, count: int = 1, *, client: str = CLIENTS, after_effect: bool = False) -> None:
        """Make the next requests of these clients fail. They retry as they would in production.

        It concerns only clients from `connect` and `connect_via`, and not their status requests and lease renewals.

        Args:
            count: number of requests; it replaces what is left of an earlier call for this name.
            client: a client's name, or "clients" for all without a place.
            after_effect: a node applies each request, and its answer is lost. False: they reach no node.

        Raises:
            ValueError: a negative count, or no client has this name.

        Example:
            await cluster.fail_next(after_effect=True)
            await agent.append(ops.increment("/n"))  # sent twice, applied once
        """
        self.timeline.add_fault(self._fail_next.set(count, client=client, after_effect=after_effect))

    async def heal(self) -> None:
        """End all cuts, delays and losses, and `fail_next`. Held data arrives late, as if TCP had sent it again."""
        self.links.heal()
        self._fail_next.clear()
        self.timeline.add_fault("heal")


class Partitioned:
    """A partition that lasts for a `with` or `async with` block."""

    def __init__(self, begin: Callable[[], AbstractContextManager[None]]) -> None:
        self._begin = begin
        self._entered: list[AbstractContextManager[None]] = []

    def __enter__(self) -> None:
        block = self._begin()
        block.__enter__()
        self._entered.append(block)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._entered.pop().__exit__(None, None, None)

    async def __aenter__(self) -> None:
        self.__enter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.__exit__(kind, error, trace)


def _text(groups: Sequence[Collection[str]]) -> str:
    return " | ".join(", ".join(group) for group in groups)
