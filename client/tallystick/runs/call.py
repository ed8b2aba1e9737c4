"""What a run knows about one of its calls, while that call takes the path in `replay.py`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec
from msgspec import field

from tallystick._model.json import JSON
from tallystick.runs.call_identity.identity import CHILD, twin_modules

if TYPE_CHECKING:
    from tallystick.runs.call_identity.former_calls import Values
    from tallystick.runs.log import StoredStep
    from tallystick.runs.notes import Note
    from tallystick.runs.races.contestants import Contestant
    from tallystick.runs.scope import Caller
    from tallystick.runs.step_function import StepCall


class Call(msgspec.Struct, eq=False):
    """One call in a run. Its caller sets the first group of fields, and the replay fills in the second.

    Attributes:
        digest: the same for equal calls.
        name: that of its stored step. The caller sets it only for a step that outlives the run.
        is_poll: it only looks whether a question has an answer.
        own_id: the id that the code has chosen for its question.
        module: that of its function, unless the step has a `name`.
        step: the function and the arguments of a step without `once_per`.
        is_own_step: that step is the program's, and not an adapter's.
        values, digest_now: the objects in another call, and its digest for their JSON as that is now.
        subject: for a call that is no step, what its digest stands for beside its label and its scope.
        effect: "" unless the call has an effect key or writes. It then stands for what the call acts on.
        arguments: for a step, a digest of each argument that is JSON, and of its `further_arguments`.
        identity: as in `Origin`.
        given: for a step with `identified_by` or an edit with a key, the digest of all its arguments that are JSON.
        tool_input: for a tool, the digest of the arguments that the model has chosen.
        owner: for a step or an edit, a digest of the names and ids that it brings along, but that don't identify it.
        classes: the marks of the classes in the values that identify it; see `serialization/lookalikes.py`.
        once_step: the function and the arguments of a step with `once_per`.
        once_per: that option for a step that outlives the run, and empty for `agent.step`. Otherwise it is None.
        once_given: for a step with `once_per` or an edit with a key, the digest of all its arguments.
        is_limited, is_exclusive: it is a step with a limit, or enters a block whose limit has a concurrency.
        number: its place among the calls that its scope has begun.
        work_numbers: if it does work, its place among the work of each scope around it.
        count: distinguishes it from equal calls.
        key: that of its notes. Each wait for one question has its own.
        found, failure: its stored step, and the note of its failure.
        outcome_seq: where an earlier execution of this run stored its outcome; otherwise 0.
        contestants, all_contestants: those of `Agent.first` that it is made in, without and with those of outer steps.
        began: its mark in the order of its scope.
        began_s: when the code made it, by the clock of the event loop.
        is_noted: this execution has made a note that has its record.
        was_begun: an earlier execution or attempt has begun its step.
        is_admitted: it has had its turn, and is made or gets its stored outcome.
        has_paused: its last attempt is known to have failed, and the pause after that is over.
        has_returned: the function of its step has returned, though the result may not be stored yet.
        keys_at: when the code made it, by the clock of `EffectKeys`.
        effect_key: what that parameter of its step has got.
        has_used_key: `Scope.has_used_key` was true for one of its attempts in this execution.
        has_given_up: its step has raised `GiveUp`, so its effect hasn't happened.
        has_raised_cancel: in a plain run, its function has raised `CancelledError` though nobody cancelled it.
        to_forget: the notes of the inner calls whose failure ended its last attempt. They hold until the next attempt
            begins or its own failure is stored, so that a kill before that doesn't give it another attempt.
        cleanups: the inner calls that have followed the errors of its attempts, as `Failures.cleanups` names them.
    """

    caller: Caller
    label: str
    digest: str
    name: str = ""
    is_question: bool = False
    is_poll: bool = False
    own_id: str | None = None
    module: str = ""
    step: StepCall | None = None
    is_own_step: bool = False
    values: Values | None = None
    digest_now: Callable[[], str] | None = None
    subject: JSON = None
    effect: str = ""
    arguments: dict[str, str] = field(default_factory=dict)
    identity: str = ""
    given: str = ""
    tool_input: str = ""
    owner: str = ""
    classes: str = ""
    once_step: StepCall | None = None
    once_per: tuple[str, ...] | None = None
    once_given: str = ""
    is_limited: bool = False
    is_exclusive: bool = False

    number: int = 0
    work_numbers: Sequence[int] = ()
    count: int = 0
    key: str = ""
    cause: str = ""
    found: StoredStep | None = None
    failure: Note | None = None
    outcome_seq: int = 0
    contestants: tuple[Contestant, ...] = ()
    all_contestants: tuple[Contestant, ...] = ()
    began: int = 0
    began_s: float = 0
    is_noted: bool = False
    was_begun: bool = False
    is_admitted: bool = False
    has_paused: bool = False
    has_returned: bool = False
    keys_at: int = 0
    effect_key: str = ""
    has_used_key: bool = False
    has_given_up: bool = False
    has_raised_cancel: bool = False
    attempts: int = 0
    to_forget: list[Note] = field(default_factory=list)
    cleanups: dict[str, str] = field(default_factory=dict)

    @property
    def twins(self) -> frozenset[str]:
        """The other modules that have a function of the same stored name."""
        step = self.step.step if self.step and self.module else None
        return twin_modules(step.function, step.label) if step else frozenset()

    @property
    def has_outcome(self) -> bool:
        """Whether a result or a failure is stored for it, so that nothing is left to do."""
        found = self.found
        return self.failure is not None or (found is not None and found.is_completed and not found.has_refused_change)

    @property
    def result(self) -> JSON:
        """The stored result."""
        return None if self.found is None else self.found.result

    @property
    def stored_seq(self) -> int:
        """Where its outcome was stored, also if another run has made it; 0 if that is not known."""
        return self.outcome_seq or (self.found.ended_seq if self.found else 0)

    @property
    def has_lost(self) -> bool:
        """Whether it is made in a loser of a race, which every execution cancels at the same place."""
        return any(each.is_stopped for each in self.contestants)

    @property
    def is_in_loser(self) -> bool:
        """Whether it is made in a loser of a race, or in a step that such a loser has called."""
        return any(each.is_stopped for each in self.all_contestants)

    @property
    def does_work(self) -> bool:
        """Whether it is a step, a child or a write, as opposed to a wait or a read."""
        return bool(self.step or self.effect or self.once_per is not None or self.label.startswith(CHILD))

    @property
    def may_clean_up(self) -> bool:
        """Whether it is a step with code of the program, which may have a cleanup."""
        return self.step.step.may_clean_up if self.step else self.once_per is not None

    @property
    def runs_program(self) -> bool:
        """Whether it is one of the program's own steps or tools."""
        if self.step:
            return self.step.step.is_tool or self.is_own_step
        return self.once_step is not None

    @property
    def record(self) -> dict[str, JSON]:
        """What a note says about it, so that it belongs to the history even without a step."""
        return {"call": self.name, "step": self.label, "origin": self.cause}
