"""Notice that a workflow or a step runs again without a question that it has asked. Adapters check their own tools."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cached_property
from typing import Literal, NamedTuple

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.question_names import asked_key, is_id_of_call
from tallystick.errors import Invalid, NotFound
from tallystick.runs.changes.candidates import APPROVAL, is_of_program
from tallystick.runs.equal_questions import call_key
from tallystick.runs.identity import ASK, ONCE, call_name, call_parts, function_in
from tallystick.runs.notes import ASKED, FAILURE, WINNER, Note, Notes
from tallystick.runs.questions import is_asked_by_tallystick
from tallystick.runs.scope import Action, Scope, outside_runs
from tallystick.runs.stored_calls import StoredCall


class Asked(NamedTuple):
    """What a workflow notes about a question.

    Attributes:
        call, outermost: the name of its call, and that of the outermost step around it or else the same name.
        epoch: that of the execution which has asked it.
    """

    id: str
    call: str
    outermost: str
    epoch: int


def asked_questions(notes: Notes) -> dict[Asked, Note]:
    """Return the questions that a workflow has noted. Those that 0.3.0 has asked are missing."""
    return {Asked(**note.value["question"]): note for note in notes.of_kind(ASKED) if "question" in note.value}


class Answer(NamedTuple):
    """A person's answer. Anything but yes counts as declining, since a text or an object may mean no."""

    is_yes: bool
    was_read: bool


async def find_answer(scope: Scope, call: str, question_id: str) -> Answer | None:
    """Return the answer for the call with this name, if there is one. A withdrawn question raises `NotFound`."""
    run = scope.run
    with outside_runs(), suppress(TimeoutError):
        if (found := await run.replay.log.find(call)) and found.is_completed:
            return Answer(found.result is True, was_read=True)
        if people := run.asking.people:
            return Answer(await people.wait(run.agent[1], question_id, 0) is True, was_read=False)
    return None


class SkippedQuestions:
    """Finds the declined or expired questions of a workflow's earlier executions that its code hasn't come to.

    Attributes:
        has_replaced: a newer declined question has been taken to replace a skipped one.
    """

    def __init__(self, notes: Notes) -> None:
        self.has_replaced = False
        self._notes = notes
        self._is_declined: dict[Asked, bool] = {}
        self._unnamed: dict[Asked, Note] = {}
        self._left: dict[Asked, Note] = {}
        self._after_errors: dict[Asked, Note] = {}
        """Those that have followed a retried error. A retry makes its effects in front of them."""
        self._is_loaded = False

    async def declined(self, root: Scope, *, with_tools: bool, is_end: bool = False) -> list[StoredCall]:
        """Return those questions, unless the code has got such an answer to a newer one, as after a new wording.

        Without `with_tools`, the approval of a tool counts only after a rollback, which uses the yes to an older turn.
        """
        if root.run.replay.divergence.lost_tasks:  # Its questions were about a task that is now someone else's.
            return []
        await self._load(root)
        if is_end:
            self._left |= self._after_errors
        for asked in list(self._left):  # It only shrinks, so a long loop doesn't search again and again.
            if await self._is_reached(root, asked) or not await self._lacks_yes(root, asked):
                self._left.pop(asked, None)
        if not self._left:
            return []
        reached = [each for each in asked_questions(self._notes) if digest_of(each.outermost) in root.asked]
        answered = [each for each in reached if root.run.replay.has_result(each.call)]
        answered_epoch = max((each.epoch for each in answered), default=0)
        declined_epoch = max([each.epoch for each in answered if await self._was_declined(root, each)], default=0)

        def counts(asked: Asked) -> bool:
            if (label := function_in(asked.outermost)).startswith(APPROVAL):
                return with_tools or 0 < answered_epoch < asked.epoch
            return label == ASK or is_of_program(root, label)

        reached_epoch = max((each.epoch for each in reached), default=0)
        for each in [each for each in self._left if each not in self._is_declined and each.epoch < reached_epoch]:
            del self._left[each]  # It has no answer, and a newer question has taken its place.
        self.has_replaced |= any(counts(each) for each in self._left if each.epoch < declined_epoch)
        self._left = {asked: note for asked, note in self._left.items() if asked.epoch >= declined_epoch}
        return [_as_call(asked, note) for asked, note in self._left.items() if counts(asked)]

    async def newest_if_unread(self, root: Scope) -> Literal["approved", "open"] | None:
        """Say what has become of the run's newest question, if the code hasn't come to it and no other check has it."""
        asked = asked_questions(self._notes)
        newest = max(asked, key=lambda each: asked[each].seq or math.inf, default=None)
        if newest is None or await self._is_reached(root, newest) or root.run.replay.retries:
            return None
        with suppress(NotFound):
            if answer := await find_answer(root, newest.call, newest.id):
                return "approved" if answer.is_yes and not answer.was_read else None
            return None if await self._lacks_yes(root, newest) else "open"
        return None

    async def _load(self, root: Scope) -> None:
        if self._is_loaded:
            return
        self._unnamed = await self._find_unnamed(root)
        for asked, note in (self._unnamed | asked_questions(self._notes)).items():
            if note.seq:
                (self._after_errors if self._notes.follows_retried_failure(note.seq) else self._left)[asked] = note
        self._is_loaded = True

    async def _find_unnamed(self, root: Scope) -> dict[Asked, Note]:
        """The notes of 0.3.0 are empty. Find their questions in the store, and give each a name for its call."""
        run, found = root.run, dict[Asked, Note]()
        if run.asking.people and any(note.seq and not note.value for note in self._notes.of_kind(ASKED)):
            async for question in run.asking.people.of_run(run.agent[1], run.name):
                notes = (self._notes.get(ASKED, asked_key(question.id, each)) for each in range(run.replay.retries + 1))
                note = next(filter(None, notes), None)
                if note and note.step and not (note.value or is_asked_by_tallystick(question)):
                    name = call_name(run.name, ASK, note.key, 1)
                    found[Asked(question.id, name, name, note.step.epoch)] = note
        return found

    async def _is_reached(self, root: Scope, asked: Asked) -> bool:
        if (note := self._unnamed.get(asked)) is None:
            return digest_of(asked.outermost) in root.asked
        if asked.id in root.run.asking.own_ids or any(is_id_of_call(asked.id, each) for each in list(root.asked)):
            return True
        return bool(await root.run.replay.stored.inside_asked_steps([_as_call(asked, note)], root))

    async def _lacks_yes(self, root: Scope, asked: Asked) -> bool:
        """Return whether a question was declined, or has timed out or lost a race without an answer."""
        if await self._was_declined(root, asked) or asked in self._is_declined:
            return self._is_declined[asked]
        _, digest, count = call_parts(asked.call)
        if race := self._races_of_losers.get(key := call_key(digest, count, 1)):
            return race not in root.asked  # Otherwise, the race has only got another question.
        return self._notes.get(FAILURE, key) is not None

    @cached_property
    def _races_of_losers(self) -> dict[str, str]:
        """By the key of each call that the loser of a stored race has made, the id of that race."""
        races = (note for note in self._notes.of_kind(WINNER) if note.seq)
        return {
            key: race.key
            for race in races
            for name, calls in race.value["calls"].items()
            if name != race.value["winner"]
            for key in calls
        }

    async def _was_declined(self, root: Scope, asked: Asked) -> bool:
        with suppress(NotFound):
            if asked not in self._is_declined and (answer := await find_answer(root, asked.call, asked.id)):
                self._is_declined[asked] = not answer.is_yes
        return self._is_declined.get(asked, False)


