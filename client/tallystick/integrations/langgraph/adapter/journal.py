"""Apply the rule of `runs/journal.py` to the tasks and tools of a graph. Each has a history of its own.

Besides its steps, that history has the tools, subgraphs and `@task` functions that it has started, and its answered
interrupts. None of them has a result in the run, so a known one proceeds at once, and a new one waits for the history.
A finished task doesn't run again, so nothing requires its calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from langgraph.errors import GraphInterrupt, ParentCommand

from tallystick._model.digests import digest_of
from tallystick._util.caller_thread import run_with_callbacks, running_loop
from tallystick.errors import Invalid
from tallystick.integrations._adapter.moved_keys import began_with_own_key, check_own_key
from tallystick.integrations.langgraph.adapter.parts import Entry, Part
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import ASK, ONCE, STEP, call_name, call_parts
from tallystick.runs.call_identity.labels import is_write
from tallystick.runs.call_identity.origin import Origin, arguments_text
from tallystick.runs.history import StoredCall
from tallystick.runs.notes import BEGUN, OPENED
from tallystick.runs.run import Run
from tallystick.runs.scope import Action, Caller, Scope, outside_runs

INTERRUPT: Final = "interrupt"
ONCE_LABEL: Final = "once"
_INNER_GRAPH: Final = "subgraph"
"""The label of a subgraph and of a `@task`. Only their number is known when LangGraph skips them."""
THREAD_WAITS_S: Final = 1.0
"""How long a thread waits for the event loop, which may itself be waiting for that thread."""

type Wait = Callable[[], Coroutine[Any, Any, None]]


class AnsweredInterrupts:
    """The interrupts of a turn as calls in the history. They need no notes, since the turn's steps return them.

    `interrupt` returns unseen once it has its answer. So a task has to raise it again first, and from then on it is no
    longer required.
    """

    def __init__(self, run: Run) -> None:
        self._run, self._history = run, run.replay.stored
        self._calls: dict[str, tuple[str, StoredCall]] = {}
        """By the key of each interrupt, its task and its call."""
        self._expected: dict[str, list[StoredCall]] = {}

    def add(self, key: str, task: str, inside: str, step: str, *, is_old: bool) -> None:
        """Take an interrupt that was raised in the scope `inside`, and at which a step of the turn has ended."""
        stored = self._history.get(step)
        seq = (stored and stored.step and stored.step.ended_seq) or next(self._history.clock)
        origin = Origin(outer=digest_of(inside), arguments="" if is_old else arguments_text({}))
        name = call_name(self._run.name, INTERRUPT, digest_of([task, key]), 1)
        self._calls[key] = task, StoredCall(name, INTERRUPT, seq, origin)

    def expect(self, keys: Iterable[str]) -> None:
        """Require these interrupts of the next invocation, and no others."""
        for calls in self._expected.values():
            for each in calls:
                self._history.remove(each)
        self._expected = {}
        for task, call in map(self._calls.__getitem__, keys):
            self._expected.setdefault(task, []).append(self._history.add(call))

    def of(self, task: str) -> list[StoredCall]:
        """Return those that a task has yet to raise."""
        return self._expected.get(task, [])


class TaskJournal:
    """The histories of the parts in one invocation of a graph. Any thread may call the methods that aren't async."""

    def __init__(self, run: Run, answered: AnsweredInterrupts, on_loop: Callable[[Callable[[], object]], None]) -> None:
        self._run, self._answered, self._on_loop = run, answered, on_loop
        self._journal, self._history, self._notes = run.replay.journal, run.replay.stored, run.replay.notes
        self._missed: list[Callable[[], Awaitable[None]]] = []
        """The waits for which code was refused, since it couldn't wait. The next part that can makes up for them."""
        for note in self._notes.of_kind(BEGUN):
            self._journal.decisions.drop.update(note.value.get("beside_subgraph", ()))

    # Tools, subgraphs and `@task` functions

    def tool_name(self, name: str) -> str:
        """Return the name of a tool call, or that of the stored one whose key a person has given it."""
        return self._journal.decisions.keep.get(digest_of(name), name)

    def tool_entry(self, caller: Part, tool: Part, *, has_id: bool) -> Entry:
        """Return the entry of a tool call. With the id that a checkpoint has, each attempt makes the same one."""
        return self._entry(caller, tool.label, tool.scope.inside, is_certain=has_id or not caller.inner)

    def start_entry(self, caller: Part, identity: object) -> Entry:
        """Return the entry of a subgraph or `@task`, which its caller starts even if LangGraph then skips its work."""
        if identity not in caller.started:
            count = len(caller.started) + 1
            name = call_name(self._run.name, _INNER_GRAPH, digest_of(caller.scope.inside), count)
            caller.started[identity] = self._entry(caller, _INNER_GRAPH, name, is_certain=not caller.inner)
        return caller.started[identity]

    def _entry(self, caller: Part, label: str, name: str, *, is_certain: bool) -> Entry:
        call = Call(caller.scope.caller(), label, call_parts(name)[1], name)
        call.cause = self._run.replay.origin_of(call).cause
        call.effect = STEP
        self._on_loop(partial(caller.scope.record_call, name))
        return Entry(call, is_certain)

    def wait_before(self, part: Part) -> Wait | None:
        """Put a part that begins into its caller's history, or return what it has to wait for first."""
        if (entry := part.entry) is None or entry.is_stored or not entry.is_certain:
            return None
        if self._has_history(entry.call.caller.scope) and not self._history.find(entry.call.name):
            return partial(self._admit, part, entry)
        entry.has_turn = True
        self.store_if_begun(part)
        return None

    async def _admit(self, part: Part, entry: Entry) -> None:
        await self._turn(entry.call)
        entry.has_turn = True
        self.store_if_begun(part)

    def store_if_begun(self, part: Part) -> None:
        """Store the entry of a part once it has had its turn, and has its permit if it needs one."""
        lacks_permit = part.is_call and part.retry.limit and not part.is_admitted
        if (entry := part.entry) and entry.has_turn and not (entry.is_stored or lacks_permit):
            self._store(entry, part.request)

    async def _turn(self, call: Call) -> None:
        if not (self._history.find(call.name) or self._is_in_old_history(call.caller.scope)):
            with outside_runs(), call.caller.scope.in_call(call):
                await self._journal.turn(call)

    def _store(self, entry: Entry, request: str) -> None:
        def store() -> None:
            if not self._history.find(call.name):
                self._notes.add(OPENED, digest_of(call.name), call.record)
                self._journal.add_inner(call)

        call, entry.is_stored = entry.call, True
        call.cause += f" tool_input={request}" * bool(request)
        self._on_loop(store)

    def leave_out(self, name: str) -> None:
        """Never require a call that was made beside a subgraph, whose stream will lack the tasks that have finished."""

        def store() -> None:
            if (call_id := digest_of(name)) not in self._journal.decisions.drop:
                self._journal.decisions.drop.add(call_id)
                self._notes.add(BEGUN, digest_of(["beside a subgraph", call_id]), {"beside_subgraph": [call_id]})

        self._on_loop(store)

    # Effects

    def check_action(self, part: Part, action: Action) -> Invalid | None:
        """Return an error if an effect or a question comes before its turn, since its code can't wait here."""
        is_effect = action.uses_key or action.name.startswith(ONCE) or is_write(action.label)
        if not (is_effect or action.label == ASK):
            return None
        part.has_effect |= is_effect
        for each, entry in _entries_around(part):
            if not entry.is_stored:
                if self._is_early(entry.call):
                    return self._refusal(each, partial(self._turn, entry.call))
                self._store(entry, each.request)
        scope = part.scope
        if action.label == ONCE_LABEL and digest_of(action.name) not in self._journal.decisions.drop:
            name = call_name(self._run.name, ONCE_LABEL, digest_of([scope.inside, action.name]), 1)
            if self._is_early((entry := self._entry(part, ONCE_LABEL, name, is_certain=True)).call):
                return self._refusal(part, partial(self._turn, entry.call))
            self._store(entry, "")
        if action.name != scope.inside or began_with_own_key(scope, scope.inside) or self._is_in_old_history(scope):
            return None
        if refusal := check_own_key(scope, part.label):
            self._missed.append(partial(self._journal.reach, scope))
        return refusal

    def has_other_arguments(self, tool: Part) -> bool:
        """Return whether an earlier attempt has begun the same tool call with other arguments."""
        if tool.scope.inside in self._journal.decisions.keep.values():  # A person has given it that key.
            return False
        stored = self._history.find(tool.scope.inside)
        return stored is not None and stored.origin.tool_input not in ("", tool.request)

    def _is_early(self, call: Call) -> bool:
        scope = call.caller.scope
        is_known = self._history.find(call.name) or digest_of(call.name) in self._journal.decisions.allow
        return not is_known and self._journal.is_behind(scope) and not self._is_in_old_history(scope)

    def _is_in_old_history(self, scope: Scope) -> bool:
        """The releases before 0.5.0 recorded no entries, so any of them may have come before a call of theirs."""
        return any(each.is_old for each in self._journal.cursor(scope).required[-1:])

    def _has_history(self, scope: Scope) -> bool:
        cursor = scope.cursor
        return bool(self._history.in_scope(scope.id) if cursor is None else cursor.required or cursor.spare)

    # Ends

    async def end(self, part: Part, error: BaseException | None, *, has_raised_interrupt: bool) -> None:
        """Return when LangGraph may see how a part has ended. Hold the run if it has left out a stored call."""
        scope = part.scope
        with outside_runs():
            while self._missed:
                await self._missed.pop(0)()
            if isinstance(error, ParentCommand | None) and not part.refusal:
                await self._journal.reach(scope)
            elif has_raised_interrupt and not self._answered.of(part.task):
                name = call_name(self._run.name, INTERRUPT, digest := digest_of(scope.inside), 1)
                call = Call(Caller(scope, is_thread=False, handling=None), INTERRUPT, digest, name)
                with scope.in_call(call):
                    await self._journal.turn(call)

    def end_blocking(self, part: Part, error: BaseException | None, *, has_raised_interrupt: bool) -> Invalid | None:
        """Do the same for blocking code. Return an error if it can't wait."""
        wait = partial(self.end, part, error, has_raised_interrupt=has_raised_interrupt)
        is_end = isinstance(error, ParentCommand | None) or (has_raised_interrupt and not self._answered.of(part.task))
        if not (is_end and self._has_history(part.scope)) or part.refusal or self.wait_on_thread(wait):
            return None
        return self._refusal(part, partial(self._journal.reach, part.scope)) if self._lacks_call(part.scope) else None

    def _lacks_call(self, scope: Scope) -> bool:
        return any(each.id not in scope.asked for each in self._journal.cursor(scope).required[:])

    def interrupt_is_raised(self, part: Part) -> None:
        """Record an interrupt that has ended a part, so that the calls which it has left behind don't wait for it."""
        for each, entry in _entries_around(part):
            if not entry.is_stored:
                self._store(entry, each.request)
        for call in self._answered.of(part.task):
            self._on_loop(partial(part.scope.record_call, call.name))

    def wait_on_thread(self, wait: Wait) -> bool:
        """Wait in blocking code. Return False at once if the run's event loop is blocked too."""
        if running_loop() is not self._run.loop:
            with suppress(TimeoutError):
                self._run.submit(asyncio.sleep(0)).result(THREAD_WAITS_S)
                run_with_callbacks(self._run.loop, self._run.submit, lambda _: wait())
                return True
        return False

    def _refusal(self, part: Part, wait: Callable[[], Awaitable[None]]) -> Invalid:
        self._missed.append(wait)
        return Invalid(
            f"{part.label} can't continue, since its task hasn't repeated a call of an earlier attempt. Retry the run",
            metadata={"loop": ""},
        )


def refuse_cleanup(handling: BaseException | None) -> None:
    """Raise an interrupt again in a call that handles it. A stored cleanup wouldn't run again after the answer."""
    if isinstance(handling, GraphInterrupt):
        raise handling


def scope_of_interrupt(part: Part, error: GraphInterrupt) -> str:
    """Return the name of the innermost step of a part that an interrupt has ended, or else that of the part."""
    failures = part.scope.failures.that_ended(error)
    steps = [note.value for each in failures if each.error is error for note in each.notes if "origin" in note.value]
    innermost = max(steps, key=lambda each: len(Origin.of(each["origin"]).outer), default=None)
    return str(innermost["call"]) if innermost else part.scope.inside


def _entries_around(part: Part | None) -> Iterator[tuple[Part, Entry]]:
    while part:
        if part.entry:
            yield part, part.entry
        part = part.parent
