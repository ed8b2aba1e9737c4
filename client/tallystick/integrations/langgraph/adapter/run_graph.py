"""`run_graph`: one turn of a graph in a workflow.

A first step stores the checkpoint at which the turn begins. Each further step runs the graph until it ends or is
interrupted, and the questions are asked between those steps. The turn's checkpoints have its name in their metadata.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from random import Random
from typing import Any, Final, NotRequired, TypedDict, cast

from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import merge_configs
from langgraph.channels import LastValue
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.pregel import Pregel
from langgraph.types import CachePolicy, Command, Interrupt, StateSnapshot

from tallystick._connection.calls import REFUSE_WRITE, SANDBOX
from tallystick._model.digests import digest_of
from tallystick._model.divergence import Divergence
from tallystick._model.json import JSON
from tallystick._model.outline import outline
from tallystick._model.question_names import YES_AND_NO
from tallystick._warnings import WarningCode
from tallystick.agents.agent import Agent
from tallystick.errors import Conflict, Invalid, NotFound, TallystickError
from tallystick.integrations._adapter.agent_context import change_error, check_skipped, find_change, snapshot
from tallystick.integrations._adapter.call_names import first_call_name
from tallystick.integrations._adapter.ends import is_cut_for_good
from tallystick.integrations._adapter.errors import is_outage
from tallystick.integrations._adapter.inputs import LoopInput
from tallystick.integrations._adapter.loop import (
    Loop,
    open_loop,
    with_inherited,
)
from tallystick.integrations._adapter.options import ONE_ATTEMPT, LoopOptions, Price, StepOptions
from tallystick.integrations._adapter.tool_variables import ToolVariables
from tallystick.integrations.langgraph.adapter.approvals import SkippedGuards, check_approvals
from tallystick.integrations.langgraph.adapter.checks import (
    checks_text,
    is_in_guardrail,
)
from tallystick.integrations.langgraph.adapter.continuing import Continuation, hold_for_change
from tallystick.integrations.langgraph.adapter.defaults import GraphDefaults, ToolSchemas
from tallystick.integrations.langgraph.adapter.handlers import ErrorHandlers
from tallystick.integrations.langgraph.adapter.journal import INTERRUPT, ONCE_LABEL, AnsweredInterrupts
from tallystick.integrations.langgraph.adapter.parts import FINAL_REASONS, Part
from tallystick.integrations.langgraph.adapter.secrets import check_secrets
from tallystick.integrations.langgraph.adapter.shape import (
    DEFAULT_NAME,
    SEND_AGAIN,
    Shape,
    has_nothing_in_common,
    shape_of,
)
from tallystick.integrations.langgraph.adapter.state import (
    check_stored_values,
    unknown_fields,
    untracked_field_error,
    written_fields,
)
from tallystick.integrations.langgraph.adapter.storage import has_memory
from tallystick.integrations.langgraph.adapter.subgraphs import InvokedShapes, watch_graphs
from tallystick.integrations.langgraph.adapter.tasks import GraphTasks, check_subgraph, check_task_call
from tallystick.integrations.langgraph.adapter.text import GraphText
from tallystick.integrations.langgraph.adapter.thread import TurnThread
from tallystick.integrations.langgraph.adapter.timeouts import LateModelError
from tallystick.integrations.langgraph.adapter.unfinished_turns import (
    FINISHED,
    TURN,
    NextTurn,
    is_of_earlier_step,
    note_continued_approvals,
    prepare_subgraph,
)
from tallystick.integrations.langgraph.effects.inputs import content_digest, prompt_digest
from tallystick.integrations.langgraph.saver import interrupts
from tallystick.integrations.langgraph.saver.configs import checkpoint_id_of
from tallystick.integrations.langgraph.saver.names import Place
from tallystick.integrations.langgraph.saver.saver import Graph, TallystickSaver, default_saver, parts_of
from tallystick.runs.call import Call
from tallystick.runs.current import CURRENT
from tallystick.runs.notes import BEGUN
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.previews import error_line
from tallystick.runs.refusals import refuse
from tallystick.runs.retry import mark_futile
from tallystick.runs.scope import Scope, outside_runs
from tallystick.runs.unsaved_turns import UnsavedTurn
from tallystick.workflows.delays import STORED_PAUSE_S
from tallystick.workflows.execution import Execution, execution_of

_CHANGED_INTERRUPT: Final = Divergence(
    "changed_interrupt",
    "A task raises another interrupt than before, so it could ignore an answer that wasn't yes. Deploy the earlier "
    "code and retry the run. With `repeat`, that answer is dropped and the new question is asked.",
    new_call=INTERRUPT,
    stored_call=INTERRUPT,
)
_TIMES_ASKED: Final = 3
_RUN_COUNTS: Final = {"run_model_call_count", "run_tool_call_count"}
"""The counts for `run_limit` in LangChain's middleware. LangGraph would forget them at each retry or question."""


