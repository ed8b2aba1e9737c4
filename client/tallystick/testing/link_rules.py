"""Which directions between the ends of a local cluster's links are cut, delayed or lossy. It opens no connection."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from itertools import product
from types import TracebackType
from typing import Final, NamedTuple

CLIENTS: Final = "clients"
"""Name of all clients without a place, as an end of links."""
CLIENT_ENDS_MAX: Final = 100
"""Names of clients in one cluster. Each has up to two ports for each node."""


class End(NamedTuple):
    """A node, or the clients of one name and place.

    Attributes:
        place: the node, the node beside which the clients are, or `CLIENTS`.
        name: of the clients, maybe empty; None for a node.
    """

    place: str
    name: str | None = None


UNNAMED: Final = End(CLIENTS, "")
"""Clients without a name or a place, and all that connect to `cluster.endpoints` by themselves."""

type Way = tuple[End, End]
"""Source and target."""


@dataclass(slots=True)
class Rule:
    """The faults of one direction.

    Attributes:
        cut_by: the owners of its cuts, so that the end of one partition leaves those of another.
    """

    cut_by: set[object] = field(default_factory=set)
    delay_s: tuple[float, float] | None = None
    lost_share: float = 0.0


class LinkRules:
    """The faults between all ends. A method that raises `ValueError` has changed nothing."""

    def __init__(self) -> None:
        self._ends = [UNNAMED]
        self._rules: dict[Way, Rule] = {}

    def __getitem__(self, way: Way) -> Rule:
        return self._rules.get(way) or Rule()

    def add_node(self, node_id: str) -> None:
        """Add a node without faults."""
        if node_id in self.names:
            raise ValueError(f"{node_id!r} is already the name of a node or of clients")
        self._ends += [End(node_id), End(node_id, "")]

    def remove_node(self, node_id: str) -> None:
        """Remove a node, and the clients beside it."""
        self._ends = [end for end in self._ends if end.place != node_id]
        self._rules = {way: rule for way, rule in self._rules.items() if node_id not in (way[0].place, way[1].place)}

    def add_client(self, name: str, place: str) -> End:
        """Return the end of such clients. A new one has the faults of its place."""
        places = [end.place for end in self._ends if end.name == ""]
        if place not in places:
            raise ValueError(f"the place {place!r} is not one of {', '.join(places)}")
        if name in places:
            raise ValueError(f"a client's name must differ from {', '.join(places)}, not be {name!r}")
        new, unnamed = End(place, name), End(place, "")
        if new in self._ends:
            return new
        if name in self.names:
            raise ValueError(f"clients named {name!r} have another place than {place!r}")
        if sum(bool(end.name) for end in self._ends) >= CLIENT_ENDS_MAX:
            raise ValueError(f"a cluster has at most {CLIENT_ENDS_MAX} names of clients: use a name again")
        self._ends.append(new)
        for (source, target), rule in list(self._rules.items()):
            if unnamed in (source, target):
                way = (new, target) if source == unnamed else (source, new)
                self._rules[way] = replace(rule, cut_by=set(rule.cut_by))
        return new

    def forget_clients(self) -> None:
        """Remove the clients that have a name."""
        self._ends = [end for end in self._ends if not end.name]
        self._rules = {way: rule for way, rule in self._rules.items() if not (way[0].name or way[1].name)}

    @property
    def names(self) -> tuple[str, ...]:
        """All names of ends."""
        return tuple(dict.fromkeys(end.name or end.place for end in self._ends))

    def ways(self, source: str, target: str) -> list[Way]:
        """Return the directions that these names stand for."""
        self._check(source, target)
        if source == target:
            raise ValueError(f"{source!r} has no link to itself")
        sources, targets = ([end for end in self._ends if name in end] for name in (source, target))
        return [way for way in product(sources, targets) if _are_linked(*way)]

    def cut(self, source: str, target: str) -> None:
        """Cut a direction."""
        for rule in self._between(source, target):
            rule.cut_by.add(None)

    def mend(self, source: str, target: str) -> None:
        """End all cuts of a direction."""
        for rule in self._between(source, target):
            rule.cut_by.clear()

    def partition(self, groups: Sequence[Collection[str]], owner: object = None) -> None:
        """Cut both directions between the groups. Nodes without a group form another one."""
        group_of: dict[str | None, int] = {}
        for number, group in enumerate(groups):
            if isinstance(group, str):
                raise ValueError(f"a group is a list of names, not {group!r}")  # noqa: TRY004 - one error for callers
            for name in group:
                self._check(name)
                if name in group_of:
                    raise ValueError(f"{name!r} is named twice")
                group_of[name] = number
        sides = {
            end: group_of.get(end.name, group_of.get(end.place))
            for end in self._ends
            if end.place != CLIENTS or CLIENTS in group_of or end.name in group_of
        }
        for source, target in product(sides, repeat=2):
            if sides[source] != sides[target] and _are_linked(source, target):
                self._rules.setdefault((source, target), Rule()).cut_by.add(owner)

    def end_partition(self, owner: object) -> None:
        """End the cuts of this owner."""
        for rule in self._rules.values():
            rule.cut_by.discard(owner)

    def delay(self, source: str, target: str, most_s: float, least_s: float) -> None:
        """Set the delay of a direction."""
        if not 0 <= least_s <= most_s < math.inf:
            raise ValueError(f"a delay needs 0 <= least_s <= most_s, not least_s={least_s} and most_s={most_s}")
        for rule in self._between(source, target):
            rule.delay_s = (least_s, most_s) if most_s else None

    def lose(self, source: str, target: str, share: float) -> None:
        """Set the share of lost messages of a direction."""
        if not 0 <= share <= 1:
            raise ValueError(f"share must be between 0 and 1, not {share}")
        for rule in self._between(source, target):
            rule.lost_share = share

    def heal(self) -> None:
        """End all faults."""
        self._rules.clear()

    def _between(self, source: str, target: str) -> list[Rule]:
        return [self._rules.setdefault(way, Rule()) for way in self.ways(source, target)]

    def _check(self, *names: str) -> None:
        for name in names:
            if name not in self.names:
                raise ValueError(f"{name!r} is not one of {', '.join(self.names)}")


def _are_linked(one: End, other: End) -> bool:
    """Whether data can pass between two ends: clients talk only to nodes."""
    return one != other and None in (one.name, other.name)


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
