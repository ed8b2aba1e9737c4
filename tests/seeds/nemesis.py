"""Draws scripts of faults from a seed: the kinds of the public test kit, and those that only the simulation has."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import permutations
from typing import Final

from tallystick.testing import nemesis
from tallystick.testing.fault import Fault
from tallystick_node.sim.network import CLIENTS
from tests.seeds.script import CLOCK_STOOD, Step

_GAP_S: Final = (0.05, 1.2)
_QUIET_S: Final = 1.0
"""Maximum time before the first fault."""
SPARES: Final = ("x", "y")
"""Nodes that are added to clusters whose members change."""


class Nemesis(nemesis.Nemesis):
    """Draws scripts.

    Args:
        node_ids: nodes that may have faults.
        kinds: kinds of faults from `KINDS`; repeated ones are drawn more often.
    """

    def __init__(self, rng: random.Random, node_ids: Sequence[str], kinds: Sequence[str]) -> None:
        super().__init__(rng, node_ids)
        self._kinds = list(kinds)
        self._steps: list[Step] = []
        self._rotten: str | None = None

    @classmethod
    def script(
        cls,
        seed: int,
        node_ids: Sequence[str],
        seconds: float,
        kinds: Collection[str] | None = None,
        *,
        contexts: bool = False,
        members: bool = False,
    ) -> list[Step]:
        """Return the script of a seed.

        Args:
            contexts: whether the nodes store shared documents, which can have faults too.
            members: whether members change. Then no node loses data for good: how many may depends on the members.

        Raises:
            ValueError: a kind is unknown.
        """
        known = (*KINDS, *CONTEXT_KINDS) if contexts else KINDS
        if members:
            known = (*(kind for kind in known if kind not in _LOSSES), *MEMBER_KINDS)
        chosen = known if kinds is None else [kind for kind in known if kind in kinds]
        for kind in kinds or ():
            if kind not in _ALL_DRAWS:
                raise ValueError(f"{kind!r} is none of {', '.join(sorted(_ALL_DRAWS))}")
        return cls(random.Random(f"nemesis {seed}"), node_ids, chosen).draw(seconds)

    def draw(self, seconds: float) -> list[Step]:
        """Draw a script. Call it only once."""
        at_s = self._rng.uniform(0.0, _QUIET_S)
        while at_s < seconds and self._kinds:
            _ALL_DRAWS[self._rng.choice(self._kinds)](self, at_s)
            at_s += self._rng.uniform(*_GAP_S)
        ends = {_end(fault) for fault in self.faults} - {None}  # delays that were drawn together share one `heal`
        steps = (*self._steps, *map(_beginning, self.faults), *ends)
        return sorted(Step(round(step.at_s, 3), step.kind, step.args) for step in steps if step.at_s < seconds)

    # Kinds of faults.

    def blackout(self, at_s: float) -> None:
        """Cut the power of several machines at once, and restart them one by one."""
        victims = self._rng.sample(self._nodes, self._rng.randint(2, len(self._nodes))) if len(self._nodes) > 1 else []
        self._add(at_s, "power_cut", *sorted(victims))
        for victim in victims:
            self._add(at_s + self._rng.uniform(0.05, 1.5), "start", victim)

    def absence(self, at_s: float) -> None:
        """Cut the power of a machine for so long that the others may have removed the journal that it needs."""
        victim = self._node()
        self._add(at_s, "power_cut", victim)
        self._add(at_s + self._rng.uniform(6.0, 14.0), "start", victim)

    def suspend(self, at_s: float) -> None:
        """Suspend a machine, including its clock."""
        victim = self._victim()
        self._add(at_s, "pause", victim)
        self._add(at_s + self._rng.choice((1.0, 5.0)) * self._rng.random(), "resume", victim, CLOCK_STOOD)

    def slow_disk(self, at_s: float) -> None:
        """Slow down syncs."""
        node = self._node()
        self._add(at_s, "slow_disk", node, self._rng.choice(("0.01", "0.1", "0.5")))
        self._add(at_s + self._some_s(), "heal_disk", node)

    def stuck_disk(self, at_s: float) -> None:
        """Block syncs."""
        node = self._node()
        self._add(at_s, "stick_disk", node)
        self._add(at_s + self._some_s(), "heal_disk", node)

    def rot(self, at_s: float) -> None:
        """Flip a bit of a journal while its node is down. Limited to one node, since it may lose data for good."""
        if self._may_rot():
            self._down(at_s, "rot")

    def lose_folder(self, at_s: float) -> None:
        """Restart a node with an empty disk, sometimes while only the nodes that are furthest behind are up.

        Limited to one node, as `rot`.
        """
        if self._may_rot():
            self._return_with_less(at_s, "lose_folder")

    def old_folder(self, at_s: float) -> None:
        """Restart a node with an older copy of its disk. Limited to one node, as `rot`."""
        if self._may_rot():
            self._down(at_s, "keep_folder")
            self._return_with_less(at_s + self._rng.uniform(3.0, 8.0), "bring_back_folder")

    def _return_with_less(self, at_s: float, kind: str) -> None:
        assert self._rotten is not None
        others = self._rng.sample([name for name in self._nodes if name != self._rotten], len(self._nodes) - 1)
        absent, present = others[: len(others) // 2], others[len(others) // 2 :]
        if self._rng.random() < 0.5:
            self._down(at_s, kind)
            return
        self._add(at_s, "stop", *absent)
        at_s += self._rng.uniform(2.5, 4.0)  # the other nodes commit entries meanwhile
        self._add(at_s, "power_cut", *present, self._rotten)
        self._add(at_s + 0.1, kind, self._rotten)
        self._add(at_s + 0.2, "start", *absent, self._rotten)
        self._add(at_s + self._rng.uniform(1.0, 5.0), "start", *present)

    def kill_worker(self, at_s: float) -> None:
        """Kill the document worker of a node, but not the node."""
        self._add(at_s, "kill_worker", self._node())

    def stall_worker(self, at_s: float) -> None:
        """Block the document worker of a node, perhaps until its node kills it."""
        node = self._node()
        self._add(at_s, "stall_worker", node)
        self._add(at_s + self._rng.choice((0.5, 3.0, 12.0)) * self._rng.random(), "wake_worker", node)

    def rot_documents(self, at_s: float) -> None:
        """Flip a bit of the documents while their node is down. Limited to one node, as `rot`."""
        if self._may_rot():
            self._down(at_s, "rot_documents")

    def lose_documents(self, at_s: float) -> None:
        """Remove the documents of a node. Limited to one node, as `rot`."""
        if self._may_rot():
            self._down(at_s, "lose_documents")

    def old_documents(self, at_s: float) -> None:
        """Replace the documents of a node by an older copy. Limited to one node, as `rot`."""
        if self._may_rot():
            self._down(at_s, "keep_documents")
            self._down(at_s + self._rng.uniform(1.0, 8.0), "bring_back_documents")

    def _may_rot(self) -> bool:
        """Choose the one node that may lose data permanently; return False if there are fewer than 3 nodes."""
        if self._rotten is None and len(self._nodes) > 2:
            self._rotten = self._node()
        return self._rotten is not None

    def _down(self, at_s: float, kind: str) -> None:
        """Kill the node that may lose data, and apply a fault while it is down."""
        assert self._rotten is not None
        self._add(at_s, "kill", self._rotten)
        self._add(at_s + 0.1, kind, self._rotten)
        self._add(at_s + self._some_s(), "start", self._rotten)

    def rot_state(self, at_s: float) -> None:
        """Flip a bit of a database while its node is down; the node then fetches a copy from a peer."""
        node = self._node()
        self._add(at_s, "kill", node)
        self._add(at_s + 0.1, "rot_state", node)
        self._add(at_s + self._some_s(), "start", node)

    def late(self, at_s: float) -> None:
        """Deliver some Raft messages late and in any order."""
        source, target = self._rng.sample(self._nodes, 2) if len(self._nodes) > 1 else self._nodes * 2
        for_s, most_s = self._rng.uniform(0.01, 0.3), self._rng.uniform(0.01, 1.0)
        self._add(at_s, "late", source, target, f"{for_s:.3f}", f"{most_s:.3f}")

    def repeat(self, at_s: float) -> None:
        """Deliver some Raft messages twice."""
        for source, target in permutations(self._nodes, 2):
            self._add(at_s, "repeat", source, target, f"{self._rng.uniform(0.05, 1.0):.3f}")

    def add(self, at_s: float) -> None:
        """Add a node, perhaps one that was removed, and make it a voter."""
        node = self._rng.choice([*self._nodes, *SPARES])
        self._add(at_s, "add", node)
        self._add(at_s + self._rng.uniform(0.1, 2.0), "promote", node)

    def remove(self, at_s: float) -> None:
        """Remove a node."""
        self._add(at_s, "remove", self._rng.choice([*self._nodes, *SPARES]))

    def replace(self, at_s: float) -> None:
        """Let a member begin again with an empty disk."""
        node = self._node()
        self._add(at_s, "replace", node)
        self._add(at_s + self._rng.uniform(0.1, 2.0), "promote", node)

    def transfer(self, at_s: float) -> None:
        """Let another node lead."""
        self._add(at_s, "transfer", self._node())

    def desert(self, at_s: float) -> None:
        """Cut off a node with the clients, and ask for the removal of all others.

        It must not make itself a majority.
        """
        node = self._node()
        others = [name for name in self._nodes if name != node]
        if not others:
            return
        self._add(at_s, "partition", f"{node},{CLIENTS}", ",".join(others))
        self._add(at_s + self._rng.uniform(0.0, 0.1), "remove", *others)
        self._add(at_s + self._rng.uniform(1.0, 3.0), "heal")

    def heal(self, at_s: float) -> None:
        """End all cuts and delays."""
        self._add(at_s, "heal")

    def _add(self, at_s: float, kind: str, *args: str) -> None:
        self._steps.append(Step(at_s, kind, args))


_ENDS: Final = {  # the action that ends a fault, and how many of the fault's arguments it takes
    "kill": ("start", 1),
    "stop": ("start", 1),
    "power_cut": ("start", 1),
    "pause": ("resume", 1),
    "partition": ("heal", 0),
    "cut": ("mend", 2),
    "delay": ("heal", 0),
    "fill_disk": ("heal_disk", 1),
}


def _beginning(fault: Fault) -> Step:
    words = (
        ",".join(arg) if isinstance(arg, tuple) else arg if isinstance(arg, str) else f"{arg:g}" for arg in fault.args
    )
    return Step(fault.at_s, "jump" if fault.kind == "jump_clock" else fault.kind, tuple(words))


def _end(fault: Fault) -> Step | None:
    if fault.for_s is None:
        return None
    kind, count = _ENDS[fault.kind]
    return Step(fault.at_s + fault.for_s, kind, fault.args[:count])


_DRAWS: Final[Mapping[str, Callable[[Nemesis, float], None]]] = {
    "kill": Nemesis.kill,
    "stop": Nemesis.stop,
    "power_cut": Nemesis.power_cut,
    "blackout": Nemesis.blackout,
    "absence": Nemesis.absence,
    "pause": Nemesis.pause,
    "suspend": Nemesis.suspend,
    "partition": Nemesis.partition,
    "one_way": Nemesis.one_way,
    "partial": Nemesis.partial,
    "drop": Nemesis.drop,
    "delay": Nemesis.delay,
    "slow_disk": Nemesis.slow_disk,
    "stuck_disk": Nemesis.stuck_disk,
    "full_disk": Nemesis.full_disk,
    "rot": Nemesis.rot,
    "rot_state": Nemesis.rot_state,
    "lose_folder": Nemesis.lose_folder,
    "old_folder": Nemesis.old_folder,
    "jump": Nemesis.jump,
    "late": Nemesis.late,
    "repeat": Nemesis.repeat,
    "heal": Nemesis.heal,
}

KINDS: Final[tuple[str, ...]] = (*_DRAWS, "kill", "power_cut", "partition", "drop", "heal")
"""Kinds of faults, repeated by weight."""

_CONTEXT_DRAWS: Final[Mapping[str, Callable[[Nemesis, float], None]]] = {
    "kill_worker": Nemesis.kill_worker,
    "stall_worker": Nemesis.stall_worker,
    "rot_documents": Nemesis.rot_documents,
    "old_documents": Nemesis.old_documents,
    "lose_documents": Nemesis.lose_documents,
}

CONTEXT_KINDS: Final[tuple[str, ...]] = (*_CONTEXT_DRAWS, "kill_worker")
"""Additional kinds for nodes that store shared documents."""

_MEMBER_DRAWS: Final[Mapping[str, Callable[[Nemesis, float], None]]] = {
    "add": Nemesis.add,
    "remove": Nemesis.remove,
    "replace": Nemesis.replace,
    "transfer": Nemesis.transfer,
    "desert": Nemesis.desert,
}

MEMBER_KINDS: Final[tuple[str, ...]] = (*_MEMBER_DRAWS, "add", "add", "remove")
"""Additional kinds for clusters whose members change."""

_LOSSES: Final = ("rot", "rot_state", "lose_folder", "old_folder")
_ALL_DRAWS: Final = {**_DRAWS, **_CONTEXT_DRAWS, **_MEMBER_DRAWS}
