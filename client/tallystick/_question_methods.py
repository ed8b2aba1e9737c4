"""The methods of `Client` for the questions of agents to people."""

from __future__ import annotations

from collections.abc import AsyncGenerator

from tallystick._model.json import JSONLike
from tallystick._rpc.repeating import if_undecided
from tallystick.errors import Invalid, NotFound, Reason
from tallystick.runs.question import Question
from tallystick.runs.questions import Questions


class QuestionMethods:
    """List, answer and withdraw questions."""

    _questions: Questions

    def questions(
        self,
        *,
        agent: str | None = None,
        follow: bool = False,
        limit: int | None = None,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[Question, None]:
        """Yield the open questions of agents to people (`Agent.ask`), oldest first.

        Args:
            agent: only those of this agent.
            follow: do not end, but yield each new question as it is asked. After a long interruption, open ones come
                once more.
            limit: read only the questions that were stored first, at most this many. Not with `follow`.
            timeout_s: limits each call to the nodes.

        Raises:
            Invalid: `limit` is below 1, or is given with `follow`.
        """
        if limit is not None and (follow or limit < 1):
            raise Invalid("limit must be at least 1, and cannot be used with follow", metadata={"field": "limit"})
        return self._questions.follow(agent, timeout_s) if follow else self._questions.open(agent, timeout_s, limit)

    async def answer(
        self,
        id: str,  # noqa: A002 - as LangGraph, MCP and others call it
        value: JSONLike,
        *,
        agent: str | None = None,
        cause: str = "",
        timeout_s: float | None = None,
    ) -> None:
        """Answer an open question. Each is answered once.

        Example:
            async for question in client.questions():
                await client.answer(question.id, input(question.value) == "yes")

        Args:
            id: `Question.id`.
            value: `True` or `False`, or JSON that fits `Question.response_schema`.
            agent: the agent that asks; needed if several use this id.
            cause: the reason for the answer, for the record.

        Raises:
            NotFound: there is no such question, or it has ended.
            Conflict: `QUESTION_ANSWERED`, it was already answered.
            Invalid: the answer does not fit the question.
        """
        with if_undecided(
            "Repeat the call: a question is answered only once. `Conflict` or `NotFound` then means that it has an "
            "answer or has ended, perhaps by the first call."
        ):
            await self._questions.answer(id, value, agent, timeout_s, cause)

    async def withdraw(self, id: str, *, agent: str) -> None:  # noqa: A002
        """End a question of an agent without an answer. A call that waits for it raises `NotFound`.

        Raises:
            NotFound: there is no such question.
        """
        with if_undecided("Repeat the call. It raises `NotFound` if the first call has ended the question."):
            count = await self._questions.withdraw(agent, question_id=id)
        if not count:
            raise NotFound(f"agent {agent!r} has no question with the id {id!r}", reason=Reason.QUESTION_NOT_FOUND)
