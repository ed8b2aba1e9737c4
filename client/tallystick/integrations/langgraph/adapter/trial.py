"""A turn of a graph in a trial: it continues in memory from one of the original's checkpoints.

Each node, tool call and interrupt becomes a call of the trial, which decides about it as about any other. The
outcomes of the original's tools and interrupts come from its thread. Whatever starts inside a live node, such as a
subgraph's node or a tool that the node invokes, can't be given an outcome, so it has to be live too.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import ToolMessage
from langchain_core.outputs import LLMResult
from langchain_core.runnables import RunnableConfig, RunnableLambda
from langchain_core.runnables.config import merge_configs
from langchain_core.tracers.context import register_configure_hook
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.types import INTERRUPT, RESUME
from langgraph.constants import START
from langgraph.errors import GraphBubbleUp
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, StateSnapshot

from tallystick._model.digests import digest_of
from tallystick._util.context_variables import setting
from tallystick.integrations._adapter.call_names import first_call_name
from tallystick.integrations._adapter.loop import Loop, model_output_digest
from tallystick.integrations._adapter.options import ONE_ATTEMPT, LoopOptions
from tallystick.integrations.langgraph.adapter.parts import stable_json, task_name
from tallystick.integrations.langgraph.adapter.streams import cache_tokens
from tallystick.integrations.langgraph.adapter.unfinished_turns import TURN
from tallystick.runs.hosted_tools import acts_at_provider
from tallystick.runs.step_function import InTrial
from tallystick.workflows.trials.original import NODE

if TYPE_CHECKING:
    from tallystick.workflows.trials.execution import TrialExecution

_WATCH: Final[ContextVar[_Watch | None]] = ContextVar("tallystick_graph_trial", default=None)
register_configure_hook(_WATCH, inheritable=True)  # This reaches the calls that have their own callbacks.
_INTERRUPT: Final = "graph.answer"


class GraphTrial:
    """One turn. `graph` has the real saver, and `turn` is the name that this turn has in its checkpoints."""

    def __init__(self, trial: TrialExecution, loop: Loop, graph: Any, thread_id: str, turn: str, home: Any) -> None:
        self._trial, self._loop, self._graph, self._turn = trial, loop, graph, turn
        self._thread: RunnableConfig = {"configurable": {"thread_id": thread_id}}
        self._key, self._options = f"thread {thread_id}", cast("LoopOptions", loop.options)
        self._runs = trial.original.numbered(lambda number: first_call_name("graph.run", number, *home))
        self._outcomes: list[Any] = []
        self._places = itertools.count()
        self._continues = self._key not in trial.copies.conversations

    async def prepare(self) -> bool:
        """Copy the thread as it was before the first live node. Return False if the whole turn is the original's."""
        trial, copies = self._trial, self._trial.copies.conversations
        nodes = {name for name, node in self._graph.nodes.items() if self._is_live(name, node.bound)}
        if self._continues and (not nodes or trial.original.are_before(self._runs)):
            return False
        history = [each async for each in self._graph.aget_state_history(self._thread, filter={TURN: self._turn})][::-1]
        if not history:
            trial.refuse("the checkpoints of the original's turn have been removed, or are in another store")
        if not self._continues:  # An earlier turn of this trial has changed the copy.
            first = 0
        elif chosen := [at for at, each in enumerate(history) if trial.original.is_chosen_in(self._tasks(each))]:
            first = chosen[0]
        elif (first := next((at for at, each in enumerate(history) if nodes & {*each.next}), -1)) < 0:
            return False
        if self._continues:
            copies[self._key] = await self._copy(history[first])
        trial.enter_turn(self._runs, {task for each in history[:first] for task in self._tasks(each)})
        for each in history[first:]:
            await self._offer_outcomes(each)
        return True

    async def run(self, given: object, config: RunnableConfig, context: object) -> Any:
        """Return the graph's output."""
        nodes = {name: self._node(name, node) for name, node in self._graph.nodes.items()}
        saver = self._trial.copies.conversations[self._key]
        graph = self._graph.copy({"nodes": nodes, "checkpointer": saver, "cache": None})
        value, config = None if self._continues else given, merge_configs(config, self._thread)
        with setting(_WATCH, _Watch(self._trial, self._loop, self._options)):
            while True:  # Each further round uses up an answer of the original.
                output = await graph.ainvoke(value, config, context=context)
                if not (asked := (await graph.aget_state(self._thread)).interrupts):
                    return output
                value = Command(resume={each.id: await self._outcome(_INTERRUPT, each.value, None) for each in asked})

    def _tasks(self, snapshot: StateSnapshot) -> set[str]:
        """Return the ids that the original has given to the scopes of the tasks which follow a checkpoint."""
        step, run = (snapshot.metadata or {})["step"] + 1, self._trial.run.name
        places = ((f"task/{each.name}", [each.name, step, each.path]) for each in snapshot.tasks)
        return {digest_of(task_name(run, label, self._turn, place)) for label, place in places}

    def _is_live(self, name: str, code: object) -> bool:
        names = code.tools_by_name if isinstance(code, ToolNode) else [name]
        return sum(self._trial.plan.lists(f"tool/{each}") for each in names) > 0  # The plan has to see each name.

    async def _copy(self, snapshot: StateSnapshot) -> InMemorySaver:
        real = self._graph.checkpointer
        saver, found = InMemorySaver(serde=real.serde), await real.aget_tuple(snapshot.config)
        cast("Any", saver).get_next_version = real.get_next_version
        root: RunnableConfig = {"configurable": {**self._thread["configurable"], "checkpoint_ns": ""}}
        await saver.aput(root, found.checkpoint, found.metadata, found.checkpoint["channel_versions"])
        if (await self._graph.copy({"checkpointer": saver}).aget_state(self._thread)).values != snapshot.values:
            self._trial.refuse("the state of its graph can't be copied, as happens with a DeltaChannel")
        return saver

    async def _offer_outcomes(self, snapshot: StateSnapshot) -> None:
        """A tool that has written more than its message has no outcome, since that alone would be a wrong one."""
        writes = (await self._graph.checkpointer.aget_tuple(snapshot.config)).pending_writes or ()
        messages = snapshot.values.get("messages", ()) if isinstance(snapshot.values, dict) else ()
        calls = {call["id"]: call for each in messages for call in getattr(each, "tool_calls", ())}
        for task in snapshot.tasks:
            is_tools = isinstance(getattr(self._graph.nodes.get(task.name), "bound", None), ToolNode)
            resumed = [value for owner, name, value in writes if owner == task.id and name == RESUME]
            raised = [value for owner, name, value in writes if owner == task.id and name == INTERRUPT]
            if is_tools and isinstance(task.result, dict) and task.result.keys() == {"messages"}:
                for each in _tool_messages(task.result):
                    if call := calls.get(each.tool_call_id):
                        self._offer(f"tool/{call['name']}", call["args"], each)
            elif not is_tools and raised and resumed and len(resumed[-1]) == 1:  # Only the last interrupt is kept.
                self._offer(_INTERRUPT, raised[-1][0].value, resumed[-1][0])

    def _offer(self, label: str, arguments: object, outcome: object) -> None:
        shown = {"number": len(self._outcomes), "value": stable_json(getattr(outcome, "content", outcome))}
        self._outcomes.append(outcome)
        self._trial.original.add_tool(label, model_output_digest([stable_json(arguments)]), shown)

    async def _outcome(self, label: str, arguments: object, make: Any) -> Any:
        async def live() -> object:
            if make is None:
                self._trial.refuse("it would have asked a person")
            self._outcomes.append(made := await make())
            return {"number": len(self._outcomes) - 1, "value": stable_json(getattr(made, "content", None))}

        shown = stable_json(arguments)
        call = partial(self._loop.call, is_tool=True, arguments=[shown], in_trial=InTrial(shown))
        return self._outcomes[(await call(label, next(self._places), live, ONE_ATTEMPT))["number"]]

    def _node(self, name: str, node: Any) -> Any:
        async def call_tool(request: Any, _execute: object) -> Any:
            call = request.tool_call

            async def make() -> Any:  # The real node has the middleware that guards the tool.
                output = await node.bound.ainvoke([{**call, "type": "tool_call"}], request.runtime.config)
                return _tool_messages(output)[0] if isinstance(output, dict) else output[0]

            outcome = await self._outcome(f"tool/{call['name']}", call["args"], make)
            is_message = isinstance(outcome, ToolMessage)
            return outcome.model_copy(update={"tool_call_id": call["id"], "id": None}) if is_message else outcome

        async def call_node(state: object, config: RunnableConfig) -> Any:
            ends: list[Any] = []

            async def live() -> object:
                try:
                    ends.append(await node.bound.ainvoke(state, config))
                except GraphBubbleUp as signal:  # It is no failure.
                    ends.append(signal)
                    return None
                return stable_json(ends[-1])

            place, seen = next(self._places), InTrial(tool=name)
            await self._loop.call(NODE + name, place, live, self._options.task, may_suspend=True, in_trial=seen)
            if isinstance(ends[-1], GraphBubbleUp):
                raise ends[-1]
            return ends[-1]

        if isinstance(node.bound, ToolNode):
            tools = list(node.bound.tools_by_name.values())
            return node.copy({"bound": ToolNode(tools, name=name, awrap_tool_call=call_tool, handle_tool_errors=False)})
        return node if name == START else node.copy({"bound": RunnableLambda(call_node)})


