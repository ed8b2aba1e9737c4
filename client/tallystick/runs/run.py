"""A run as its code sees it. Each step, question and recorded call becomes a `Call`, which `replay.py` takes over."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager
from functools import partial
from typing import Final, cast
from weakref import WeakSet

from tallystick._connection.forks import forked_error
from tallystick._frameworks import graph_task
from tallystick._inspection.closures import has_other_closure
from tallystick._inspection.tasks import Survey
from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._util.caller_thread import Submit, run_with_callbacks, running_loop
from tallystick._util.lazy import lazy
from tallystick._warnings import WarningCode
from tallystick.errors import Invalid, Reason
from tallystick.runs import pitfalls
from tallystick.runs.asking import Asking
from tallystick.runs.call import Call
from tallystick.runs.call_identity.disguised_inputs import disguised_input
from tallystick.runs.call_identity.first_arguments import make_identified
from tallystick.runs.call_identity.former_calls import Values, former_once_name
from tallystick.runs.call_identity.identity import (
    DONE,
    IN_LOOP,
    PATCHED,
    STEP,
    call_digest,
)
from tallystick.runs.call_identity.implicit_inputs import owner_digest
from tallystick.runs.call_identity.labels import is_of_program
from tallystick.runs.call_identity.lanes import start_in_given_order
from tallystick.runs.call_identity.origin import argument_digests
from tallystick.runs.once_per import OnceSteps
from tallystick.runs.questions import CheckType
from tallystick.runs.refusals import refusal, refuse
from tallystick.runs.replay import Invoke, Replay
from tallystick.runs.retry import GiveUp, exit_as_error
from tallystick.runs.scope import CURRENT, Caller, Scope, outside_runs
from tallystick.runs.serialization.hidden_fields import marks_with_subclass_fields
from tallystick.runs.serialization.lookalikes import has_objects
from tallystick.runs.serialization.own_objects import is_same_object
from tallystick.runs.step_function import StepCall, StepFunction
from tallystick.runs.threads import HAS_LIMITED_STEPS, POOL_TASK, AwaitedThread, PoolTask, ThreadCancels

_CLOSURES: Final = (
    "is called twice in parallel with equal arguments, but with other captured values. Those don't identify a call, so "
    "a replay could swap the results. Pass the value that differs as an argument"
)
_IN_GRAPH: Final = (
    "is called in a graph with a checkpointer. When the graph continues, it skips its finished nodes, so this call "
    "could get the result of an earlier equal one. Run the graph with run_graph of tallystick.integrations.langgraph"
)


class Run:
    """One execution of a function whose steps keep their results until its run has ended.

    Args:
        agent: namespace, name and branch.
        submit: starts a coroutine on the event loop of the client, from another thread; None: as asyncio does.
        workflow, execution: the name and the `Execution` of a workflow.

    Attributes:
        given_agent: the object that its function gets.
        payer: in a plain child run, the scope of its call, for which its usage counts.
        effect_seed: distinguishes its steps from those with the same names in another store, or of a deleted agent.
        threads: the unfinished tasks of its pools, outside steps, each with the id of its thread; 0 before it has one.
        awaited_tasks: for the id of each thread that waits for a pool to shut down, that pool's unfinished tasks.
        tasks_in_steps: the tasks of pools that are calling a step, which needs the event loop.
        main_task: that of such a workflow's function.
        survey: for a workflow, looks at what its own tasks and threads wait for.
        has_joined_threads: a thread has joined it with `Agent.use`.
    """

    def __init__(
        self,
        agent: tuple[str, str, str],
        replay: Replay,
        asking: Asking,
        submit: Submit[JSON] | None = None,
        *,
        workflow: str = "",
        execution: object = None,
    ) -> None:
        self.agent: Final = agent
        self.name: Final = replay.run_name
        self.replay: Final = replay
        self.asking: Final = asking
        self.workflow: Final = workflow
        self.execution = execution
        self.loop: Final = asyncio.get_running_loop()
        self.submit: Final[Submit[JSON]] = submit or partial(asyncio.run_coroutine_threadsafe, loop=self.loop)
        self.threads: Final[dict[object, int]] = {}
        self.awaited_tasks: Final[dict[int, set[PoolTask]]] = {}
        self.tasks_in_steps: Final[list[PoolTask | None]] = []
        self.main_task: asyncio.Task[object] | None = None
        self.cancels: Final = ThreadCancels()
        self.survey: Callable[[], Survey] | None = None
        self.has_ended = self.has_joined_threads = False
        start_in_given_order()
        self.is_async_workflow: Final = bool(workflow) and submit is None
        self._pid = os.getpid()
        self.given_agent: object = None
        self.effect_seed = ""
        self.payer: Scope | None = None
        self._counted_steps: set[tuple[Scope, str]] = set()
        self._running: dict[str, list[object]] = {}
        if HAS_LIMITED_STEPS.is_set():
            from tallystick.runs.limits.spare_threads import spare_threads

            spare_threads(self.loop)

    @lazy
    def tasks(self) -> WeakSet[asyncio.Task[object]]:
        """Those that the code of an async workflow has created."""
        return WeakSet()

    @lazy
    def tasks_in_races(self) -> WeakSet[asyncio.Task[object]]:
        return WeakSet()

    @lazy
    def _once(self) -> OnceSteps:
        return OnceSteps(self.replay, self.asking)

    @lazy
    def _has_state(self) -> asyncio.Lock:
        return asyncio.Lock()

    # Steps

    def call_from_thread(self, scope: Scope, call: StepCall) -> object:
        """Run a step whose function is a plain one, on this thread, and return its result.

        Raises:
            RuntimeError: this is the thread of the event loop, which the function would block.
        """
        if os.getpid() != self._pid:  # A forked child has no event loop that would answer.
            raise forked_error()
        if running_loop() is self.loop:
            raise RuntimeError(
                f"{call.step.label} is a plain function, which would block the event loop: "
                f"use `await asyncio.to_thread({call.step.label.rpartition('.')[2]}, ...)`"
            )
        if self.is_async_workflow and POOL_TASK.get() is None:
            POOL_TASK.set(new := self.cancels.new_task())  # `asyncio.to_thread` gives each function its own context.
            new.thread = AwaitedThread.current() or new.thread

        def invoke(call: StepCall, inner: Scope, filled: Mapping[str, object]) -> JSON:
            with exit_as_error(call.step.label):
                return call.run_plain(inner, filled)

        caller, task = scope.caller(is_thread=True), POOL_TASK.get()
        run_plain = invoke if self.is_async_workflow else StepCall.run_plain
        self.tasks_in_steps.append(task)
        try:
            result = run_with_callbacks(
                self.loop, self.submit, lambda here: self._call(caller, call, cast("Invoke", here(run_plain)))
            )
        finally:
            self.tasks_in_steps.remove(task)
        return call.step.types.convert("return", result)

    async def call_async(self, scope: Scope, call: StepCall) -> object:
        """Run a step whose function is a coroutine function, and return its result.

        Raises:
            RuntimeError: this is another event loop than that of the client.
        """
        if asyncio.get_running_loop() is not self.loop:
            problem = (
                f"{call.step.label} is a coroutine function, and this run is not on its event loop: "
                "use tallystick.connect and `async def` without asyncio.run, or make it a plain function"
            )
            # A framework may catch the error, and tell only its model.
            self.warn(problem, code=WarningCode.CALL_REFUSED)
            raise RuntimeError(problem)
        invoke = StepCall.run_async if call.step.retry.timeout_s is None else StepCall.run_timed
        result = await self._call(scope.caller(is_thread=False), call, invoke)
        return call.step.types.convert("return", result)

    async def _call(self, caller: Caller, step_call: StepCall, invoke: Invoke) -> JSON:
        """Run a step, or return its result if it is known."""
        step, scope = step_call.step, caller.scope
        if self.has_ended:
            self._warn_of_dropped(caller, step.label)
            self.check_running()
        if step.takes_state and scope.has_state:
            raise RuntimeError(f"{step.label} takes the state inside a step that has it: pass it on as an argument")
        if problem := disguised_input(step_call):
            await refuse(scope, _ambiguous(step.label, f"may get the result of another call, since {problem}"))
        if is_counted := step.identified_by == () and not self.replay.is_trial:
            self._count_alone(scope, step.label)
        try:
            call = (self._once.describe if step.once_per else self.describe)(caller, step_call)
            if step.has_closure or step_call.receiver is not None:
                call.owner = owner_digest(step_call.owner, step.function)
            call.is_limited = step.retry.limit is not None
            make = partial(self._make_with_state if step.takes_state else self._make, step_call, invoke)
            if step.has_closure:
                with self._comparing_closures(call, step.function):
                    result = await self.replay.call(call, make)
            else:
                result = await self.replay.call(call, make)
        finally:
            if is_counted:
                self._counted_steps.remove((scope, step.label))
        if call.found is None or not call.has_outcome:
            return result
        if step.once_per:
            await self._once.check_result(call, step_call)
        fill = partial(scope.first_defaults, ["result", call.name], counts=False)
        return step.types.with_first_defaults(result, fill)

    def _warn_of_dropped(self, caller: Caller, label: str) -> None:
        if not self.workflow:  # `gather` leaves its other tasks running after an error.
            pitfalls.warn_once(
                f"a task or thread has called {label} after its run had ended, so that call wasn't made. If it is "
                "a cleanup, continue the run or make it by hand. asyncio.TaskGroup lets all its tasks clean up first",
                code=WarningCode.CALL_DROPPED,
            )
        elif caller.is_thread:  # Nobody waits for that thread's error.
            self.replay.notes.warn(
                f"a thread of workflow {self.workflow} has called {label} after the workflow had ended, as a tool "
                "may after a deadline, so that call wasn't made. If it is a cleanup, make it by hand, and move it into "
                "the workflow",
                code=WarningCode.CALL_DROPPED,
            )

    async def _make(self, step_call: StepCall, invoke: Invoke, call: Call) -> JSON:
        step, replay = step_call.step, self.replay
        try:
            if step.once_per:
                return await self._once.make(call, step_call, invoke)
            if step.takes_key and step.identified_by is not None:
                return await make_identified(replay, self.asking, call, step_call, invoke)
            return await replay.with_retries(call, step, lambda _: replay.attempt(call, step_call, invoke))
        except GiveUp as given_up:
            error, call.has_given_up = given_up.error, True
        raise error

    async def _make_with_state(self, step_call: StepCall, invoke: Invoke, call: Call) -> JSON:
        async with self._holding_state(call, step_call.step):
            return await self._make(step_call, invoke, call)

    def _holding_state(self, call: Call, step: StepFunction) -> AbstractAsyncContextManager[None]:
        def hold(lock: asyncio.Lock) -> AbstractAsyncContextManager[None]:
            return self.replay.control.queueing(call, lock) if self.replay.control else lock

        if step.retry.limit or self.replay.permits:
            from tallystick.runs.limits.permits import permits_of

            if permits := permits_of(self):
                return permits.state_turns.holding(call, hold, self._has_state)
        return hold(self._has_state)

    @contextmanager
    def _comparing_closures(self, call: Call, function: object) -> Iterator[None]:
        """Refuse a call if an equal one is running whose function has captured other values."""
        key = call.digest
        running = self._running.setdefault(key, [])
        if running and has_other_closure(running[-1], function):
            raise refusal(call.caller.scope, _ambiguous(call.label, _CLOSURES))
        running.append(function)
        try:
            yield
        finally:
            running.remove(function)
            if not running:
                del self._running[key]

    def _count_alone(self, scope: Scope, label: str) -> None:
        """Refuse calls that overlap and that only their order distinguishes, since that order is chance."""
        if (scope, label) in self._counted_steps:
            raise Invalid(
                f"step {label} has identified_by=() and is called while its earlier call is still running, so a replay "
                "could swap their results. Name a parameter that distinguishes the calls in identified_by",
                metadata={"step": label},
            )
        self._counted_steps.add((scope, label))

    def describe(self, caller: Caller, step_call: StepCall) -> Call:
        """Return the call of a step without `once_per`, before the replay has identified it."""
        step, inside, identity = step_call.step, caller.scope.identity, step_call.identity
        call = Call(caller, step.label, call_digest(step.label, inside, identity), step=step_call)
        if (receiver := step_call.receiver) is not None:
            first = caller.scope.receivers.setdefault(call.digest, receiver)
            if not is_same_object(first, receiver):
                raise refusal(caller.scope, step_call.for_two_objects())
        if step.takes_key and not CURRENT.is_narrowed and (task := graph_task()) and task.thread_id is not None:
            raise refusal(caller.scope, _ambiguous(step.label, _IN_GRAPH))  # Only a checkpointer gives it a thread.
        arguments = step_call.given
        if step.identified_by is None:
            is_write = self.workflow and step.takes_state
            call.effect = STEP if step.takes_key or is_write or self.replay.reads_key(step.label) else ""
        elif step.takes_key:
            call.effect, call.given = STEP, step_call.digest
        elif step.identified_by == IN_LOOP:
            is_effect = step.is_tool or step.is_effect
            if is_effect or step.loop_input:
                agent, *key_and_count = cast("list[JSON]", identity["loop"])
                call.identity = f"{digest_of(key_and_count)}/{step.loop_input}"
                if is_effect:
                    call.effect, call.tool_input = digest_of(agent), step.tool_input
        else:
            call.given = digest_of(arguments := step.as_json(step_call.arguments, None))
        call.arguments = argument_digests(self.name, arguments)
        call.arguments.update(step.further_arguments)
        if step.name is None:
            call.module, former = step.module, step.former_label
            if former and (digest := call_digest(former, inside, identity)) in self.replay.stored.digests:
                call.label, call.digest = former, digest
        call.is_own_step = is_of_program(caller.scope, call.label)
        return call

    def is_done_from_thread(self, scope: Scope, step: StepFunction, values: tuple[object, ...]) -> bool:
        """Do the same as `is_done`, on another thread than that of the event loop."""
        if running_loop() is self.loop:
            raise RuntimeError(f"{step.label}.done() would block the event loop: use `await asyncio.to_thread(...)`")
        return bool(run_with_callbacks(self.loop, self.submit, lambda _: self.is_done(scope, step, values)))

    async def is_done(self, scope: Scope, step: StepFunction, values: tuple[object, ...]) -> bool:
        """Return whether a step that happens once for these values has happened."""
        self.check_running()
        name, replay = step.once_name(values), self.replay

        async def look(_key: str) -> bool:
            log, classes = replay.log, marks_with_subclass_fields([*values])
            await replay.once_orders.check(step.label, step.once_per)
            stored_name = (await former_once_name(step, values, log) if has_objects(classes) else None) or name
            if (
                not self.workflow
                and (earlier := replay.journal.earlier_release)
                and earlier.has_called_for(stored_name)
            ):
                return False
            begun = await log.find(stored_name)
            if begun is None or not begun.is_completed:
                return False
            if has_objects(classes):
                await self._once.check_classes(scope, step, classes, begun)
            return True

        # The answer is stored, so every execution makes the same calls.
        return bool(await self.call(scope, DONE, name, lambda call: replay.store(call, look, may_defer=True)))

    async def patched(self, scope: Scope, name: str) -> bool:
        """Return False if the run has passed this place with earlier code. See `Agent.patched`."""
        self.check_running()
        call = Call(scope.caller(), PATCHED, "")
        return bool(await on_loop(self.loop, lambda: self.replay.journal.patched(call, name)))

    # Other calls

    async def record(
        self,
        scope: Scope,
        label: str,
        identity: JSON,
        effect: Callable[[str], Awaitable[JSON]],
        *,
        target: JSON = None,
        digest: str = "",
        values: Values | None = None,
    ) -> JSON:
        """Make a call of the client once in this run, and return its kept result in later executions.

        Args:
            identity: distinguishes it from other calls with this label.
            effect: gets a key that is the same in every execution. It must be safe to repeat with that.
            target: what the call acts on, if it must not be repeated with other arguments unnoticed.
            digest: that of a stored call which stands for this one, whatever its identity.
            values: a part of the identity whose classes may gain optional fields.
        """
        self.check_running()
        calling_loop = asyncio.get_running_loop()

        async def keyed(effect_key: str) -> JSON:
            return await on_loop(calling_loop, lambda: effect(effect_key))

        return await self.call(
            scope, label, identity, lambda call: self.replay.store(call, keyed), target, digest, values
        )

    async def call(
        self,
        scope: Scope,
        label: str,
        identity: JSON,
        make: Callable[[Call], Awaitable[JSON]],
        target: JSON = None,
        digest: str = "",
        values: Values | None = None,
        given: str = "",
        owner: str = "",
    ) -> JSON:
        """Do `Replay.call` on the run's event loop. The code may have used another blocking client."""
        call = Call(scope.caller(), label, digest or call_digest(label, scope.identity, identity))
        call.given = call.once_given = given
        call.owner, call.subject = owner, identity
        call.values, call.digest_now = values, partial(call_digest, label, scope.identity, identity)
        call.effect = "" if target is None else digest_of(target)
        return await on_loop(self.loop, lambda: self.replay.call(call, make))

    async def ask(
        self,
        scope: Scope,
        value: JSON,
        response_schema: JSON,
        timeout_s: float | None,
        question_id: str | None = None,
        check_type: CheckType = None,
    ) -> JSON:
        """Ask a person, or return the answer if there is one."""
        self.check_running()
        with ExitStack() as stack:
            for each in scope.chain:
                if each.clock and each.clock.stops_for_questions:  # It starts again, as it would after a suspension.
                    stack.enter_context(each.clock.stopped(restarts=True))
            return await self.asking.ask(scope.caller(), value, response_schema, timeout_s, question_id, check_type)

    # Checks of the code

    def warn(self, warning: str, *, code: WarningCode) -> None:
        """Log a warning once, and give it to the run if that is a workflow's. Any thread may call this."""
        pitfalls.warn_once(warning, code=code)
        if self.workflow and not self.has_ended:
            self.loop.call_soon_threadsafe(lambda: self.replay.notes.warn(warning, code=code))

    def check_running(self) -> None:
        """Raise `RuntimeError` if the run has ended, as in a thread or task that it left behind."""
        if self.has_ended:
            raise RuntimeError("the run has ended: wait for its threads and tasks before its function returns")


def _ambiguous(label: str, why: str) -> Invalid:
    return Invalid(f"step {label} {why}", reason=Reason.AMBIGUOUS_CALL, metadata={"step": label})


async def recorded(
    label: str,
    identity: JSON,
    effect: Callable[[str], Awaitable[JSON]],
    *,
    target: JSON = None,
    values: Values | None = None,
) -> JSON:
    """Do the same as `Run.record` for the run of the calling code. Without a run, the effect gets the key ""."""
    scope = CURRENT.get()
    if scope is None or scope.run.has_ended:
        return await effect("")
    return await scope.run.record(scope, label, identity, effect, target=target, values=values)


async def on_loop(loop: asyncio.AbstractEventLoop, work: Callable[[], Awaitable[JSON]]) -> JSON:
    """Do work on an event loop, as code that belongs to no run."""

    async def outside() -> JSON:
        with outside_runs():
            return await work()

    if loop is asyncio.get_running_loop():
        return await outside()
    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(outside(), loop))
