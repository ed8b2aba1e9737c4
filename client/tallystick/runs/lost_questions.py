"""Notice that a workflow or a step runs again without a question that it has asked. Adapters check their own tools."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cached_property
from typing import NamedTuple

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick.errors import Invalid, NotFound
from tallystick.runs.candidates import APPROVAL, is_of_program
from tallystick.runs.identity import ASK, ONCE, function_in
from tallystick.runs.notes import ASKED, Note, Notes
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


class SkippedQuestions:
    """Finds the declined questions of a workflow's earlier executions that its code hasn't come to.

    Any answer but yes counts as declining, since a text or an object may mean no.

    Attributes:
        has_replaced: such an answer to a newer question has been taken to replace that of a skipped one.
    """

    def __init__(self, notes: Notes) -> None:
        self.has_replaced = False
        self._notes = notes
        self._is_declined: dict[Asked, bool] = {}

    async def declined(self, root: Scope, *, with_tools: bool) -> list[StoredCall]:
        """Return those questions, unless the code has got such an answer to a newer one, as after a new wording.

        Without `with_tools`, the approval of a tool counts only after a rollback, which uses the yes to an older turn.
        """
        for asked in list(self._left):  # It only shrinks, so a long loop doesn't search again and again.
            if digest_of(asked.outermost) in root.asked or not await self._was_declined(root, asked):
                self._left.pop(asked, None)
        if not self._left:
            return []
        reached = (each for each in self._noted() if digest_of(each.outermost) in root.asked)
        answered = [each for each in reached if root.run.replay.has_result(each.call)]
        answered_epoch = max((each.epoch for each in answered), default=0)
        declined_epoch = max([each.epoch for each in answered if await self._was_declined(root, each)], default=0)

        def counts(asked: Asked) -> bool:
            if (label := function_in(asked.outermost)).startswith(APPROVAL):
                return with_tools or 0 < answered_epoch < asked.epoch
            return label == ASK or is_of_program(root, label)

        self.has_replaced |= any(counts(each) for each in self._left if each.epoch < declined_epoch)
        self._left = {asked: note for asked, note in self._left.items() if asked.epoch >= declined_epoch}
        return [
            StoredCall(each.call, digest_of(each.outermost), note.step)
            for each, note in self._left.items()
            if counts(each)
        ]

    @cached_property
    def _left(self) -> dict[Asked, Note]:
        is_of_later_work = self._notes.follows_retried_failure  # A retry makes its effects in front of those questions.
        return {asked: note for asked, note in self._noted().items() if note.seq and not is_of_later_work(note.seq)}

    def _noted(self) -> dict[Asked, Note]:
        return {
            Asked(**note.value["question"]): note for note in self._notes.of_kind(ASKED) if "question" in note.value
        }

    async def _was_declined(self, root: Scope, asked: Asked) -> bool:
        if asked not in self._is_declined:
            if (found := await root.run.replay.log.find(asked.call)) and found.is_completed:
                self._is_declined[asked] = found.result is not True
            elif people := root.run.asking.people:
                with suppress(TimeoutError, NotFound):
                    self._is_declined[asked] = await people.wait(root.run.agent[1], asked.id, 0) is not True
        return self._is_declined.get(asked, False)


async def call_with_answers(step: Scope, label: str, function: Callable[[], Awaitable[JSON]]) -> JSON:
    """Make an attempt at a step. If it skips an answer other than yes, stop it in a strict run, and otherwise warn."""
    replay, people, due, is_refused = step.run.replay, step.run.asking.people, list[Note](), False
    for note in replay.asked_in[step.id]:
        with outside_runs(), suppress(TimeoutError, NotFound):  # The step may have saved an answer that it has got.
            is_unread = not ((found := await replay.log.find(note.value["call"])) and found.is_completed)
            if people and is_unread and await people.wait(step.run.agent[1], note.value["id"], 0) is not True:
                due.append(note)
    problem = f"step {label} no longer reaches the question at which it has waited, so it could ignore a no"

    def check(notes: list[Note], *, may_refuse: bool = True, may_warn: bool = True) -> None:
        nonlocal is_refused
        held = (each for each in notes if replay.notes.get(ASKED, each.key))
        needed = (each for each in held if not replay.origins.is_done_since(each.value.get("items", ()), each.seq))
        skipped = [each for each in needed if each.value["next"][step.id] not in step.asked]
        is_refused |= bool(skipped) and may_refuse and replay.divergence.is_strict
        if is_refused:  # This lasts, since the step may catch the error.
            raise Invalid(f"{problem}. Deploy the earlier code and retry the run, or start a new run")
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
    check(due, may_refuse=not (step.effect_key or step.has_read_key))  # The result of an effect must be stored.
    return result
