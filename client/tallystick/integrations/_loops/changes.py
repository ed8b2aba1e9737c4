"""Keep changed code from rewriting what a loop has already done."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import nullcontext
from functools import cached_property, partial
from itertools import count, takewhile

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import Invalid
from tallystick.integrations._loops.call_names import place_digest
from tallystick.integrations._loops.failed_tools import warn_of_wait_after_error
from tallystick.integrations._loops.missed_answers import MissedAnswers, was_asked_too_late
from tallystick.integrations._loops.moved_keys import began_with_own_key, check_first_key
from tallystick.integrations._loops.ports import PortCheck
from tallystick.runs.labels import APPROVAL, CANDIDATES, is_of_program
from tallystick.runs.origin import Origin
from tallystick.runs.identity import EVENT_WAITS, STEP_LABELS, call_name
from tallystick.runs.notes import KEPT, PASSED
from tallystick.runs.races.contestants import contestants_in
from tallystick.runs.replay import outer_of
from tallystick.runs.retries.dropped_effects import Effects
from tallystick.runs.scope import Action, Scope, outside_runs
from tallystick.runs.step_function import StepCall
from tallystick.runs.history import StoredCall
from tallystick.workflows.execution import execution_of


class ToolCalls:
    """The tool calls of a loop's last reply.

    A framework checks each call against the present tools before the adapter gets it. So a replay could refuse a call
    that was made, or make one that was refused.
    """

    def __init__(self, scope: Scope, name: str, loop_id: JSON) -> None:
        self._scope, self._name, self._id = scope, name, loop_id
        self.reply_number = 0
        self._places: list[JSON] = []
        self._unreached: list[JSON] = []
        self._has_asked: bool | None = None

    def expect(self, number: int, positions: Iterable[int]) -> None:
        """Take the number of a reply, and the positions of its tool calls."""
        self.reply_number, self._places = number, [[number, each] for each in positions]
        self._unreached, self._has_asked = [*self._places], None

    def reach(self, place: JSON) -> None:
        """Record that the framework has handed over a call or its approval."""
        if place in self._unreached:
            self._unreached.remove(place)

    def was_refused(self, label: str, place: JSON, *, precedes_approvals: bool = False) -> bool:
        """Return whether an earlier execution began the next model call without this call.

        Args:
            precedes_approvals: the framework makes this call before it asks about others, so those count too.
        """
        is_of_reply = isinstance(place, list) and place[0] == self.reply_number and isinstance(place[1], int)
        next_reply = f"model/{self._name}", self.reply_number + 1
        has_gone_on = self._has(*next_reply) or (precedes_approvals and self._has_asked_about_reply())
        return is_of_reply and has_gone_on and not self._has(label, place)

    def unreached_reply(self) -> StoredCall | None:
        """Return the loop's next model call, if an earlier execution has got that far and this one hasn't."""
        name = self._first_name(f"model/{self._name}", self.reply_number + 1)
        later = self._scope.run.replay.stored.by_name.get(name)
        return later if later and later.id not in self._scope.asked else None

    def has_later_calls(self) -> bool:
        """Return whether an earlier execution has begun the first tool call of a later reply, or its approval."""
        numbers = takewhile(partial(self._has, f"model/{self._name}"), count(self.reply_number + 1))
        return any(self._has(label, [number, 0]) for number in numbers for label in self._labels)

    def has_unreached_call(self) -> bool:
        """Return whether an earlier execution has begun a call or an approval that the framework hasn't handed over."""
        return self._unreached_call() is not None

    def check_reached(self, besides: Collection[JSON] = ()) -> None:
        """Raise `Invalid` if the framework has refused a stored call, since the model would then make it again."""
        if found := self._unreached_call(besides):
            tool, place = found
            done = "begun a call of" if self._has(f"tool/{tool}", place) else "asked for approval to call"
            raise Invalid(
                f"agent {self._name!r} has {done} the tool {tool!r} in this run, but now lacks that tool or "
                "refuses the call. Bring back the tool with its parameters and hooks, and retry the run. If a "
                "function or hook decides about the call, compute what it depends on in a step",
                metadata={"loop": self._name},
            )

    def _unreached_call(self, besides: Collection[JSON] = ()) -> tuple[str, JSON] | None:
        """Return the tool and the place of the first stored call or approval that the framework hasn't handed over."""
        calls = ((label, place) for place in self._unreached if place not in besides for label in self._labels)
        return next(((label.partition("/")[2], place) for label, place in calls if self._has(label, place)), None)

    @cached_property
    def _labels(self) -> list[str]:
        labels = {each.label for each in self._scope.run.replay.stored.by_name.values()}
        return sorted(each for each in labels if each.startswith(("tool/", APPROVAL)))

    def _has_asked_about_reply(self) -> bool:
        """Return whether an earlier execution has asked to approve any call of the last reply."""
        if self._has_asked is None:
            labels = [each for each in self._labels if each.startswith(APPROVAL)]
            self._has_asked = any(self._has(label, place) for label in labels for place in self._places)
        return self._has_asked

    def _has(self, label: str, place: JSON) -> bool:
        replay, name = self._scope.run.replay, self._first_name(label, place)
        return name in replay.stored.by_name or replay.notes.get(KEPT, digest_of(name)) is not None

    def _first_name(self, label: str, place: JSON) -> str:
        digest = place_digest(label, place, self._scope.identity, self._id)
        return call_name(self._scope.run.name, label, digest, 1)


