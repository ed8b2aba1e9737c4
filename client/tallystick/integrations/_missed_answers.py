"""Notice that a tool or task runs again without the `agent.ask` at which it has waited, as after a deploy."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import cast

from tallystick._model.digests import digest_of
from tallystick._model.question_names import id_in_workflow
from tallystick.errors import Invalid, NotFound
from tallystick.runs.identity import ASK, ONCE
from tallystick.runs.notes import BEGUN, Note
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.scope import Scope, outside_runs
from tallystick.workflows.execution import Execution


class MissedAnswers:
    """The answers other than yes that the tools and tasks in one attempt at a step have yet to get.

    Code may skip an answer that it has got before, since it may have saved that answer.
    """

    def __init__(self, step: Scope) -> None:
        self._step, self._run, self._notes = step, step.run, step.run.replay.notes
        self._due = defaultdict[str, dict[str, Note]](dict)
        self._calls = defaultdict[Scope, dict[str, set[str]]](dict)

    async def load(self) -> None:
        """Read the answers to the questions that earlier executions have left open."""
        run, people = self._run, cast("Execution", self._run.execution).store.questions
        stored = run.replay.stored.get(self._step.inside)
        for note in self._notes.of_kind(BEGUN) if stored and stored.step else ():
            if note.value.get("asked_in") == self._step.id and note.seq:
                with outside_runs(), suppress(TimeoutError):  # Nobody has answered.
                    if (found := await run.replay.log.find(name := note.value["call"])) and found.is_completed:
                        continue
                    with suppress(NotFound):  # The question was withdrawn, or the code has chosen its id.
                        if await people.wait(run.agent[1], id_in_workflow(run.effect_seed, name), 0) is True:
                            continue
                    self._due[note.value["scope"]][name] = note

    def check_call(self, scope: Scope, caller: str, label: str, name: str, *, uses_key: bool) -> Invalid | None:
        """Take a call in a scope. Return an error if it is a new effect that didn't come before a due answer."""
        due, calls = self._due[scope.id], self._calls[scope]
        calls.setdefault(label, set()).add(name)
        if label == ASK and not due.pop(name, None) and not self._notes.get(BEGUN, key := digest_of([ASK, name])):
            replaced = [due.pop(next(iter(due)))] if due else []  # It may only have another text.
            before = {each: len(names) for each, names in calls.copy().items()}
            value = {"asked_in": self._step.id, "scope": scope.id, "call": name, "before": before}
            self._notes.replace(BEGUN, key, value, replaced)
        is_effect = uses_key or name.startswith(ONCE) or label.startswith("tool/")
        is_new = name == scope.inside or not self._run.replay.stored.get(name)
        if is_effect and is_new and any(len(calls[label]) > n.value["before"].get(label, 0) for n in [*due.values()]):
            return Invalid(
                f"{caller} no longer asks the question at which it has waited, so it could ignore a no. "
                "Deploy the earlier code and retry the run, or send the message again in a new run",
                metadata={"loop": ""},
            )
        return None

    def check_end(self, scope: Scope, caller: str) -> None:
        """Warn if a tool or task has returned without a due answer. It may have had an effect without a key."""
        if self._due.pop(scope.id, None):
            warn_once(text := f"{caller} has ended without the answer that it waited for. Check if it has ignored a no")
            self._notes.add_warning(digest_of([ASK, scope.id]), text)