class _Watch(BaseCallbackHandler):
    """Sees the models, tools and nodes that start inside live nodes, and stops those that must not run."""

    run_inline = raise_error = True

    def __init__(self, trial: TrialExecution, loop: Loop, options: LoopOptions) -> None:
        self._trial, self._loop, self._options, self._models = trial, loop, options, dict[UUID, str]()

    def on_chain_start(self, *_args: Any, metadata: Mapping[str, Any] | None = None, **_event: Any) -> None:
        if "|" in (metadata or {}).get("langgraph_checkpoint_ns", "") and metadata:
            self._check_live(metadata["langgraph_node"], "the inner node")

    def on_tool_start(self, serialized: dict[str, Any], input_str: str, **_event: Any) -> None:  # noqa: ARG002
        self._check_live(str(serialized.get("name")), "the tool")

    def _check_live(self, name: str, kind: str) -> None:
        if name != START:
            self._trial.check_live(name, kind)

    def on_llm_start(self, *args: Any, run_id: UUID, **event: Any) -> None:
        self._models[run_id] = (event.get("metadata") or {}).get("ls_model_name") or (args[0] or {}).get("name", "")
        given = event.get("invocation_params") or {}
        if acts_at_provider(given, *given.values()):
            self._trial.refuse("a live node would have sent a request with hosted tools")
        if problem := self._trial.meter.before_call(is_model=True):
            self._trial.refuse(problem)

    on_chat_model_start = on_llm_start

    def on_llm_end(self, response: LLMResult, *, run_id: UUID, **_event: Any) -> None:
        model = self._models.pop(run_id, "")
        for reply in (each[0] for each in response.generations if each):
            used = getattr(getattr(reply, "message", None), "usage_metadata", None) or {}
            tokens = used.get("input_tokens", 0), used.get("output_tokens", 0)
            self._options.report(model, *tokens, cache=cache_tokens(used))
            self._loop.emit(str(reply.text))


def _tool_messages(writes: Mapping[str, Any]) -> Sequence[ToolMessage]:
    messages = writes.get("messages", ())
    return [each for each in (messages if isinstance(messages, list) else [messages]) if isinstance(each, ToolMessage)]
