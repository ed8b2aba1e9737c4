"""Reads and writes the messages in the inboxes of agents."""
# ruff: noqa: S608 - the statements are made of constants

from __future__ import annotations

from collections.abc import Sequence

from tallystick_node.core.types import Target
from tallystick_node.core.workflows.records import Message, address
from tallystick_node.storage.sqlite import Value
from tallystick_node.storage.state.workflow_rows import AGENT, WorkflowRows
from tallystick_node.storage.state.workflow_schema import HAS_NOT_ENDED


class Inboxes(WorkflowRows):
    """The part of `SqlWorkflowTables` for messages."""

    def message(self, target: Target, key: str) -> Message | None:
        return self._message(f"WHERE {AGENT} AND key = ?", *target[:2], key)

    def first_message(self, target: Target) -> Message | None:
        turn = f"SELECT number FROM runs INDEXED BY runs_in_queue WHERE {AGENT} AND {HAS_NOT_ENDED} AND has_turn = 1"
        firsts = (self.taken_by(target, taker) for taker in ("", address(self._number(turn, *target[:2]))))
        return min(filter(None, firsts), default=None)

    def count_messages(self, target: Target, taker: str = "") -> int:
        return self._number(f"SELECT count(*) FROM messages WHERE {AGENT} AND taker = ?", *target[:2], taker)

    def taken_by(self, target: Target, taker: str) -> Message | None:
        which = f"INDEXED BY messages_by_taker WHERE {AGENT} AND taker = ? ORDER BY number LIMIT 1"
        return self._message(which, *target[:2], taker)

    def taken(self, before_unix_ms: int, limit: int) -> Sequence[Message]:
        which = "WHERE taken_unix_ms > 0 AND taken_unix_ms < ? ORDER BY taken_unix_ms, number LIMIT ?"
        return [Message(*row) for row in self._select("messages", which, before_unix_ms, limit)]

    def save_message(self, message: Message) -> None:
        self._put("messages", message)
        self._note(Target(message.namespace, message.agent))

    def remove_message(self, message: Message) -> None:
        self._delete("messages", "number = ?", message.number)

    def _message(self, which: str, *values: Value) -> Message | None:
        return next(map(Message._make, self._look_up("messages", which, *values)), None)
