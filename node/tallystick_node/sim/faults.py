"""Faults of a simulated cluster: methods that take effect at once, and refuse unknown names beforehand."""

from __future__ import annotations

import random
import shutil
import sqlite3
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

from tallystick.testing.node_machine import check_clock
from tallystick_node.contexts.documents.sql_schema import FILE_NAME
from tallystick_node.peers.identity import LogEnd
from tallystick_node.sim import lost_data
from tallystick_node.sim.host import QUICK_SYNC_S, UNIX_START_MS
from tallystick_node.sim.link_faults import DONE, Done, LinkFaults
from tallystick_node.sim.node import SimNode

_KEPT: Final = "kept"
"""Name of the folder with the copy, next to that of the documents."""
_COLUMNS: Final = (("updates", "data"), ("states", "state"), ("updates", "edit"), ("documents", "guid"))


class Faults(LinkFaults):
    """Faults of one cluster: those of its links, and of its nodes."""

    # Processes.

    def kill(self, *node_ids: str) -> Done:
        """Kill nodes at the same time, as by SIGKILL. Their disks keep everything that was written."""
        for node in self._record_node_fault("kill", node_ids):
            node.kill()
        return DONE

    def power_cut(self, *node_ids: str) -> Done:
        """Cut the power of nodes at the same time. Unsynced data is lost, and peers are not notified."""
        for node in self._record_node_fault("power cut", node_ids):
            node.kill(power=True)
        return DONE

    def pause(self, *node_ids: str) -> Done:
        """Pause nodes: their connections stay open, but they do not answer."""
        for node in self._record_node_fault("pause", node_ids):
            node.pause()
        return DONE

    def resume(self, *node_ids: str, clock_stood: bool = False) -> Done:
        """Resume paused nodes; others are not affected.

        Args:
            clock_stood: their monotonic clocks stopped during the pause, as on a suspended machine.
        """
        for node in self._record_node_fault("resume", node_ids):
            node.resume(clock_stood=clock_stood)
        return DONE

    # Disks.

    def slow_disk(self, node_id: str, most_s: float) -> Done:
        """Make each sync take up to this many seconds."""
        (node,) = self._known([node_id])
        self._record(f"slow disk {node_id} {most_s:g}", f"slow disk of {node_id}, up to {most_s:g} s")
        node.machine.sync_s = (QUICK_SYNC_S[0], max(most_s, QUICK_SYNC_S[1]))
        return DONE

    def stick_disk(self, node_id: str) -> Done:
        """Block all syncs until `heal_disk` or the end of the process."""
        (node,) = self._known([node_id])
        self._record(f"stuck disk {node_id}")
        node.machine.stick()
        return DONE

    def fill_disk(self, node_id: str, room_bytes: int = 0) -> Done:
        """Limit the free space of the disk. Raises `ValueError` for a negative size."""
        (node,) = self._known([node_id])
        if room_bytes < 0:
            raise ValueError(f"room_bytes must be a number of bytes, 0 or more, not {room_bytes}")
        self._record(f"full disk {node_id} {room_bytes}", f"fill disk of {node_id}, {room_bytes} bytes left")
        node.machine.files.room_bytes = room_bytes
        return DONE

    def heal_disk(self, node_id: str) -> Done:
        """Make the disk fast, responsive and nearly empty again."""
        (node,) = self._known([node_id])
        self._record(f"heal disk {node_id}", f"heal disk of {node_id}")
        node.machine.sync_s = QUICK_SYNC_S
        node.machine.unstick()
        node.machine.files.refill()
        return DONE

    def rot(self, node_id: str) -> bool:
        """Flip a bit of a stored journal; return whether there was one. The node must stop when it reads it."""
        (node,) = self._known([node_id])
        where = node.machine.files.rot()
        self._record(f"rot {node_id} {where}")
        node.machine.is_rotten = node.machine.is_rotten or bool(where)
        return bool(where)

    def rot_state(self, node_id: str) -> bool:
        """Flip a bit in the database of a stopped node, which must then fetch a peer's copy; return whether it had one.

        Raises:
            ValueError: the node is running.
        """
        (node,) = self._known([node_id])
        if node.is_up:
            raise ValueError(f"node {node_id} runs: its database may be read at any time")
        where = node.rot_state()
        self._record(f"rot state {node_id} {where}")
        return where >= 0

    def lose_folder(self, node_id: str) -> bool:
        """Give a stopped node an empty disk; return whether the other nodes can detect that, else nothing happens.

        The node must then be replaced, see `lost_data.replace_all`.

        Raises:
            ValueError: the node is running. This also applies to the methods below.
        """
        return self._lose_data(node_id, None, lost_data.lose)

    def keep_folder(self, node_id: str) -> Done:
        """Copy the disk of a stopped node."""
        node = self._down(node_id)
        self._record(f"keep folder {node_id}")
        lost_data.keep(node)
        return DONE

    def bring_back_folder(self, node_id: str) -> bool:
        """Restore the disk from the copy; return whether there is one and the other nodes can detect that."""
        kept_end = self._down(node_id).kept_end
        return kept_end is not None and self._lose_data(node_id, kept_end, lost_data.bring_back)

    def _lose_data(self, node_id: str, kept_end: LogEnd | None, happen: Callable[[SimNode], None]) -> bool:
        node = self._down(node_id)
        is_done = lost_data.is_known(self.nodes, node_id, kept_end)
        self._record(f"lose folder {node_id} {is_done}")
        if is_done:
            happen(node)
            node.machine.has_lost_data = node.machine.has_lost_documents = True
        return is_done

    def _down(self, node_id: str) -> SimNode:
        (node,) = self._known([node_id])
        if node.is_up:
            raise ValueError(f"node {node_id} runs: its data folder is in use")
        return node

    # Documents.

    def kill_worker(self, node_id: str) -> Done:
        """Kill the document worker of a node, which then starts another one."""
        (node,) = self._known([node_id])
        self._record(f"kill worker {node_id}")
        if node.worker is not None:
            node.worker.kill()
        return DONE

    def stall_worker(self, node_id: str) -> Done:
        """Block the document worker, until `wake_worker` or until its node kills it."""
        (node,) = self._known([node_id])
        self._record(f"stall worker {node_id}")
        if node.worker is not None:
            node.worker.stands = True
        return DONE

    def wake_worker(self, node_id: str) -> Done:
        """Unblock the document worker."""
        (node,) = self._known([node_id])
        self._record(f"wake worker {node_id}")
        if node.worker is not None:
            node.worker.stands = False
        return DONE

    def rot_documents(self, node_id: str) -> bool:
        """Flip a bit in the documents of a stopped node, which must then fetch its peers'; return whether it had any.

        Raises:
            ValueError: the node is running. This also applies to the methods below.
        """
        (node,) = self._known([node_id])
        is_done = self._damage_documents(node_id, "rot", lambda folder: bool(_rot_documents(folder, node.machine.rng)))
        node.machine.are_documents_rotten = node.machine.are_documents_rotten or is_done
        return is_done

    def keep_documents(self, node_id: str) -> bool:
        """Copy the documents of a stopped node; return whether there were any."""
        return self._damage_documents(node_id, "keep", _keep_documents)

    def bring_back_documents(self, node_id: str) -> bool:
        """Restore the documents from the copy; return whether there was one."""
        return self._damage_documents(node_id, "bring back", _bring_back_documents)

    def lose_documents(self, node_id: str) -> bool:
        """Remove the documents of a stopped node; return whether there were any."""
        return self._damage_documents(node_id, "lose", _lose_documents)

    def _damage_documents(self, node_id: str, what: str, happen: Callable[[Path], bool]) -> bool:
        (node,) = self._known([node_id])
        if node.is_up:
            raise ValueError(f"node {node_id} runs: its documents are in use")
        is_done = happen(node.documents_folder)
        self._record(f"{what} documents {node_id} {is_done}")
        if is_done and what != "keep":
            node.machine.has_lost_documents = True
        return is_done

    # Clocks.

    def jump_clock(self, node_id: str, offset_s: float) -> Done:
        """Set the offset of the wall clock. Raises `ValueError` if that leaves the years 1970 to 9998."""
        (node,) = self._known([node_id])
        check_clock(UNIX_START_MS / 1000 + self.network.loop.now_s, offset_s)
        self._record(f"jump {node_id} {offset_s:g}", f"jump clock of {node_id} to {offset_s:+g} s")
        node.machine.wall_offset_s = offset_s
        return DONE

    def _record_node_fault(self, fault: str, node_ids: Collection[str]) -> Sequence[SimNode]:
        """Return the nodes of a fault, and add it to the timeline. The nodes add it to the trace."""
        nodes = self._known(node_ids)
        if nodes:
            self.timeline.add_fault(f"{fault} {', '.join(node_ids)}")
        return nodes

    def _known(self, node_ids: Collection[str]) -> Sequence[SimNode]:
        for node_id in node_ids:
            if node_id not in self.nodes:
                raise ValueError(f"{node_id!r} is none of {', '.join(self.nodes)}")
        return [self.nodes[node_id] for node_id in node_ids]


