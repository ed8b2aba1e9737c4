"""The questions of a run: their ids, their timeouts, and their stored answers. `questions.py` shows them to people."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final, cast

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON
from tallystick._model.question_names import id_in_workflow
from tallystick.errors import NotFound
from tallystick.runs.call import Call
from tallystick.runs.identity import ASK, ONCE, call_name
from tallystick.runs.log import returning
from tallystick.runs.notes import ASKED, WAIT
from tallystick.runs.origin import NO_SCOPE, Origin
from tallystick.runs.questions import Question, Questions, of_program
from tallystick.runs.replay import Replay
from tallystick.runs.scope import Caller, outside_runs
from tallystick.runs.tool_questions import unshared_id

type WaitForAnswer = Callable[[Call, Question, float | None], Awaitable[JSON]]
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
        self._expired: dict[str, None] = {}
        """The ids of a workflow's questions whose last waits have timed out, the oldest first."""
        self._last_digests: dict[str, str] = {}
        """By an id that the code has chosen, the last question that was answered under it."""

    @property
    def has_ever_had_own_ids(self) -> bool:
        """Whether this execution of a workflow or an earlier one has chosen an id."""
        return bool(self.own_ids) or self._replay.notes.get(ASKED, _OWN_IDS_KEY) is not None

    async def ask(self, caller: Caller, value: JSON, schema: JSON, timeout_s: float | None, own_id: str | None) -> JSON:
        """Equal questions are counted, as calls are. After a timeout, the next equal one waits for the same answer."""
        if own_id is not None:
            self.own_ids.add(own_id)
        own_id = own_id and unshared_id(caller.scope, own_id)

        async def make(call: Call) -> JSON:
            question = self._question(call.name, value, schema)
            if not caller.scope.asks_for_framework:
                question = of_program(question)
            if call.own_id is not None:  # It outlives a plain run, but no workflow, where models and loops reuse ids.
                question = replace(question, id=call.own_id, run=question.run if self._token else "")
                if self._token and self._replay.notes.get(ASKED, _OWN_IDS_KEY) is None:
                    self._replay.notes.add(ASKED, _OWN_IDS_KEY, {"id": call.own_id})  # The wait stores it first.
            left_s = timeout_s if self._token else await self._time_left_s(call, timeout_s)
            return await self._replay.keep(call, await self._wait(call, question, left_s))

        digest = digest_of([caller.scope.inside, value, schema, *([] if own_id is None else [own_id])])
        call = Call(caller, ASK, digest, is_question=True, is_poll=timeout_s == 0, own_id=own_id)
        if not self._token:
            return await self._replay.call(call, make)
        try:
            answer = await self._replay.call(call, make)
        except TimeoutError:
            self._expired[self._id_of(call)] = None
            raise
        self._expired.pop(self._id_of(call), None)
        if own_id:
            self._warn_if_reused(call, own_id)
        return answer

    async def warn_of_late_answers(self) -> None:
        """At a workflow's end, log the questions that have got an answer after the code had stopped waiting."""
        for question_id in [*self._expired][-_LATE_QUESTIONS:] if self.people else ():
            with outside_runs(), suppress(TimeoutError, NotFound):
                await cast("Questions", self.people).wait(self._agent[1], question_id, 0)
                logger.warning(
                    "question %s of agent %s was answered after its timeout, and the run hasn't used that answer. "
                    "Check whether it has done what that person wanted. To wait longer, ask the same question again",
                    question_id,
                    self._agent[1],
                )

    def _id_of(self, call: Call) -> str:
        return call.own_id or id_in_workflow(self._token, call.name)

    def _warn_if_reused(self, call: Call, own_id: str) -> None:
        is_same_question = self._last_digests.get(own_id) == call.digest
        self._last_digests[own_id] = call.digest
        if is_same_question and call.count > 1:
            self._replay.notes.warn(
                "a workflow has asked the same question under the same id again, so one answer has counted twice. If "
                "each item of a loop needs its own answer, put the item into the question, or leave out the id"
            )

    async def has_happened(self, call: Call, attempt: str, why: str) -> JSON:
        """Ask whether the effect of a step has happened, once for each attempt whose outcome is unknown."""
        replay = self._replay
        name = call_name(replay.run_name, ASK, digest_of([call.name, attempt]), 1)
        if (found := await replay.log.find(name)) is not None and found.is_completed:
            return found.result
        effect = call.label if call.once_per is None else call.name.removeprefix(ONCE)
        question = self._question(name, f"Did {effect} happen? {why}", None)
        answer = await self._wait(call, question, None)
        cause = replace(Origin.of(call.cause), outer=NO_SCOPE, effect="").cause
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
