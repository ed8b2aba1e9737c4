"""Give each task, tool call and model call under `run_graph` a scope of its own. They are called parts here.

A part is no step, since the saver stores its result. Its scope gives it an effect key and a place in the output, and
identifies the steps that it calls. `tasks.py` learns when a part begins and ends, and LangChain's config says which
part the current code belongs to. The names of the scopes are a format.
"""

from __future__ import annotations

import asyncio
import re
import sys
import threading
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final, cast
from uuid import UUID

from langchain_core.runnables.config import var_child_runnable_config
from langgraph.errors import GraphBubbleUp, GraphInterrupt, ParentCommand

from tallystick._model.digests import digest_of
from tallystick._util.caller_thread import running_loop
from tallystick._warnings import WarningCode
from tallystick.errors import Invalid, QuotaExceeded
from tallystick.integrations._adapter.cut_calls import (
    note_ended_call,
    note_open_call,
)
from tallystick.integrations._adapter.errors import ends_turn, refusal_in
from tallystick.integrations._adapter.late_results import keep_worker
from tallystick.integrations._adapter.moved_keys import check_first_key, refuse_until_retry
from tallystick.integrations._adapter.options import LoopOptions
from tallystick.integrations._adapter.reruns import Reruns
from tallystick.integrations.langgraph.adapter.attempts import (
    check_interrupts,
    leave_key,
    prepare_next_attempt,
    warn_of_earlier_attempt,
)
from tallystick.integrations.langgraph.adapter.errors import StoredErrors
from tallystick.integrations.langgraph.adapter.handlers import ErrorHandlers
from tallystick.integrations.langgraph.adapter.journal import (
    AnsweredInterrupts,
    TaskJournal,
    refuse_cleanup,
    scope_of_interrupt,
)
from tallystick.integrations.langgraph.adapter.order import StartOrder
from tallystick.integrations.langgraph.adapter.parts import Part, task_name
from tallystick.integrations.langgraph.adapter.permits import GraphPermits
from tallystick.integrations.langgraph.adapter.records import GraphRecords
from tallystick.integrations.langgraph.adapter.settling import Settling
from tallystick.integrations.langgraph.adapter.storage import SubgraphStorage
from tallystick.integrations.langgraph.adapter.text import GraphText
from tallystick.integrations.langgraph.adapter.timeouts import Timeouts
from tallystick.integrations.langgraph.effects.inputs import content_digest
from tallystick.runs.current import CURRENT
from tallystick.runs.limits.limit_block import AROUND
from tallystick.runs.notes import BEGUN, Note
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import Action, Caller, Scope, outside_runs
from tallystick.runs.unsaved_turns import UnsavedTurn
from tallystick.workflows import cancellation
from tallystick.workflows.execution import Execution
from tallystick.workflows.values import Suspended

NS: Final = "langgraph_checkpoint_ns"
TASK_IDS: Final = re.compile(r":[^|]*")


