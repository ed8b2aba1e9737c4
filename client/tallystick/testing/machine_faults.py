"""Faults of a real node's machine, without root: a wrong clock, a full disk and a power cut."""

from __future__ import annotations

import abc
import math
import time
from collections.abc import Collection, Sequence
from pathlib import Path

from tallystick.testing.local_processes import LocalProcesses
from tallystick.testing.node_machine import NodeMachine, check_clock
from tallystick.testing.timeline import Timeline


class MachineFaults(LocalProcesses, abc.ABC):
    """The part of `LocalCluster` that changes the machines of its nodes."""

    timeline: Timeline

    async def jump_clock(self, node_id: str, offset_s: float) -> None:
        """Set the offset of a node's wall clock, positive or negative; 0 ends it. It outlasts restarts.

        The times in the node's log and audit log, and the checks of TLS handshakes, keep the true time.

        Raises:
            ValueError: an unknown name, or an offset that moves the clock out of the years 1970 to 9998.

        Example:
            await cluster.jump_clock("a", 3600)  # a is an hour ahead, and raises the alarm CLOCK_SKEW
        """
        machine = self._machine(node_id)
        check_clock(time.time(), offset_s)
        machine.set_clock(offset_s)
        self.timeline.add_fault(f"jump_clock {node_id} {offset_s:+g} s")

    async def fill_disk(self, node_id: str, room_bytes: int = 0) -> None:
        """Limit the free space of a node's disk until `heal_disk`. It outlasts restarts.

        The node reports this space, its journal uses it up, and a write to the journal that does not fit fails with
        ENOSPC. As in the simulation, the node's other files are not limited. Below `disk_reserve_bytes` the node
        refuses writes, which it notices within half a second.

        Raises:
            ValueError: an unknown name, or negative `room_bytes`.

        Example:
            await cluster.fill_disk("a")
        """
        machine = self._machine(node_id)
        if not 0 <= room_bytes < math.inf:
            raise ValueError(f"room_bytes must be a number of bytes, 0 or more, not {room_bytes}")
        machine.set_room(int(room_bytes))
        self.timeline.add_fault(f"fill_disk {node_id}, {room_bytes} bytes free")

    async def heal_disk(self, node_id: str) -> None:
        """End `fill_disk`. The node accepts writes again within a second, without a restart.

        Raises:
            ValueError: an unknown name.
        """
        self._machine(node_id).set_room(None)
        self.timeline.add_fault(f"heal_disk {node_id}")

    async def power_cut(self, *node_ids: str) -> None:
        """Cut the power of nodes, all at once: they are killed, and their connections go silent until `start`.

        The journal is cut back to its last sync, and the state database to its last checkpoint. Other files, and the
        names in folders, stay as the process left them. A node that is not running loses nothing.

        Raises:
            ValueError: an unknown name.

        Example:
            await cluster.power_cut(*cluster.node_ids)
            await cluster.start(*cluster.node_ids)  # every acknowledged write is there
        """
        nodes = [self.nodes[node_id] for node_id in self._known(node_ids)]
        running = [node for node in nodes if node.is_running]
        self.timeline.add_fault(f"power_cut {', '.join(node_ids)}")
        for node in running:
            node.pause()  # so that no node runs while another one is killed
        for node in nodes:
            self._silence(node.node_id)
        for node in running:
            node.kill()
            self._machine(node.node_id).lose_unsynced()

    @abc.abstractmethod
    def _known(self, node_ids: Collection[str]) -> Collection[str]:
        """Return the names. Raises `ValueError` if one is not a node."""

    @abc.abstractmethod
    def _silence(self, node_id: str) -> None:
        """Let no data and no end of a connection pass to or from this node, until it starts again."""

    def _plan(
        self,
        node_id: str,
        addresses: tuple[str, str],
        flags: Sequence[str],
        *,
        among: Collection[str],
        data_folder: Path | None = None,
    ) -> None:
        super()._plan(node_id, addresses, flags, among=among, data_folder=data_folder)
        node = self.nodes[node_id]
        node.machine = NodeMachine(self.folder.absolute() / f"{node_id}.machine", node.plan.data_folder)

    def _machine(self, node_id: str) -> NodeMachine:
        self._known([node_id])
        machine = self.nodes[node_id].machine
        if machine is None:
            raise ValueError(f"node {node_id!r} was not prepared by this cluster")
        return machine
