"""The state of one task, tool call or model call of a graph. `lifecycle.py` and `tasks.py` keep it up to date."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import UUID

from langchain_core.messages import AIMessageChunk
from pydantic_core import to_jsonable_python

from tallystick.errors import Invalid, Reason, Refused
from tallystick.integrations._adapter.cut_calls import PartialUsage
from tallystick.integrations._adapter.errors import is_cancelled
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import call_digest, call_name
from tallystick.runs.refusals import refusal
from tallystick.runs.retry import RetryPolicy
from tallystick.runs.scope import Scope
from tallystick.runs.threads import POOL_TASK
from tallystick.workflows.values import Cancelled

FINAL_REASONS: Final = (Reason.CHANGED_DEPENDENCIES, Reason.EFFECT_IN_DOUBT, Reason.GRAPH_NOT_DURABLE)
"""Those of the refusals that no `error_handler` can mend. They hold a run of an earlier release."""


@dataclass(eq=False)
class Entry:
    """A tool call, a subgraph or a `@task` in the history of its caller.

    Attributes:
        is_certain: each attempt at the caller starts it. After the result of a model or a tool, which isn't stored,
            the caller may take another way. Such an entry joins the history only with its first effect or question.
    """

    call: Call
    is_certain: bool
    has_turn: bool = False
    is_stored: bool = False


@dataclass(eq=False)
class Part:
    """One attempt at a part.

    Attributes:
        ns, task: LangGraph's name for its task, and the name of that task's scope.
        outer: the scope that has called it.
        graph_step: the number of the step of its graph in which a task runs.
        request: a digest of the call with its arguments, by which its retry is known.
        arguments: for a tool call that a model has chosen, a digest of its arguments alone.
        place: names the caller and the model of a call, and counts such calls in this invocation.
        inner: the calls that it has begun.
        runner: the asyncio task that executes it, unless it is on a thread or has failed.
        asked_for: the ids of the tool calls that its own model calls have returned.
        has_called_tool: it is a task that has called a tool.
        entry: its own place in its caller's history, or that of its subgraph.
        started: the entries of its subgraphs, by LangChain's ids for their runs, and of its `@task` calls.
        counted_starts: grows with each subgraph and `@task` of a task, and with each tool that one of its tools calls.
        error_key: the key of the note for its error, if it is a `@task`, or a tool outside steps.
        has_failed_before, is_skipped: this attempt has a stored error; it gets that error instead of running.
        calling_task, starts_before: the task of such a tool, and its `counted_starts` when the tool began.
        has_started_tasks: that number has grown until the tool's end.
        refused_calls: the warnings that are due if it succeeds although Tallystick has refused its calls.
        failed_subgraphs: the `ns` of each graph that this task has invoked and that has ended with an error.
        match: for a tool that a model has called, a digest that equal calls in its turn share.
        has_error_result: that tool has turned its error into a message for the model.
        used: what a model has reported so far, until its complete reply is counted.
        call_chunks: the parts of tool calls that a model has streamed so far.
        has_effect: it or one of its steps has had an effect. Those of its subgraphs don't count.
        is_awaited: async code on the run's event loop has called this task or tool, so its error can be held back.
        is_admitted: it has got its permit, or needs none.
        has_raised: it has ended with an error, an interrupt or a cancel.
        has_own_failure: that was an error of the program.
        has_inner_interrupt: an interrupt has ended one of its tools, `@task` calls or subgraphs.
        results: what its calls of models and tools have returned.
        is_function: it is a `@task`.
        is_handler: it is the `error_handler` of a node. Its `ns` continues that of the node.
    """

    label: str
    ns: str
    task: str
    scope: Scope
    outer: Scope
    retry: RetryPolicy
    model: str = ""
    graph_step: int = 0
    request: str = ""
    arguments: str = ""
    place: tuple[str, int] = ("", 0)
    used: PartialUsage | None = None
    call_chunks: list[AIMessageChunk] = field(default_factory=list)
    is_awaited: bool = False
    is_admitted: bool = False
    is_in_step: bool = False
    is_silent: bool = False
    has_tokens: bool = False
    has_used_key: bool = False
    has_effect: bool = False
    has_results: bool = False
    has_raised: bool = False
    has_own_failure: bool = False
    has_asking_tool: bool = False
    has_inner_interrupt: bool = False
    is_function: bool = False
    is_handler: bool = False
    has_failed_before: bool = False
    is_skipped: bool = False
    has_started_tasks: bool = False
    error_key: str = ""
    counted_starts: int = 0
    starts_before: int = 0
    calling_task: Part | None = None
    parent: Part | None = None
    refusal: Refused | None = None
    refused_calls: list[str] = field(default_factory=list)
    failed_subgraphs: set[str] = field(default_factory=set)
    match: str = ""
    has_error_result: bool = False
    results: dict[Part, object] = field(default_factory=dict)
    runner: asyncio.Task[Any] | None = None
    asked_for: set[str] = field(default_factory=set)
    has_called_tool: bool = False
    entry: Entry | None = None
    started: dict[object, Entry] = field(default_factory=dict)
    timer: asyncio.TimerHandle | None = None
    inner: list[UUID] = field(default_factory=list)

    @property
    def is_call(self) -> bool:
        """Whether it is a call of a model or a tool, and not a task."""
        return bool(self.request)

    @property
    def graph_ns(self) -> str:
        """The `ns` of the graph that has this node. It is empty for a root graph."""
        return "|".join(self.ns.split("|")[: -2 if self.is_handler else -1])

    def is_only_call(self) -> bool:
        """Return whether the tasks around it can run again without repeating a step, a model call or a tool call."""
        calls, part = 0, self.parent
        while part:
            calls, part = calls + len(part.inner), part.parent
        return calls == 1 and self.scope.may_suspend

    def has_reply(self) -> bool:
        """Return whether it has got a model's reply outside its steps, which another attempt may get differently."""
        return any(each.label == "model" for each in [*self.results])

    def with_effects(self) -> str:
        """Return the label of the innermost part, from this one outward, that has had an effect, or else ""."""
        return self.label if self.has_effect else self.parent.with_effects() if self.parent else ""

    def subgraphs(self) -> list[str]:
        """Return the `ns` of each subgraph around it."""
        own = [] if self.is_call or self.is_function or not self.graph_ns else [self.graph_ns]
        return own + (self.parent.subgraphs() if self.parent else [])

    def check_waiting(self) -> None:
        """Stop a subgraph that has outlived this attempt, since the next attempt continues it."""
        if self.has_raised:
            raise RuntimeError(f"{self.label} no longer waits for this subgraph")

    def cancel_of_thread(self) -> Cancelled:
        """Return the error that ends the calling thread, for which the graph no longer waits."""
        if is_cancelled(self.scope):  # The steps of its cleanup must not get the cancel again.
            cancels = self.scope.run.cancels
            POOL_TASK.set(task := POOL_TASK.get() or cancels.new_task())
            cancels.take(task, Cancelled)
        return Cancelled()

    def refuse(self, message: str) -> Invalid:
        """Return an error that also ends the task if its code catches it."""
        error = self.refusal = Invalid(message)
        return error

    def raise_refusal(self) -> None:
        """Raise its refusal, if it has one."""
        if self.refusal:
            raise refusal(self.scope, self.refusal) if self.refusal.reason in FINAL_REASONS else self.refusal

    def timeout_error(self) -> TimeoutError:
        """Return the error for a call that has exceeded its time limit."""
        return TimeoutError(f"{self.label} took longer than {self.retry.timeout_s} s; its effect may have happened")


def task_name(run: str, label: str, inside: str, place: object) -> str:
    """Return the name of a task's scope. `place` has its namespace without ids, its step and its path."""
    return call_name(run, label, call_digest(label, inside, stable_json(place)), 1)


def stable_json(value: object) -> Any:
    """Return JSON that identifies a part. Sets are sorted, since each process gives them another order."""
    if isinstance(value, set | frozenset):
        return sorted(map(stable_json, value), key=repr)
    if isinstance(value, dict):
        value = {name: stable_json(each) for name, each in value.items()}
    elif isinstance(value, list | tuple):
        value = [*map(stable_json, value)]
    return to_jsonable_python(value, bytes_mode="base64", fallback=lambda other: type(other).__name__)
