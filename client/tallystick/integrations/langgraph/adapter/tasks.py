"""Give each task, tool call and model call under `run_graph` a scope of its own. They are called parts here.

A part is no step, since the saver stores its result. Its scope gives it an effect key and a place in the output, and
identifies the steps that it calls. LangChain's callbacks say when a part begins and ends, also in subagents, and its
config says which part the current code belongs to. The names of the scopes are a format.
"""

from __future__ import annotations

import asyncio
import logging
import re
import sys
import threading
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import asynccontextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, cast
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import AIMessageChunk, ToolMessage
from langchain_core.outputs import LLMResult
from langchain_core.runnables.config import var_child_runnable_config
from langchain_core.tracers.context import register_configure_hook
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.constants import TAG_NOSTREAM
from langgraph.errors import GraphBubbleUp, GraphInterrupt, ParentCommand

from tallystick._model.digests import digest_of
from tallystick._model.outline import outline
from tallystick._util.caller_thread import run_with_callbacks, running_loop
from tallystick._warnings import WarningCode
from tallystick.errors import Invalid, QuotaExceeded
from tallystick.integrations._adapter.cut_calls import (
    PartialUsage,
    has_model_budget,
    note_ended_call,
    note_open_call,
    write_notes_soon,
)
from tallystick.integrations._adapter.errors import ends_turn, is_cancelled, refusal_in
from tallystick.integrations._adapter.late_results import keep_worker, warn_of_late_end
from tallystick.integrations._adapter.moved_keys import check_first_key, refuse_until_retry
from tallystick.integrations._adapter.options import LoopOptions
from tallystick.integrations._adapter.reruns import Reruns
from tallystick.integrations.langgraph.adapter.attempts import (
    check_interrupts,
    choose_key,
    leave_key,
    prepare_next_attempt,
    warn_of_earlier_attempt,
)
from tallystick.integrations.langgraph.adapter.continuing import RecursionLimit
from tallystick.integrations.langgraph.adapter.errors import StoredErrors, is_failure
from tallystick.integrations.langgraph.adapter.handlers import ErrorHandlers
from tallystick.integrations.langgraph.adapter.journal import (
    THREAD_WAITS_S,
    AnsweredInterrupts,
    TaskJournal,
    Wait,
    refuse_cleanup,
    scope_of_interrupt,
)
from tallystick.integrations.langgraph.adapter.order import StartOrder
from tallystick.integrations.langgraph.adapter.parts import Part, stable_json, task_name
from tallystick.integrations.langgraph.adapter.permits import GraphPermits
from tallystick.integrations.langgraph.adapter.pools import watching_threads
from tallystick.integrations.langgraph.adapter.records import GraphRecords
from tallystick.integrations.langgraph.adapter.secrets import check_tool_input
from tallystick.integrations.langgraph.adapter.settling import Settling
from tallystick.integrations.langgraph.adapter.shape import SEND_AGAIN
from tallystick.integrations.langgraph.adapter.storage import SubgraphStorage
from tallystick.integrations.langgraph.adapter.streams import cache_tokens, note_unparsed, stream_error
from tallystick.integrations.langgraph.adapter.subgraphs import (
    InvokedShapes,
    forget_started_graph,
    warn_of_repeated_tasks,
)
from tallystick.integrations.langgraph.adapter.text import GraphText
from tallystick.integrations.langgraph.adapter.timeouts import FailingStarts, LateModelError, Timeouts
from tallystick.integrations.langgraph.effects.inputs import content_digest
from tallystick.runs.call_identity.identity import call_digest, call_name
from tallystick.runs.current import CURRENT
from tallystick.runs.limits.limit_block import AROUND
from tallystick.runs.notes import BEGUN, Note
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.retry import RetryPolicy
from tallystick.runs.scope import Action, Caller, Scope, outside_runs
from tallystick.runs.unsaved_turns import UnsavedTurn
from tallystick.workflows import cancellation
from tallystick.workflows.emit import emit
from tallystick.workflows.execution import Execution
from tallystick.workflows.uncounted_calls import watching_calls
from tallystick.workflows.values import Suspended

_NS: Final = "langgraph_checkpoint_ns"
_TASK_IDS: Final = re.compile(r":[^|]*")
_LAST_INPUT: Final[ContextVar[tuple[UUID, object] | None]] = ContextVar("tallystick_graph_input", default=None)
_RUNNING: Final[ContextVar[GraphTasks | None]] = ContextVar("tallystick_graph_tasks", default=None)
register_configure_hook(_RUNNING, inheritable=True)  # This reaches the calls that have their own callbacks.
_FAILING: Final[ContextVar[FailingStarts | None]] = ContextVar("tallystick_graph_failing", default=None)
register_configure_hook(_FAILING, inheritable=False)  # Each call adds it anew, so it comes after `GraphTasks`.
# The callbacks raise stored errors and refusals on purpose, and LangChain would log each with its message.
logging.getLogger("langchain_core.callbacks.manager").addFilter(
    lambda record: not record.getMessage().startswith(("Error in GraphTasks.", "Error in _Waiting."))
)