# Faults in the stored documents of a stopped node. A bit is flipped in a row or anywhere in the file, which damages one
# document, all, or nothing relevant. Old copies and losses are consistent, so no checksum of the database detects them.


def _rot_documents(folder: Path, rng: random.Random) -> str:
    """Flip a bit; return its position, or "" if there are no documents."""
    path = folder / FILE_NAME
    if not path.exists():
        return ""
    table, column = rng.choice(_COLUMNS)
    if rng.random() < 0.5 and _rot_row(path, table, column, rng):
        return f"{table}.{column}"
    data = bytearray(path.read_bytes())
    place = _flip(data, rng)
    path.write_bytes(data)
    return str(place)


def _rot_row(path: Path, table: str, column: str, rng: random.Random) -> bool:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        rows = connection.execute(
            f"SELECT rowid, {column} FROM {table} WHERE length({column}) > 0 ORDER BY rowid"  # noqa: S608 - names of ours
        ).fetchall()
        if not rows:
            return False
        number, value = rng.choice(rows)
        rotten = bytearray(value)
        _flip(rotten, rng)
        connection.execute(f"UPDATE {table} SET {column} = ? WHERE rowid = ?", (bytes(rotten), number))  # noqa: S608
    return True


def _flip(data: bytearray, rng: random.Random) -> int:
    place = rng.randrange(len(data))
    data[place] ^= 1 << rng.randrange(8)
    return place


def _keep_documents(folder: Path) -> bool:
    """Copy the documents and replace the previous copy; return whether there were any."""
    if not folder.exists():
        return False
    shutil.rmtree(folder.with_name(_KEPT), ignore_errors=True)
    shutil.copytree(folder, folder.with_name(_KEPT))
    return True


def _bring_back_documents(folder: Path) -> bool:
    """Restore the documents from the copy; return whether there was one."""
    kept = folder.with_name(_KEPT)
    if not kept.exists():
        return False
    shutil.rmtree(folder, ignore_errors=True)
    kept.rename(folder)
    return True


def _lose_documents(folder: Path) -> bool:
    """Remove the documents; return whether there were any."""
    if not folder.exists():
        return False
    shutil.rmtree(folder)
    return True
