"""The questions of a run: their ids, their timeouts, and their stored answers. `questions.py` shows them to people."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from copy import replace
from typing import Final

from msgspec import structs

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.question_names import id_in_workflow
from tallystick._warnings import WarningCode, warn
from tallystick.runs.call import Call
from tallystick.runs.call_identity.identity import ASK, ONCE, call_name
from tallystick.runs.call_identity.origin import NO_SCOPE, Origin
from tallystick.runs.log import returning
from tallystick.runs.notes import ASKED, BEGUN, WAIT
from tallystick.runs.questions import CheckType, Question, Questions, of_program
from tallystick.runs.replay import Replay
from tallystick.runs.scope import Caller, outside_runs
from tallystick.runs.tool_questions import unshared_id, with_suffix

type WaitForAnswer = Callable[[Call, Question, float | None, CheckType], Awaitable[JSON]]
"""Returns the answer to the question of a call, or raises `TimeoutError` after the given seconds."""

_ID_CHARS: Final = 10
_LATE_QUESTIONS: Final = 20
"""At its end, a run looks for late answers to this many of its newest expired questions."""
_OWN_IDS_KEY: Final = digest_of(["own ids"])

logger = logging.getLogger(__name__)


class Asking:
    """Asks people for one execution of a run.

    Args:
        agent: namespace, name and branch.
        token: that of a workflow's run; "" for a plain run.
        people: has the stored questions; None in a test without a store.

    Attributes:
        has_asked: this execution may have stored a question.
        own_ids: the ids that the code has chosen for its questions.
    """

    def __init__(
        self,
        agent: tuple[str, str, str],
        replay: Replay,
        unix_ms: Callable[[], int],
        wait: WaitForAnswer,
        token: str = "",
        people: Questions | None = None,
    ) -> None:
        self.people, self.has_asked, self.own_ids = people, False, set[str]()
        self._agent, self._replay, self._unix_ms, self._wait, self._token = agent, replay, unix_ms, wait, token
        self._unanswered: dict[str, Question] = {}
        """By digest, the questions whose last waits have timed out or lost a race, the oldest first."""

    @property
    def has_ever_had_own_ids(self) -> bool:
        """Whether this execution of a workflow or an earlier one has chosen an id."""
        return bool(self.own_ids) or self._replay.notes.get(ASKED, _OWN_IDS_KEY) is not None

    async def ask(
        self,
        caller: Caller,
        value: JSON,
        schema: JSON,
        timeout_s: float | None,
        own_id: str | None,
        check_type: CheckType = None,
    ) -> JSON:
        """Equal questions are counted, as calls are. Only after a poll does the next one wait for the same answer."""
        if own_id is not None:
            self.own_ids.add(own_id)
        own_id, notes = own_id and unshared_id(caller.scope, own_id), self._replay.notes
        subject: list[JSON] = [value, schema, *([] if own_id is None else [own_id])]
        digest = digest_of([caller.scope.inside, *subject])
        earlier = self._unanswered.pop(digest, None)

        async def make(call: Call) -> JSON:
            question = self._question_of(call, value, schema)
            if own_id is not None and self._token and notes.get(ASKED, _OWN_IDS_KEY) is None:
                notes.add(ASKED, _OWN_IDS_KEY, {"id": own_id})  # The wait stores it first.
            if (timeout_s or call.contestants) and not (call.is_poll or notes.get(BEGUN, _last_wait_key(call))):
                notes.add(BEGUN, _last_wait_key(call), {"is_last_wait": True})
            if earlier and earlier.id != question.id and self.people:
                await notes.write()  # No later execution may wait for the earlier one.
                await self._warn_if_answered(earlier)
                await self.people.withdraw_same(earlier)
            left_s = timeout_s if self._token else await self._time_left_s(call, timeout_s)
            answer = await self._wait(call, question, left_s, check_type)
            return await self._replay.store(call, returning(answer), may_defer=bool(question.run))

        call = Call(caller, ASK, digest, is_question=True, is_poll=timeout_s == 0, own_id=own_id, subject=subject)
        try:
            answer = await self._replay.call(call, make)
        except (TimeoutError, asyncio.CancelledError) as error:
            if call.key and (isinstance(error, TimeoutError) or call.has_lost):
                self._unanswered[digest] = self._question_of(call, value, schema)
                if notes.get(BEGUN, _last_wait_key(call)):  # After a wait of an earlier release, the next one joins it.
                    caller.scope.open_questions.pop(call.digest, None)
            raise
        if own_id is not None and not self._token and self.people:  # It outlives its run only until it has counted.
            with outside_runs():
                if await self.people.is_answered(question := self._question_of(call, value, schema)):
                    await self.people.withdraw_same(question)
        return answer

    async def warn_of_late_answers(self) -> None:
        """At a workflow's end, log the questions that have got an answer after the code had stopped waiting."""
        with outside_runs():
            for question in [*self._unanswered.values()][-_LATE_QUESTIONS:]:
                await self._warn_if_answered(question)

    async def _warn_if_answered(self, question: Question) -> None:
        if self.people and await self.people.is_answered(question):
            text = "question %s of agent %s was answered after the run had stopped waiting, so that answer isn't used"
            warn(logger, text, question.id, question.agent, code=WarningCode.ANSWER_UNUSED)

    def _question_of(self, call: Call, value: JSON, schema: JSON) -> Question:
        """Of the equal questions with an id of the code's choice, only the run's first one gets that id as it is."""
        question = self._question(call.name, value, schema)
        if not call.caller.scope.asks_for_framework:
            question = of_program(question)
        if call.own_id is None:
            return question
        notes, key, owner = self._replay.notes, digest_of([ASK, call.own_id, value, schema]), digest_of(call.name)
        first = notes.get(BEGUN, key) or notes.add(BEGUN, key, {"first_owner": owner})  # A replay may skip that call.
        if call.count > 1 or first.value["first_owner"] != owner:
            return replace(question, id=with_suffix(call.own_id, owner))
        # It can outlive a plain run, but no workflow, where models and loops reuse ids.
        return replace(question, id=call.own_id, run=question.run if self._token else "")

    async def has_happened(self, call: Call, attempt: str, why: str) -> JSON:
        """Ask whether the effect of a step has happened, once for each attempt whose outcome is unknown."""
        replay = self._replay
        name = call_name(replay.run_name, ASK, digest_of([call.name, attempt]), 1)
        if (found := await replay.log.find(name)) is not None and found.is_completed:
            return found.result
        effect = call.label if call.once_per is None else call.name.removeprefix(ONCE)
        question = self._question(name, f"Did {effect} happen? {why}", None)
        answer = await self._wait(call, question, None, None)
        cause = structs.replace(Origin.of(call.cause), outer=NO_SCOPE, effect="").cause
        return await replay.log.step(name, returning(answer), repeats=True, cause=cause)

    def _question(self, name: str, value: JSON, schema: JSON) -> Question:
        """Return the question whose answer is stored under a name."""
        _, agent, branch = self._agent
        self.has_asked = True
        question_id = id_in_workflow(self._token, name) if self._token else digest_of([agent, branch, name])[:_ID_CHARS]
        return Question(question_id, agent, branch, self._replay.run_name, value, schema, self._unix_ms())

    async def _time_left_s(self, call: Call, timeout_s: float | None) -> float | None:
        """Return what is left of a plain run's wait, which may have begun in an earlier execution."""
        now_ms, wait = self._unix_ms(), self._replay.notes.get(WAIT, call.key)
        if wait is None and timeout_s:
            wait = self._replay.add_note(WAIT, call, since_unix_ms=now_ms)
        self._replay.journal.note_open([call])
        await self._replay.notes.write()
        if wait is None or not timeout_s:
            return timeout_s
        waited_s: float = max(0, now_ms - wait.value["since_unix_ms"]) / 1000
        return max(0.0, timeout_s - waited_s)


def _last_wait_key(call: Call) -> str:
    return digest_of([ASK, "last wait", call.key])
