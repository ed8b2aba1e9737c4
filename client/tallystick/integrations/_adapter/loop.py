"""One run of a framework's agent: its model calls, its tool calls and their approvals.

Each call of a loop is a step. Its label, the `id` of its loop and its place in that loop identify it. Open runs find
their results by these three, so they are a format. `inputs.py` chooses the `id`.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any, Final, cast
from weakref import WeakSet

from tallystick._model.digests import digest_of
from tallystick._model.divergence import Divergence
from tallystick._model.json import JSON, encode
from tallystick._warnings import WarningCode
from tallystick.errors import Invalid
from tallystick.integrations._adapter.approved_defaults import ApprovedCall, Schema, schema_text
from tallystick.integrations._adapter.call_names import first_call_name, place_digest
from tallystick.integrations._adapter.cut_calls import has_model_budget, warn_of_lost_calls
from tallystick.integrations._adapter.ends import (
    LoopEnd,
    ending_in_order,
    forget_ends_before_retry,
    is_cut_for_good,
)
from tallystick.integrations._adapter.errors import is_outage
from tallystick.integrations._adapter.inputs import LoopInput
from tallystick.integrations._adapter.late_results import OpenCall, call_blocking, collect_outcomes
from tallystick.integrations._adapter.missed_turns import MissedTurns
from tallystick.integrations._adapter.moved_keys import has_taken_key
from tallystick.integrations._adapter.options import (
    ONE_ATTEMPT,
    LoopOptions,
)
from tallystick.integrations._adapter.parallel_tools import ParallelTools
from tallystick.integrations._adapter.races import check_race, take_count
from tallystick.integrations._adapter.remembered_end import RememberedEnd
from tallystick.integrations._adapter.reruns import Reruns
from tallystick.integrations._adapter.tool_calls import ToolCalls
from tallystick.integrations._adapter.tool_checks import call_checked
from tallystick.integrations._adapter.tool_portal import ToolPortal
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import call_key, call_name, call_parts
from tallystick.runs.call_identity.labels import APPROVAL
from tallystick.runs.current import CURRENT, FRAMEWORK_LOOPS
from tallystick.runs.dry_runs import is_dry_run
from tallystick.runs.history import StoredCall
from tallystick.runs.notes import BEGUN, FAILURE, Notes
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.previews import preview_of
from tallystick.runs.races.contestants import contestants_in, contestants_of
from tallystick.runs.retries.failed_calls import warn_before_repeat
from tallystick.runs.retry import RetryPolicy
from tallystick.runs.scope import Action, Scope, outside_runs
from tallystick.runs.step_function import InTrial, step_function
from tallystick.runs.threads import POOL_TASK, PoolTask
from tallystick.runs.unsaved_turns import UnsavedTurn
from tallystick.workflows.emit import emit
from tallystick.workflows.execution import execution_of
from tallystick.workflows.uncounted_calls import note_durable_loop, watching_calls

REFUSED: Final = "This tool call was refused, and has not been made."
DECLINED: Final = "A person has declined this tool call."
NO_RESULT: Final = "The turn ended before this call had a result. Its effect may or may not have happened."
NOT_MADE: Final = "The turn ended before this call could begin, so it has not been made."
UNRELEASED: Final = "This call has finished, but the turn ended before its result was released."
PLACEHOLDERS: Final = (NO_RESULT, NOT_MADE, UNRELEASED)

KEPT_PLACEHOLDER: Final = (
    "a turn was saved when it was cut off, and has now continued. Its conversation keeps the note that a tool call had "
    "no result, so later turns know that call's real outcome only from the final reply. Check whether that is enough"
)

_EMITTED_CHARS: Final = 32_000  # So many fit into one value of the output, however they are escaped.

SCOPES_WITH_LOOPS: Final[WeakSet[Scope]] = WeakSet()
_open_loops: Final[set[tuple[Scope, str]]] = set()
_HOOKS: Final[ContextVar[tuple[Loop, JSON] | None]] = ContextVar("tallystick_hooks", default=None)
"""The loop whose hooks this task runs, and the tool call or guardrail that they belong to."""


@dataclass(frozen=True, eq=False)
class Loop:
    """One run of a framework's agent. Its `id` has the agent's name, the key and a count, as in `LoopInput`."""

    name: str
    id: JSON
    scope: Scope | None = None
    end: LoopEnd | None = None
    options: LoopOptions | None = None
    is_subagent: bool = False
    """It runs within another loop of the same run."""
    given: LoopInput | None = None
    parallel_tools: ParallelTools = field(default_factory=ParallelTools)
    missed_turns: MissedTurns = field(default_factory=MissedTurns)
    _replies: list[str] = field(default_factory=list)
    _last_calls: dict[str, tuple[str, Any]] = field(default_factory=dict)
    """By their names, the label and the result of the last model call and of each call since."""
    _labels: set[str] = field(default_factory=set)
    _may_have_run: dict[str, bool] = field(default_factory=dict)
    """By their places, the tool calls that are known to wait for an approval or a permit, or that may have run."""
    _answers: dict[str, object] = field(default_factory=dict)
    """The answers to approvals, by their places."""
    _open_calls: dict[str, OpenCall] = field(default_factory=dict)

    @property
    def input_digest(self) -> str:
        return self.given.digest if self.given else ""

    @cached_property
    def tool_calls(self) -> ToolCalls:
        return ToolCalls(self.scope or _scope(), self.name, self.id)

    @cached_property
    def earlier_end(self) -> RememberedEnd:
        return RememberedEnd(self.scope or _scope(), self.name, self.id, self.tool_calls)

    @cached_property
    def reruns(self) -> Reruns:
        scope, key = self.scope or _scope(), cast("list[JSON]", self.id)[1]
        return Reruns(scope, digest_of([scope.identity, self.id]), digest_of([key, self.input_digest]))

    @property
    def description(self) -> str:
        """The name of this turn in a warning. Its key distinguishes it from parallel turns."""
        key, guard = cast("list[JSON]", self.id)[1], (self.scope or _scope()).run.replay.guard
        return f"agent {self.name!r}" + (f" ({preview_of({'key': key}, guard)})" if key else "")

    @cached_property
    def unsaved(self) -> UnsavedTurn:
        """The run's warning for this turn. The adapter withdraws it once the turn has finished or is saved."""
        scope = self.scope or _scope()
        return UnsavedTurn(scope.run.replay.notes, [scope.id, self.id])

    async def call(
        self,
        label: str,
        place: JSON,
        body: Callable[[], Awaitable[Any]],
        retry: RetryPolicy,
        *,
        may_suspend: bool = False,
        is_tool: bool = False,
        arguments: object = None,
        is_approved: bool = False,
        is_effect: bool = False,
        only_asks: bool = False,
        is_blocking: bool = False,
        on_outcome: Callable[[Any], None] | None = None,
        request: Callable[[], dict[str, object]] | None = None,
        in_trial: InTrial | None = None,
    ) -> Any:
        """Return the result of `body`, as a step. Calls with the same label and place are counted.

        Args:
            may_suspend: a wait in `body` suspends the run, and `body` then runs again from its top.
            is_tool: `body` calls a tool, which may have effects and may suspend the run.
            arguments: those that the model has chosen for that tool.
            is_approved: the tool has got an approval. If it had asked for that itself, it keeps its steps and key.
            is_effect: the call stands for later effects.
            only_asks: `body` asks a question for the framework, and does nothing else.
            is_blocking: the tool is a plain function, which may finish after the run's cancel.
            on_outcome: gets the result whenever it becomes known, even if a cancel then keeps it from the caller.
            request: returns what a model call sends, to be recorded.
        """
        outer, cut = _scope(), asyncio.Event()
        given = None if self._labels else self.given
        if given:
            self.find_turn(label, place)
            if given.is_allowed and (deciding := execution_of(outer)):  # The stored turn's approvals are obsolete.
                deciding.waits.cuts.close_questions_in(outer.run.replay.journal.decisions.drop - outer.asked)
        end = self.end if self.end and outer is self.scope else LoopEnd(outer)
        self.check_not_ended(label, place)
        runs_program = is_tool or (may_suspend and not (only_asks or is_effect))
        if is_tool and self._may_have_missed_turns() and not self.replays_outcome(label, place):
            await self.missed_turns.check(outer, self.id, label, model_output_digest(arguments))
        self._labels.add(label)
        if self.options and self.options.price is None and (paying := execution_of(outer)):
            paying.unpriced_calls.add(label)
        first = self._first_name(label, place)
        note_unsaved = None
        if is_tool and self.scope and not self.has_begun(label, place):
            note_unsaved = partial(self.unsaved.add, self.description, label, first)
        if is_tool:
            self._note_start(label, place)

        attempted: Scope | None = None

        async def attempt() -> Any:
            nonlocal attempted
            attempted = _scope()
            if name != first and (is_approved or (is_tool and end.is_made_again(first))):
                again = outer.run.replay.from_call
                _scope().identity = again.present_name(first) if again else first  # It keeps its steps and its key.
                _scope().follows_approval = not end.is_made_again(first)
                warn_before_repeat(_scope())
            forget_ends_before_retry(outer)
            self.parallel_tools.attempt_begins(_scope())
            if is_tool:
                self._may_have_run[str(place)] = True
            _scope().may_suspend = (may_suspend or is_tool) and outer.may_suspend
            if only_asks:  # The loop sees to this answer, and not a tool around it.
                _scope().on_call, _scope().asks_for_framework = lambda _action: None, True
            elif may_suspend or is_tool:
                _scope().blocking_agent = partial(_blocking_agent, ToolPortal(), outer.run.cancels.new_task())
            work = body
            if is_tool and outer.run.workflow:
                check_rerun = partial(self._check_key, label, model_output_digest(arguments))
                work = partial(call_checked, _scope(), label, body, check_rerun)
            execution = execution_of(outer)
            has_limit = bool(self.options and self.options.model.limit)
            has_budget = is_tool and has_model_budget(outer)
            watching = watching_calls(outer, label, has_budget=has_budget, has_limit=is_tool and has_limit)
            with execution.waits.cuts.following(_scope()) if execution else nullcontext(), watching:
                if on_outcome and is_blocking:
                    work = partial(call_blocking, _scope(), label, work, on_late=on_outcome, cut=cut, end=end)
                result = await work()
            if execution:
                execution.waits.check_has_permit(_scope(), label)
                if is_tool:
                    execution.tool_children.tool_returns(_scope())
            if on_outcome:
                on_outcome(result)
            return result

        step = replace(
            _STEP,
            label=label,
            name=label,
            retry=retry,
            is_tool=is_tool,
            is_effect=is_effect,
            is_budgeted=label == f"model/{self.name}" and has_model_budget(outer),
            loop_input=self.input_digest,
            tool_input=model_output_digest(arguments),
            further_arguments=given.arguments if given else {},
            only_asks=only_asks,
            in_trial=in_trial or _STEP.in_trial,
            request=request,
            on_admitted=note_unsaved,
            may_clean_up=runs_program,
        )
        is_doomed = outer is self.scope and self.earlier_end.had_failed
        async with end.calling(label, self._digest(label, place), is_doomed=is_doomed) as name:
            if is_doomed and not self.replays_outcome(label, place):
                self.earlier_end.check_unfinished_call(label, place)
            if self.given and self.given.is_allowed:  # One decision covers the whole turn.
                outer.run.replay.journal.decisions.allow.add(digest_of(name))
            if label == f"model/{self.name}":
                self._replies.append(name)
                self._last_calls.clear()
                self.parallel_tools.reply_begins()
            self._last_calls[name] = label, None
            if on_outcome:
                self._open_calls[name] = OpenCall(on_outcome, only_asks)
            try:
                async with self.parallel_tools.calling(outer, name) if is_tool else nullcontext():
                    result = await outer.run.call_async(outer, step.call((self.id, place, attempt), {}))
            except asyncio.CancelledError:
                cut.set()
                if is_tool and attempted and (execution := execution_of(outer)):
                    execution.control.abandoned.add_tool(attempted, label, attempted.inside)
                if self.options and not attempted and is_cut_for_good(outer):
                    warn_of_lost_calls(outer, name, self.options)
                raise
            except Exception as error:
                if label == f"model/{self.name}" and is_outage(error) and not self.has_outage:
                    notes = outer.run.replay.notes
                    notes.add(BEGUN, _outage_key(notes, name), {})  # A replayed error lacks its causes.
                raise
            self._last_calls[name] = label, result
            if call := self._open_calls.pop(name, None):
                call.on_outcome(result)
            return result

    def check_callback(self, name: str, kind: str, arguments: object) -> None:
        """End a trial before a function that the model calls like a tool, but that is no step, unless it is live."""
        if (scope := CURRENT.get()) and scope.run.replay.is_trial:
            cast("Any", execution_of(scope)).check_live(name, kind, arguments)

    def _check_key(self, tool: str, arguments: str, action: Action) -> Invalid | None:
        self.reruns.check_tool(tool, action, arguments, self.tool_calls.reply_number)
        return self.reruns.check_key(tool, action, arguments)

    def _may_have_missed_turns(self) -> bool:
        """Return whether a retry continues this turn, and it was the run's last. A batch has saved the later ones."""
        if not (self.scope and self._replies and (replay := self.scope.run.replay).retries):
            return False
        root, stored = self.scope.chain[0], replay.stored
        has_later_turns = any(each.is_unasked(root) for each in stored.with_label(f"model/{self.name}"))
        return self._replies[0] in stored.by_name and not has_later_turns

    @property
    def last_reply(self) -> str:
        """The name of the last model call. A reply that a retry has replaced has another one."""
        return self._replies[-1] if self._replies else ""

    def enter_hooks(self, owner: JSON) -> None:
        """Count the agents that this task's hooks run for one tool call or guardrail, since a replay reorders those."""
        _HOOKS.set((self, owner))

    @property
    def has_outage(self) -> bool:
        """Whether the last model call has failed because its provider was unavailable.

        Such a turn is saved as far as it has got. One that the provider has rejected could make later turns fail too.
        """
        notes = (self.scope or _scope()).run.replay.notes
        failed = (each for each in self._replies[-1:] if self._last_calls[each][1] is None)
        return any(notes.get(BEGUN, _outage_key(notes, each)) for each in failed)

    def check_not_ended(self, label: str, place: JSON) -> None:
        """Raise the framework's error again if an earlier execution has ended the loop before this call."""
        if _scope() is self.scope and not self.has_begun(label, place):
            self.earlier_end.check_new_call(label, place)

    async def run[T](self, work: Awaitable[T]) -> T:
        """Await the framework's run. A replay gets the run's cancel in place of the first error of a check."""
        try:
            result = await work
        except Exception as error:
            if not self.earlier_end.is_cancel_due(error):
                raise
            first_error = error
        else:
            self.earlier_end.repeat_framework_error()
            self._leave_out_later_replies()
            await self._repeat_old_mark("finish", None)
            return result
        await self._call_nothing("end")  # Within the handler, the run would be held for a new error.
        raise first_error

    def _leave_out_later_replies(self) -> None:
        """A retry may accept a reply that a validator had rejected, unless a later reply has led to a tool call."""
        scope = self.scope or _scope()
        replay, last = scope.run.replay, scope.run.replay.stored.find(self.last_reply)
        is_retried = replay.retries or scope.inside or not scope.run.workflow
        if not (last and is_retried and replay.journal.is_behind(scope)):
            return
        later = [each for each in replay.stored.in_scope(scope.id) if each.turn == last.turn and each.seq > last.seq]
        later = [each for each in later if not each.label.startswith(("output/", "session/"))]
        if later and not any(each.label.startswith(("tool/", APPROVAL)) for each in later):
            replay.journal.make_spare(scope, last.seq, max(each.seq for each in later) + 1, is_harmless=True)

    async def before_return(self) -> None:
        """Give a replay the run's cancel within a turn that hadn't ended. Its next call may be that of a `finally`."""
        if self.earlier_end.is_cancel_due(None):
            await self._call_nothing("end")

    async def _call_nothing(self, name: str, place: JSON = None) -> None:
        """Make a step that does nothing, since only a call can get a replay's cancel."""
        await self.call(f"agent/{self.name}/{name}", place, partial(asyncio.sleep, 0), ONE_ATTEMPT)

    async def _repeat_old_mark(self, name: str, place: JSON) -> None:
        """A release before 0.5.0 has stored such a step where changed code continued, so the history has it."""
        if self.has_begun(f"agent/{self.name}/{name}", place):
            await self._call_nothing(name, place)

    def note_error(self, scope: Scope, error: Exception) -> None:
        """Take the error that has ended the loop. A refusal before its first call says nothing about how it ends."""
        if not self._labels and isinstance(error, Invalid) and "loop" in error.metadata:
            return
        self.earlier_end.note_error(error, self._last_calls)
        self.parallel_tools.warn_of_cut_calls(scope, error)

    def find_turn(self, label: str, place: JSON) -> None:
        """Before the loop's first call, choose its stored turn. Refuse one that may belong to a lost task."""
        scope = _scope()
        if self.given:
            self.given.find_turn(label, place)
        if lost_tasks := scope.run.replay.lost_tasks:
            step = _STEP.call((self.id, place, None), {})
            lost_tasks.check(Call(scope.caller(), label, "", self._first_name(label, place), step=step))

    async def collect_outcomes(self) -> None:
        """After a cancel, pass to `on_outcome` what the store has for the calls that were cut off."""
        await collect_outcomes(self.scope or _scope(), self._open_calls)

    def note_saved_cut(self, results: Iterable[object]) -> None:
        """Record that the conversation has got a turn that was cut off, with these results for its tool calls."""
        self.unsaved.withdraw()
        if UNRELEASED in results:
            self.warn_of_loss("a hook or guardrail had passed the result of a finished tool call")

    def warn_of_unchecked_prompt(self) -> None:
        """Give the run a warning that its cancel has kept a user's message out of the conversation."""
        self.warn_of_loss("its hooks or guardrails had passed the user's message")

    def warn_of_loss(self, before: str) -> None:
        """Give the run a warning of something that can't reach the conversation."""
        scope = self.scope or _scope()
        text = f"agent {self.name!r} was cut off before {before}, so the model lacks it and may ask again"
        scope.run.replay.notes.warn(text, digest_of(["loss", scope.id, self.id]), code=WarningCode.CONVERSATION_DIFFERS)

    def reject(self, error: Exception, has_failed: Callable[[Any], bool] = lambda _result: False) -> None:
        """Let a retry repeat the tool calls of the last reply that have failed, or that reply if it has led to none."""
        calls = self._last_calls
        tools = [name for name, (label, _) in calls.items() if label.startswith("tool/")]
        if self.end and any(result for _, result in calls.values()):
            self.end.reject(error, [name for name in tools if has_failed(calls[name][1])] if tools else [*calls])

    def skip_interrupted(self, label: str, place: JSON) -> None:
        """Pass over the stored calls at a place that were made again after a cancel, which a replay may not get."""
        scope, digest = _scope(), self._digest(label, place)
        name_of = partial(call_name, scope.run.name, label, digest)
        while scope.run.replay.stored.find(name_of(scope.counts.lowest_free(digest) + 1)):
            scope.record_call(name_of(scope.counts.next(digest)))

    def has_begun(self, label: str, place: JSON) -> bool:
        """Return whether an earlier execution has stored this call, with or without its result."""
        return self._stored(label, place) is not None

    async def readmit(self, tool: str, place: JSON, *, is_refused: bool) -> None:
        """Take a guardrail's new result for a tool call that has begun. Hold the run before it overrules a no."""
        scope, label = _scope(), f"tool/{tool}"
        if is_refused and not (self.replays_outcome(label, place) or is_cut_for_good(scope)):
            message = (
                f"A guardrail of agent {self.name!r} now refuses a call of {tool!r} that had begun, so its effect may "
                "have happened. Cancel this run, or choose `repeat` to make the call again with the same key."
            )
            key = digest_of(["readmit", self._first_name(label, place)])
            await _confirm(key, Divergence("refused_call", message, "", label))
        await self._repeat_old_mark("readmit", place)

    async def note_request(self, label: str, place: JSON) -> None:
        """In a model call that may have an effect, store that it is sent. Hold the run if it has been sent before."""
        scope = self.scope or _scope()
        replay, name = scope.run.replay, first_call_name(label, place, scope.identity, self.id)
        sent_id, stored = digest_of(["sent", name]), replay.stored.by_name.get(name)
        if (times := len(replay.notes.numbered(BEGUN, sent_id))) or (stored and stored.is_old):
            message = (
                f"Agent {self.name!r} has sent a request that lets the provider call a hosted tool, and has no reply "
                "to it, so its effect may have happened. Cancel this run, or choose `repeat` to send it again."
            )
            await _confirm(digest_of(["resend", name, times]), Divergence("hosted_call", message, "", label))
        replay.notes.add(BEGUN, digest_of([sent_id, times]), {})
        with outside_runs():
            await replay.notes.write()

    def missing_result(self, place: JSON) -> str:
        """Return the text that the model gets for a tool call that has no result when the loop is cut off."""
        if self._answers.get(str(place), True) is not True:
            return DECLINED
        scope = self.scope or _scope()
        is_waiting = not self._may_have_run.get(str(place), True)
        return NOT_MADE if is_waiting and is_cut_for_good(scope) else NO_RESULT

    def _note_start(self, label: str, place: JSON, *, may_have_run: bool = False) -> None:
        is_stored = self.has_begun(label, place)
        self._may_have_run[str(place)] = self._may_have_run.get(str(place)) or may_have_run or is_stored

    def _stored(self, label: str, place: JSON) -> StoredCall | None:
        return _scope().run.replay.stored.by_name.get(self._first_name(label, place))

    def _digest(self, label: str, place: JSON) -> str:
        return place_digest(label, place, _scope().identity, self.id)

    def _first_name(self, label: str, place: JSON) -> str:
        return first_call_name(label, place, _scope().identity, self.id)

    def emit(self, text: str) -> None:
        """Add a model's text to the run's output, unless this is a subagent, which writes for another model."""
        if FRAMEWORK_LOOPS.get()[:1] == (self,):
            for start in range(0, len(text), _EMITTED_CHARS):
                emit(text[start : start + _EMITTED_CHARS])

    async def withdraw_text(self, *, only_last: bool) -> None:
        """Remove rejected replies from the run's output. This is a step, so that a replay sends nothing."""

        async def withdraw() -> None:
            if execution := execution_of(scope := _scope()):
                for name in self._replies[-1 if only_last else 0 :]:
                    execution.control.output.begin_attempt(Scope(scope.run, name), 1)

        if self._replies and FRAMEWORK_LOOPS.get()[:1] == (self,):
            try:
                await self.call(f"withdraw/{self.name}", len(self._replies), withdraw, ONE_ATTEMPT)
            except asyncio.CancelledError:
                if is_cut_for_good(_scope()) and not is_dry_run():  # No later execution would make the step.
                    await withdraw()
                raise

    async def restore_text(self, text: str) -> None:
        """Put the last reply into the run's output again if it has passed a check that had rejected it before."""

        async def restore() -> None:
            if execution := execution_of(scope := _scope()):
                execution.control.output.begin_attempt(Scope(scope.run, self._replies[-1]), 1)
            self.emit(text)

        if text and self.replays_result(f"withdraw/{self.name}", len(self._replies)):
            await self.call(f"output/{self.name}", len(self._replies), restore, ONE_ATTEMPT)

    def awaits_approval(self, place: JSON, tool: str) -> bool:
        """Return whether an earlier execution has asked for this approval, and none has got the answer."""
        asked = self._stored(f"approval/{tool}", place)
        return bool(asked and asked.step and not asked.step.is_completed)

    def restored_arguments(self, place: JSON, tool: str, arguments: JSON, schema: Schema) -> dict[str, JSON] | None:
        """Return the arguments that give a call its approved defaults, or None if the model's own will do.

        Raises:
            Invalid: the tool no longer takes one of the arguments.
        """
        call = self._approved_call(place, tool, arguments, schema)
        if call.earlier == schema or self.replays_result(f"tool/{tool}", place):
            return None
        call.check_arguments()
        for warning in call.warnings(is_restored=True):
            _scope().run.replay.notes.warn(warning, code=WarningCode.APPROVAL_DIFFERS)
        return call.restored()

    def _approval_key(self, place: JSON, tool: str) -> str:
        return digest_of(["schema", self._first_name(f"approval/{tool}", place)])

    def _approved_call(self, place: JSON, tool: str, arguments: JSON, schema: Schema) -> ApprovedCall:
        note = _scope().run.replay.notes.get(BEGUN, self._approval_key(place, tool))
        return ApprovedCall(tool, arguments, json.loads(note.value["schema"]) if note else schema, schema)

    def replays_result(self, label: str, place: JSON) -> bool:
        """Return whether the next call at this place will get a stored result."""
        scope, digest = _scope(), self._digest(label, place)
        name = call_name(scope.run.name, label, digest, scope.counts.lowest_free(digest))
        is_made_again = (self.end and self.end.is_made_again(name)) or _is_superseded(label, name)
        return scope.run.replay.has_result(name) and not is_made_again

    def replays_outcome(self, label: str, place: JSON) -> bool:
        """Return whether the next call at this place will get a stored result or a stored error."""
        scope, digest = _scope(), self._digest(label, place)
        failure = scope.run.replay.notes.get(FAILURE, call_key(digest, scope.counts.lowest_free(digest), 1))
        return failure is not None or self.replays_result(label, place)

    async def approve(
        self,
        place: JSON,
        tool: str,
        arguments: JSON,
        schema: Schema,
        *,
        is_hosted: bool = False,
        metadata: JSON = None,
        full_name: str = "",
    ) -> bool:
        """Ask a person whether a tool may be called. The step around the question ties its answer to this place.

        Args:
            is_hosted: the model's provider makes the call, so it has no step.
            metadata: what the tool wants the person to know. It must be the same in each replay.
            full_name: the name in the question, if the tool has a namespace.
        """

        async def ask() -> object:
            turn_key = cast("list[JSON]", self.id)[1]
            question = {
                "tool": note.value.get("name", tool) if note else tool,
                "arguments": _storable(shown),
                **({"metadata": _storable(metadata)} if metadata else {}),
                **({"turn_key": turn_key} if turn_key else {}),  # The calls for two customers may be equal otherwise.
            }
            return await cast("Any", _scope().run.given_agent).ask(question)

        was_asked, name = self.has_begun(f"approval/{tool}", place), self._first_name(f"tool/{tool}", place)
        made = None if was_asked else self._stored(f"tool/{tool}", place)
        is_made = made and made.step and made.step.is_completed
        is_past = was_asked or digest_of(name) in _scope().asked or _is_superseded(f"tool/{tool}", name)
        if (is_made or has_taken_key(_scope(), name)) and not is_past:
            if _scope().run.replay.retries and not is_made:
                message = (
                    f"An approval is now needed for tool/{tool}, but this call has already taken its effect key, so it "
                    "may have taken effect. With `repeat`, it is made again without that approval, and keeps its key."
                )
                await _confirm(digest_of(["waived", name]), Divergence("added_approval", message, f"tool/{tool}"))
            return True  # A deploy has added the approval since that call, which no answer could undo.
        if not made and self.tool_calls.was_refused(f"approval/{tool}", place):
            return False
        notes, key = _scope().run.replay.notes, self._approval_key(place, tool)
        if (note := notes.get(BEGUN, key)) is None and not was_asked:  # A replay must ask the same.
            note = notes.add(BEGUN, key, {"schema": schema_text(schema), "name": full_name or tool})
        approved = self._approved_call(place, tool, arguments, schema)
        if is_dry_run() and self.awaits_approval(place, tool):
            approved.check_before_deploy()
        shown = approved.shown()
        asked = self._stored(f"approval/{tool}", place)
        was_answered = bool(asked and asked.step and asked.step.is_completed)
        self._note_start(f"tool/{tool}", place, may_have_run=was_answered and is_hosted)
        call = partial(self.call, on_outcome=lambda answer: self._answers.update({str(place): answer}))
        answer = await call(f"approval/{tool}", place, ask, ONE_ATTEMPT, may_suspend=True, only_asks=True)
        return answer is True


