"""Let the `error_handler` of a node behave like an `except` block when its graph continues.

By itself, LangGraph keeps only the text of the node's error, starts a finished handler again, and ends the graph
without an error if the handler raises the one that it has got.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from langgraph.checkpoint.base import CheckpointTuple, PendingWrite
from langgraph.checkpoint.serde.types import ERROR

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode
from tallystick.errors import Invalid
from tallystick.integrations._adapter.moved_keys import refuse_until_retry
from tallystick.integrations._versions import is_at_least
from tallystick.integrations.langgraph.adapter.parts import Part
from tallystick.integrations.langgraph.saver.interrupts import NO_OUTPUT
from tallystick.runs.errors.stored_errors import rebuilt_error, stored_error
from tallystick.runs.notes import BEGUN
from tallystick.runs.retries.failed_calls import remembered_error
from tallystick.runs.run import Run

_LOSES_HANDLERS: Final = not is_at_least("langgraph", "1.3")


class ErrorHandlers:
    """The handlers in one turn of a graph. Any thread may call the methods."""

    def __init__(self, run: Run) -> None:
        self._run, self._notes = run, run.replay.notes
        self._errors: dict[str, Exception] = {}
        """By the id of its node, the error that each handler gets."""
        self._nodes: dict[str, tuple[Part, str]] = {}
        """By its id, the last attempt at each task, and the name of its turn."""

    def task_begins(self, task: Part, turn: str) -> None:
        """Remember a task, since LangGraph reports a handled error with only its id."""
        self._nodes[task.ns.rpartition(":")[2]] = task, turn
        if task.is_handler:
            self._handler_begins(task)

    def note_error(self, node_id: str, error: Exception, marks: list[tuple[str, Any]]) -> None:
        """Note a node's error, and the writes that send it to the handler.

        The checkpoint doesn't get those, since they would take the places of the node's output in a later attempt.
        """
        self._errors[node_id] = error
        stored = stored_error(error, self._run.replay.guard)
        self._store(_error_key(node_id), {"error": stored, "marks": [list(each) for each in marks]})
        if node_id in self._nodes:
            self._run.loop.call_soon_threadsafe(self._note_effects, *self._nodes[node_id])

    def _note_effects(self, node: Part, turn: str) -> None:
        tools = (each.label for each in self._run.replay.stored.made_in([node.scope.inside]))
        labels = {each for each in tools if each.startswith("tool/")} | ({node.label} if node.has_used_key else set())
        if not self._notes.get(BEGUN, key := _effects_key(node, turn)):
            self._notes.add(BEGUN, key, {"step": node.graph_step, "labels": [*sorted(labels)], "task": node.task})

    def check_key(self, part: Part, tasks: list[Part], turn: str) -> Invalid | None:
        """Return an error if a part inside these tasks takes an effect key, and a handler has led back to one."""
        for task in tasks:
            if task is not part and not part.is_call and not self._notes.get(BEGUN, key := _inner_key(task.task, part)):
                self._store(key, {})
            if (failed := self._notes.get(BEGUN, _effects_key(task, turn))) is None:
                continue
            is_inner = self._notes.get(BEGUN, _inner_key(failed.value.get("task", ""), part)) is not None
            if failed.value["step"] < task.graph_step and (is_inner or part.label in failed.value["labels"]):
                return refuse_until_retry(
                    part.scope,
                    f"{task.label} has failed after it began an effect, and would repeat that with another key, since "
                    "its error_handler leads back to it",
                    "To keep the key, let the handler raise the error, or give the effect a step with once_per",
                )
        return None

    def _handler_begins(self, handler: Part) -> None:
        """Note which node a handler belongs to, since its writes don't say that."""
        node_id, own_id = _ids(handler)
        if self._notes.get(BEGUN, key := _handler_key(own_id)) is None:
            self._store(key, {"node": node_id})
        if _LOSES_HANDLERS:
            self._run.warn(
                "an error_handler runs on LangGraph 1.2, which may repeat the failed node or drop the handler's output "
                "after an interrupt or a crash. Check the effects of that node, and upgrade LangGraph",
                code=WarningCode.EFFECT_REPEATED,
            )

    def passed_on(self, handler: Part, error: BaseException) -> BaseException | None:
        """Return what has to end a handler that raises or wraps its node's error, or None for any other error.

        The next attempt then begins with the node.
        """
        node_id, _ = _ids(handler)
        if (handled := self._errors.get(node_id)) is None or not (error is handled or error.__cause__ is handled):
            return None
        self._store(_error_key(node_id), {})
        if handler.scope.failures.has_work:
            self._run.warn(
                f"{handler.label} has done work and has then raised the error of its node, so another attempt repeats "
                "that node. If the handler has undone earlier work or made a fallback, check the result",
                code=WarningCode.FALLBACK_REPEATED,
            )
        if error is not handled:
            return error
        # LangGraph recognizes a handled error by its identity.
        return rebuilt_error(stored_error(error), keeps_names=True).with_traceback(error.__traceback__)

    def restore(self, found: CheckpointTuple) -> None:
        """Change the writes of a checkpoint that has just been read."""
        if (writes := found.pending_writes) and any(channel == ERROR for _, channel, _ in writes):
            writes[:] = [*self._restored(writes)]

    def _restored(self, writes: list[PendingWrite]) -> Iterator[PendingWrite]:
        """A node gets the output of its finished handler, so that LangGraph starts neither of them."""
        finished = {task_id for task_id, channel, _ in writes if channel not in NO_OUTPUT}
        nodes = {each: note.value["node"] for each in finished if (note := self._notes.get(BEGUN, _handler_key(each)))}
        stopped = {*nodes, *nodes.values()}
        for task_id, channel, value in writes:
            note = self._notes.get(BEGUN, _error_key(task_id)) if channel == ERROR else None
            if channel in NO_OUTPUT and task_id in stopped:
                continue
            if note and "error" in note.value:
                if task_id not in self._errors:
                    self._errors[task_id] = remembered_error(self._run, note.value["error"])
                yield task_id, channel, self._errors[task_id]
                yield from ((task_id, name, mark) for name, mark in note.value["marks"])
            else:
                yield nodes.get(task_id, task_id), channel, value

    def _store(self, key: str, value: dict[str, Any]) -> None:
        self._run.loop.call_soon_threadsafe(self._notes.replace, BEGUN, key, value)


def _ids(handler: Part) -> tuple[str, str]:
    """Return LangGraph's ids for the task of its node and for its own."""
    *_, node, own = handler.ns.split("|")
    return node.rpartition(":")[2], own.rpartition(":")[2]


def _error_key(node_id: str) -> str:
    return digest_of(["handled error", node_id])


def _effects_key(node: Part, turn: str) -> str:
    return digest_of(["effects of handled node", turn, node.graph_ns, node.label])


def _inner_key(task: str, inner: Part) -> str:
    """That note says that a task of a subgraph, or a `@task`, has used a key."""
    return digest_of(["inner key", task, inner.label])


def _handler_key(task_id: str) -> str:
    return digest_of(["handler", task_id])
