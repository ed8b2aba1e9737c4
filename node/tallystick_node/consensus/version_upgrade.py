"""Choose the peer version that a cluster uses: the newest one that every member reads, learners included.

The leader writes the version into the log, in an entry with the same members. A node writes additions of that version
only after it has applied the entry (`Replica.version`), so older programs never find them in the log.

- Only members that are connected to the leader count, since a disconnected one may come back with an older program.
- Each of them must have the newest members in its log first. Otherwise it would see a change of members and a new
  version as one step.
- Neither rule holds below `OLDEST_VERSION`, since every node that is admitted reads that one. So the data of an older
  release can be written as soon as a majority is up.
- The log of a new cluster starts with this entry. The leader does not wait for members that have not started yet: they
  must read the newest version.
- The group does not change: 1 in a new cluster, as released programs expect, and its own number in a restored one.
- The entry also gives the cluster its id for the effects of steps, which the leader has drawn.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from tallystick_node.consensus.members import Members
from tallystick_node.versions import NEWEST_VERSION, OLDEST_VERSION


class VersionView(NamedTuple):
    """What the leader knows when it chooses the version.

    Attributes:
        members: newest ones in its log, committed or not.
        peer_versions: newest minor peer version that each connected node reads.
        informed: members that have the newest members in their log.
        is_settled: those members, and an entry of the leader's own term, are committed.
        is_unused: no command was ever added to the log.
        effects_id: random id that the cluster gets, unless it has one.
    """

    members: Members
    peer_versions: Mapping[str, int]
    informed: frozenset[str]
    is_settled: bool
    is_unused: bool
    effects_id: bytes = b""


def raised_members(leader_id: str, view: VersionView) -> Members | None:
    """Return the members with a higher version if all of them read it, else None."""
    members, others = view.members, [node_id for node_id in view.members.node_ids if node_id != leader_id]
    unknown = NEWEST_VERSION if view.is_unused else OLDEST_VERSION
    version = min([NEWEST_VERSION, *(view.peer_versions.get(node_id, unknown) for node_id in others)])
    if not (view.is_unused or view.informed.issuperset(others)):
        version = OLDEST_VERSION
    if version <= members.version or not (view.is_unused or view.is_settled):
        return None
    return members.numbered(version, members.group, members.effects_id or view.effects_id)
