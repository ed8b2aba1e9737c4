"""Notice that a tool or task runs again without the question or interrupt at which it has waited, as after a deploy."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import TypeAlias

from tallystick._model.digests import digest_of
from tallystick._model.question_names import id_in_workflow
from tallystick.errors import Invalid, NotFound
from tallystick.integrations._loops.moved_keys import has_taken_key
from tallystick.runs.changes.lost_questions import find_answer
from tallystick.runs.identity import ASK, ONCE
from tallystick.runs.notes import BEGUN, DIVERGED, WINNER
from tallystick.runs.races.contestants import contestants_around
from tallystick.runs.scope import Action, Scope

_Counts: TypeAlias = dict[str, dict[str, int]]
"""The calls that came before a question, by the place that made them and by their label."""


class MissedAnswers:
    """The answers other than yes that the tools and tasks in one attempt at a step have yet to get.

    Until it has got such an answer, code may have only the effects that came before the question. Before an interrupt,
    every call counts as an effect. Code may skip an answer that it has got before, since it may have saved that answer.
    """

    def __init__(self, step: Scope) -> None:
        self._step, self._run, self._notes = step, step.run, step.run.replay.notes
        self._due = defaultdict[str, dict[str, _Counts]](dict)
        """The questions by the id of their tool's or task's scope, and the interrupts by the name of their task."""
        self._calls = defaultdict[str, dict[str, set[str]]](dict)
        self._unused_yeses = defaultdict[str, set[str]](set)
        self._with_key = set[str]()
        """The names of the tools and tasks that have used a key in this attempt."""

    async def load(self) -> None:
        """Read the answers to the questions that earlier executions have left open."""
        run = self._run
        stored = run.replay.stored.get(self._step.inside)
        for note in self._notes.of_kind(BEGUN) if stored and stored.step else ():
            if (asked := note.value).get("asked_in") != self._step.id or not note.seq:
                continue
            if any(self._notes.get(WINNER, each) for each in asked.get("races", ())):
                continue  # A replay needn't reach the question of a loser.
            is_missed = self._notes.get(BEGUN, key := digest_of(["missed", asked["call"]]))
            steps = map(run.replay.stored.get, asked["steps"])
            if not is_missed and any(each and each.step and each.step.ended_seq for each in steps):
                continue  # That step has stopped waiting, as after a timeout.
            with suppress(NotFound):  # A withdrawn question is due too.
                if (answer := await find_answer(self._step, asked["call"], asked["id"])) is None or answer.was_read:
                    continue
                if answer.is_yes:
                    self._unused_yeses[asked["owner"]].add(asked["call"])
                    continue
            self._due[asked["owner"]][asked["call"]] = asked["before"]
            if asked["steps"] and not is_missed:  # The answer stays due if its step now ends without it.
                self._notes.add(BEGUN, key, {})

    def expect_interrupt(self, task: str, before: dict[str, int]) -> None:
        """Take a task that has yet to raise an answered interrupt again, with its `counts` at that interrupt."""
        self._due[task] = {"": {task: before}}

    def counts(self, place: str) -> dict[str, int]:
        """Return how many calls of each label a task or scope has made."""
        return {label: len(names) for label, names in self._calls[place].copy().items()}

    def check_call(self, owner: Scope, caller: str, action: Action, task: str = "") -> Invalid | None:
        """Take a call in a tool or task, or in one of its steps. Return an error if it passes over a due answer."""
        scope, label, name = action.scope, action.label, action.name
        if label == ASK:
            self._note_question(owner, caller, action)
        if action.uses_key:
            self._with_key.add(owner.inside)
        is_effect = action.uses_key or name.startswith(ONCE) or label.startswith("tool/")
        is_new = name == scope.inside or not self._run.replay.stored.get(name)
        skips_question = self._goes_past(owner.id, scope.id, action) and is_effect and is_new
        skips_interrupt = task and scope is owner and self._goes_past(task, task, action)
        return lost_answer_error(caller) if skips_question or skips_interrupt else None

    def check_end(self, scope: Scope, caller: str) -> None:
        """Warn if a tool or task has returned without a due answer. It may have had an effect without a key."""
        if self._due.pop(scope.id, None):
            text = f"{caller} has ended without the answer that it waited for. Check if it has ignored a no"
            self._notes.warn(text, digest_of([ASK, scope.id]))

    def warn_if_too_late(self, name: str, caller: str) -> bool:
        """Take a new question of the named tool or task. Warn and return True if its effect has already begun."""
        if is_late := name not in self._with_key and has_taken_key(self._step, name):
            self._notes.warn(
                f"{caller} asks a new question, although it had already begun its effect, as when a deploy has added "
                "an approval. A no can't undo that effect, so check whether it has happened",
                _too_late_key(name),
            )
        return is_late

    def lacks_interrupt(self, task: str) -> bool:
        """Return whether a task has yet to raise an answered interrupt again."""
        return bool(self._due.get(task))

    def _goes_past(self, owner: str, place: str, action: Action) -> bool:
        (names := self._calls[place].setdefault(action.label, set())).add(action.name)
        due = self._due[owner].copy().values()
        return any(len(names) > before[place].get(action.label, 0) for before in due if place in before)

    def _note_question(self, owner: Scope, caller: str, action: Action) -> None:
        due, notes, steps = self._due[owner.id], self._notes, action.scope.chain[len(owner.chain) :]
        self._unused_yeses[owner.id].discard(action.name)
        if due.pop(action.name, None):
            notes.withdraw(filter(None, [notes.get(BEGUN, digest_of(["missed", action.name]))]))
        elif not notes.get(BEGUN, key := digest_of([ASK, action.name])):
            self.warn_if_too_late(owner.inside, caller)
            if due.pop(replaced := next(iter(due), ""), None):  # It may only have another text.
                text = f"{caller} asks another question than before. Check if it has ignored a no"
                notes.warn(text, key)
            if len(self._unused_yeses[owner.id]) > 1:  # A deploy that rewords the question leaves only one.
                notes.warn(
                    f"{caller} asks a new question after each yes. If the question has a value that differs each "
                    "time, such as an argument's id from a default_factory, make that value in a step"
                )
            value = {
                "asked_in": self._step.id,
                "owner": owner.id,
                "steps": [each.inside for each in steps],
                "races": [each.race for each in contestants_around(action.scope) if not each.has_lost],
                "call": action.name,
                "id": action.own_id or id_in_workflow(self._run.effect_seed, action.name),
                "before": {each.id: self.counts(each.id) for each in (owner, *steps)},
            }
            notes.replace(BEGUN, key, value, filter(None, [notes.get(BEGUN, digest_of([ASK, replaced]))]))


def has_open_question(tool: Scope) -> bool:
    """Return whether a tool has asked a question without getting its answer."""
    replay = tool.run.replay
    noted = (each.value for each in replay.notes.of_kind(BEGUN))
    return any(each.get("asked_in") == tool.id and not replay.has_result(each["call"]) for each in noted)


def was_asked_too_late(scope: Scope) -> bool:
    """Return whether the run has a warning that a tool or task has asked a new question after its effect."""
    return scope.run.replay.notes.get(DIVERGED, _too_late_key(scope.inside)) is not None


def _too_late_key(name: str) -> str:
    return digest_of(["asked too late", name])


def lost_answer_error(caller: str, *, has_ended: bool = False) -> Invalid:
    """Return the error for a tool or task that would continue without an answer that wasn't a plain yes."""
    ran = " It has run to its end, so first check what it has done." if has_ended else ""
    return Invalid(
        f"{caller} no longer reaches the question or interrupt at which it has waited, so it could ignore a no.{ran} "
        "If a deploy has caused this, deploy the earlier code and retry the run. If a condition decides whether to "
        "ask, compute it in a step, and send the message again in a new run",
        metadata={"loop": ""},
    )
