"""Store the errors of `@task` functions, tools and subgraphs, which LangGraph would call again when their task does.

The caller may have caught such an error and chosen a fallback, so it gets the same error in each replay. As with a
step, the error is forgotten if it ends the caller too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final

from langgraph.errors import GraphBubbleUp, GraphInterrupt
from pydantic import ValidationError

from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode
from tallystick.errors import TallystickError
from tallystick.integrations.langgraph.adapter.parts import Part
from tallystick.runs.call import Call
from tallystick.runs.call_identity.origin import Origin
from tallystick.runs.errors.stored_errors import stored_error
from tallystick.runs.notes import BEGUN, FAILURE, Note
from tallystick.runs.retries.failed_calls import remembered_error
from tallystick.runs.run import Run
from tallystick.runs.scope import Caller, Scope


class StoredErrors:
    """The stored errors as one invocation of a graph sees them.

    Args:
        on_loop: calls a function on the run's event loop. Any thread may call the methods, except `store`.
    """

    def __init__(self, run: Run, on_loop: Callable[[Callable[[], object]], None]) -> None:
        self._run, self._notes, self._on_loop = run, run.replay.notes, on_loop
        self._new: set[str] = set()
        """The keys of the errors that have happened in this invocation."""
        self._attempts: Final = Counter[tuple[Part, str]]()
        """How often each attempt at a task has begun a tool call or a subgraph."""
        self._subgraphs: dict[object, tuple[str, Exception | None]] = {}
        """By LangChain's id for its run, the key and the stored error of each open subgraph."""
        self._repeated: dict[tuple[Scope, str], list[Note]] = {}
        """For each tool call that can't be skipped, the notes of its failed attempts and of the steps in them."""
        self._functions: dict[str, Part] = {}
        """By LangGraph's id, the last attempt at each `@task`."""

    def function_begins(self, part: Part) -> Exception | None:
        """Return the stored error of a `@task`."""
        part.error_key = digest_of(["error", part.task])
        self._functions[part.ns.rpartition(":")[2]] = part
        part.outer.failures.call_begins(part.label, None)
        if part.error_key in self._new:  # Its own `RetryPolicy` makes this attempt.
            self._on_loop(lambda: self._notes.withdraw(filter(None, [self._notes.get(BEGUN, part.error_key)])))
            return None
        return self._skip(part, self._notes.get(BEGUN, part.error_key))

    def task_has_failed(self, task_id: str, error: BaseException) -> None:
        """Store an error that LangGraph makes for a `@task`, as after its `timeout`. No callback gets that error."""

        def store() -> None:
            if part and part.parent and not (part.parent.has_raised or self._notes.get(BEGUN, part.error_key)):
                self.store(part, error, [])

        if (part := self._functions.get(task_id)) and is_failure(error) and not part.has_own_failure:
            self._on_loop(store)

    def tool_begins(self, part: Part, task: Part) -> Exception | None:
        """Return the stored error of an attempt at a tool, unless that tool has to run again."""
        if part.outer is not task.scope:  # A tool calls it, and the task's notes expect this call again.
            task.counted_starts += 1
        part.error_key = self._next_key(task, f"{part.scope.inside} {part.request}")
        part.calling_task, part.starts_before = task, task.counted_starts
        part.outer.failures.call_begins(part.label, None)
        note = self._notes.get(BEGUN, part.error_key)
        part.has_failed_before = note is not None
        if note is None:
            self._on_loop(partial(self._forget_steps, part))
        return None if note and note.value["runs_again"] else self._skip(part, note)

    def _skip(self, part: Part, note: Note | None) -> Exception | None:
        if note is None:
            return None
        part.is_skipped = part.has_failed_before = True
        part.scope.failures.has_keyed_effect = note.value.get("has_key", False)
        return remembered_error(self._run, note.value["error"])

    def _forget_steps(self, tool: Part) -> None:
        """Let the caller's next attempt at a tool repeat the steps that have failed in the last one."""
        notes = self._repeated.get((tool.outer, tool.scope.inside), [])
        self._notes.withdraw([each for each in notes if each.kind == FAILURE])
        notes[:] = [each for each in notes if each.kind != FAILURE]

    def subgraph_begins(self, run_id: object, caller: Part, task: Part, place: str) -> Exception | None:
        """Return the stored error of a subgraph. Each of its tasks may ask for that again."""
        if run_id not in self._subgraphs:
            task.counted_starts += 1
            caller.scope.failures.call_begins("a subgraph", None)
            note = self._notes.get(BEGUN, key := self._next_key(task, f"{caller.scope.inside} {place}"))
            self._subgraphs[run_id] = key, remembered_error(self._run, note.value["error"]) if note else None
        return self._subgraphs[run_id][1]

    def subgraph_ends(self, run_id: object, caller: Part, error: BaseException | None, *, has_key: bool) -> None:
        """Take the end of a chain, and store its error if it is a subgraph that its caller still waits for."""
        key, _ = self._subgraphs.pop(run_id, ("", None))
        if key and isinstance(error, Exception) and is_failure(error) and not caller.has_raised:
            note = partial(self._note, key, error, caller.scope, key, has_key=has_key)
            self._on_loop(lambda: caller.scope.failures.add(error, [note()], is_waiting=False))

    def part_ends(self, part: Part, error: BaseException | None) -> None:
        """Take the end of a part at once, since its next attempt may begin before the event loop calls `store`."""
        part.has_own_failure = is_failure(error)
        if part.error_key and part.has_own_failure and not part.has_failed_before:
            self._new.add(part.error_key)
        if task := part.calling_task:
            part.has_started_tasks = task.counted_starts > part.starts_before
            if isinstance(error, GraphInterrupt):
                self._on_loop(partial(self._note_interrupt, task))
            elif error is None:
                self._on_loop(partial(self._end_repeats, part))

    def store(self, part: Part, error: BaseException, inner: list[Note]) -> None:
        """Store the error of a `@task` or tool, and forget the failures inside it that have led to that error."""
        if not (part.error_key and isinstance(error, Exception) and is_failure(error)):
            self._notes.withdraw(inner)
            return
        runs_again = self._must_run_again(part, error)
        # A retry may replace a failed tool call, unless that has had an effect.
        name = part.error_key if part.scope.has_effect else part.scope.inside
        notes = [
            self._note(part.error_key, error, part.outer, name, runs_again=runs_again, has_key=part.scope.has_used_key)
        ]
        if runs_again:  # The tool comes to the same error as long as its own calls do.
            self._repeated.setdefault((part.outer, part.scope.inside), []).extend(notes := notes + inner)
        else:
            self._notes.withdraw(inner)
        part.outer.failures.add(error, notes, is_waiting=False)

    def _must_run_again(self, part: Part, error: Exception) -> bool:
        """Return whether a replay can't skip a failed tool.

        LangGraph counts the interrupts, subgraphs and `@task` calls of a task, including those in its tools.
        A `ToolNode` needs the real `ValidationError`, whose details it gives to the model.
        """
        if part.calling_task is None or part.is_skipped:
            return False
        has_interrupted = self._notes.get(BEGUN, _interrupt_key(part.calling_task)) is not None
        return has_interrupted or part.has_started_tasks or isinstance(error, ValidationError)

    def _end_repeats(self, tool: Part) -> None:
        """Forget the failed attempts at a tool that has succeeded, since a replay would succeed at the first one."""
        notes = self._repeated.pop((tool.outer, tool.scope.inside), [])
        if not tool.has_started_tasks:
            self._notes.withdraw(notes)
        if tool.has_failed_before:
            self._notes.warn(
                f"{tool.label} had failed, but has succeeded when its task ran again. If the task had caught that "
                "error and chosen a fallback, check whether both ways have taken effect. In a tool that interrupts or "
                "invokes a graph, do the work in a step, whose error is stored",
                code=WarningCode.FALLBACK_REPEATED,
            )

    def _note_interrupt(self, task: Part) -> None:
        if not self._notes.get(BEGUN, key := _interrupt_key(task)):
            self._notes.add(BEGUN, key, {})

    def _next_key(self, task: Part, name: str) -> str:
        self._attempts[task, name] += 1
        return digest_of(["error", name, self._attempts[task, name]])

    def _note(self, key: str, error: Exception, caller: Scope, name: str, **facts: bool) -> Note:
        """The journal learns of the error too, since the calls that follow it become spare if it is retried."""
        if (note := self._notes.get(BEGUN, key)) is None:
            record = {"call": name, "origin": Origin(outer=caller.id).cause}
            note = self._notes.add(
                BEGUN, key, {"error": stored_error(error, self._run.replay.guard), **record, **facts}
            )
            call = Call(Caller(caller, is_thread=False, handling=None), "", "", name)
            self._run.replay.journal.call_has_failed(call, note)
        return note


def is_failure(error: BaseException | None) -> bool:
    """Tallystick's own refusals come again by themselves, or have a cause that may have been removed."""
    return isinstance(error, Exception) and not isinstance(error, GraphBubbleUp | TallystickError)


def _interrupt_key(task: Part) -> str:
    return digest_of(["tool has interrupted", task.task])