def _is_superseded(label: str, name: str) -> bool:
    """Return whether a retry from an earlier call may give the tool call of this name other arguments."""
    replay = _scope().run.replay
    stored = replay.stored.find(name) if replay.from_call and label.startswith("tool/") else None
    return bool(stored and replay.from_call and replay.from_call.supersedes(stored))


def with_inherited(options: LoopOptions) -> LoopOptions:
    """Return an agent's options, completed with those of the agent in whose loop the caller runs."""
    for loop in cast("tuple[Loop, ...]", FRAMEWORK_LOOPS.get()[-1:]):
        if loop.options and loop.scope and loop.scope.run is _scope().run:
            return loop.options.for_subagent(*options.given, options.price)
    return options


def model_output_digest(value: object) -> str:
    """Return a digest of what a model has sent, or "" for None. `digest_of` would refuse some, such as huge numbers."""
    return "" if value is None else digest_of(json.dumps(value, sort_keys=True, default=str))


async def _confirm(key: str, doubt: Divergence) -> None:
    execution = execution_of(scope := _scope())
    with execution.suspension.calling(scope) if execution else nullcontext(), outside_runs():
        await scope.run.replay.journal.confirm(scope, key, doubt)


def _storable(arguments: JSON) -> JSON:
    """Return a tool's arguments, or their JSON text if the store would refuse them, as it does a 20-digit number."""
    try:
        encode(arguments)
    except Invalid:
        return json.dumps(arguments, default=repr)
    return arguments


