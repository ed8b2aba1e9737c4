"""The `Agent` that a workflow gets. Outside steps, a later execution finds what its reads and writes returned."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any, Final, cast

from tallystick import ops
from tallystick._model.json import JSON, decode, encode, key_text, pointer
from tallystick._model.log import Consistency, Mutation, Operation, Snapshot
from tallystick._model.serialize import encode_object, to_json
from tallystick._util.signatures import annotation
from tallystick.agents.agent import Agent
from tallystick.errors import Conflict, Invalid, Reason, Refused
from tallystick.history.diff import diff
from tallystick.runs.agent_step import Effect
from tallystick.runs.call_identity.former_calls import Values
from tallystick.runs.log import AgentLog
from tallystick.runs.refusals import refuse
from tallystick.runs.scope import CURRENT, Scope
from tallystick.runs.serialization.arguments_and_results import from_json
from tallystick.schemas.pydantic_models import as_state
from tallystick.workflows.execution import Execution, execution_of
from tallystick.workflows.overwrites import changed_by, replaced_by
from tallystick.workflows.saves import SAVE
from tallystick.workflows.store import WorkflowStore

_WRITES: Final = ("append", "append_many", "record", "update", "checkpoint")
"""These are recorded. Each takes an idempotency key."""

_ONLY_IN_STEPS: Final = (
    "branches", "checkpoints", "compact", "copy_to", "delete", "delete_branch", "delete_checkpoint",
    "delete_checkpoints", "drift", "edit", "erase", "fork", "get_checkpoint", "log", "migrate", "outbox", "pin",
    "state_digest", "stream", "timeline", "turn", "unpin",
)  # fmt: skip
"""These are not recorded, and could do or return something else in a later execution."""


class WorkflowAgent(Agent):
    """The agent of a run of a workflow."""

    async def read(self, **options: Any) -> Snapshot:
        if (found := _outside_steps(self)) is None:
            return await super().read(**options)
        execution, scope = found
        snapshot: Snapshot | None = None
        if scope.inside:
            execution.parallel_writes.note_read(scope)

        async def first_read(_key: str) -> JSON:
            nonlocal snapshot
            snapshot = await Agent.read(self, **options)
            if any(point is not None and point is not False for point in points.values()):
                await execution.keep_state(snapshot.seq)
            return snapshot.seq

        if options.get("paths") is not None and not isinstance(options["paths"], str):
            options["paths"] = list(options["paths"])
        points = {name: options.get(name) for name in ("checkpoint", "seq", "time", "at_turn")}
        identity = repr([*points.values(), options.get("path") or "", options.get("paths")])
        seq = cast("int", await scope.run.record(scope, "agent.read", identity, first_read))
        execution.has_read(seq)
        is_at_end = all(point is None or point is False for point in points.values())
        is_whole = is_at_end and all(options.get(name) in (None, "") for name in ("path", "paths", "last"))
        if snapshot is None:  # Only the seq is stored.
            execution.saves.replayed_reads.add(seq)
            with execution.suspension.calling(scope), scope.order.looking():  # Later results wait.
                snapshot = await super().read(**{**options, **dict.fromkeys(points), "at_turn": False, "seq": seq})
                if execution.retries and is_at_end:
                    await execution.overwrites.replays_read(seq, self._other(self.name))
        elif is_at_end:
            execution.overwrites.reads_newest()
        if is_whole:  # The read itself was made outside the run, or by its seq.
            self._seen.note(encode(snapshot.state), snapshot.state)
        return snapshot

    def upcast(self, snapshot: Snapshot) -> Snapshot:
        given = super().upcast(snapshot)
        if (found := _outside_steps(self)) is not None and not found[1].inside:
            found[0].saves.was_upcast(snapshot, given)
        return given

    async def save(self, state: Any, **options: Any) -> Any:
        if _outside_steps(self) is None:
            return await super().save(state, **options)
        writer = self._aside()  # The write is made outside the run, where its reader isn't known.
        origin = self._seen.origin_of(state)
        writer._saver, writer._seen.fixed = self._saver, origin  # noqa: SLF001
        try:
            saved = await _recorded(Agent.save)(writer, state, **options)
        except Conflict as error:
            if error.reason is Reason.MERGE_CONFLICT:
                self._seen.note_refused()
            raise
        plain = as_state(state)  # A later execution skips the write, and its next save still needs this base.
        text = self._calls.redacted(self.name, encode_object(plain), is_model=plain is not state)
        self._seen.note_saved(text, state, origin)
        return saved

    def _operations_of(self, write: object, args: Sequence[Any], options: Mapping[str, Any]) -> list[Operation]:
        """Return operations with the kinds and paths of those that a write makes."""
        if write is Agent.save and (seen := self._seen.origin_of(args[0]).seen):
            return [ops.delete(each.path) for each in diff(decode(seen.text), to_json(as_state(args[0]))) if each.path]
        if write is Agent.update and isinstance(members := args[0] if args else options.get("members"), Mapping):
            return [ops.delete(pointer(key)) for key in members]
        if write is Agent.append_many:
            mutations = args[0] if args else options.get("mutations", ())
            return [op for each in mutations if isinstance(each, Mutation) for op in each.operations]
        return [each for each in args if isinstance(each, Operation)]

    async def step(self, name: str, effect: Effect, *args: Any, **options: Any) -> JSON:
        if (found := _outside_steps(self)) is None or found[1].inside:
            return await super().step(name, effect, *args, **options)
        return await found[0].named_step(
            name, effect, lambda kept, each: Agent.step(self, kept, each, *args, **options)
        )


def workflow_log(store: WorkflowStore, name: str) -> AgentLog:
    """Return the log for one execution of a run, with the agent that its function gets."""
    agent = WorkflowAgent(
        store.calls, namespace=store.namespace, name=name, actor=store.actor, consistency=Consistency.LINEARIZABLE
    )
    return AgentLog(agent, agent._step_requests)  # noqa: SLF001 - the workflow must not see it as an attribute


def _outside_steps(agent: Agent) -> tuple[Execution, Scope] | None:
    """Return the execution and its scope, if the caller is the code of this agent's workflow and no step.

    The tools and nodes of frameworks count as such code, since they too run again after a wait.
    """
    scope = CURRENT.get()
    if scope is None or not scope.may_suspend or (execution := execution_of(scope)) is None:
        return None
    return (execution, scope) if execution.agent == (agent.namespace, agent.name, agent.branch) else None


def _recorded(write: Callable[..., Awaitable[object]]) -> Callable[..., Awaitable[object]]:
    @functools.wraps(write)
    async def recorded(self: WorkflowAgent, /, *args: object, **options: Any) -> object:
        if (found := _outside_steps(self)) is None:
            return await write(self, *args, **options)
        if options.get("expected_seq") is not None:
            raise Invalid(
                "a workflow or its tools cannot use expected_seq outside a step, since their own calls are entries of "
                "the log too. The run's lease already keeps other writers out",
                metadata={"field": "expected_seq"},
            )
        args = tuple([list(each) if inspect.isgenerator(each) or isinstance(each, map) else each for each in args])
        label = f"agent.{write.__name__}"
        if label == SAVE and found[1].inside:  # `Saves` must not count it, since a replay skips a finished tool.
            label = "tool.save"
        matched = found[0].saves.next_digest() if label == SAVE else ""
        parallel, tool = found[0].parallel_writes, found[1] if found[1].inside else None
        made = self._operations_of(write, args, options) if tool or found[0].retries else []

        async def once(key: str) -> JSON:
            if write is not Agent.save:  # That compares the states itself.
                if made:
                    await found[0].overwrites.check([*replaced_by(made)], self._other(self.name))
                if tool:
                    parallel.check(tool, replaced_by(made))
            elif matched and (seen := self._seen.origin_of(args[0]).seen):
                seen.is_in_doubt = True
            keyed = {**options, "idempotency_key": key_text(options.get("idempotency_key")) or key}
            try:
                with parallel.writing(tool, changed_by(made)) if tool else nullcontext():
                    return to_json(await write(self, *args, **keyed))
            except Refused as error:
                if matched and error.reason is Reason.KEY_REUSED:
                    return None  # The interrupted save was applied, with the state as it was upcast then.
                raise

        given = [args, {name: value for name, value in options.items() if name != "timeout_s"}]
        values = Values(given, identity := to_json(given), is_sent=False)
        try:
            result = await found[0].run.record(
                found[1], label, identity, once, target=self.name, digest=matched, values=values
            )
        except Conflict as error:
            if error.reason is Reason.MERGE_CONFLICT:
                await refuse(found[1], error)
            raise
        return from_json(_result_type(write), result)

    return recorded


@functools.cache
def _result_type(method: Callable[..., object]) -> object:
    return annotation(method, "return")


def _only_in_steps(method: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(method)
    def checked(agent: WorkflowAgent, /, *args: object, **options: object) -> object:
        if _outside_steps(agent) is not None:
            raise Invalid(
                f"a workflow can use agent.{method.__name__}, which agent.history and others use too, only inside a "
                "step, since a later execution would call it again. Make a nested function that calls it a step"
            )
        return method(agent, *args, **options)

    return checked


for _name in _WRITES:
    setattr(WorkflowAgent, _name, _recorded(getattr(Agent, _name)))
for _name in _ONLY_IN_STEPS:
    setattr(WorkflowAgent, _name, _only_in_steps(getattr(Agent, _name)))