async def run_graph(
    agent: Agent,
    graph: Graph,
    input: object,  # noqa: A002 - LangGraph's name
    config: RunnableConfig | None = None,
    *,
    context: object = None,
    key: str | int | None = None,
    model_calls: StepOptions | None = None,
    tool_calls: StepOptions | None = None,
    price: Price | None = None,
    allowed_types: Iterable[type | tuple[str, str]] = (),
) -> Any:
    """Run one turn of a compiled graph in a workflow, and return the graph's output.

    After a failed attempt, a wait or a crash, the turn continues from its checkpoint. A finished task isn't repeated.
    An unfinished one runs again from its first line, with the same effect key and the stored results of its steps. It
    has to repeat its steps, tool calls and interrupts before it does anything new, or the run is held.

    Interrupts become questions and suspend the run. The tokens of models go to the run's output.

    Give each graph a name, as in `compile(name="review")`, since a run is held if its turn would go to another graph.
    Compile a subgraph without a checkpointer argument, and invoke it without a `thread_id`. The manual's page
    "LangGraph: failures and deploys" has the details.

    Example:
        @tallystick.workflow
        async def turn(agent, text):
            state = await run_graph(agent, graph, {"messages": [("user", text)]})
            return state["messages"][-1].content

    Args:
        agent: The agent of the workflow.
        graph: It has no checkpointer, or a `TallystickSaver`.
        input, config, context: As for `graph.ainvoke`. The default `thread_id` is the agent's name if the graph has
            `messages` or a checkpointer. Any other graph gets a new thread below that name for each call, and so does
            the subagent of another framework. A default thread is one chat with one graph, to which each run adds
            one turn. For further turns, and to continue it under a key or a schedule, pass the `thread_id`.
        key: Identifies the turn, so that a deploy may reword its input. Calls in several tasks each need one. With a
            key, the default `thread_id` is `AGENT/KEY` in place of the agent's name.
        model_calls: A step's options for model calls. Other code outside tools has one attempt, unless these options
            have `attempts`, `backoff` or `retry_on`. Without `retry_on`, it then gets another attempt only after a
            transient error, so that the refusal of a guardrail stands.
            The `limit` and a budget count only the calls of LangChain's chat models and LLMs.
        tool_calls: A step's options for tools, which get one attempt by default.
        price: "listed" for the prices in the package `genai-prices`, or a dict with the dollars for a million
            `input_tokens` and `output_tokens`, and optionally `cached_input_tokens` and `cache_write_tokens`. Or pass a
            function that returns the dollars for a call from the model's name and the first two counts.
        allowed_types: Your own classes in the state, if the graph has no checkpointer. See `TallystickSaver`.

    Raises:
        Conflict: Another turn has continued the thread since this one began, an edit has skipped its interrupt, or a
            deleted agent has left it.
        Invalid: The caller is no async workflow, the graph has breakpoints or another kind of checkpointer, the
            default thread may be that of another item or agent, or a deploy has removed or moved the node at
            which the turn is.
        NotFound: A replay needs the turn's last checkpoint, which has been removed. If the run had made further
            calls, it is held instead.
        QuotaExceeded: A node, a tool or all models together have used their ten reports since the budget ran out.
    """
    scope, config = CURRENT.get(), config or {}
    if scope is None or execution_of(scope) is None:
        raise Invalid("call run_graph in a workflow. Elsewhere, use graph.ainvoke")
    if CURRENT.is_narrowed:
        raise Invalid(
            "run_graph can't be nested in a node or tool of another graph. Use graph.ainvoke there, since the outer "
            "run_graph makes a subgraph durable too"
        )
    if input is None or isinstance(input, Command) or checkpoint_id_of(config):
        raise Invalid(
            "run_graph begins a turn and resumes it by itself. Pass an input, and no Command or checkpoint_id"
        )
    if not isinstance(graph, Pregel):
        raise Invalid(f"run_graph needs a compiled graph, such as builder.compile(), but got a {type(graph).__name__}")
    for each in (graph, *dict(graph.get_subgraphs(recurse=True)).values()):
        if getattr(each, "interrupt_before_nodes", None) or getattr(each, "interrupt_after_nodes", None):
            raise _breakpoint_error()
    saver = graph.checkpointer or default_saver(agent.client, allowed_types)
    if not isinstance(saver, TallystickSaver):
        raise Invalid("compile the graph for run_graph without a checkpointer, or with a TallystickSaver")
    watch_graphs(check_task_call)
    settings = merge_configs(graph.config, config).get("configurable", {})
    options = with_inherited(LoopOptions(model_calls, tool_calls, price))
    task, prompt = asyncio.current_task(), prompt_digest(input)
    # Under its own name, a renamed graph would begin its turn again.
    with open_loop(
        graph.get_name(), key, task=task, prompt=prompt, context=context, kind="LangGraph", options=options
    ) as loop:
        # A config that a node passes on also has LangGraph's own entries, which differ each time.
        own = {name: value for name, value in settings.items() if not name.startswith(("__", "checkpoint_"))}
        thread = TurnThread(scope, graph, settings.get("thread_id"), key, is_subagent=loop.is_subagent)
        turn = _Turn(scope, loop, graph, saver, options, config, context, thread)
        cast("LoopInput", loop.given).add(
            {"conversation": thread.id, "config": outline(own)}, _code_of(graph, has_nodes=False)
        )
        return await turn.run(input)


class _Asked(TypedDict):
    """An interrupt as it is stored. Ids can repeat, so `key` adds the `count` of its task's answers and a digest.

    `effects_of` is the label of an unfinished task or tool around it that has had an effect, or "". `inside` names the
    task, tool or step that has raised it. The releases before 0.5.0 stored the labels of the task's calls instead.
    """

    key: str
    task: str
    count: int
    is_in_step: bool
    value: Any
    schema: Any
    tools: list[str]
    tool_schemas: ToolSchemas
    inside: NotRequired[str]
    calls_before: NotRequired[dict[str, int]]
    effects_of: str


