"""Builds responses of the document store, and selects those that are sent before the commit.

- Updates from other nodes are sent to subscribers before the commit, since the sender has them on disk. Edits of this
  node's clients wait for the commit.
- Deletions also wait. If the process ends before the commit, the number of an edit may be used again; a cursor with
  that number then still asks for the edit by its state vector, but deletions do not show there.
- The order is kept: nothing after the first edit that has to wait is sent early.
- Acknowledgements to other nodes wait for the commit.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tallystick.errors import TallystickError
from tallystick.v1 import context_pb2, state_pb2
from tallystick.worker.v1 import worker_pb2
from tallystick_node.contexts.documents.document_cache import LoadedDocument
from tallystick_node.contexts.documents.limits import EARLY_REQUESTS

WRITING: Final = frozenset(("merge", "forget", "restore", "start_epoch", "squash", "maintenance"))
"""Requests that may write."""


def refusal(error: TallystickError) -> worker_pb2.Response:
    """Return the response for an error."""
    return worker_pb2.Response(
        error=state_pb2.Error(reason=error.reason, message=error.message, metadata=error.metadata)
    )


def cursor_of(loaded: LoadedDocument) -> context_pb2.Cursor:
    """Return the cursor of a document, to which the node adds its own id. Raises CrdtError."""
    return context_pb2.Cursor(
        guid=loaded.id.guid,
        epoch=loaded.id.epoch,
        state_vector=loaded.crdt.state_vector(),
        deletes_digest=loaded.deletes_digest(),
        number=loaded.row.number,
    )


def name_logs(response: worker_pb2.Response, log: bytes) -> None:
    """Add the name of the update logs to a response that contains their numbers."""
    match response.WhichOneof("body"):
        case "merged":
            response.merged.log = log
        case "done" if response.done.HasField("merged"):
            response.done.merged.log = log
        case "described":
            response.described.cursor.log = log
        case "data" if response.data.HasField("cursor"):
            response.data.cursor.log = log
        case _:
            return


def answers_before_commit(
    requests: Sequence[worker_pb2.Request], answers: Sequence[worker_pb2.Response]
) -> list[worker_pb2.Response]:
    """Return copies of the responses to send before the commit, in order."""
    early: list[worker_pb2.Response] = []
    if len(requests) > EARLY_REQUESTS:
        return early
    for request, answer in zip(requests, answers, strict=True):
        if request.WhichOneof("body") not in WRITING or answer.HasField("error"):
            continue
        if not answer.HasField("merged"):
            break
        merged = answer.merged
        if not merged.is_novel:
            continue
        if request.merge.origin != worker_pb2.ORIGIN_PEER or merged.edit.clock >= merged.edit.end_clock:
            break
        notice = worker_pb2.Response(is_early=True)
        notice.MergeFrom(answer)
        early.append(notice)
    return early