async def call_checked(
    scope: Scope, tool: str, body: Callable[[], Awaitable[object]], check_rerun: Callable[[Action], Invalid | None]
) -> object:
    """Make one attempt at a tool. Stop it before it acts without an answer, or repeats an effect with another key."""
    answers, has_used_key = MissedAnswers(scope), False
    effects = scope.effects = Effects(scope, tool, had_own_key=began_with_own_key(scope, scope.identity))
    refusal: Invalid | None = None
    new_labels: set[str] = set()

    def check(action: Action) -> None:
        nonlocal refusal, has_used_key
        if action.scope is scope and not scope.run.replay.stored.get(action.name):
            new_labels.add(action.label)
        refusal = refusal or answers.check_call(scope, tool, action)
        uses_key = action.uses_key and action.scope is scope
        if uses_key:
            refusal = refusal or check_rerun(action)
        if uses_key and not (has_used_key or refusal):
            has_used_key, refusal = True, check_first_key(scope, tool, is_own=action.name == scope.inside)
        if refusal:
            raise refusal
        handling = scope.failures.own(action.handling) if action.label in EVENT_WAITS else None
        if isinstance(handling, Exception) and scope.has_taken_key and not scope.failures.has_led_to(handling):
            warn_of_wait_after_error(scope, tool)

    await answers.load()
    scope.on_call = check
    try:
        result = await body()
    except Exception as error:
        effects.check_end(refusal or error, has_warning=was_asked_too_late(scope))
        raise
    if refusal:  # The tool or its framework has caught it.
        raise refusal
    answers.check_end(scope, tool)
    effects.check_end(None, has_warning=was_asked_too_late(scope))
    if scope.first_id != scope.id:
        await _warn_of_unmarked_effects(scope, tool, new_labels)
    return result


async def _warn_of_unmarked_effects(scope: Scope, tool: str, new_labels: set[str]) -> None:
    """Warn if a tool that runs again replaces a step which has returned nothing, and so must have acted."""
    replay = scope.run.replay
    for label in sorted(each for each in new_labels if is_of_program(scope, each)):
        with outside_runs():
            passed = await replay.stored.unasked_of_first_call(scope, label)
            found = await replay.log.find(passed[0].name) if passed and not passed[0].origin.effect else None
        if found and found.is_completed and found.result is None:
            replay.notes.warn(
                f"{tool} has run again, as after an approval, and has called {label} with other arguments than before. "
                "If a deploy has changed that call, check whether an effect has happened twice"
            )