type _Answer = tuple[_Asked, object]


class _Turn:
    def __init__(
        self,
        scope: Scope,
        loop: Loop,
        graph: Graph,
        saver: TallystickSaver,
        options: LoopOptions,
        config: RunnableConfig,
        context: object,
        thread: TurnThread,
    ) -> None:
        self._thread = thread
        self._scope, self._loop, self._options, self._config, self._context = scope, loop, options, config, context
        self._execution = cast("Execution", scope.run.execution)
        self._name = ""
        self._home: list[Any] = []
        """The step and the loop in which the turn began. After `keep`, they may be those of the earlier code."""
        self._checked_answers: dict[str, int] = {}
        self._handlers = ErrorHandlers(scope.run)
        self._plain_saver = saver
        self._saver = parts_of(saver).for_workflow(
            self._before_write, self._after_read, self._check_output, self._note_error, self._checked_answers
        )
        counts = {name: _value_of_turn(lambda: self._name) for name in _RUN_COUNTS & graph.channels.keys()}
        self._graph = graph.copy({"checkpointer": self._saver, "channels": {**graph.channels, **counts}})
        if graph.cache is None:
            self._graph.cache_policy = CachePolicy(key_func=check_task_call)
        self._continuation = Continuation(self._graph, self._saver, scope.run.replay.notes)
        self._context_at_start, self._variables = snapshot(context, scope), ToolVariables(scope, _code_of(graph))
        self._stored_tasks: set[str] = set()
        self._tasks: GraphTasks | None = None
        self._next_turn: NextTurn | None = None
        self._refusal: Invalid | None = None
        self._checkpoints = 0
        self._thread_id = self._start = self._owner = ""
        self._raised: dict[str, tuple[Place, Interrupt]] = {}
        self._answered = AnsweredInterrupts(scope.run)
        self._open_interrupts: list[_Asked] = []
        self._last_asked: set[str] = set()
        """The ids of the last interrupts, which stay here once they are answered."""
        self._declined: set[str] = set()
        """The ids of the interrupts at which a person has said no, or has changed a tool call."""
        self._origins: dict[str, tuple[str, int]] = {}
        self._defaults = GraphDefaults(scope, graph)
        self._shape = self._stored_shape = shape_of(graph)
        graphs = graph, *dict(graph.get_subgraphs(recurse=True)).values()
        self._untracked = next(filter(None, map(untracked_field_error, graphs)), None)
        self._has_checks = any(checks_text(name) for each in graphs for name in getattr(each, "nodes", ()))

    @property
    def _shape_key(self) -> str:
        return digest_of(["shape", self._name])

    @property
    def _context_key(self) -> str:
        return digest_of(["context", self._name])

    @property
    def _unsaved(self) -> UnsavedTurn:
        return UnsavedTurn(self._scope.run.replay.notes, self._name)

    async def _begin(self, given: object) -> list[object]:
        if self._untracked:
            await refuse(self._scope, self._untracked)
        home = [self._scope.identity, self._loop.id]
        is_allowed = cast("LoopInput", self._loop.given).is_allowed
        begun = await self._thread.begin(self._saver, given, home, is_allowed=is_allowed)
        return [*begun, self._graph.get_name(), self._shape, home]

    async def run(self, given: object) -> Any:
        begun = await self._loop.call(
            "graph.begin", 0, partial(self._begin, given), ONE_ATTEMPT, may_suspend=True, is_effect=True
        )
        self._thread_id, self._start, self._owner, name, shape, self._home = begun
        self._name = digest_of([self._scope.run.name, *self._home])
        self._thread.take(self._home)
        await self._check_same_graph(name, shape)
        note = self._scope.run.replay.notes.get(BEGUN, self._shape_key)
        self._stored_shape = note.value["shape"] if note else shape
        if note := self._scope.run.replay.notes.get(BEGUN, self._context_key):
            await check_skipped(self._context, note.value)
            await self._variables.check_skipped(note.value)
        if SANDBOX.get():
            from tallystick.integrations.langgraph.adapter.trial import GraphTrial

            own = self._graph.copy({"checkpointer": self._plain_saver}), self._thread_id, self._name, self._home
            if await (trial := GraphTrial(cast("Any", self._execution), self._loop, *own)).prepare():
                return await trial.run(given, self._config, self._context)
        elif REFUSE_WRITE.get():
            await self._check_before_deploy()
        self._loop.reruns.turn = self._name
        try:
            return await self._run_to_end(given)
        except asyncio.CancelledError:
            suspension = self._execution.suspension
            if not (suspension.over.done() or REFUSE_WRITE.get()):
                self._warn_of_skipped_cleanup()
            if not (suspension.over.done() or REFUSE_WRITE.get() or self._loop.is_subagent):
                with suspension.calling(self._scope), self._scope.order.looking(), outside_runs():
                    await self._revise_cut_text(given)
                    await self._warn_of_lost_answers()
            raise

    async def _check_same_graph(self, name: str, shape: Shape) -> None:
        """Hold the run if another graph has begun the turn. An unnamed one is known only by its nodes and tools."""
        own = self._graph.get_name()
        if name != own or (own == DEFAULT_NAME and has_nothing_in_common(shape, self._shape)):
            other = f"the graph {name!r}" if name != own else "a graph with other nodes or tools"
            message = (
                f"The code runs the graph {own!r} in a turn that {other} has begun. If that is still the same graph, "
                "decide `keep`. Otherwise, let only new runs use it:"
            )
            remedy = 'if await agent.patched("new-graph"):'
            doubt = Divergence("other_graph", f"{message} {remedy}", own, name, remedy=remedy)
            with self._execution.suspension.calling(self._scope), outside_runs():
                key = digest_of(["renamed", self._home, own])
                await self._scope.run.replay.journal.confirm(self._scope, key, doubt, ["keep"])

    async def _check_before_deploy(self) -> None:
        """Make the checks of a turn that continues, since `check_runs` doesn't enter the step that has them."""
        calling, if_over = self._execution.suspension.calling(self._scope), suppress(Conflict)
        with self._failing_after_history(), calling, self._scope.order.looking(), outside_runs(), if_over:
            if await self._continued(self._scope):
                config = merge_configs(self._graph.config, self._config, self._at())
                await check_approvals(self._graph, self._stored_shape, config, self._context)

    @contextmanager
    def _failing_after_history(self) -> Iterator[None]:
        """Let `check_runs` report a refusal as a failure, since a worker comes to it only after the stored calls."""
        try:
            yield
        except Invalid:
            self._scope.run.replay.journal.make_spare(self._scope, 0, math.inf)
            raise

    async def _run_to_end(self, given: object) -> Any:
        answers: dict[str, list[_Answer]] = {}
        in_steps, times = set[str](), Counter[str]()
        for number in itertools.count():
            end = await self._call("graph.run", number, partial(self._advance, given, answers))
            asked = self._open_interrupts = end["interrupts"]
            self._last_asked = {each["key"].partition(":")[0] for each in asked}
            if not asked:
                break
            for at, each in enumerate(asked):
                self._add_to_history(each, first_call_name("graph.run", number, *self._home))
                question = first_call_name("graph.interrupt", [number, at], *self._home)
                if REFUSE_WRITE.get() and not self._scope.run.replay.has_result(question):
                    with self._failing_after_history():
                        self._defaults.check_open(each.get("tool_schemas", {}), each["value"])
            places = {each["key"].rpartition(":")[0]: each["task"] for each in asked}
            times.update(places.keys())
            if any(times[place] > _TIMES_ASKED for place in places):
                raise Invalid("an interrupt has another value each time, so no answer fits it. Compute it in a step")
            if any(task in in_steps and times[place] == 1 for place, task in places.items()):
                raise Invalid(
                    "a node interrupts again after an interrupt inside a step. LangGraph would mix up the answers "
                    "once that step is skipped. Call interrupt outside steps, or use agent.ask"
                )
            in_steps.update(each["task"] for each in asked if each["is_in_step"])
            ask = partial(self._call, "graph.interrupt", only_asks=True)
            calls = [
                ask([number, at], partial(self._ask, each), on_outcome=partial(self._note_answer, each))
                for at, each in enumerate(asked)
            ]
            for each, answer in zip(asked, await asyncio.gather(*calls), strict=True):
                self._defaults.asked.update(each.get("tool_schemas", {}))
                # The answers after a changed question no longer count.
                answers.setdefault(each["task"], [])[each["count"] :] = [(each, answer)]
            self._open_interrupts = []
        self._unsaved.withdraw()
        return await self._output(end["checkpoint"])

    async def _call(self, label: str, place: JSON, body: Callable[[], Awaitable[Any]], **options: Any) -> Any:
        """Make a later step of the turn. A decision to keep its first step holds for this one too."""
        own = first_call_name(label, place, self._scope.identity, self._loop.id)
        if own != (stored := first_call_name(label, place, *self._home)):
            self._scope.run.replay.journal.decisions.keep[digest_of(own)] = stored
        return await self._loop.call(label, place, body, ONE_ATTEMPT, may_suspend=True, **options)

    def _add_to_history(self, asked: _Asked, step: str) -> None:
        """An earlier release doesn't say where in its task an interrupt was, so the calls on the way there pass."""
        inside = asked.get("inside", asked["key"] if asked["is_in_step"] else asked["task"])
        is_old = any(
            label.startswith(("tool/", "task/", "effect_key", ONCE_LABEL)) for label in asked.get("calls_before", ())
        )
        self._answered.add(asked["key"], asked["task"], inside, step, is_old=is_old)

    def _note_answer(self, asked: _Asked, answer: object) -> None:
        if answer is False or (_is_approval(asked) and not _is_yes(asked, answer)):
            self._declined.add(asked["key"].partition(":")[0])

    def _warn_of_skipped_cleanup(self) -> None:
        for label in sorted({each.get("effects_of", "") for each in self._open_interrupts} - {""}):
            self._scope.run.replay.notes.warn(
                f"a turn was cut off while {label} was waiting at an interrupt after an effect, so any cleanup in it "
                "hasn't run. Check what it has left. Cleanup is safest in the workflow itself",
                code=WarningCode.CLEANUP_SKIPPED,
            )

    async def _warn_of_lost_answers(self) -> None:
        """Only the code of a task knows what a no means for the conversation, and that task won't finish now."""
        await self._loop.collect_outcomes()
        if self._declined and is_cut_for_good(self._scope):
            lost = self._declined
            with suppress(Exception):  # The caller has to get its cancel, even if a reducer refuses a task's writes.
                tasks = (await self._state()).tasks
                lost &= {each.id for task in tasks if not task.result for each in task.interrupts}
            if lost:
                self._loop.warn_of_loss("it could act on an answer that wasn't yes")

    async def _ask(self, asked: _Asked) -> object:
        cast("Scope", CURRENT.get()).asks_for_framework = _is_approval(asked)
        return await cast("Agent", self._scope.run.given_agent).ask(asked["value"], response_schema=asked["schema"])

    async def _advance(self, given: object, answers: Mapping[str, list[_Answer]]) -> dict[str, Any]:
        """Run the graph until it ends or has new interrupts. Each of its parts has its own number of attempts.

        `interrupt` doesn't show its value once it has an answer. So whenever a task starts again, it has to raise each
        of its interrupts once more, and gets the answer only if it still asks the same.
        """
        scope, timed_out = cast("Scope", CURRENT.get()), set[tuple[str, int]]()
        scope.run.replay.journal.make_spare(scope, 0, math.inf)  # It continues from a checkpoint, and not from its top.
        pause = Call(self._scope.caller(), "", "", scope.inside, key=digest_of([scope.id, self._execution.retries]))
        note = scope.run.replay.notes.get(BEGUN, pause.key)
        failures = Counter[str](note.value["failures"] if note else {})
        with outside_runs():
            await self._execution.control.resume_attempts(pause)
        if answers:
            await scope.run.replay.log.store_begin(scope.inside)
        if scope.attempt > 1:
            await GraphText(self._scope, self._name).withdraw_unfinished()
        on_tool = partial(self._unsaved.add, self._loop.description) if self._thread.is_separate else None
        unused: dict[str, _Answer] = {}
        due: list[str] = []
        while True:
            self._checked_answers.clear()
            if due:
                self._checked_answers.update(self._origins.values())
            else:
                unused = {each[0]["key"]: each for of_task in answers.values() for each in of_task}
            value: Any = Command(resume=dict(self._resume(*unused.pop(key)) for key in due)) if due else None
            recursion = None
            if found := await self._continued(scope):
                count = pause.key if answers or self._execution.retries else ""
                recursion = await self._continuation.recursion_limit(found, self._config, self._at_start(), count)
                await note_continued_approvals(self._saver, found)
            else:
                report = partial(scope.run.warn, code=WarningCode.CONVERSATION_DIFFERS)
                self._next_turn = NextTurn(self._graph, self._start, report)
                value = await self._next_turn.complete_input(self._saver, self._state, given)
            tasks = GraphTasks(
                scope,
                self._name,
                self._options,
                timed_out,
                self._note_finished,
                InvokedShapes(scope.run, self._name, self._shape),
                self._handlers,
                answered=self._answered,
                reruns=self._loop.reruns,
                on_tool=on_tool,
                recursion=recursion,
                is_subagent=self._loop.is_subagent,
            )
            self._answered.expect(unused)
            try:
                asked = await self._invoke(value, tasks)
            except Exception as error:
                if tasks.permits:
                    await tasks.permits.wait_for_threads()
                if error is self._refusal and self._refusal.reason in FINAL_REASONS:
                    await refuse(scope, self._refusal)
                if not isinstance(error, LateModelError):
                    await self._revise_text_after(error, tasks, given)
                    if final := self._final_error_beside(error, tasks, failures):
                        raise final from final.__cause__
                    if not await self._pause(pause, error, tasks, failures):
                        raise
                    timed_out.clear()
                due = []
                continue
            await self._check_changed(scope, asked, unused, answers)
            if not (due := [each["key"] for each in asked if each["key"] in unused]):
                break
        state = await self._state()
        self._check_own(state.metadata or {}, may_be_edited=True)
        self._continuation.note_stop(state)
        if state.next and not asked:
            raise _breakpoint_error()
        await self._revise_text(state, given)
        return {"checkpoint": checkpoint_id_of(state.config), "interrupts": asked}

    def _resume(self, asked: _Asked, answer: object) -> tuple[str, object]:
        """Return the id of an interrupt that has just been raised again, and the value with which it continues."""
        place, raised = self._raised[id_ := asked["key"].partition(":")[0]]
        question = interrupts.question_of(self._saver.serde, place, raised, pins_tools=True)
        return id_, self._defaults.add_to(answer, self._ns_of(id_), raised.value, question)

    def _ns_of(self, interrupt_id: str) -> str:
        part = self._tasks.interrupted.get(interrupt_id) if self._tasks else None
        return part.ns if part else ""

    async def _revise_text(
        self, state: StateSnapshot, given: object, *, is_rejected: bool = False, is_cut: bool = False
    ) -> None:
        async def start() -> object:
            return (await self._state(self._start)).values if self._start else {}

        async def history() -> AsyncIterator[StateSnapshot]:
            at: RunnableConfig | None = state.config
            while at and (checkpoint_id := checkpoint_id_of(at)) and checkpoint_id != self._start:
                yield (earlier := await self._state(checkpoint_id))
                at = earlier.parent_config

        if "messages" in self._graph.output_channels and not self._loop.is_subagent:
            text, nodes = GraphText(self._scope, self._name), self._graph.nodes
            await text.revise(
                self._loop,
                state,
                start,
                given,
                history=history(),
                nodes=nodes,
                is_rejected=is_rejected,
                is_cut=is_cut,
            )

    async def _revise_cut_text(self, given: object) -> None:
        try:
            await GraphText(self._scope, self._name).withdraw_unfinished()
            state = await self._state()
            if (state.metadata or {}).get(TURN) == self._name:
                await self._revise_text(state, given, is_rejected=self._has_checks, is_cut=True)
        except Exception as error:  # noqa: BLE001 - the caller has to get its cancel
            warn_once(
                f"the output of a cancelled graph may have unchecked text, because of a {type(error).__name__}",
                code=WarningCode.OUTPUT_UNCHECKED,
            )

    async def _revise_text_after(self, error: Exception, tasks: GraphTasks, given: object) -> None:
        if (failed := tasks.failed.get(id(error))) and not self._execution.suspension.over.done():
            try:
                state = await self._state()
            except TallystickError:
                raise
            except Exception:  # noqa: BLE001 - a reducer refuses a task's writes, which mustn't hide the first error
                return
            await self._revise_text(state, given, is_rejected=is_in_guardrail(failed[1].ns))

    async def _check_changed(
        self, step: Scope, raised: list[_Asked], unused: Mapping[str, _Answer], answers: Mapping[str, list[_Answer]]
    ) -> None:
        """Hold the run before a new question replaces an answer that wasn't yes. After a yes, it is simply asked."""
        replay = step.run.replay
        for new in (each for each in raised if each["key"] not in unused):
            # A new edge changes only the id, with which a key begins.
            earlier = [each["key"].partition(":")[2] for each, _ in answers.get(new["task"], ())]
            for old, answer in () if new["key"].partition(":")[2] in earlier else unused.values():
                if old["task"] == new["task"] and not (
                    _is_yes(old, answer) or replay.has_result(old.get("inside", ""))
                ):
                    with self._execution.suspension.calling(step), outside_runs():
                        await replay.journal.confirm(step, digest_of(["changed", old["key"]]), _CHANGED_INTERRUPT)

    async def _invoke(self, value: object, tasks: GraphTasks) -> list[_Asked]:
        self._raised, self._origins, self._tasks = {}, {}, tasks
        own: RunnableConfig = {"metadata": {TURN: self._name, **self._thread.metadata(self._owner)}}
        config = merge_configs(self._config, self._at(), own, {"callbacks": [*tasks.callbacks, self._defaults]})
        async with tasks.running():  # The mode "messages" makes models stream, and `tasks` emits their tokens.
            stream = self._graph.astream(
                value, config, context=self._context, stream_mode="messages", durability="sync"
            )
            async for _ in stream:
                pass
        if tasks.mixes_answers:
            raise Invalid(
                "two tool calls in one node have called interrupt, and LangGraph could give one the other's answer. "
                "Use current_run().agent.ask in those tools, or give each call its own Send, as create_agent does"
            )
        if tasks.finished_with_tools - self._stored_tasks:
            warn_once(
                "a subgraph calls tools, but run_graph doesn't store its tasks, so a replay may repeat those calls "
                "with new keys. Compile it without a checkpointer argument, and invoke it without a thread_id",
                code=WarningCode.EFFECT_REPEATED,
            )
        asked: list[_Asked] = []
        for id_, (place, raised) in self._raised.items():
            question = interrupts.question_of(self._saver.serde, place, raised, pins_tools=True)
            task, count = self._origins[id_]
            part = tasks.interrupted.get(id_)
            task = part.task if part else task  # This name outlasts a new edge.
            asked.append(
                _Asked(
                    key=f"{id_}:{count}:{content_digest(raised.value)}",
                    task=task,
                    count=count,
                    is_in_step=id_ in tasks.interrupted_steps,
                    value=interrupts.with_names_of_tools(question, raised.value),
                    schema=interrupts.schema_with_yes_and_no(question),
                    tools=interrupts.tools_in(raised.value),
                    tool_schemas=self._defaults.present(self._ns_of(id_), raised.value),
                    inside=tasks.interrupted_steps.get(id_, part.scope.inside if part else task),
                    effects_of=part.with_effects() if part else "",
                )
            )
        return asked

    def _final_error_beside(self, error: Exception, tasks: GraphTasks, failures: Counter[str]) -> Exception | None:
        """If an error gets another attempt, return one of a parallel node that doesn't. That node would run too."""

        def is_retried(each: Exception) -> bool:
            part = _part_to_retry(each, tasks)
            return part is not None and part.retry.pause_s(each, failures[part.task] + 1, Random(0)) is not None

        def is_left_to_graph(part: Part) -> bool:
            """A subgraph that a node invokes doesn't show its options, so its error counts as final."""
            graph: Any = self._graph
            *path, name = (each.partition(":")[0] for each in part.ns.split("|"))
            if path:
                graph = dict(self._graph.get_subgraphs(recurse=True)).get("|".join(path))
            node = graph and graph.nodes.get(name)
            return bool(node and (node.retry_policy or graph.retry_policy or node.error_handler_node))

        failed = [*tasks.failed_nodes.values()]
        graphs = {part.graph_ns for part, each in failed if each is error}
        beside = [(part, each) for part, each in failed if each is not error and part.graph_ns in graphs]
        final = (each for part, each in beside if not (is_left_to_graph(part) or is_retried(each)))
        return next(final, None) if beside and is_retried(error) else None

    async def _pause(self, call: Call, error: Exception, tasks: GraphTasks, failures: Counter[str]) -> bool:
        """Wait for the next attempt at the part that has raised an error, or return False if it gets none."""
        if (part := _part_to_retry(error, tasks)) is None:
            return False
        failures[part.task] += 1
        replay, call.label = self._scope.run.replay, part.label
        if (pause_s := replay.plan_retry(part.label, part.retry, error, failures[part.task])) is None:
            return False
        with outside_runs():
            note = replay.notes.get(BEGUN, call.key)
            if (note or pause_s > STORED_PAUSE_S) and not self._scope.inside:  # The run may give up its worker.
                replay.notes.replace(BEGUN, call.key, {"failures": dict(failures)})
                await replay.log.store_begin(call.name)
            await self._execution.control.pause(call, failures[part.task], error_line(error, replay.guard), pause_s)
        return True

    def _after_read(self, ns: str, found: CheckpointTuple | None) -> None:
        if found and self._next_turn and not ns:
            self._next_turn.drop_triggers(found.checkpoint)
        if found:
            self._handlers.restore(found)
        if self._tasks:
            self._tasks.storage.namespaces.add(ns)
        if self._tasks and has_memory(ns) and (given := self._tasks.starting_input()) is not None:
            self._tasks.check_memory(ns)
            if found and (found.metadata.get(TURN) != self._name or is_of_earlier_step(found)):
                prepare_subgraph(found, given, self._saver)
        check_subgraph(ns, found)

    async def _before_write(self, place: Place, task: str, raised: Sequence[Interrupt], answers: int) -> bool:
        """Store a task's output before its result. Return False if the run has left this worker."""
        if self._refusal:  # LangGraph continues after a task's write has failed, so the checkpoint has to fail too.
            raise self._refusal
        run, over = self._scope.run, self._execution.suspension.over
        self._stored_tasks.add(task)
        if not task:
            self._note_shape(place.ns)
        if not (task or place.ns):
            self._checkpoints += 1
            if self._checkpoints > 1 and not self._start and not run.replay.notes.get(BEGUN, self._name):
                # The first checkpoint is stored by now. Without this note, a deleted thread would look like a new one.
                run.loop.call_soon_threadsafe(run.replay.notes.add, BEGUN, self._name, {})
        for each in raised:  # The task of a subgraph writes it first, and then the tasks around it.
            self._origins.setdefault(each.id, (task, answers))
            if not place.ns:
                self._raised[each.id] = (place, each)
        if not over.done():
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._flush(), run.loop))
        # The next nodes wait for this checkpoint. A step around the graph would keep a pause from being granted.
        if not (task or place.ns or self._scope.inside or (gate := self._execution.gate).is_open):
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(gate.rest(), run.loop))
        return not over.done()

    def _check_output(self, ns: str, writes: list[tuple[str, Any]]) -> None:
        self._note_shape(ns)
        self._note_context()
        self._refusal = self._refusal or check_stored_values(self._saver.serde, writes)
        self._refusal = self._refusal or check_secrets(self._scope.run, self._saver, writes)

    def _note_error(self, task_id: str, error: BaseException, marks: list[tuple[str, Any]]) -> None:
        if marks and isinstance(error, Invalid) and error.reason in FINAL_REASONS:
            self._refusal = self._refusal or error  # Its handler could lead back to the node forever.
        elif marks and isinstance(error, Exception):
            self._handlers.note_error(task_id, error, marks)
        elif self._tasks:
            self._tasks.errors.task_has_failed(task_id, error)

    def _note_context(self) -> None:
        """Refuse or note a task's change to the context or a variable, since a replay skips that task."""
        run, during = self._scope.run, "a graph's task"
        snapshots = self._context_at_start, snapshot(self._context, self._scope)
        if error := change_error(during, *snapshots):
            self._refusal = self._refusal or error
            return
        change = find_change(during, *snapshots) | self._variables.find_change(during)
        note = run.replay.notes.get(BEGUN, self._context_key)
        if change and not (note and change.items() <= note.value.items()):
            run.loop.call_soon_threadsafe(run.replay.notes.replace, BEGUN, self._context_key, change)

    def _note_shape(self, ns: str) -> None:
        """Note the graph before a checkpoint or a finished task stores one of its edges."""
        if self._tasks:
            self._tasks.shapes.note(ns)
        if self._stored_shape != self._shape:
            run = self._scope.run
            run.loop.call_soon_threadsafe(run.replay.notes.replace, BEGUN, self._shape_key, {"shape": self._shape})
            self._stored_shape = self._shape

    async def _flush(self) -> None:
        with outside_runs():
            await self._scope.run.replay.notes.write()
        await self._execution.control.output.flush_all()

    async def _continued(self, scope: Scope) -> CheckpointTuple | None:
        """Return the checkpoint from which the turn continues, or None if the turn has yet to begin."""
        found = last = await self._saver.aget_tuple(self._at())
        newest = found.checkpoint["id"] if found else ""
        if newest == self._start and not self._scope.run.replay.notes.get(BEGUN, self._name):
            return None
        while found and found.parent_config and found.metadata.get("source") == "update":
            found = await self._saver.aget_tuple(found.parent_config)
        self._check_own(found.metadata if found else {})
        await self._continuation.check_nodes(scope, self._at(), self._stored_shape, self._shape)
        if found and last and found is not last:
            await self._continuation.check_edit(found.config, last.config, self._last_asked, scope)
        if self._tasks is None:  # Otherwise, this graph has written the checkpoint or was checked against it.
            if found and (names := unknown_fields(self._graph, found.checkpoint)):
                start = await self._saver.aget_tuple(at) if (at := self._at_start()) else None
                for name in written_fields(names, found.checkpoint, start.checkpoint if start else None):
                    await hold_for_change(scope, f"it no longer has the field {name!r}, which this turn has written")
            config = merge_configs(self._graph.config, self._config, self._at())
            skipped = SkippedGuards(self._graph, self._saver, config, self._context)
            with outside_runs():
                await skipped.find(self._graph, self._stored_shape, self._at())
                await skipped.report(scope, newest)
        return last

    def _check_own(self, metadata: Mapping[str, object], *, may_be_edited: bool = False) -> None:
        if metadata.get(TURN) != self._name and not (may_be_edited and metadata.get("source") == "update"):
            raise Conflict(
                f"this turn can't continue, since thread {self._thread_id!r} has had another turn or was deleted. "
                f"Check which of its effects have happened, and {SEND_AGAIN}"
            )

    async def _note_finished(self, task: str, call_id: str) -> None:
        """Note for the next turn that a tool has finished. Its result stays out, since no middleware has checked it."""
        with outside_runs():
            newest = await self._state()
            if any(each.id == task for each in newest.tasks):  # Under that id, the whole task would count as finished.
                await self._saver.aput_writes(newest.config, [(FINISHED, call_id)], digest_of([task, call_id]))

    async def _output(self, checkpoint_id: str) -> Any:
        """The run stores only the id, since the state has the whole conversation."""
        with self._execution.suspension.calling(self._scope), self._scope.order.looking(), outside_runs():
            state = await self._state(checkpoint_id)
        if state.metadata is None:
            raise NotFound(
                f"the output of this turn has been removed from thread {self._thread_id!r}. Retention spares a thread "
                "whose id is the agent's name, or begins with that name and a slash. To keep the output in the run, "
                "call run_graph in a step that returns what you need"
            )
        names, values = self._graph.output_channels, state.values
        return values if isinstance(names, str) else {name: values[name] for name in names if name in values}

    async def _state(self, checkpoint_id: str = "") -> StateSnapshot:
        return await self._graph.aget_state(self._at(checkpoint_id=checkpoint_id) if checkpoint_id else self._at())

    def _at_start(self) -> RunnableConfig | None:
        return self._at(checkpoint_id=self._start) if self._start else None

    def _at(self, **checkpoint: str) -> RunnableConfig:
        return {"configurable": {"thread_id": self._thread_id, **checkpoint}}