class GraphTasks(BaseCallbackHandler):
    """The parts of one invocation of a graph. Any thread may call the callbacks.

    Attributes:
        failed: by the id of each error, the error and the innermost part that it has ended.
        interrupted_steps: by the id of each interrupt that was raised inside a step, the name of that step.
        finished_with_tools: the ids of the finished tasks that have called a tool.
        interrupted: by the id of each interrupt, the innermost part that it has ended.
        shapes: those of the subgraphs that its code invokes.
        callbacks: the handlers that the graph's config needs.
        mixes_answers: parallel calls in one task have raised interrupts, which LangGraph knows only by their order.
    """

    run_inline = raise_error = True

    def __init__(
        self,
        scope: Scope,
        turn: str,
        options: LoopOptions,
        timed_out: set[tuple[str, int]],
        on_finished: Callable[[str, str], Coroutine[Any, Any, None]],
        shapes: InvokedShapes,
        handlers: ErrorHandlers,
        *,
        answered: AnsweredInterrupts,
        reruns: Reruns,
        on_tool: Callable[[str], None] | None,
        recursion: RecursionLimit | None,
        is_subagent: bool,
    ) -> None:
        self._recursion, self._handlers, self._reruns = recursion, handlers, reruns
        self._on_finished = on_finished
        """Gets the ids of the task and the call, if a tool finishes on its thread after the run's cancel or end."""
        self._on_tool = on_tool
        """Gets the label of each tool that starts, unless it belongs to a subgraph."""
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
        self.shapes: Final = shapes
        self._root, self._turn, self._options = Part("graph", "", "", scope, scope, options.model), turn, options
        self._root.is_silent = is_subagent  # A subagent writes for another model.
        self._run, self._execution = scope.run, cast("Execution", scope.run.execution)
        self._parts: dict[object, Part] = {}
        """The part that each of LangChain's runs belongs to, and the part of each task by its `ns`."""
        self._open: dict[UUID, Part] = {}
        self._started: set[UUID] = set()
        """The open chains and tools. `_Waiting` reports their starts a second time."""
        self._settling = Settling(self._execution, self._parts, self._open, self._chains, self._subgraphs, self._end)
        self.callbacks: Final = [_Waiting(self, self._run.loop), self]
        self._failed_names: dict[tuple[Scope, str], list[str]] = {}
        self._lock = threading.Lock()
        self.permits = GraphPermits(scope.run, self._write_notes) if options.model.limit or options.tool.limit else None
        self._timeouts = Timeouts(self._open, timed_out)
        self._failing = FailingStarts()
        self._last_step: int | None = None

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Let the block invoke the graph. A call that is late ends it with `TimeoutError` or `LateModelError`."""
        await self._records.prepare()
        _RUNNING.set(self)
        _FAILING.set(self._failing)
        scope, has_limit = self._root.scope, bool(self._options.model.limit)
        has_budget = has_model_budget(scope)
        threads = watching_threads() if has_limit or has_budget else nullcontext()
        try:
            with CURRENT.narrowed_by(self._scope_of_code), self.permits.running() if self.permits else nullcontext():
                async with self._timeouts.invocation:
                    with watching_calls(scope, "a graph", has_budget=has_budget, has_limit=has_limit), threads:
                        yield
        except asyncio.CancelledError:
            self._was_cut = not self._execution.suspension.over.done()
            raise
        except TimeoutError:
            if not self._timeouts.invocation.expired():
                raise
            # A callback can raise an error only at the start of a call, so a fallback needs another invocation.
            for late in self._timeouts.late:
                if self._parts.get(late.ns, late).has_called_tool:  # That would repeat them.
                    error = late.timeout_error()
                    self.failed[id(error)] = (error, late)
                    raise error from None
            self._timeouts.fail_in_next_invocation()
            raise LateModelError from None
        finally:
            _RUNNING.set(None)
            _FAILING.set(None)
            forget_started_graph()
            for run_id in list(self._open):
                self._end(run_id, asyncio.CancelledError())

    def starting_input(self) -> object:
        """Return the input of the subgraph that is reading its checkpoint, or None if a node only reads a state."""
        run_id, given = _LAST_INPUT.get() or (None, None)
        return cast("list[object]", given)[1] if run_id in self._started and run_id not in self._open else None

    def check_memory(self, ns: str) -> None:
        """Check a subgraph with a memory that has just started."""
        if task := self._parts.get(self._caller({})[0].ns):
            self.storage.check_memory(task, ns)

    def check_input(self, ns: str, found: CheckpointTuple | None, run_id: UUID, given: object) -> None:
        """Check a subgraph that has read its checkpoint. LangGraph knows a task's subgraphs only by their order."""
        is_invoked = run_id in self._started and run_id not in self._open  # Otherwise, a node only reads a state.
        if is_invoked and (caller := self._parts[run_id]) is not self._root:
            self._journal.start_entry(caller, run_id)
        if (task := self._parts.get(ns) or self._parts.get(ns.rpartition("|")[0])) is None:
            return
        if run_id in self._chains:
            self._parts[run_id].check_waiting()
            self._subgraphs[run_id] = ns
        self._order.check_subgraph(task, ns, given, is_continued=bool(found))
        self.shapes.check(task, ns, found, cast("list[object]", given)[1])
        self._order.check_same_input(task, ns)
        if is_invoked:
            self._begin_subgraph(run_id, self._parts[run_id], ns)
        if found:
            warn_of_repeated_tasks(self._run, found)

    def _begin_subgraph(self, run_id: object, caller: Part, ns: str) -> None:
        """Raise the error of a subgraph again if its caller has caught it. LangGraph would continue the subgraph."""
        self._subgraphs[run_id], task = ns, self._parts.get(caller.ns, caller)
        if error := self.errors.subgraph_begins(run_id, caller, task, _TASK_IDS.sub("", ns)):
            task.retry = self._options.tool  # The error may be a tool's, which a retry of the task would repeat.
            raise error

    def check_arguments(self, given: object) -> None:
        """Check a call of a `@task`, before its caller can get a stored result."""
        if task := self._parts.get((caller := self._caller({})[0]).ns):
            self._order.check_arguments(task, given)
            self._journal.start_entry(caller, object())
            task.counted_starts += 1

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

    async def _reach_end(self, run_id: UUID, error: BaseException | None) -> None:
        """Wait until the journal lets an awaited task or tool end."""
        if (part := self._open.get(run_id)) and isinstance(error, Exception | None):
            await self._journal.end(part, error, has_raised_interrupt=self._is_new_interrupt(error))

    def _reach_end_blocking(self, run_id: UUID, error: BaseException | None) -> None:
        """Do the same for one that blocking code has called."""
        if (part := self._open.get(run_id)) and part.label != "model":
            is_new = self._is_new_interrupt(error)
            if refusal := self._journal.end_blocking(part, error, has_raised_interrupt=is_new):
                part.refusal = refusal
                self._check_end(run_id)

    def _is_new_interrupt(self, error: BaseException | None) -> bool:
        """Return whether an error is an interrupt that has yet to end its first part."""
        return isinstance(error, GraphInterrupt) and any(each.id not in self.interrupted for each in error.args[0])

    async def _write_notes(self) -> None:
        with outside_runs(), self._execution.suspension.reaching_store():
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._run.replay.notes.write(), self._run.loop))

    async def wait_for_start(self, run_id: UUID) -> None:
        """Hold back a `@task` or tool until its start is stored, and the next tasks if the worker is stopping."""
        if part := self._open.get(run_id):
            part.is_awaited = True
        if wait := self._held_starts.pop(run_id, None):
            await wait()

    async def settle_and_end(self, run_id: UUID, error: BaseException) -> None:
        """End a failed task or tool once the work in it and beside it has ended, and store its error for its caller."""
        is_due = self._is_for_caller(run_id, error)
        if (part := self._open.get(run_id)) and part.is_awaited:
            if self._is_new_interrupt(error):
                self._journal.interrupt_is_raised(part)
            await self._settling.settle(run_id, error)
            await self._reach_end(run_id, error)
            self._end_with_error(run_id, error)
        elif run_id in self._subgraphs:
            self._end_with_error(run_id, error)
        if is_due and not self._execution.suspension.over.done():
            await self._write_notes()

    async def end_task(self, run_id: UUID, result: object) -> None:
        """End an awaited task once it has repeated its history, and a `@task` once its result is noted."""
        if (part := self._open.get(run_id)) and part.is_awaited:
            await self._reach_end(run_id, None)
            if part.is_function:
                self._order.check_result(part, result)
                await self._write_notes()
            self._end_with_result(run_id)

    async def end_tool(self, run_id: UUID, output: object) -> None:
        """Do the same for an awaited tool."""
        if (part := self._open.get(run_id)) and part.is_awaited:
            await self._reach_end(run_id, None)
            self._end_call(run_id, output)

    def _is_for_caller(self, run_id: UUID, error: BaseException) -> bool:
        """Return whether this error gets a note, which has to be stored before the caller can begin a fallback."""
        part = self._open.get(run_id)
        return is_failure(error) and bool(part.error_key if part else run_id in self._subgraphs)

    def on_chain_start(self, *args: Any, run_id: UUID, **event: Any) -> None:
        if run_id in self._started:
            return
        self._started.add(run_id)
        _serialized, inputs = args
        _LAST_INPUT.set((run_id, [event.get("name"), inputs]))
        parent, outer = self._caller(event)
        if (metadata := event.get("metadata") or {}).get(_NS, parent.ns) == parent.ns:
            self._parts[run_id] = parent
            if (runner := self._runner()) is not parent.runner:
                self._chains[run_id] = runner
        elif parent.is_in_step or outer is not parent.scope:
            raise Invalid(
                "under run_graph, a step can't invoke a graph or a @task. LangGraph counts them, and would mix up "
                "their results once that step is skipped. Remove @step, since their tasks are durable already"
            )
        else:
            part, path = self._task(outer, metadata), metadata["langgraph_path"]
            is_new_start, stored = False, None
            if parent is self._root and self._recursion:
                self._recursion.check(metadata["langgraph_step"])
            part.is_function, part.is_handler = path[-1] is True, len(path) > 3 and path[-1] is False
            self._handlers.task_begins(part, self._turn)
            if part.is_function:
                is_new_start = self._order.check_function(self._parts[parent.ns], part.label, path[2])
                self._parts[parent.ns].counted_starts += 1
                stored = self.errors.function_begins(part)
                part.entry = next(reversed(parent.started.copy().values()), None)
            elif parent is not self._root:
                parent.check_waiting()
                part.entry = self._journal.start_entry(parent, event.get("parent_run_id"))
                self._begin_subgraph(event.get("parent_run_id"), parent, part.graph_ns)
            self._begin(run_id, parent, part)
            self._check_budget(run_id, part)
            if parent is self._root and metadata["langgraph_step"] != self._last_step:
                if self._execution.suspension.is_handed_back and outer.may_suspend:
                    self._held_starts[run_id] = partial(self._execution.suspension.before_making, outer.chain[0])
                else:
                    self._last_step = metadata["langgraph_step"]
            if stored:  # Its caller has caught this error, but LangGraph would repeat the `@task`.
                self._end(run_id, stored)
                raise stored
            if (wait := self._journal.wait_before(part)) or is_new_start:
                self._store_before_start(run_id, wait, None if is_new_start else THREAD_WAITS_S)

    def on_tool_start(self, serialized: dict[str, Any], input_str: str, *, run_id: UUID, **event: Any) -> None:
        if run_id in self._started:
            return
        self._started.add(run_id)
        task = self._parts.get(self._caller(event)[0].ns, self._root)
        label = f"tool/{serialized.get('name')}"
        call_id = event.get("tool_call_id") or ""
        # A task that has called the model itself gets other ids when it runs again.
        if call_id in task.asked_for or self._note("shared id", call_id):
            call_id = ""
        task.has_called_tool, task.retry = True, self._options.tool  # A retry of the task would repeat the tool.
        identity = call_id or event.get("inputs") or input_str
        part = self._begin_call(run_id, event, label, identity, self._options.tool, has_id=bool(call_id))
        part.is_silent = True
        self._records.begin(part, label)
        if event.get("tool_call_id"):
            part.arguments = digest_of(stable_json(event.get("inputs") or input_str))
            if not part.is_in_step:
                part.match = digest_of([label, self._turn, task.graph_ns, part.arguments])
                self._on_loop(partial(choose_key, part))
        check_tool_input(self._run, label, input_str)
        self._on_loop(partial(self._note_tool, task, label))
        if not part.is_in_step:
            self._store_before_start(run_id, self._journal.wait_before(part), THREAD_WAITS_S)

    def _store_before_start(self, run_id: UUID, wait: Wait | None, thread_waits_s: float | None) -> None:
        """Let a task or tool wait for its turn, and store that it begins before it can have an effect."""

        async def start() -> None:
            if wait:
                await wait()
            await self._write_notes()

        if running_loop() is self._run.loop:
            self._held_starts[run_id] = start
        elif not (wait and self._journal.wait_on_thread(start)):
            self._write_from_thread(thread_waits_s)

    def _write_from_thread(self, waits_s: float | None) -> None:
        if running_loop() is not self._run.loop:
            with suppress(TimeoutError):
                self._run.submit(self._write_notes()).result(waits_s)

    def _note_tool(self, task: Part, label: str) -> None:
        """Prepare the warning for a call that no later turn would know of if its graph stopped now."""
        if (outermost := self._outermost(task)) is not task and not task.is_function:
            self._unsaved(outermost.task).add("a subagent", label, subgraphs=task.subgraphs())
        elif self._on_tool:
            self._on_tool(label)
        else:
            return
        write_notes_soon(self._root.scope)

    def _tasks_around(self, task: Part) -> list[Part]:
        outer = task.parent and self._parts.get(task.parent.ns)
        return [outer, *self._tasks_around(outer)] if outer else []

    def _outermost(self, task: Part) -> Part:
        return self._parts.get(task.ns.partition("|")[0], task)

    def on_llm_start(self, serialized: dict[str, Any] | None, *prompts: Any, run_id: UUID, **event: Any) -> None:
        model = (event.get("metadata") or {}).get("ls_model_name") or (serialized or {}).get("name", "")
        part = self._begin_call(run_id, event, "model", None, self._options.model, model)
        if run_id in self._open:
            self._records.begin_model(part, prompts[0], event)
        part.used = PartialUsage(part.model)
        part.is_silent |= TAG_NOSTREAM in (event.get("tags") or ())
        if self.permits:
            self.permits.watch_model(run_id)

    def on_llm_new_token(self, token: Any, *, run_id: UUID, chunk: Any = None, **_: Any) -> None:
        text = token if chunk is None else chunk.text
        if (part := self._open.get(run_id)) and part.used:
            message = getattr(chunk, "message", None)
            if isinstance(message, AIMessageChunk) and message.tool_call_chunks:
                part.call_chunks.append(message)
            added = getattr(message, "usage_metadata", None) or {}
            part.used.is_accepted = True
            part.used.input_tokens += added.get("input_tokens", 0)
            part.used.output_tokens += added.get("output_tokens", 0)
            part.used.cache = cache_tokens(added, part.used.cache)
        if text and part and not part.is_silent:
            part.has_tokens = True
            with part.scope.entered():
                emit(str(text))

    def on_llm_end(self, response: LLMResult, *, run_id: UUID, **_: Any) -> None:
        if (part := self._open.get(run_id)) and any(response.generations):
            reply, chunks, part.call_chunks = response.generations[0][0], part.call_chunks, []
            if part.used and part.used.is_accepted and (error := stream_error(part.model, reply, chunks)):
                self._end(run_id, error)
                raise error
            part.used = None
            if not part.has_tokens:
                self.on_llm_new_token(reply.text, run_id=run_id)
            if part.has_tokens:
                self._on_loop(partial(self._text.note, part.scope.inside, str(reply.text), part.ns))
            message = getattr(reply, "message", None)
            self._records.note_result(part, message or reply.text)
            if ids := [each["id"] for each in getattr(message, "tool_calls", ())]:
                self._on_loop(partial(self._note_shared_ids, ids))
            if not part.is_in_step and (task := self._parts.get(part.ns)):
                task.asked_for.update(ids)
            used = getattr(message, "usage_metadata", None) or {}
            try:
                with part.scope.entered():
                    if used.get("total_cost") != 0:  # That is how LangChain marks a reply from its cache.
                        tokens = used.get("input_tokens", 0), used.get("output_tokens", 0)
                        self._options.report(part.model, *tokens, cache=cache_tokens(used))
            except Invalid as refusal:
                self._parts.get(part.ns, part).refusal = refusal
                self._end(run_id, refusal)
                raise
        replies = [getattr(each, "message", each.text) for group in response.generations for each in group]
        self._end_call(run_id, replies)

    def _note_shared_ids(self, ids: Iterable[str | None]) -> None:
        """Remember the ids that a model's reply has given to several tool calls, since they identify none of them."""
        for call_id, calls in Counter(ids).items():
            if call_id and calls > 1:
                self._add("shared id", call_id)
                write_notes_soon(self._root.scope)

    def on_tool_end(self, output: Any, *, run_id: UUID, **_: Any) -> None:
        if not ((part := self._open.get(run_id)) and part.is_awaited):
            self._reach_end_blocking(run_id, None)
            self._end_call(run_id, output)

    def _end_call(self, run_id: UUID, output: object) -> None:
        part = self._open.get(run_id)
        if part and part.label != "model":
            self._records.note_result(part, getattr(output, "content", output))
        if part and part.has_inner_interrupt:
            check_interrupts(part)
            self._check_end(run_id)
        if part and self.permits and self.permits.has_missed(run_id):
            raise Invalid(f"{part.label} has blocked the event loop, so it couldn't wait for its limit. Use ainvoke")
        if part and isinstance(output, ToolMessage) and output.status == "error":
            part.has_error_result = True
        self._end(run_id, None)
        if not part and running_loop() is None and (self._was_cut or is_cancelled(self._root.scope)):
            # The run's cleanup and its end wait for this thread, and so for the writes.
            run_with_callbacks(self._run.loop, self._run.submit, lambda _: self._end_late(self._parts[run_id], output))
        if part and part.parent and not part.is_in_step:
            part.parent.results[part] = output
            if isinstance(output, ToolMessage) and "|" not in part.ns and not self._on_tool:
                # The thread gets this result only when its whole task ends.
                self._on_loop(partial(self._unsaved(part.task).add, "a graph's node", part.label))
            if (note := self._note("result", part.scope.inside)) and content_digest(output) not in note.value["seen"]:
                refusal = self._parts.get(part.ns, part).refusal = Invalid(
                    f"{part.label} in {part.parent.label} has another result than before the interrupt, so the answer "
                    f"may not fit it. Make that call in a step or in an earlier node, and {SEND_AGAIN}"
                )
                raise refusal

    async def _end_late(self, part: Part, output: object) -> None:
        """Report a tool that has outlasted its turn. While the code continues, another turn may be using the thread."""
        has_cancel = is_cancelled(self._root.scope)
        if part.label != "model":
            await warn_of_late_end(part.scope, part.label)
        if isinstance(output, ToolMessage) and output.status == "success" and (has_cancel or self._run.has_ended):
            await self._on_finished(part.ns.rpartition(":")[2], output.tool_call_id)

    def on_chain_end(self, outputs: object, *, run_id: UUID, **_: Any) -> None:
        if (part := self._open.get(run_id)) and part.is_awaited:
            return
        self._reach_end_blocking(run_id, None)
        if part and part.is_function:
            self._order.check_result(part, outputs)
            self._write_from_thread(None)
        self._end_with_result(run_id)

    def _end_with_result(self, run_id: UUID) -> None:
        if part := self._open.get(run_id):
            check_interrupts(part)
        self._check_end(run_id)
        self._end(run_id, None)

    def on_chain_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        if not ((part := self._open.get(run_id)) and part.is_awaited):
            if part and self._is_new_interrupt(error):
                self._journal.interrupt_is_raised(part)
            self._reach_end_blocking(run_id, error)
            is_due = self._is_for_caller(run_id, error)
            self._end_with_error(run_id, error)
            if is_due and not self._execution.suspension.over.done():
                self._write_from_thread(THREAD_WAITS_S)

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

    def on_llm_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        if (part := self._open.get(run_id)) and part.used:
            note_unparsed(error, part.used)
        self.on_chain_error(error, run_id=run_id)

    on_retriever_start = on_chain_start
    on_chat_model_start = on_llm_start
    on_tool_error = on_chain_error

    def _scope_of_code(self, entered: Scope) -> Scope:
        config = var_child_runnable_config.get() or {}
        part = self._parts.get(getattr(config.get("callbacks"), "parent_run_id", None))
        if part is None and _NS in (metadata := config.get("metadata") or {}):  # The code has replaced the callbacks.
            part = self._parts.get(metadata[_NS]) or self._task(entered, metadata, is_watched=False)
        if part and self.permits:  # A tool has a context of its own, which the callbacks can't reach.
            AROUND.set(self.permits.around(part.scope))
        return _innermost(part or self._root, entered)

    def _caller(self, event: Mapping[str, Any]) -> tuple[Part, Scope]:
        around = getattr((var_child_runnable_config.get() or {}).get("callbacks"), "parent_run_id", None)
        parent = self._parts.get(event.get("parent_run_id") or around, self._root)
        return parent, _innermost(parent, CURRENT.variable.get() or self._root.scope)

    def _task(self, outer: Scope, metadata: Mapping[str, Any], *, is_watched: bool = True) -> Part:
        """A task is known by its place, since its id changes after a crash if its checkpoint wasn't stored."""
        ns, label = metadata[_NS], f"task/{metadata['langgraph_node']}"
        place = [_TASK_IDS.sub("", ns) if is_watched else ns, metadata["langgraph_step"], metadata["langgraph_path"]]
        tasks = self._scope(outer, _tasks_in(outer))
        inside = self._turn if outer is self._root.scope else outer.inside
        scope = self._scope(tasks, task_name(self._run.name, label, inside, place))
        scope.may_suspend &= is_watched
        part = self._parts[ns] = Part(label, ns, scope.inside, scope, outer, self._options.task)
        part.graph_step = metadata["langgraph_step"]
        return part

    def _begin_call(
        self,
        run_id: UUID,
        event: Mapping[str, Any],
        label: str,
        identity: object,
        retry: RetryPolicy,
        model: str = "",
        *,
        has_id: bool = False,
    ) -> Part:
        """Equal calls are counted. One that follows a failed one is its retry, and gets its name and so its key."""
        parent, outer = self._caller(event)
        digest = call_digest(label, outer.inside, stable_json(identity))
        request = call_digest(label, digest, stable_json(event.get("inputs")))
        with self._lock:
            failed = self._failed_names.get((outer, request))
            name = failed.pop() if failed else call_name(self._run.name, label, digest, outer.counts.next(digest))
        part = Part(
            label, parent.ns, parent.task, self._scope(outer, self._journal.tool_name(name)), outer, retry, model
        )
        part.request, part.is_in_step = request, parent.is_in_step or outer is not parent.scope
        if not (label == "model" or part.is_in_step or parent is self._root):
            part.entry = self._journal.tool_entry(parent, part, has_id=has_id)
        error: Exception | None = self._timeouts.earlier_error(part)
        if label != "model" and not (part.is_in_step or error):
            error = self.errors.tool_begins(part, self._parts.get(parent.ns, parent))
        self._begin(run_id, parent, part)
        if retry.limit and event.get("batch_size", 1) > 1:
            error = Invalid(
                "a model with a limit can't take several prompts in one call, since LangChain sends none of them "
                "before all have their permits. Call invoke or ainvoke for each prompt"
            )
        try:
            self._check_budget(run_id, part)
        except QuotaExceeded as refusal:
            error = refusal
        if error:
            self._end(run_id, error)
            if label != "model" or running_loop() is not self._run.loop:
                raise error
            self._failing.errors[run_id] = error
        elif self.permits and retry.limit:
            on_taken = partial(self._start_with_permit, run_id, part)
            self.permits.begin(run_id, event.get("parent_run_id"), retry.limit, part, on_taken)
        return part

    def _start_with_permit(self, run_id: UUID, part: Part) -> None:
        self._check_budget(run_id, part)
        self._admit(part)
        if part.entry:
            self._journal.store_if_begun(part)
            write_notes_soon(self._root.scope)

    def _check_budget(self, run_id: UUID, part: Part) -> None:
        """Refuse a part that would keep spending. That also ends the tasks around it if their code catches it."""
        try:
            self._execution.control.late_spending.admit(part.scope, part.label)
        except QuotaExceeded as refusal:
            part.refusal = refusal
            self._end(run_id, refusal)
            raise

    def _scope(self, outer: Scope, name: str) -> Scope:
        scope = Scope(self._run, name, Caller(outer, is_thread=False, handling=None))
        scope.effect_key, scope.may_suspend, scope.blocking_agent = "", outer.may_suspend, outer.blocking_agent
        return scope

    def _admit(self, part: Part) -> None:
        part.is_admitted = True
        if part.label == "model":
            note_open_call(part.scope, part.model, self._options)
        self._timeouts.start(part)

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

    def _stop_cut_thread(self) -> None:
        """Raise the graph's cancel in a thread that has outlasted it, unless that thread is cleaning up."""
        if self._was_cut and running_loop() is not self._run.loop and not cancellation.is_cancel(sys.exception()):
            raise self._root.cancel_of_thread()

    def _end(self, run_id: UUID, error: BaseException | None, *, is_abandoned: bool = False) -> None:
        """End a part. It is abandoned if its caller has ended without a cancel."""
        is_cancel, suspension = isinstance(error, asyncio.CancelledError), self._execution.suspension
        self._started.discard(run_id)
        self._chains.pop(run_id, None)
        self._held_starts.pop(run_id, None)
        if (part := self._open.pop(run_id, None)) is None:
            if run_id in self._subgraphs:
                has_key = id(error) in self.failed and self.failed[id(error)][1].scope.has_used_key
                stored = None if suspension.over.done() else error
                self.errors.subgraph_ends(run_id, self._parts[run_id], stored, has_key=has_key)
            if self.permits and not is_cancel and self.permits.is_held_by_thread(run_id):
                self._on_loop(partial(self.permits.end, run_id))
            return
        part.has_raised = error is not None
        for inner in part.inner:  # A cancelled call may not report its end.
            self._end(inner, asyncio.CancelledError(), is_abandoned=is_abandoned or not is_cancel)
        scope = part.scope
        if isinstance(error, GraphInterrupt) and scope.failures.is_of_calls(error):
            self.interrupted_steps.update({each.id: scope_of_interrupt(part, error) for each in error.args[0]})
        self._check_repeats(part, error)
        self._pass_on_refusal(part, error)
        if part.match:
            self._on_loop(partial(leave_key, part, error))
        if isinstance(error, GraphInterrupt) and part.parent:
            part.parent.has_inner_interrupt = True
        if has_failed := error is not None and not isinstance(error, GraphBubbleUp):
            with self._lock:
                self.failed.setdefault(id(error), (error, part))
                if part.retry is self._options.task and self._is_of_model(error):
                    part.retry = self._options.model
                self._failed_names.setdefault((part.outer, part.request), []).append(scope.inside)
        has_own_failure = has_failed and isinstance(error, Exception)
        if part.is_handler:
            self.failed_nodes.pop(part.ns.rpartition("|")[0], None)
        elif not (part.is_call or part.is_function):
            self.failed_nodes.pop(part.ns, None)
            if has_own_failure:
                self.failed_nodes[part.ns] = part, cast("Exception", error)
        self.errors.part_ends(part, error)

        def end() -> None:
            self._finish_counting(part, error)
            self._records.end(part, error)
            suspension.count_call(part.outer, -1)
            self._settling.note_end()
            if is_cancel:
                self._settling.cancel_subgraphs(part)
                if scope.has_read_key and self._execution.cancellation.is_delivered:
                    self._execution.control.skipped_cleanups.effect_is_interrupted(part.label)
                self._execution.waits.cuts.end_waits(scope, is_cut=True)
                if part.label.startswith("tool/") and not part.runner:
                    keep_worker(self._root.scope)
                if not self._timeouts.invocation.expired():
                    self._execution.control.abandoned.add_tool(scope, part.label, self._root.scope.inside)
            if isinstance(error, ParentCommand | None):
                self._execution.waits.cuts.close_questions(scope)
                self._execution.waits.check_has_permit(scope, part.label)
                self._execution.tool_children.tool_returns(scope)
                for ns in sorted(part.failed_subgraphs):
                    self._unsaved(self._outermost(part).task).abandon(ns)
                self._unsaved(scope.inside).withdraw()
            # A thread reports the end of its call, except for a model's stream that nobody reads any longer.
            may_continue = is_cancel and not (is_abandoned and part.label == "model")
            if self.permits and not (may_continue and self.permits.is_held_by_thread(run_id)):
                self.permits.end(run_id, waits_for_jobs=may_continue or part.label != "model")
            self._timeouts.end(part, is_cancel=is_cancel)
            if part.label != "model" and (error is None or scope.has_read_key):
                part.outer.failures.count_work()  # It may be the fallback for a call that has failed.
            if error is not None and not suspension.over.done():
                self.errors.store(part, error, prepare_next_attempt(part, error))
                if has_failed:
                    self._withdraw_text(part, with_replies=not is_cancel)
            if not (has_failed or suspension.over.done()):
                self._execution.control.output.end_text(scope)

        self._on_loop(end)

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

    def _runner(self) -> asyncio.Task[Any] | None:
        return asyncio.current_task() if running_loop() is self._run.loop else None

    def _on_loop(self, function: Callable[[], object]) -> None:
        if running_loop() is self._run.loop:
            function()
        else:
            self._run.loop.call_soon_threadsafe(function)