def _as_call(asked: Asked, note: Note) -> StoredCall:
    return StoredCall(asked.call, digest_of(asked.outermost), note.step)


async def call_with_answers(step: Scope, label: str, function: Callable[[], Awaitable[JSON]]) -> JSON:
    """Make an attempt at a step. If it skips an answer other than yes, stop it in a strict run, and otherwise warn."""
    replay, due, is_refused = step.run.replay, list[Note](), False
    for note in replay.asked_in[step.id]:
        with suppress(NotFound):
            answer = await find_answer(step, note.value["call"], note.value["id"])
            if answer and not (answer.is_yes or answer.was_read):  # The step may have saved one that it has read.
                due.append(note)
    problem = f"step {label} no longer reaches the question at which it has waited, so it could ignore a no"

    def check(notes: list[Note], *, may_refuse: bool = True, may_warn: bool = True, has_ended: bool = False) -> None:
        nonlocal is_refused
        held = (each for each in notes if replay.notes.get(ASKED, each.key))
        needed = (each for each in held if not replay.origins.is_done_since(each.value.get("items", ()), each.seq))
        skipped = [each for each in needed if each.value["next"][step.id] not in step.asked]
        is_refused |= bool(skipped) and may_refuse and replay.divergence.is_strict
        if is_refused:  # This lasts, since the step may catch the error.
            ran = " The step has run to its end, so first check what it has done." if has_ended else ""
            raise Invalid(f"{problem}.{ran} Deploy the earlier code and retry the run, or start a new run")
        if skipped and may_warn:
            warning = f"{problem}. Check the effects of agent {step.run.agent[1]}"
            replay.notes.warn(warning, skipped[0].key)
            replay.notes.withdraw(skipped)

    def on_call(action: Action) -> None:
        if action.label == ASK and not replay.notes.get(ASKED, digest_of(action.name)):
            check(due, may_refuse=False)  # It may only have another text.
        elif action.name == step.inside:  # Any thread may read a key, so the warning waits for the step's end.
            check([each for each in due if step.id not in each.value["had_key"]], may_warn=False)
        elif action.uses_key or action.name.startswith(ONCE):
            check([] if (stored := replay.stored.get(action.name)) and stored.step else due, may_warn=False)

    step.on_call = on_call
    result = await function()
    # The result of an effect must be stored.
    check(due, may_refuse=not (step.effect_key or step.has_read_key), has_ended=True)
    return result