def _value_of_turn(turn: Callable[[], str]) -> LastValue[Any]:
    """Return a channel whose value is stored, but is empty for every other turn."""

    class OfTurn(LastValue[Any]):
        def checkpoint(self) -> Any:
            return {turn(): self.get()} if self.is_available() else super().checkpoint()

        def from_checkpoint(self, checkpoint: Any) -> OfTurn:
            is_own = isinstance(checkpoint, dict) and turn() in checkpoint
            return super().from_checkpoint(checkpoint[turn()]) if is_own else OfTurn(self.typ, self.key)

    return OfTurn(object)


def _is_approval(asked: _Asked) -> bool:
    """Return whether `HumanInTheLoopMiddleware` has raised an interrupt."""
    return bool(asked["tools"] or interrupts.is_asked_per_call(asked["value"]))


def _is_yes(asked: _Asked, answer: object) -> bool:
    return bool(answer == asked["schema"].get(YES_AND_NO, {}).get("yes", True))


def _breakpoint_error() -> Invalid:
    return Invalid(
        "run_graph can't stop at interrupt_before or interrupt_after, since a graph passes them when it continues "
        "after a crash. Call interrupt in a node instead"
    )


def _part_to_retry(error: Exception, tasks: GraphTasks) -> Part | None:
    """Return the part that has raised an error, and mark the error if no option may give it another attempt."""
    if id(error) not in tasks.failed:
        return None
    _, part = tasks.failed[id(error)]
    if not (part.is_call or part.has_called_tool or is_outage(error) or isinstance(error, TallystickError)):
        mark_futile(error)  # It may be a guardrail's refusal, which another attempt could turn into a pass.
    return part


def _code_of(graph: Any, *, has_nodes: bool = True) -> list[object]:
    """Return the tools and functions in a graph and its subgraphs, apart from the framework's own.

    Args:
        has_nodes: also return the functions of nodes. They may carry instructions, which don't identify a turn.
    """
    graphs = graph, *dict(graph.get_subgraphs(recurse=True)).values()
    nodes = [node.bound for each in graphs for node in getattr(each, "nodes", {}).values()]
    tools = [tool for each in nodes for tool in getattr(each, "tools_by_name", {}).values()]
    found = [
        getattr(each, name, None)
        for each in (*(nodes if has_nodes else ()), *tools)
        for name in ("func", "afunc", "coroutine")
    ]
    modules = ((each, str(getattr(each, "__module__", ""))) for each in (*filter(None, found), *tools))
    return [each for each, module in modules if not module.startswith(("langchain", "langgraph"))]
