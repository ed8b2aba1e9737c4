"""Keeps `disk_reserve_bytes` free for the commands with which a full store can free space again."""

from __future__ import annotations

from typing import Final

from tallystick_node.consensus.replica import Replica
from tallystick_node.core.access import Checked
from tallystick_node.core.agent_deletions import DeleteAgents
from tallystick_node.core.branches import DeleteBranch
from tallystick_node.core.checkpoint_deletions import DeleteCheckpoints
from tallystick_node.core.contexts import DeleteContext
from tallystick_node.core.erasures import EraseAgent
from tallystick_node.core.leases import ExpireLease, ReleaseLease
from tallystick_node.core.logs import DeleteAgent
from tallystick_node.core.payloads import CollectPayloads
from tallystick_node.core.retention import CompactLog, SetRetention
from tallystick_node.core.teams import DeleteTeamCheckpoint
from tallystick_node.core.workflows.runs import RemoveEndedRuns
from tallystick_node.encoding.commands import decode_commands
from tallystick_node.encoding.errors import WireError
from tallystick_node.services.applier import Outcomes
from tallystick_node.storage.state.database import Database

_FREE_SPACE: Final = (
    CollectPayloads,
    CompactLog,
    DeleteAgent,
    DeleteAgents,
    DeleteBranch,
    DeleteCheckpoints,
    DeleteContext,
    DeleteTeamCheckpoint,
    EraseAgent,
    RemoveEndedRuns,
    SetRetention,
    # A lease that could not end would keep its agent from being deleted.
    ExpireLease,
    ReleaseLease,
)


def follow_free_space(replica: Replica[Outcomes], database: Database, free_bytes: int, reserve_bytes: int) -> None:
    """Set what the replica may write.

    A deletion doesn't shrink the database, so its free pages count too. The journal can't use them, so they make up
    at most half of the reserve. Nothing is accepted within the last quarter, since a node that can't write its journal
    drops out of the cluster.
    """
    may_use_reserve = reserve_bytes // 4 <= free_bytes < reserve_bytes
    reusable_bytes = database.size_bytes - database.wal_bytes - database.used_bytes if may_use_reserve else 0
    replica.accepts_writes = free_bytes + min(max(reusable_bytes, 0), reserve_bytes // 2) >= reserve_bytes
    replica.may_use_reserve = _frees_space if may_use_reserve else None


def _frees_space(data: bytes) -> bool:
    try:
        commands = decode_commands(data)
    except WireError:  # Only a newer node can have forwarded it.
        return False
    return all(isinstance(each.command if isinstance(each, Checked) else each, _FREE_SPACE) for each in commands)