def _outage_key(notes: Notes, name: str) -> str:
    """The note of an outage belongs to one stored failure of a call, so it doesn't hold for the failure of a retry."""
    _, digest, count = call_parts(name)
    failure = notes.get(FAILURE, call_key(digest, count, 1))
    return digest_of(["outage", failure.name if failure else name])


@contextmanager
def open_loop(
    name: str,
    key: str | int | None = None,
    how: str = "key=...",
    *,
    task: object = None,
    prompt: object = None,
    context: object = None,
    kind: str = "",
    options: LoopOptions | None = None,
) -> Iterator[Loop]:
    """Let the block be the next loop of the agent with this name, in the current run or step.

    Args:
        how: shows in errors how the adapter takes a key.
        task: the one that runs the agent. With it, loops without a key must keep to one task.
        prompt, context: its input. The context is what its tools get, such as dependencies.
        kind: identifies the loop instead of its name, so that all agents of this kind are counted together.
        options: those that its subagents inherit.

    Raises:
        Invalid: a replay could take it for another loop, or it isn't on the event loop of the run.
    """
    scope, key = _scope(), "" if key is None else str(key)
    if asyncio.get_running_loop() is not scope.run.loop:
        raise Invalid(f"agent {name!r} is durable only in async code. Await it in a workflow that is an `async def`")
    around, kind = cast("tuple[Loop, ...]", FRAMEWORK_LOOPS.get()), kind or name
    hooked, owner = _HOOKS.get() or (None, None)
    if hooked and not key and around[-1:] == (hooked,) and hooked.scope is scope:
        kind = digest_of([kind, owner])
    digest = digest_of(["loop", kind, key])

    def refusal(problem: str) -> Invalid:
        return Invalid(
            f"agent {name!r} is run {problem}, so a replay could swap its results. "
            f"Give each of its runs a different key, with {how}. Use the id of its item, and not a position",
            metadata={"field": "key", "loop": name},
        )

    if (scope, digest) in _open_loops:
        raise refusal("twice at the same time")
    is_in_hook = any(each.scope is scope for each in around)  # The frameworks make tasks for hooks and guardrails.
    contestants = contestants_in(scope) if is_in_hook else contestants_of(scope, task)
    if key:
        check_race(scope, digest, name, contestants)
    given = LoopInput(scope, digest, (kind, key, take_count(scope, digest, contestants)), prompt, context)
    if task and not key and given.count and given.turns.is_in_other_task(task, contestants) and not is_in_hook:
        raise refusal("in several tasks")
    own_end = LoopEnd(scope)
    end = next((each.end for each in around if each.scope is scope), own_end)  # A guardrail's loop ends with its agent.
    is_subagent = any(each.scope in scope.chain for each in around)
    loop = Loop(name, given.id, scope, end, options, is_subagent, given)
    note_durable_loop()
    if execution := execution_of(scope):  # A hook may give this agent a reply before it has made any call.
        execution.control.direct_model_calls.check_captured(scope)
    SCOPES_WITH_LOOPS.add(scope)
    _open_loops.add((scope, digest))
    FRAMEWORK_LOOPS.set((*around, loop))
    try:
        with (
            execution.suspension.in_loop(loop) if execution else nullcontext(),
            nullcontext() if is_in_hook or contestants else ending_in_order(scope, given.id),
        ):
            yield loop
            loop.earlier_end.note_result()
    except (Exception, asyncio.CancelledError) as error:
        own_end.close(error)
        loop.reruns.note_failure()
        if isinstance(error, Exception):
            loop.note_error(scope, error)
            for warning in () if loop.unsaved.will_be_saved or is_dry_run() else loop.unsaved.warnings():
                warn_once(
                    warning, code=WarningCode.TURN_UNSAVED
                )  # The run may go on for a long time, or be a plain one.
        raise
    else:
        own_end.close(None)
    finally:
        _open_loops.remove((scope, digest))
        FRAMEWORK_LOOPS.set(around)  # A token would be refused if the garbage collector closes the coroutine.


def _blocking_agent(portal: ToolPortal, parent: PoolTask) -> object:
    from tallystick._generated.twins import SyncAgent  # It is slow to import, and async tools don't need it.

    run = _scope().run
    if POOL_TASK.get() is None:  # Through its parent, the thread also gets a cancel that has come before this call.
        POOL_TASK.set(parent)
        POOL_TASK.set(run.cancels.new_task())
    return SyncAgent(portal, cast("Any", run.given_agent))


def _scope() -> Scope:
    return cast("Scope", CURRENT.get())


async def _call(loop: JSON, place: JSON, body: Callable[[], Awaitable[Any]]) -> Any:  # noqa: ARG001 - they identify it
    return await body()


_STEP: Final = step_function(_call, name=None, once_per=(), attempts=None, identified_by=("loop", "place"))
