"""Faults in which a stopped node loses its data folder or gets an older copy, and its replacement afterwards.

They are injected only if all other nodes have on disk that this node had more data. Otherwise nobody can detect the
loss, and no guarantee holds.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

from tallystick import AlreadyExists, Client, TallystickError
from tallystick_node.peers.identity import LogEnd
from tallystick_node.peers.member_logs import MemberLogs
from tallystick_node.runtime.member_data import LOGS_NAME
from tallystick_node.sim.node import SimNode

_RETRY_S: Final = 0.5


def _known_end(other: SimNode, node_id: str) -> LogEnd | None:
    """Return the end of a node's log as another node recorded it on disk, or None."""
    logs = MemberLogs("", "")  # empty ids, since it is used only for reading
    try:
        logs.load((other.config.data_folder / LOGS_NAME).read_bytes())
    except FileNotFoundError:
        return None
    return logs.end(node_id)


def is_known(nodes: Mapping[str, SimNode], node_id: str, kept_end: LogEnd | None) -> bool:
    """Whether all other nodes know that a node's log is longer than `kept_end`, or, for None, that it existed."""
    others = [_known_end(node, node_id) for name, node in nodes.items() if name != node_id]
    return all(known is not None and (kept_end is None or known > kept_end) for known in others)


def lose(node: SimNode) -> None:
    """Replace the disk of a stopped node by an empty one."""
    _clear(node.config.data_folder)
    node.machine.files.clear()


def keep(node: SimNode) -> None:
    """Copy all data of a stopped node, and replace the previous copy."""
    shutil.rmtree(_copy_of(node), ignore_errors=True)
    shutil.copytree(node.config.data_folder, _copy_of(node))
    node.machine.files.keep()
    node.kept_end = node.log_end


def bring_back(node: SimNode) -> None:
    """Restore all data of a stopped node from the copy."""
    _clear(node.config.data_folder)
    shutil.copytree(_copy_of(node), node.config.data_folder, dirs_exist_ok=True)
    node.machine.files.bring_back()


def _copy_of(node: SimNode) -> Path:
    return node.config.data_folder.with_name(f"copy-of-{node.name}")


def _clear(folder: Path) -> None:
    shutil.rmtree(folder)
    folder.mkdir()


async def replace_all(client: Client, node_ids: Collection[str]) -> None:
    """Replace members, and wait until they are voters again."""
    for node_id in node_ids:
        await client.members.replace(node_id)
        while True:
            try:
                await client.members.promote(node_id)
                break
            except AlreadyExists:
                break
            except TallystickError:
                await asyncio.sleep(_RETRY_S)
