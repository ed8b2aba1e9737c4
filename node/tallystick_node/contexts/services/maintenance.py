"""Looks after what each node stores for a document by itself, beside the content that all nodes share.

Each member is asked on its own, learners too. No majority is needed, and a member that does not answer is named in the
result. The content and its ids stay as they are, so edits continue meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from typing import Final, Protocol

from tallystick._generated.maintenance_pb2 import MaintenanceReply, MaintenanceRequest
from tallystick.errors import TallystickError
from tallystick.v1 import context_pb2
from tallystick_node.contexts.ids import ContextId
from tallystick_node.core.contexts import ContextRecord

_ANSWER_SHARE: Final = 0.5
"""Share of a call's time that members have to answer. The rest is left for naming those that did not."""


class Members(Protocol):
    """The members of the cluster, including this node."""

    @property
    def member_ids(self) -> Collection[str]:
        """Ids of voters and learners."""
        ...

    async def maintenance(self, node_id: str, request: MaintenanceRequest) -> MaintenanceReply:
        """Send a request to a member. Raises TallystickError if it does not answer."""
        ...


class ContextMaintenance:
    """Trims documents on all members, and lists and discards the late edits that they kept aside."""

    def __init__(self, members: Members) -> None:
        self._members = members

    async def trim(self, record: ContextRecord, timeout_s: float) -> list[context_pb2.NodeTrim]:
        """Drop the history of a document on every member that answers; return the result of each."""
        replies = await self._ask(
            record, dict.fromkeys(self._members.member_ids, MaintenanceRequest(trim=True)), timeout_s
        )
        nodes = []
        for node_id, reply in replies.items():
            node = context_pb2.NodeTrim(error=reply) if isinstance(reply, str) else reply.trimmed
            node.node_id = node_id
            nodes.append(node)
        return nodes

    async def late_edits(
        self, record: ContextRecord, after_node_id: str, after_number: int, timeout_s: float
    ) -> tuple[list[context_pb2.LateEdit], list[str]]:
        """Return the next page of late edits, all of one member, and who did not answer."""
        tasks = {
            node_id: MaintenanceRequest(list_after=after_number if node_id == after_node_id else 0)
            for node_id in self._members.member_ids
            if node_id >= after_node_id
        }
        unanswered = []
        for node_id, reply in (await self._ask(record, tasks, timeout_s)).items():
            if isinstance(reply, str):
                unanswered.append(node_id)
            elif reply.late_edits:
                for edit in reply.late_edits:
                    edit.node_id = node_id
                return list(reply.late_edits), unanswered
        return [], unanswered

    async def discard(self, record: ContextRecord, through_numbers: Mapping[str, int], timeout_s: float) -> list[str]:
        """Discard each member's late edits up to a number; return the members that did not answer."""
        tasks = {
            node_id: MaintenanceRequest(discard_through=through_numbers[node_id])
            for node_id in self._members.member_ids
            if node_id in through_numbers
        }
        replies = await self._ask(record, tasks, timeout_s)
        return [node_id for node_id, reply in replies.items() if isinstance(reply, str)]

    async def _ask(
        self, record: ContextRecord, tasks: dict[str, MaintenanceRequest], timeout_s: float
    ) -> dict[str, MaintenanceReply | str]:
        """Send each member its task; return the replies or error messages, in the order of the node ids."""

        async def ask(node_id: str) -> MaintenanceReply | str:
            request = MaintenanceRequest(id=ContextId(record.guid, record.epoch).to_proto())
            request.MergeFrom(tasks[node_id])
            try:
                async with asyncio.timeout(timeout_s * _ANSWER_SHARE):
                    return await self._members.maintenance(node_id, request)
            except TimeoutError:
                return f"node {node_id} did not answer in time"
            except TallystickError as error:
                return error.message

        node_ids = sorted(tasks)
        return dict(zip(node_ids, await asyncio.gather(*map(ask, node_ids)), strict=True))