class PartLifecycle:
    """Begins, checks and ends the parts of one invocation of a graph. It is the base of `GraphTasks`.

    Attributes:
        failed: by the id of each error, the error and the innermost part that it has ended.
        interrupted_steps: by the id of each interrupt that was raised inside a step, the name of that step.
        finished_with_tools: the ids of the finished tasks that have called a tool.
        interrupted: by the id of each interrupt, the innermost part that it has ended.
        mixes_answers: parallel calls in one task have raised interrupts, which LangGraph knows only by their order.
    """

    def __init__(
        self,
        scope: Scope,
        turn: str,
        options: LoopOptions,
        timed_out: set[tuple[str, int]],
        handlers: ErrorHandlers,
        answered: AnsweredInterrupts,
        reruns: Reruns,
        *,
        is_subagent: bool,
    ) -> None:
        self._handlers, self._reruns = handlers, reruns
        self._subgraphs: dict[object, str] = {}
        """By LangChain's id for its run, the `ns` of each subgraph that has read its checkpoint or started a task."""
        self._chains: dict[UUID, asyncio.Task[Any] | None] = {}
        """The asyncio task of each open chain or subgraph that has another one than its caller. A thread has None."""
        self.failed: Final[dict[int, tuple[BaseException, Part]]] = {}
        self.failed_nodes: Final[dict[str, tuple[Part, Exception]]] = {}
        """By their `ns`, the nodes whose last attempts have failed. Of parallel errors, LangGraph raises one."""
        self.interrupted_steps: Final[dict[str, str]] = {}
        self.finished_with_tools: Final[set[str]] = set()
        self.mixes_answers = self._was_cut = False
        self._held_starts: dict[UUID, Callable[[], Awaitable[None]]] = {}
        """What tasks and tools have to await before they start."""
        self._journal = TaskJournal(scope.run, answered, self._on_loop)
        self._unsaved: Callable[[str], UnsavedTurn] = lambda task: UnsavedTurn(scope.run.replay.notes, [turn, task])
        """The thread's state learns of a subagent's tool calls only when the task around them finishes."""
        self._text = GraphText(scope, turn)
        self._records = GraphRecords(scope)
        self._order = StartOrder(scope.run, self._on_loop)
        self.errors: Final = StoredErrors(scope.run, self._on_loop)
        self.storage: Final = SubgraphStorage(scope.run, self._on_loop)
        self.interrupted: Final[dict[str, Part]] = {}
        self._root, self._turn, self._options = Part("graph", "", "", scope, scope, options.model), turn, options
        self._root.is_silent = is_subagent  # A subagent writes for another model.
        self._run, self._execution = scope.run, cast("Execution", scope.run.execution)
        self._parts: dict[object, Part] = {}
        """The part that each of LangChain's runs belongs to, and the part of each task by its `ns`."""
        self._open: dict[UUID, Part] = {}
        self._started: set[UUID] = set()
        """The open chains and tools. `_Waiting` reports their starts a second time."""
        self._settling = Settling(self._execution, self._parts, self._open, self._chains, self._subgraphs, self._end)
        self._failed_names: dict[tuple[Scope, str], list[str]] = {}
        self._lock = threading.Lock()
        self.permits = GraphPermits(scope.run, self._write_notes) if options.model.limit or options.tool.limit else None
        self._timeouts = Timeouts(self._open, timed_out)

    def _scope_of_code(self, entered: Scope) -> Scope:
        config = var_child_runnable_config.get() or {}
        part = self._parts.get(getattr(config.get("callbacks"), "parent_run_id", None))
        if part is None and NS in (metadata := config.get("metadata") or {}):  # The code has replaced the callbacks.
            part = self._parts.get(metadata[NS]) or self._task(entered, metadata, is_watched=False)
        if part and self.permits:  # A tool has a context of its own, which the callbacks can't reach.
            AROUND.set(self.permits.around(part.scope))
        return _innermost(part or self._root, entered)

    def _caller(self, event: Mapping[str, Any]) -> tuple[Part, Scope]:
        around = getattr((var_child_runnable_config.get() or {}).get("callbacks"), "parent_run_id", None)
        parent = self._parts.get(event.get("parent_run_id") or around, self._root)
        return parent, _innermost(parent, CURRENT.variable.get() or self._root.scope)

    def _task(self, outer: Scope, metadata: Mapping[str, Any], *, is_watched: bool = True) -> Part:
        """A task is known by its place, since its id changes after a crash if its checkpoint wasn't stored."""
        ns, label = metadata[NS], f"task/{metadata['langgraph_node']}"
        place = [TASK_IDS.sub("", ns) if is_watched else ns, metadata["langgraph_step"], metadata["langgraph_path"]]
        tasks = self._scope(outer, _tasks_in(outer))
        inside = self._turn if outer is self._root.scope else outer.inside
        scope = self._scope(tasks, task_name(self._run.name, label, inside, place))
        scope.may_suspend &= is_watched
        part = self._parts[ns] = Part(label, ns, scope.inside, scope, outer, self._options.task)
        part.graph_step = metadata["langgraph_step"]
        return part

    def _scope(self, outer: Scope, name: str) -> Scope:
        scope = Scope(self._run, name, Caller(outer, is_thread=False, handling=None))
        scope.effect_key, scope.may_suspend, scope.blocking_agent = "", outer.may_suspend, outer.blocking_agent
        return scope

    def _tasks_around(self, task: Part) -> list[Part]:
        outer = task.parent and self._parts.get(task.parent.ns)
        return [outer, *self._tasks_around(outer)] if outer else []

    def _outermost(self, task: Part) -> Part:
        return self._parts.get(task.ns.partition("|")[0], task)

    def _begin(self, run_id: UUID, parent: Part, part: Part) -> None:
        def begin() -> None:
            self._execution.suspension.count_call(part.outer, 1)
            self._run.replay.journal.cursor(part.scope)
            warn_of_earlier_attempt(part)
            if not part.retry.limit:
                self._admit(part)

        if self._execution.suspension.over.done():  # LangGraph would pass a suspension to a node's error handler.
            raise Suspended
        if part.is_call:
            self._stop_cut_thread()
        if part.label != "model":
            self._check_call(parent, Action(parent.scope, part.label, part.scope.inside))
        part.scope.on_call = partial(self._check_call, part)
        part.scope.before_call = lambda call: refuse_cleanup(call.caller.handling)
        self._parts[run_id] = self._open[run_id] = part
        part.parent, part.is_silent = parent, parent.is_silent
        part.runner = self._runner()
        if part.ns == parent.ns:
            parent.inner.append(run_id)
        self._on_loop(begin)

    def _admit(self, part: Part) -> None:
        part.is_admitted = True
        if part.label == "model":
            note_open_call(part.scope, part.model, self._options)
        self._timeouts.start(part)

    def _check_budget(self, run_id: UUID, part: Part) -> None:
        """Refuse a part that would keep spending. That also ends the tasks around it if their code catches it."""
        try:
            self._execution.control.late_spending.admit(part.scope, part.label)
        except QuotaExceeded as refusal:
            part.refusal = refusal
            self._end(run_id, refusal)
            raise

    def _stop_cut_thread(self) -> None:
        """Raise the graph's cancel in a thread that has outlasted it, unless that thread is cleaning up."""
        if self._was_cut and running_loop() is not self._run.loop and not cancellation.is_cancel(sys.exception()):
            raise self._root.cancel_of_thread()

    def _check_call(self, part: Part, action: Action) -> None:
        """Stop a part before it acts out of turn, or repeats an effect with another key."""
        refuse_cleanup(action.handling)
        task = self._parts.get(part.ns, part)
        if self._is_beside_subgraph(part, action):
            self._journal.leave_out(action.name)
        task.refusal = task.refusal or self.storage.check_action(part, action)
        task.refusal = task.refusal or self._journal.check_action(part, action)
        uses_key = action.uses_key and action.scope is part.scope
        if uses_key:
            task.refusal = task.refusal or self._reruns.check_key(part.label, action)
        if uses_key and part.arguments and not task.refusal:
            self._reruns.check_tool(part.label, action, task.graph_ns + part.arguments, task.graph_step)
        if uses_key and not (part.has_used_key or task.refusal):
            part.has_used_key, is_own = True, action.name == part.scope.inside
            if action.name.startswith(self._run.name):  # With `once_per`, the key is always the same.
                task.refusal = self._check_same_effect(part, action, [task, *self._tasks_around(task)])
            task.refusal = task.refusal or check_first_key(part.scope, part.label, is_own=is_own)
        task.raise_refusal()

    def _check_same_effect(self, part: Part, action: Action, tasks: list[Part]) -> Invalid | None:
        """Return an error if an earlier attempt's effect gets another key now, or its key another effect."""
        if action.name == part.scope.inside and self._journal.has_other_arguments(part):
            problem = f"{part.label} runs again with the same effect_key but other arguments"
            remedy = "Check which effect has happened. If middleware changes the arguments, compute them in a step"
            if error := refuse_until_retry(part.scope, problem, remedy):
                return error
        return self._handlers.check_key(part, tasks, self._turn) or self._order.check_key(part, action.label, tasks)

    def _is_beside_subgraph(self, part: Part, action: Action) -> bool:
        is_own_call = action.scope is part.scope and action.name != part.scope.inside
        return is_own_call and not action.label.startswith("task/") and not self._started.isdisjoint([*part.started])

    def _check_end(self, run_id: UUID) -> None:
        if (part := self._open.get(run_id)) and part.refusal:  # Its code may have caught the refusal.
            self._end(run_id, part.refusal)
            part.raise_refusal()

    def _end_with_result(self, run_id: UUID) -> None:
        if part := self._open.get(run_id):
            check_interrupts(part)
        self._check_end(run_id)
        self._end(run_id, None)

    def _end_with_error(self, run_id: UUID, error: BaseException) -> None:
        part = self._open.get(run_id)
        if isinstance(error, GraphInterrupt) and part and (refusal := self.storage.check_interrupt(part)):
            part.refusal = refusal
            self._check_end(run_id)
        elif isinstance(error, ParentCommand):
            self._check_end(run_id)
        elif part and part.is_handler and (passed := self._handlers.passed_on(part, error)):
            node = self._parts.get(part.ns.rpartition("|")[0])
            part.retry = node.retry if node else self._options.tool  # The next attempt may repeat a tool.
            self._end(run_id, passed)
            raise passed
        elif (ns := self._subgraphs.get(run_id)) and not isinstance(error, GraphBubbleUp | GeneratorExit):
            caller = self._parts[run_id]
            self._parts.get(caller.ns, caller).failed_subgraphs.add(ns)
        self._end(run_id, error)

    def _end(self, run_id: UUID, error: BaseException | None, *, is_abandoned: bool = False) -> None:
        """End a part. It is abandoned if its caller has ended without a cancel."""
        is_cancel = isinstance(error, asyncio.CancelledError)
        self._started.discard(run_id)
        self._chains.pop(run_id, None)
        self._held_starts.pop(run_id, None)
        if (part := self._open.pop(run_id, None)) is None:
            if run_id in self._subgraphs:
                has_key = id(error) in self.failed and self.failed[id(error)][1].scope.has_used_key
                stored = None if self._execution.suspension.over.done() else error
                self.errors.subgraph_ends(run_id, self._parts[run_id], stored, has_key=has_key)
            if self.permits and not is_cancel and self.permits.is_held_by_thread(run_id):
                self._on_loop(partial(self.permits.end, run_id))
            return
        part.has_raised = error is not None
        for inner in part.inner:  # A cancelled call may not report its end.
            self._end(inner, asyncio.CancelledError(), is_abandoned=is_abandoned or not is_cancel)
        if isinstance(error, GraphInterrupt) and part.scope.failures.is_of_calls(error):
            self.interrupted_steps.update({each.id: scope_of_interrupt(part, error) for each in error.args[0]})
        self._check_repeats(part, error)
        self._pass_on_refusal(part, error)
        if part.match:
            self._on_loop(partial(leave_key, part, error))
        if isinstance(error, GraphInterrupt) and part.parent:
            part.parent.has_inner_interrupt = True
        self._note_failure(part, error)
        self.errors.part_ends(part, error)
        self._on_loop(partial(self._end_in_run, run_id, part, error, is_abandoned=is_abandoned))

    def _note_failure(self, part: Part, error: BaseException | None) -> None:
        if error is not None and _is_failure(error):
            with self._lock:
                self.failed.setdefault(id(error), (error, part))
                if part.retry is self._options.task and self._is_of_model(error):
                    part.retry = self._options.model
                self._failed_names.setdefault((part.outer, part.request), []).append(part.scope.inside)
        if part.is_handler:
            self.failed_nodes.pop(part.ns.rpartition("|")[0], None)
        elif not (part.is_call or part.is_function):
            self.failed_nodes.pop(part.ns, None)
            if isinstance(error, Exception) and _is_failure(error):
                self.failed_nodes[part.ns] = part, error

    def _end_in_run(self, run_id: UUID, part: Part, error: BaseException | None, *, is_abandoned: bool) -> None:
        """Do the rest of `_end`, which has to happen on the run's event loop."""
        is_cancel, suspension = isinstance(error, asyncio.CancelledError), self._execution.suspension
        self._finish_counting(part, error)
        self._records.end(part, error)
        suspension.count_call(part.outer, -1)
        self._settling.note_end()
        if is_cancel:
            self._end_cancelled(part)
        if isinstance(error, ParentCommand | None):
            self._end_finished(part)
        # A thread reports the end of its call, except for a model's stream that nobody reads any longer.
        may_continue = is_cancel and not (is_abandoned and part.label == "model")
        if self.permits and not (may_continue and self.permits.is_held_by_thread(run_id)):
            self.permits.end(run_id, waits_for_jobs=may_continue or part.label != "model")
        self._timeouts.end(part, is_cancel=is_cancel)
        if part.label != "model" and (error is None or part.scope.has_read_key):
            part.outer.failures.count_work()  # It may be the fallback for a call that has failed.
        if error is not None and not suspension.over.done():
            self.errors.store(part, error, prepare_next_attempt(part, error))
            if _is_failure(error):
                self._withdraw_text(part, with_replies=not is_cancel)
        if not (_is_failure(error) or suspension.over.done()):
            self._execution.control.output.end_text(part.scope)

    def _end_cancelled(self, part: Part) -> None:
        self._settling.cancel_subgraphs(part)
        if part.scope.has_read_key and self._execution.cancellation.is_delivered:
            self._execution.control.skipped_cleanups.effect_is_interrupted(part.label)
        self._execution.waits.cuts.end_waits(part.scope, is_cut=True)
        if part.label.startswith("tool/") and not part.runner:
            keep_worker(self._root.scope)
        if not self._timeouts.invocation.expired():
            self._execution.control.abandoned.add_tool(part.scope, part.label, self._root.scope.inside)

    def _end_finished(self, part: Part) -> None:
        self._execution.waits.cuts.close_questions(part.scope)
        self._execution.waits.check_has_permit(part.scope, part.label)
        self._execution.tool_children.tool_returns(part.scope)
        for ns in sorted(part.failed_subgraphs):
            self._unsaved(self._outermost(part).task).abandon(ns)
        self._unsaved(part.scope.inside).withdraw()

    def _is_of_model(self, error: BaseException | None) -> bool:
        """Return whether a model call has raised an error, or the one that it was raised from."""
        causes = (error, error.__cause__) if error else ()
        return any(self.failed[id(each)][1].label == "model" for each in causes if id(each) in self.failed)

    def _withdraw_text(self, part: Part, *, with_replies: bool) -> None:
        """Withdraw the text of a failed part, and that of the model calls that its next attempt would repeat."""
        for each in (part, *(call for call in [*part.results] if with_replies and call.has_tokens)):
            if each.scope.attempt:
                self._execution.control.output.begin_attempt(each.scope, 0)
                self._text.forget(each.scope.inside)

    def _finish_counting(self, part: Part, error: BaseException | None) -> None:
        if error is not None and part.used and part.is_admitted:
            with part.scope.entered():
                part.used.count(self._options, error)
        if part.label == "model" and part.is_admitted:
            note_ended_call(part.scope)

    def _pass_on_refusal(self, part: Part, error: BaseException | None) -> None:
        """A `ToolNode` or middleware may catch the error of a call or a subgraph, and show it only to the model."""
        for warning in part.refused_calls if error is None else ():
            warn_once(warning, code=WarningCode.CALL_REFUSED)
        if part.parent and part.parent is not self._root:
            if part.is_call and (refusal := refusal_in(error)):
                part.parent.refused_calls.append(f"{part.label} was refused, but its task continues: {refusal.message}")
                part.refusal = part.refusal or (refusal if ends_turn(refusal) else None)
            part.parent.refusal = part.refusal or part.parent.refusal

    def _check_repeats(self, part: Part, error: BaseException | None) -> None:
        """Notice what would go wrong when the task of a part that has just ended runs again."""
        if isinstance(error, GraphInterrupt):
            if part.parent and part.is_call:  # The tools beside an interrupted one haven't led to its question.
                part.parent.has_asking_tool = True
            calls = [each for each in [*part.results] if each.label == "model" or not part.has_asking_tool]
            seen = [content_digest(part.results[each]) for each in calls]
            self._on_loop(lambda: [self._add("result", each.scope.inside, seen=seen) for each in calls])
        if error is None and not part.is_in_step:
            self._parts.get(part.ns, part).has_results = True
            if part.has_called_tool:
                self.finished_with_tools.add(part.ns.rpartition(":")[2])
        if isinstance(error, GraphInterrupt | Suspended) and part.has_results:
            has_finished_tool = any(each.label.startswith("tool/") for each in [*part.results])
            (self._run.warn if has_finished_tool else warn_once)(
                f"{part.label} waits after a call of a model or tool, and will repeat that call unless it is a step. "
                "The answer may not fit its new result. Give each call its own node or Send",
                code=WarningCode.EFFECT_REPEATED,
            )
        for each in error.args[0] if isinstance(error, GraphInterrupt) else ():
            first = self.interrupted.setdefault(each.id, part)
            self.mixes_answers |= first.ns == part.ns and part.scope not in first.scope.chain

    def _note(self, topic: str, name: str) -> Note | None:
        return self._run.replay.notes.get(BEGUN, digest_of([topic, name]))

    def _add(self, topic: str, name: str, **value: object) -> Note:
        return self._note(topic, name) or self._run.replay.notes.add(BEGUN, digest_of([topic, name]), value)

    async def _write_notes(self) -> None:
        with outside_runs(), self._execution.suspension.reaching_store():
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._run.replay.notes.write(), self._run.loop))

    def _runner(self) -> asyncio.Task[Any] | None:
        return asyncio.current_task() if running_loop() is self._run.loop else None

    def _on_loop(self, function: Callable[[], object]) -> None:
        if running_loop() is self._run.loop:
            function()
        else:
            self._run.loop.call_soon_threadsafe(function)


def _innermost(part: Part, entered: Scope) -> Scope:
    """Return the scope of a part, unless its code has entered a step."""
    return part.scope if entered in part.scope.chain else entered


def _tasks_in(scope: Scope) -> str:
    """Return the name of the scope around all tasks of the graphs that a scope invokes."""
    return f"{scope.inside.removesuffix('/tasks')}/tasks"


def _is_failure(error: BaseException | None) -> bool:
    """LangGraph also raises errors for interrupts and for commands to a parent graph."""
    return error is not None and not isinstance(error, GraphBubbleUp)
