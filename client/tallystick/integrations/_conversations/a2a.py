"""A task of A2A. Its messages are Protocol Buffers, which are read by the numbers of their fields, without the SDK."""

from __future__ import annotations

from collections import defaultdict
from typing import Any, Final

from google.protobuf import empty_pb2, json_format, struct_pb2
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from tallystick.integrations._conversations.messages import Conversation, Message, Source, as_text, said
from tallystick.integrations._stores.values import unpack_all

_TASK_STATUS, _TASK_ARTIFACTS, _TASK_HISTORY = 3, 4, 5
_STATUS_MESSAGE: Final = 2
_MESSAGE_ROLE, _MESSAGE_PARTS = 4, 5
_ARTIFACT_NAME, _ARTIFACT_PARTS = 2, 4
_PART_TEXT, _PART_URL, _PART_DATA, _PART_FILENAME = 1, 3, 4, 6
_ROLE_USER: Final = 1


async def read(source: Source) -> Conversation | None:
    """Return the history of a task, the message of its status, and then its artifacts."""
    state = source.state
    if not {"summary", "task", "changes", "write"} <= state.keys():
        return None
    unpacked: list[Any] = await unpack_all(source.client, [state["task"], *state["changes"]])
    try:
        pieces = _pieces(unpacked[0])
        for name, kept, items in (splice for splices in unpacked[1:] for splice in splices):
            pieces[name][kept:] = items
        return Conversation("A2A", _messages(pieces))
    except DecodeError:
        return None


def _fields(data: bytes) -> defaultdict[int, list[Any]]:
    found: defaultdict[int, list[Any]] = defaultdict(list)
    fields: Any = UnknownFieldSet(empty_pb2.Empty.FromString(data))
    for each in fields:
        found[each.field_number].append(each.data)
    return found


def _pieces(data: bytes) -> defaultdict[str, list[bytes]]:
    """Return the lists of a task, under the names that its stored changes use."""
    task = _fields(data)
    pieces = defaultdict(list, status=task[_TASK_STATUS], history=task[_TASK_HISTORY])
    for index, artifact in enumerate(task[_TASK_ARTIFACTS]):
        pieces[f"artifact/{index}"], pieces[f"parts/{index}"] = [artifact], _fields(artifact)[_ARTIFACT_PARTS]
    return pieces


def _messages(pieces: defaultdict[str, list[bytes]]) -> list[Message]:
    history = pieces["history"]
    last = [each for status in pieces["status"] for each in _fields(status)[_STATUS_MESSAGE] if each not in history]
    messages = [
        said(
            "user" if each[_MESSAGE_ROLE] == [_ROLE_USER] else "assistant", "\n".join(map(_text, each[_MESSAGE_PARTS]))
        )
        for each in map(_fields, history + last)
    ]
    index = 0
    while artifact := pieces[f"artifact/{index}"]:
        name = _string(_fields(artifact[0])[_ARTIFACT_NAME])
        messages.append(said("artifact", "".join(map(_text, pieces[f"parts/{index}"])), name))  # parts may be chunks
        index += 1
    return messages


def _text(data: bytes) -> str:
    part = _fields(data)
    if part[_PART_TEXT]:
        return _string(part[_PART_TEXT])
    if part[_PART_DATA]:
        return as_text(json_format.MessageToDict(struct_pb2.Value.FromString(part[_PART_DATA][0])))
    return f"[{_string(part[_PART_FILENAME] or part[_PART_URL]) or 'file'}]"


def _string(values: list[bytes]) -> str:
    return b"".join(values).decode(errors="replace")
