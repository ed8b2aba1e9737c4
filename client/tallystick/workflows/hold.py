"""Holds a run whose code differs from its history, until fitting code comes or a person decides.

A hold is a suspension with a timer, and with a question that Tallystick asks. The answer is the decision, and wakes
the run. So nodes need to know nothing about holds.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import asdict
from typing import Final, NoReturn

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.question_names import DIVERGENCE, NEEDS_ID, id_of_hold
from tallystick._model.shaped import without_shape
from tallystick._warnings import WarningCode, warn
from tallystick.errors import NotFound, TallystickError
from tallystick.runs.divergence import Difference
from tallystick.runs.dry_runs import is_dry_run
from tallystick.runs.earlier_releases import decision_about
from tallystick.runs.notes import DECIDED, HELD, Note
from tallystick.runs.questions import Question, Questions
from tallystick.runs.run import Run
from tallystick.runs.scope import Scope, outside_runs
from tallystick.v1 import workflow_pb2
from tallystick.workflows.cancellation import Cancellation
from tallystick.workflows.suspension import Suspension
from tallystick.workflows.waits import Waits

HOLD_S: Final = 300.0
"""A held run is replayed again after this long, in case its code has changed. A hold inside a step has no timer."""

_KEY: Final = digest_of(HELD)
_HAD_DECISION: Final = digest_of("had a decision")

logger = logging.getLogger(__name__)


class Hold:
    """The hold of one execution, and the decision about that of the execution before it."""

    def __init__(
        self,
        run: Run,
        stored: workflow_pb2.RunInfo,
        people: Questions,
        waits: Waits,
        suspension: Suspension,
        cancellation: Cancellation,
    ) -> None:
        self.task: asyncio.Task[None] | None = None
        self._run, self._notes, self._stored, self._people = run, run.replay.notes, stored, people
        self._waits, self._suspension, self._cancellation = waits, suspension, cancellation
        self._earlier: Note | None = None
        self._is_unanswered = False

    async def load(self) -> None:
        """Apply the decision, if the run was held and has got one."""
        if (held := self._notes.get(HELD, _KEY)) is None:
            return
        self._earlier, replay = held, self._run.replay
        try:
            answer = str(without_shape(await self._people.wait(self._stored.agent, self._id(held), 0)))
        except (NotFound, TimeoutError) as error:
            self._is_unanswered = isinstance(error, TimeoutError)
            return
        choices = held.value.get("choices")
        decision = choices.get(answer) if choices else decision_about(self._run.name, replay.stored, held, answer)
        replay.journal.decisions.add([decision or {}])
        self._notes.replace(DECIDED, digest_of(held.name), {**(decision or {})}, [held])
        if not is_dry_run():
            await self._notes.write()

    async def stop(self, scope: Scope, difference: Difference) -> NoReturn:
        """Hold the run, and raise `Suspended` once it has given up its worker."""
        # A task of its own stores the hold, so that no timeout or `except` around a call can undo it.
        with outside_runs():
            self.task = self.task or asyncio.create_task(self._hold(difference, has_timer=not scope.inside))
        if permits := self._run.replay.permits:  # The hold waits for parallel tools, which may need these permits.
            for call in scope.calling:
                permits.lend(call)
        raise await self._suspension.hold(scope)

    async def end_earlier(self) -> None:
        """Withdraw the question of the earlier hold, since the run has got past it."""
        if (earlier := self._earlier) is not None:
            self._earlier = None
            await self._people.withdraw(self._stored.agent, question_id=self._id(earlier))
            if self._notes.get(HELD, _KEY) is earlier:
                self._notes.withdraw([earlier])

    async def _hold(self, difference: Difference, *, has_timer: bool) -> None:
        """Without a timer, no replay repeats the plain code of the step in which the run is held."""
        knows_cancel = self._cancellation.is_wanted  # One that comes later wakes the run at once.
        try:
            await self._suspension.steps_have_ended()
            if knows_cancel and not self._cancellation.has_begun_cleanup:
                await self._waits.cuts.withdraw_before_cancel()
            now_unix_ms = await self._waits.now_unix_ms()
            questions = [await self._ask(difference, now_unix_ms), *await self._open_questions()]
        except TallystickError as error:
            warn(
                logger,
                "run %s of agent %s is left to be recovered: %s",
                self._stored.id,
                self._stored.agent,
                error,
                code=WarningCode.RUN_INTERRUPTED,
            )
            self._suspension.abandon()
        else:
            until_unix_ms = now_unix_ms + round(HOLD_S * 1000) if has_timer else 0
            self._suspension.suspend(
                wake_unix_ms=until_unix_ms, questions=questions, knows_cancel=knows_cancel, keeps_conditions=True
            )

    async def _ask(self, difference: Difference, now_unix_ms: int) -> str:
        """Return the id of the hold's question, which stays the same as long as the difference does."""
        found, choices = difference
        facts: JSON = {**asdict(found), "arguments": [*found.arguments]}
        note = self._earlier
        if (
            note
            and self._is_unanswered
            and note.value.get("facts") == facts
            and choices.keys() == {*note.value["choices"]}
        ):
            self._earlier = None
            return self._id(note)
        await self.end_earlier()
        note = self._notes.add(HELD, _KEY, {"facts": facts, "choices": choices})
        await self._notes.write()
        _, agent, branch = self._run.agent
        warn(logger, "run %s of agent %s is held. %s", self._stored.id, agent, found.message, code=WarningCode.RUN_HELD)
        needs_id = self._notes.has_any(DECIDED) or self._notes.get(HELD, _HAD_DECISION) is not None
        schema: JSON = {"type": "string", "enum": [*choices], NEEDS_ID: needs_id, DIVERGENCE: facts}
        question = Question(self._id(note), agent, branch, self._run.name, found.message, schema, now_unix_ms)
        await self._people.store(question)
        return question.id

    async def _open_questions(self) -> list[str]:
        """A forced cancel withdraws a question with an id of the code's choice only if the run waits for it."""
        if not self._run.asking.has_ever_had_own_ids:
            return []
        return [each.id async for each in self._people.open(self._stored.agent, None) if each.run == self._run.name]

    def _id(self, note: Note) -> str:
        return id_of_hold(self._stored.token, note.name)
