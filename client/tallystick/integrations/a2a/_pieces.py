"""A task as named lists of serialized messages, and the difference of two tasks.

Messages of the history and parts of artifacts are items of their own, so a streamed chunk adds one item to one list.
Protocol Buffers' bytes keep all that JSON would lose: unknown fields, NaN, and the presence of empty fields.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, TypeAlias

from a2a.types import Artifact, Task
from google.protobuf.message import Message

Pieces: TypeAlias = dict[str, list[bytes]]
"""The lists that are not empty."""

Splice: TypeAlias = tuple[str, int, list[bytes]]
"""The name of a list, the number of its first items that stay, and the items that replace the others."""

_ITEM_BYTES: Final = 48  # in memory or as JSON, besides its content


def split(task: Task) -> Pieces:
    """Return the pieces of a task."""
    rest = Task()
    rest.CopyFrom(task)
    pieces = {
        "status": _serialize([task.status] if task.HasField("status") else []),
        "metadata": _serialize([task.metadata] if task.HasField("metadata") else []),
        "history": _serialize(task.history),
    }
    for index, artifact in enumerate(rest.artifacts):
        pieces[f"parts/{index}"] = _serialize(artifact.parts)
        artifact.ClearField("parts")
        pieces[f"artifact/{index}"] = _serialize([artifact])
    for field in ("status", "metadata", "history", "artifacts"):
        rest.ClearField(field)
    pieces["task"] = _serialize([rest])
    return {name: items for name, items in pieces.items() if items}


def join(pieces: Pieces) -> Task:
    """Return the task that has these pieces."""
    task = Task.FromString(pieces["task"][0])
    for data in pieces.get("status", ()):
        task.status.MergeFromString(data)
    for data in pieces.get("metadata", ()):
        task.metadata.MergeFromString(data)
    for data in pieces.get("history", ()):
        task.history.add().MergeFromString(data)
    while found := pieces.get(f"artifact/{len(task.artifacts)}"):
        artifact = Artifact.FromString(found[0])
        for data in pieces.get(f"parts/{len(task.artifacts)}", ()):
            artifact.parts.add().MergeFromString(data)
        task.artifacts.append(artifact)
    return task


def difference(old: Pieces, new: Pieces) -> list[Splice]:
    """Return the splices that turn `old` into `new`."""
    splices = []
    for name in old | new:
        before, after = old.get(name, []), new.get(name, [])
        if before != after:
            unequal = (index for index, (one, other) in enumerate(zip(before, after, strict=False)) if one != other)
            kept = next(unequal, min(len(before), len(after)))
            splices.append((name, kept, after[kept:]))
    return splices


def apply(pieces: Pieces, splices: Iterable[Splice]) -> None:
    """Apply splices, in place."""
    for name, kept, items in splices:
        pieces.setdefault(name, [])[kept:] = items
        if not pieces[name]:
            del pieces[name]


def size_bytes(lists: Iterable[Sequence[bytes]]) -> int:
    """Return about the size of lists of items."""
    return sum(sum(map(len, items)) + (len(items) + 1) * _ITEM_BYTES for items in lists)


def _serialize(messages: Iterable[Message]) -> list[bytes]:
    return [message.SerializeToString(deterministic=True) for message in messages]
