"""The pending writes of tasks. They are stored without a condition, since they may come before or after any checkpoint.

In the state, `/writes/CHECKPOINT` has:

| member | content |
|---|---|
| `calls` | a list with a group for each call. Of writes with the same task and index, the first one counts |
| `special` | a group for each task and special channel, such as an interrupt or error. The last one counts |
| `more` | the state was full, so that some writes are only in the log |
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from langgraph.checkpoint.base import WRITES_IDX_MAP

from tallystick import ops
from tallystick._client import Client
from tallystick._model.log import Operation, OperationKind
from tallystick._model.names import quote
from tallystick.integrations.langgraph.saver import items
from tallystick.integrations.langgraph.saver.state import State

WRITES_BYTES: Final = 256 * 1024
"""Writes of one call in a mutation. More are stored as a payload."""

type Group = dict[str, Any]
"""Writes of one `task` with its `path`: their `indexes` and `channels`, and the `items` with their blobs.

It may also have the tag of its `run`, and say that this is a `fork` (`runs.py`).
"""

type Write = tuple[str, str, bytes]
"""A task's id, a channel and a blob."""


@dataclass(frozen=True, slots=True)
class TaskWrites:
    """The writes of one call: pairs of a channel and a blob. `marks` are further members of its groups."""

    checkpoint_id: str
    task_id: str
    task_path: str
    writes: Sequence[tuple[str, bytes]]
    marks: Mapping[str, object] = field(default_factory=dict)


async def groups_of(client: Client, call: TaskWrites) -> list[Group]:
    """Return the groups of a call."""
    indexed = [(WRITES_IDX_MAP.get(channel, n), channel, blob) for n, (channel, blob) in enumerate(call.writes)]
    parts = [[write for write in indexed if write[0] >= 0], *([write] for write in indexed if write[0] < 0)]
    parts = [part for part in parts if part]
    added = [items.Added([blob for _, _, blob in part]) for part in parts]
    await items.move_to_payloads(client, added, WRITES_BYTES)
    return [
        {
            "task": call.task_id,
            "path": call.task_path,
            "indexes": [index for index, _, _ in part],
            "channels": [channel for _, channel, _ in part],
            "items": items.to_json(blobs.items),
            **call.marks,
        }
        for part, blobs in zip(parts, added, strict=True)
    ]


def add_operation(checkpoint_id: str, group: Group) -> Operation:
    """Return the operation that adds a group."""
    if group["indexes"][0] >= 0:
        return ops.append(f"/writes/{quote(checkpoint_id)}/calls", group)
    return ops.set(special_path(checkpoint_id, group["task"], group["channels"][0]), group)


def special_path(checkpoint_id: str, task_id: str, channel: str) -> str:
    """Return the path of a task's write to a special channel."""
    return f"/writes/{quote(checkpoint_id)}/special/{quote(task_id)}{channel}"


def only_in_log(checkpoint_id: str) -> Operation:
    """Return the operation that takes the writes of a checkpoint out of the state, so that readers search the log."""
    return ops.merge("/writes", {quote(checkpoint_id): {"calls": None, "special": None, "more": True}})


def added_by(operation: Operation) -> tuple[str, Any] | None:
    """Return the checkpoint's key and the group that an operation adds, or None."""
    if operation.kind in (OperationKind.APPEND, OperationKind.SET) and operation.path.startswith("/writes/"):
        return operation.path.split("/")[2], operation.value
    return None


def groups_in(state: State, key: str) -> list[Group]:
    """Return the groups that a state has for a checkpoint."""
    stored = state.get("writes", {}).get(key, {})
    return [*stored.get("calls", ()), *stored.get("special", {}).values()]


def has_more(state: State, key: str) -> bool:
    """Return whether some writes of a checkpoint are only in the log."""
    return "more" in state.get("writes", {}).get(key, ())


async def resolve(client: Client, groups: Iterable[Group], channels: Iterable[str] | None = None) -> list[Write]:
    """Return the writes that count, in the order in which LangGraph applies them; only to these channels, if given."""
    wanted = None if channels is None else set(channels)
    slots: dict[tuple[str, int], tuple[str, str, bytes]] = {}
    for group in groups:
        blobs = group["items"]
        if any(type(item) is not bytes for item in blobs):
            blobs = await items.fetch_blobs(client, blobs)
        for index, channel, blob in zip(group["indexes"], group["channels"], blobs, strict=True):
            if index < 0 or (group["task"], index) not in slots:
                slots[group["task"], index] = (group["path"], channel, blob)
    ordered = sorted(slots.items(), key=lambda slot: (slot[1][0], slot[0]))
    return [(task, channel, blob) for (task, _), (_, channel, blob) in ordered if wanted is None or channel in wanted]