async def check_before_approval(scope: Scope, tool_call: StepCall, port_check: PortCheck | None) -> str:
    """Hold the run or warn as a tool call itself would, since a no can't undo the stored call that it repeats.

    Return the name of the call that a person has let it keep, or "".
    """
    run, divergence, execution = scope.run, scope.run.replay.divergence, execution_of(scope)
    call = run.describe(scope.caller(), tool_call)
    call.name = call_name(run.name, call.label, call.digest, scope.counts.lowest_free(call.digest))
    call.cause = Origin(outer=outer_of(scope), effect=call.effect, identity=call.identity).cause
    divergence.take_kept_name(call)
    ends_here = any(each.has_lost and not each.is_stopped for each in contestants_in(scope))
    is_cancelled = execution and execution.cancellation.is_wanted  # The replay of a cancel has its own check.
    if not (ends_here or is_cancelled or run.replay.stored.get(call.name)):
        if port_check:
            await port_check.before_effect(call.label, is_stored=False)
        if run.replay.stored.has_label(call.label):
            with execution.suspension.calling(scope) if execution else nullcontext(), outside_runs():
                await divergence.check(call)
    return call.name if call.is_kept else ""


async def check_replaced_steps(scope: Scope, name: str, *, has_key: bool) -> None:
    """Check a new loop against the stored steps that the replay hasn't asked for, which may have run the same turn.

    The run warns at its end if it never asks for one of them. A loop at the very place of a removed step is refused.
    """
    replay, steps = scope.run.replay, await unasked_steps(scope)
    own = [each for each in steps if not each.lasting and each.origin.scope_id == scope.id]
    step = next((each for each in own if each.is_undefined and each.seq > replay.stored.asked_seq), None)
    if step and not (has_key or is_of_program(scope, replay.divergence.first_new)):  # A new step may replace it.
        raise Invalid(
            f"agent {name!r} is run where this run has stored the step {step.label}, which the code no longer has. If "
            "that step ran the agent, its tools would be repeated. Retry the run with the earlier code, and give "
            "the new workflow another name",
            metadata={"loop": name},
        )
    # A step that the code has called again with other arguments hasn't become this loop.
    note_passed(scope, [each for each in steps if not replay.newest_outcomes.has_later_call(each)])


def note_passed(scope: Scope, steps: list[StoredCall], *, are_due: bool = False) -> None:
    """Let the run warn at its end if it has still not asked for one of these steps.

    Args:
        are_due: the caller knows that no answer of `done()` has made the code skip them.
    """
    notes = scope.run.replay.notes
    for each in steps[:CANDIDATES]:
        if not (may_have_handled_error(scope, each) or notes.get(PASSED, each.id)):
            notes.add(PASSED, each.id, {"step": each.name, "is_due": are_due and each.origin.is_skippable})


def may_have_handled_error(scope: Scope, step: StoredCall) -> bool:
    """Return whether a step lies between a failure and its retry, so that unchanged code may not ask for it again."""
    return scope.run.replay.notes.follows_retried_failure(step.seq)


async def unasked_steps(scope: Scope) -> list[StoredCall]:
    """Return the program's stored steps that a scope and those around it have yet to ask for, the oldest first."""
    stored, around = scope.run.replay.stored, {each.id for each in scope.chain}
    labels = [*stored.undefined_labels(), *filter(stored.has_label, [*STEP_LABELS])]
    labels = [each for each in labels if is_of_program(scope, each)]
    with outside_runs(), scope.order.looking():
        steps = {each for label in labels for each in await stored.unasked(scope, label)}
        steps.update(each for each in stored.unasked_lasting(scope) if scope.run.workflow and not each.may_be_foreign)
        steps -= await stored.inside_asked_steps(steps, scope)
    steps = {each for each in steps if around.issuperset(each.origin.outer_ids) and each.id not in scope.chain[0].asked}
    return sorted((each for each in steps if not each.origin.in_handler), key=lambda each: each.seq)