class _Waiting(BaseCallbackHandler):
    """Does the waiting for async tasks and tools. `GraphTasks` can't wait, since blocking code calls it too.

    In a subgraph, LangChain calls the two handlers in any order. So this one passes each event to `GraphTasks` itself,
    at the right moment, and `GraphTasks` takes a start only once and leaves their ends to this one.
    """

    run_inline = raise_error = ignore_llm = ignore_chat_model = True

    def __init__(self, tasks: GraphTasks, loop: asyncio.AbstractEventLoop) -> None:
        self._tasks, self._loop = tasks, loop

    @property
    def ignore_chain(self) -> bool:
        return running_loop() is not self._loop  # A thread would make an event loop for each call.

    @property
    def ignore_agent(self) -> bool:
        return self.ignore_chain

    async def on_chain_start(self, *args: Any, run_id: UUID, **event: Any) -> None:
        if running_loop() is self._loop:  # Otherwise, a blocking call has stopped that loop.
            self._tasks.on_chain_start(*args, run_id=run_id, **event)
            await self._tasks.wait_for_start(run_id)

    async def on_tool_start(self, *args: Any, run_id: UUID, **event: Any) -> None:
        if running_loop() is self._loop:
            self._tasks.on_tool_start(*args, run_id=run_id, **event)
            await self._tasks.wait_for_start(run_id)

    async def on_chain_end(self, outputs: object, *, run_id: UUID, **_: Any) -> None:
        if running_loop() is self._loop:
            await self._tasks.end_task(run_id, outputs)

    async def on_tool_end(self, output: object, *, run_id: UUID, **_: Any) -> None:
        if running_loop() is self._loop:
            await self._tasks.end_tool(run_id, output)

    async def on_chain_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        if running_loop() is self._loop:
            await self._tasks.settle_and_end(run_id, error)

    on_tool_error = on_chain_error


def check_task_call(*args: object, **kwargs: object) -> str:
    """Act as the key function of a graph without a cache. Nothing else sees a finished `@task`'s arguments in time."""
    if tasks := _RUNNING.get():
        tasks.check_arguments([[*kwargs], *map(_argument, [*args, *kwargs.values()])])
    return ""


def check_subgraph(ns: str, found: CheckpointTuple | None) -> None:
    """Check the graph that has just started, as it reads its checkpoint. Only that read reveals its namespace."""
    if (tasks := _RUNNING.get()) and (start := _LAST_INPUT.get()):
        _LAST_INPUT.set(None)
        tasks.check_input(ns, found, *start)


def _argument(value: object) -> object:
    """Return a digest of an argument, or its fields if it is an object that can't be converted to JSON."""
    return outline(value) if (digest := content_digest(value)) == content_digest(None) else digest


def _innermost(part: Part, entered: Scope) -> Scope:
    """Return the scope of a part, unless its code has entered a step."""
    return part.scope if entered in part.scope.chain else entered


def _tasks_in(scope: Scope) -> str:
    """Return the name of the scope around all tasks of the graphs that a scope invokes."""
    return f"{scope.inside.removesuffix('/tasks')}/tasks"
