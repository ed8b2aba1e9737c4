"""The statuses of nodes as rows and problems."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tallystick import EndpointStatus, Member, NodeStatus, Reason, Role
from tallystick.errors import REASONS
from tallystick_node.console.formats import line, size

Row = dict[str, str]
_UNKNOWN: Final = {"lag": "–", "rate": "–", "used": "–", "free": ""}  # noqa: RUF001


class Rates:
    """Log entries that each node applied per second, between two readings."""

    def __init__(self) -> None:
        self._last: dict[str, tuple[float, int]] = {}

    def update(self, statuses: Sequence[NodeStatus], now_s: float) -> dict[str, float]:
        """Return the rates by node. A node has none at its first reading, and after a restart that took it back."""
        last, self._last = self._last, {status.node_id: (now_s, status.applied_index) for status in statuses}
        return {
            node_id: (index - last[node_id][1]) / (now_s - last[node_id][0])
            for node_id, (_, index) in self._last.items()
            if node_id in last and index >= last[node_id][1] and now_s > last[node_id][0]
        }


def node_rows(found: Sequence[EndpointStatus], rates: dict[str, float]) -> list[Row]:
    """Return a row for each member, by name."""
    answers = {one.status.node_id: one.status for one in found if one.status is not None}
    silent = {one.endpoint for one in found if one.status is None}
    head = max(status.commit_index for status in answers.values())
    reporter = max(answers.values(), key=lambda status: (status.role is Role.LEADER, status.term))
    members = {member.node_id: member for member in reporter.members}
    return [
        _row(answers[node_id], members.get(node_id), head, rates.get(node_id))
        if node_id in answers
        else _row_without_answer(members[node_id], reporter, was_asked=members[node_id].client_endpoint in silent)
        for node_id in sorted({*answers, *members})
    ]


def _row(status: NodeStatus, member: Member | None, head: int, rate: float | None) -> Row:
    return {
        "node": line(status.node_id),
        "role": "learner" if member is not None and member.is_learner else str(status.role),
        "tone": {Role.LEADER: "ts-good", Role.FOLLOWER: ""}.get(status.role, "ts-warn"),
        "lag": f"{max(0, head - status.applied_index):,}",
        "rate": _UNKNOWN["rate"] if rate is None else f"{rate:,.0f}",
        "used": size(status.journal_size_bytes + status.database_size_bytes),
        "free": f"{size(status.disk_free_bytes)} free",
    }


def _row_without_answer(member: Member, reporter: NodeStatus, *, was_asked: bool) -> Row:
    """A client with a token asks only the endpoints that it was given."""
    if was_asked or not member.connected:
        return {"node": line(member.node_id), "role": "unreachable", "tone": "ts-bad", **_UNKNOWN}
    leads = member.node_id == reporter.leader_id
    return {"node": line(member.node_id), "role": "leader" if leads else "not asked", "tone": "", **_UNKNOWN}


def problems(statuses: Sequence[NodeStatus]) -> list[str]:
    """Return a sentence for a missing leader, for nodes of different clusters, and for each alarm."""
    found = []
    if len({status.cluster_id for status in statuses}) > 1:
        found.append("These nodes belong to different clusters. Check the --endpoints of the console.")
    if not any(status.leader_id for status in statuses):
        found.append("The cluster has no leader. Check that more than half of its nodes run.")
    for status in statuses:
        for alarm in status.alarms:
            code = alarm.partition(":")[0]
            advice = REASONS[Reason(code)].advice if code in Reason.__members__ else "`tallystick status` has details."
            why = status.alarm_reasons.get(alarm, "").rstrip(".")
            found.append(f"Node {status.node_id}: {alarm}{f' ({why})' if why else ''}. {advice}")
    return list(dict.fromkeys(found))
