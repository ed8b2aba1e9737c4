"""The question of a hold, as those who decide about it read it. `hold.py` asks it."""

from __future__ import annotations

import shlex
from copy import replace
from dataclasses import fields
from typing import Any, Final, cast

from tallystick._model.divergence import Divergence, error_metadata
from tallystick._model.question_names import DIVERGENCE, NEEDS_ID
from tallystick.errors import Conflict, Invalid, Reason
from tallystick.runs.questions import Question
from tallystick.workflows.values import RunInfo

_NAMED_COMMANDS: Final = 10
"""Maximum number of stored calls for which `commands` has one of its own. A refused decision names all that fit."""


class HoldQuestion:
    """Says why a run is held, and turns a decision into one of the answers that the hold offers."""

    def __init__(self, question: Question, namespace: str, run_id: str) -> None:
        self._question, self._namespace, self._run_id = question, namespace, run_id
        self._schema = cast("dict[str, Any]", question.response_schema)
        self._answers: list[str] = self._schema["enum"]

    @property
    def divergence(self) -> Divergence:
        """The reason for the hold. Releases up to 0.4.0 have stored only a text."""
        if (facts := self._schema.get(DIVERGENCE)) is None:
            return Divergence("earlier_release", str(self._question.value))
        known = {each.name: facts[each.name] for each in fields(Divergence)}
        return replace(Divergence(**known), arguments=tuple(facts["arguments"]))

    @property
    def commands(self) -> tuple[str, ...]:
        """A command line for each decision. It names a stored call only if the hold needs that."""
        named = [] if "keep" in self._answers else self._calls("keep")[:_NAMED_COMMANDS]
        plain = [self._command(each) for each in ("keep", "repeat") if each in self._answers]
        return (*(self._command("keep", "--call", each) for each in named), *plain)

    def answer(self, verb: str, call: str | None, hold: str | None) -> str:
        """Return the answer for a decision. `RunHandle.resolve` explains the arguments and the errors."""
        held, answers = self._question.id, self._answers
        if (self._schema.get(NEEDS_ID) or hold is not None) and (hold or "").strip().lower() != held:
            problem = (
                "has had a decision, and is held again" if hold is None else "isn't at the hold that you have named"
            )
            raise Conflict(
                f"run {self._run_id!r} {problem}, so your decision was not stored",
                reason=Reason.RUN_CONFLICT,
                metadata={"run": self._run_id},
                advice=f"Read why it is held now with `tallystick run show`. Then decide with `--hold {held}`, or pass "
                "its `RunInfo.hold` as hold= in Python.",
            )
        name = (call or "").strip().removeprefix(f"{self._question.run}:")
        if (answer := f"{verb} {name}".strip()) in answers:
            return answer
        if (
            verb == "keep"
            and verb in answers
            and any(f"{each}:".startswith(f"{name}:") for each in self._calls("repeat"))
        ):
            return verb  # The name is that of the step which a plain "keep" is about.
        if names := self._calls(verb):
            advice = (
                f"name a stored call that this hold offers, as in `{self._command(verb, '--call', 'NAME')}`, or with "
                "call= in Python. `tallystick run show` has their times and results. If parallel tasks have made them, "
                "a wrong choice swaps their results, so deploy the earlier code if you can't see which is right. "
                f"These calls fit, and the oldest is first: {', '.join(names)}"
            )
        elif verb in answers:
            advice = f"leave out the call's name, since this hold offers only a plain {verb!r}"
        else:
            advice = "change the code as the hold says, or use 'repeat', since no stored call fits 'keep'"
        raise Invalid(f"to resolve run {self._run_id!r}, {advice}", metadata={"field": "call"})

    def _calls(self, verb: str) -> list[str]:
        return [each.removeprefix(f"{verb} ") for each in self._answers if each.startswith(f"{verb} ")]

    def _command(self, *decision: str) -> str:
        """The command names the hold, so that it can't decide a later one if it is entered again."""
        options = [*(["--namespace", self._namespace] * (self._namespace != "default")), "--hold", self._question.id]
        return shlex.join(["tallystick", "run", "resolve", *options, self._question.agent, self._run_id, *decision])


def held_error(run: RunInfo) -> Conflict:
    """Return what `Agent.run` raises for a held run. It has the metadata that the error of a plain run has."""
    facts = error_metadata(run.divergence) if run.divergence else {}
    commands = " or ".join(f"`{each}`" for each in run.resolve_commands)
    return Conflict(
        f"run {run.id!r} is held. {run.detail}",
        reason=Reason.RUN_CONFLICT,
        metadata={"run": run.id, **facts},
        advice=commands and f"You can also restore the earlier code, or decide with {commands}.",
    )
