"""Faults of the links of a simulated cluster: methods that take effect at once, and refuse unknown names beforehand.

An end of a link is a node, "clients", or a client's name. A named client has links of its own in the network, and a
fault of its place, which is "clients" or a node, is applied to them too.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterator, Sequence
from contextlib import contextmanager
from itertools import permutations, product
from typing import Any, Final

from tallystick.testing.fail_next import FailNext
from tallystick.testing.link_rules import Partitioned
from tallystick.testing.timeline import Timeline
from tallystick_node.sim.network import CLIENTS, Network
from tallystick_node.sim.node import SimNode
from tallystick_node.sim.trace import Trace

OBSERVER: Final = "observer"
"""Place of the client that asks the nodes for their status; no fault concerns it."""

type Link = tuple[str, str]

_UNTIL_MENDED: Final = object()
"""Cause of a cut that no `partitioned` block ends."""


class LinkFaults:
    """Faults of the links of one cluster.

    Attributes:
        nodes: nodes by name.
        network: network between the nodes.
        timeline: faults and client calls so far.
    """

    def __init__(self, network: Network, trace: Trace, timeline: Timeline) -> None:
        self.nodes: dict[str, SimNode] = {}
        self.network = network
        self.trace = trace
        self.timeline = timeline
        self._fail_next = FailNext()
        self._place_of: dict[str, str] = {}
        """Places of the named clients."""
        self._causes: dict[Link, set[object]] = {}
        """For each cut link, the blocks that keep it cut, or `_UNTIL_MENDED`."""

    def partition(self, *groups: Collection[str]) -> Done:
        """Block all traffic between groups in both directions. Traffic within a group and existing cuts do not change.

        Nodes in no group form one together: `partition(["a"])` separates a from all others. Clients reach every node,
        unless "clients" is in a group; then they reach only the nodes of that group. A named client in no group is on
        the side of its place.

        Raises:
            ValueError: a name is unknown or given twice.
        """
        self._partition(groups, _UNTIL_MENDED)
        return DONE

    def partitioned(self, *groups: Collection[str]) -> Partitioned:
        """Return a `partition` for the time of a `with` or `async with` block. Its end mends only its own cuts.

        Example:
            with cluster.partitioned([leader]):
                await agent.append(ops.set("/n", 2))

        Raises:
            ValueError: (when entered) a name is unknown or given twice.
        """
        return Partitioned(lambda: self._partition_for_a_block(groups))

    def cut(self, source: str, target: str) -> Done:
        """Block traffic from `source` to `target`. "clients" stands for all clients without a place.

        Raises:
            ValueError: a name is unknown. This also applies to the methods below.
        """
        links = self._links(source, target)
        self._record(f"cut {source}>{target}", f"cut {source} -> {target}")
        for link in links:
            self._cut(link, _UNTIL_MENDED)
        return DONE

    def mend(self, source: str, target: str) -> Done:
        """End a cut in one direction; delayed messages arrive."""
        links = self._links(source, target)
        self._record(f"mend {source}>{target}", f"mend {source} -> {target}")
        for link in links:
            self._restore(link)
        return DONE

    def drop(self, one: str, other: str) -> Done:
        """Break connections between two ends. They reconnect, but messages in transit are lost."""
        links = self._links(one, other)
        self._record(f"drop {one}-{other}", f"drop {one} - {other}")
        for link in links:
            self.network.drop(*link)
        return DONE

    def delay(self, source: str, target: str, most_s: float, least_s: float = 0.0) -> Done:
        """Delay each message in one direction by a random time. Messages of different connections may be reordered."""
        links = self._links(source, target)
        text = f"delay {source} -> {target} by {least_s:g} to {most_s:g} s"
        self._record(f"delay {source}>{target} {most_s:g}", text)
        self.network.delay_s.update(dict.fromkeys(links, (least_s, most_s)))
        return DONE

    def lose(self, source: str, target: str, share: float) -> Done:
        """Lose each message in one direction with this probability; 0 ends it. A loss breaks its connection.

        Example:
            cluster.lose("clients", "a", 0.1)

        Raises:
            ValueError: a name is unknown, or the share is not between 0 and 1.
        """
        links = self._links(source, target)
        if not 0 <= share <= 1:
            raise ValueError(f"share must be between 0 and 1, not {share}")
        self._record(f"lose {source}>{target} {share:g}", f"lose {share:g} of {source} -> {target}")
        self.network.loss_share.update(dict.fromkeys(links, share))
        return DONE

    def fail_next(self, count: int = 1, *, client: str = CLIENTS, after_effect: bool = False) -> Done:
        """Make the next requests of clients fail; each attempt of a call is one. The client retries as always.

        Status requests and lease renewals pass. A later call for the same name replaces this one.

        Example:
            cluster.fail_next(2, client="booker", after_effect=True)

        Args:
            client: a client's name, or "clients" for all without a place, which share the count.
            after_effect: a node applies the request, and its answer is lost; a refused request does not count.

        Raises:
            ValueError: the count is negative, or no client has this name.
        """
        text = self._fail_next.set(count, client=client, after_effect=after_effect)
        self._record(f"fail next {client} {count} {after_effect}", text)
        return DONE

    def heal(self) -> Done:
        """End all cuts, delays and losses, and `fail_next`. Delayed messages arrive late, as after a retransmission."""
        self._record("heal")
        self._causes.clear()
        self._fail_next.clear()
        self.network.heal()
        return DONE

    def _record(self, step: str, text: str = "") -> None:
        """Add a fault to the trace, whose lines never change since seeds keep their hashes, and to the timeline."""
        self.trace.add(step)
        self.timeline.add_fault(text or step)

    # Cuts.

    def _partition(self, groups: Sequence[Collection[str]], cause: object) -> None:
        side_of: dict[str, int | None] = dict.fromkeys(self.nodes) | self._group_numbers(groups)
        for name, place in self._place_of.items():
            if name not in side_of and place in side_of:
                side_of[name] = side_of[place]
        self._record("partition " + "|".join(",".join(group) for group in groups), f"partition {_text(groups)}")
        for source, target in permutations([end for end in self._ends() if end in side_of], 2):
            if side_of[source] != side_of[target]:
                self._cut((source, target), cause)

    @contextmanager
    def _partition_for_a_block(self, groups: Sequence[Collection[str]]) -> Iterator[None]:
        cause = object()
        self._partition(groups, cause)
        try:
            yield
        finally:
            if not self.network.loop.is_closed():  # the block may be around the cluster's end
                self._record("end of partition", f"end of partition {_text(groups)}")
                for link, causes in list(self._causes.items()):
                    if causes == {cause}:
                        self._restore(link)
                    causes.discard(cause)

    def _group_numbers(self, groups: Sequence[Collection[str]]) -> dict[str, int]:
        group_of: dict[str, int] = {}
        for number, group in enumerate(groups):
            if isinstance(group, str):
                raise ValueError(f"a group is a list of names, not {group!r}")  # noqa: TRY004 - one error for callers
            self._check_ends(*group)
            for name in group:
                if name in group_of:
                    raise ValueError(f"{name!r} is named twice")
                group_of[name] = number
        return group_of

    def _cut(self, link: Link, cause: object) -> None:
        self._causes[link] = self._causes_of(link) | {cause}
        self.network.cut(*link)

    def _causes_of(self, link: Link) -> set[object]:
        """Return the causes of a link's cut, which may also have been made or ended directly in the network."""
        return self._causes.get(link, {_UNTIL_MENDED}) if self.network.is_cut(*link) else set()

    def _restore(self, link: Link) -> None:
        self._causes.pop(link, None)
        self.network.restore(*link)

    # Ends.

    def _add_end(self, name: str, place: str) -> None:
        """Give a named client its links, with the faults that those of its place have now."""
        if name in {*self.nodes, CLIENTS, OBSERVER}:
            raise ValueError(f"a client can't have the name of a node, {CLIENTS!r} or {OBSERVER!r}: {name!r}")
        if name in self._place_of:
            if self._place_of[name] != place:
                raise ValueError(f"clients named {name!r} have the place {self._place_of[name]!r}, not {place!r}")
            return
        self._place_of[name] = place
        for node_id in self.nodes:
            for own, shared in (((name, node_id), (place, node_id)), ((node_id, name), (node_id, place))):
                for cause in self._causes_of(shared):
                    self._cut(own, cause)
                self.network.copy_delay_and_loss(shared, own)

    def _links(self, source: str, target: str) -> list[Link]:
        """Return a link, and those of the named clients at its ends."""
        self._check_ends(source, target)
        return list(product(self._with_named(source), self._with_named(target)))

    def _with_named(self, end: str) -> list[str]:
        return [end, *(name for name, place in self._place_of.items() if place == end)]

    def _ends(self) -> tuple[str, ...]:
        return (*self.nodes, CLIENTS, *self._place_of)

    def _check_ends(self, *names: str) -> None:
        for name in names:
            if name not in self._ends():
                raise ValueError(f"{name!r} is none of {', '.join(self._ends())}")


def _text(groups: Sequence[Collection[str]]) -> str:
    return " | ".join(", ".join(group) for group in groups)


class Done:
    """Awaitable of something that has happened already. Awaiting it is optional, and lets no other task run."""

    def __await__(self) -> Generator[Any]:
        yield from ()


DONE: Final = Done()
