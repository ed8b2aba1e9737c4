"""Follow LangChain's callbacks, which say when a task, a tool call or a model call begins and ends, also in subagents.

`lifecycle.py` does what these parts have in common.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from contextlib import asynccontextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, cast
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import AIMessageChunk, ToolMessage
from langchain_core.outputs import LLMResult
from langchain_core.tracers.context import register_configure_hook
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.constants import TAG_NOSTREAM
from langgraph.errors import GraphInterrupt

from tallystick._model.digests import digest_of
from tallystick._model.outline import outline
from tallystick._util.caller_thread import run_with_callbacks, running_loop
from tallystick.errors import Invalid, QuotaExceeded
from tallystick.integrations._adapter.cut_calls import (
    PartialUsage,
    has_model_budget,
    write_notes_soon,
)
from tallystick.integrations._adapter.errors import is_cancelled
from tallystick.integrations._adapter.late_results import warn_of_late_end
from tallystick.integrations._adapter.options import LoopOptions
from tallystick.integrations._adapter.reruns import Reruns
from tallystick.integrations.langgraph.adapter.attempts import (
    check_interrupts,
    choose_key,
)
from tallystick.integrations.langgraph.adapter.continuing import RecursionLimit
from tallystick.integrations.langgraph.adapter.errors import is_failure
from tallystick.integrations.langgraph.adapter.handlers import ErrorHandlers
from tallystick.integrations.langgraph.adapter.journal import (
    THREAD_WAITS_S,
    AnsweredInterrupts,
    Wait,
)
from tallystick.integrations.langgraph.adapter.lifecycle import NS, TASK_IDS, PartLifecycle
from tallystick.integrations.langgraph.adapter.parts import Part, stable_json
from tallystick.integrations.langgraph.adapter.pools import watching_threads
from tallystick.integrations.langgraph.adapter.secrets import check_tool_input
from tallystick.integrations.langgraph.adapter.shape import SEND_AGAIN
from tallystick.integrations.langgraph.adapter.streams import cache_tokens, note_unparsed, stream_error
from tallystick.integrations.langgraph.adapter.subgraphs import (
    InvokedShapes,
    forget_started_graph,
    warn_of_repeated_tasks,
)
from tallystick.integrations.langgraph.adapter.timeouts import FailingStarts, LateModelError
from tallystick.integrations.langgraph.effects.inputs import content_digest
from tallystick.runs.call_identity.identity import call_digest, call_name
from tallystick.runs.current import CURRENT
from tallystick.runs.retry import RetryPolicy
from tallystick.runs.scope import Scope
from tallystick.workflows.emit import emit
from tallystick.workflows.uncounted_calls import watching_calls

_LAST_INPUT: Final[ContextVar[tuple[UUID, object] | None]] = ContextVar("tallystick_graph_input", default=None)
_RUNNING: Final[ContextVar[GraphTasks | None]] = ContextVar("tallystick_graph_tasks", default=None)
register_configure_hook(_RUNNING, inheritable=True)  # This reaches the calls that have their own callbacks.
_FAILING: Final[ContextVar[FailingStarts | None]] = ContextVar("tallystick_graph_failing", default=None)
register_configure_hook(_FAILING, inheritable=False)  # Each call adds it anew, so it comes after `GraphTasks`.
# The callbacks raise stored errors and refusals on purpose, and LangChain would log each with its message.
logging.getLogger("langchain_core.callbacks.manager").addFilter(
    lambda record: not record.getMessage().startswith(("Error in GraphTasks.", "Error in _Waiting."))
)


class GraphTasks(PartLifecycle, BaseCallbackHandler):
    """The callbacks for one invocation of a graph. Any thread may call them.

    Attributes:
        shapes: those of the subgraphs that its code invokes.
        callbacks: the handlers that the graph's config needs.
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
        super().__init__(scope, turn, options, timed_out, handlers, answered, reruns, is_subagent=is_subagent)
        self._recursion = recursion
        self._on_finished = on_finished
        """Gets the ids of the task and the call, if a tool finishes on its thread after the run's cancel or end."""
        self._on_tool = on_tool
        """Gets the label of each tool that starts, unless it belongs to a subgraph."""
        self.shapes: Final = shapes
        self.callbacks: Final = [_Waiting(self, self._run.loop), self]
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
        if error := self.errors.subgraph_begins(run_id, caller, task, TASK_IDS.sub("", ns)):
            task.retry = self._options.tool  # The error may be a tool's, which a retry of the task would repeat.
            raise error

    def check_arguments(self, given: object) -> None:
        """Check a call of a `@task`, before its caller can get a stored result."""
        if task := self._parts.get((caller := self._caller({})[0]).ns):
            self._order.check_arguments(task, given)
            self._journal.start_entry(caller, object())
            task.counted_starts += 1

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
        if (metadata := event.get("metadata") or {}).get(NS, parent.ns) == parent.ns:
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

    def on_chain_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        if not ((part := self._open.get(run_id)) and part.is_awaited):
            if part and self._is_new_interrupt(error):
                self._journal.interrupt_is_raised(part)
            self._reach_end_blocking(run_id, error)
            is_due = self._is_for_caller(run_id, error)
            self._end_with_error(run_id, error)
            if is_due and not self._execution.suspension.over.done():
                self._write_from_thread(THREAD_WAITS_S)

    def on_llm_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        if (part := self._open.get(run_id)) and part.used:
            note_unparsed(error, part.used)
        self.on_chain_error(error, run_id=run_id)

    on_retriever_start = on_chain_start
    on_chat_model_start = on_llm_start
    on_tool_error = on_chain_error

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
