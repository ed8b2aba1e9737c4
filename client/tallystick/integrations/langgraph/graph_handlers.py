"""Let a continued graph treat the `error_handler` of a node as it did before.

A checkpoint has only the text of the node's error, and LangGraph starts a handler again even if it has finished.
"""

from __future__ import annotations

from langgraph.checkpoint.base import CheckpointTuple, PendingWrite
from langgraph.checkpoint.serde.types import ERROR

from tallystick._model.digests import digest_of
from tallystick.integrations.langgraph.graph_parts import Part
from tallystick.integrations.langgraph.interrupts import NO_OUTPUT
from tallystick.runs.notes import BEGUN
from tallystick.runs.retries.failed_calls import remembered_error
from tallystick.runs.run import Run
from tallystick.runs.stored_errors import stored_error


def note_handled_error(run: Run, task_id: str, error: BaseException) -> None:
    """Note the error that a handler is about to get. Any thread may call this."""
    if isinstance(error, Exception):
        value = {"error": stored_error(error)}
        run.loop.call_soon_threadsafe(run.replay.notes.replace, BEGUN, _error_key(task_id), value)


def note_handler(run: Run, handler: Part) -> None:
    """Note which node a handler belongs to, since its writes don't say that."""
    node_id, own_id = (each.rpartition(":")[2] for each in handler.ns.split("|")[-2:])
    if run.replay.notes.get(BEGUN, key := _handler_key(own_id)) is None:
        run.replay.notes.add(BEGUN, key, {"node": node_id})


def restore_handlers(run: Run, found: CheckpointTuple) -> None:
    """Change a checkpoint that has just been read. A node whose handler has finished gets the writes of that one."""
    notes, writes = run.replay.notes, found.pending_writes or []
    if not any(channel == ERROR for _, channel, _ in writes):
        return
    finished = {task_id for task_id, channel, _ in writes if channel not in NO_OUTPUT}
    nodes = {each: note.value["node"] for each in finished if (note := notes.get(BEGUN, _handler_key(each)))}
    stopped = {*nodes, *nodes.values()}
    restored: list[PendingWrite] = []
    for task_id, channel, value in writes:
        if channel == ERROR and task_id not in stopped and (note := notes.get(BEGUN, _error_key(task_id))):
            restored.append((task_id, channel, remembered_error(run, note.value["error"])))
        elif not (channel in NO_OUTPUT and task_id in stopped):
            restored.append((nodes.get(task_id, task_id), channel, value))
    writes[:] = restored


def _error_key(task_id: str) -> str:
    return digest_of(["handled error", task_id])


def _handler_key(task_id: str) -> str:
    return digest_of(["handler", task_id])
