"""How a run asks people: a question is stored, and the run waits for its answer."""

from __future__ import annotations

import asyncio
import logging
import math
from dataclasses import replace
from typing import Protocol

from tallystick._model.json import JSON
from tallystick.errors import Invalid, Reason
from tallystick.runs.question import Question, check_answer
from tallystick.runs.questions import Questions
from tallystick.runs.retry import mark_final

log = logging.getLogger(__name__)


class Asking(Protocol):
    """Asks people for a run."""

    async def ask(self, question: Question, timeout_s: float | None) -> JSON:
        """Return the answer to a question.

        Raises:
            TimeoutError: there is none in time.
        """

    async def withdraw(self, agent: tuple[str, str, str], run: str) -> None:
        """End the questions of a run."""


class AskingPeople:
    """Asks by the open questions of the namespace."""

    def __init__(self, questions: Questions) -> None:
        self._questions = questions

    async def ask(self, question: Question, timeout_s: float | None) -> JSON:
        """Return the answer to a question. The log has the command that answers it.

        Nodes don't check answers. If a client has written one that does not fit, the question is asked again.
        """
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        answer = await self._ask(question, timeout_s)
        while not _fits(question, answer):
            log.warning(
                "the answer to question %s of agent %s does not fit, and is dropped", question.id, question.agent
            )
            await self._questions.withdraw(question.agent, question_id=question.id)
            waited_s = loop.time() - began_s
            again = replace(question, asked_unix_ms=question.asked_unix_ms + math.ceil(waited_s * 1000))
            answer = await self._ask(again, timeout_s and max(0.0, timeout_s - waited_s))
        return answer

    async def _ask(self, question: Question, timeout_s: float | None) -> JSON:
        await self._questions.ask(question)
        log.warning("agent %s has a question; answer it with: %s", question.agent, self._questions.command(question))
        try:
            return await self._questions.wait(question.agent, question.id, timeout_s)
        except TimeoutError:
            error = TimeoutError(f"question {question.id!r} has no answer yet; it stays open")
            mark_final(error)
            raise error from None

    async def withdraw(self, agent: tuple[str, str, str], run: str) -> None:
        """End the questions of a run."""
        _, name, branch = agent
        await self._questions.withdraw(name, branch=branch, run=run)


def _fits(question: Question, answer: JSON) -> bool:
    try:
        check_answer(question, answer)
    except Invalid as error:
        return error.reason is not Reason.SCHEMA_VIOLATION  # Without the library for schemas, it cannot be checked.
    return True
