"""Ends the waits of a durable agent's calls that are cut off while their run continues, as by a deadline.

asyncio's cancel reaches neither a thread nor a stored question. So the waits of a plain tool raise `Cancelled`, and the
unanswered questions are withdrawn before the run's next new call. If a retry makes the call again, it asks again.
The questions that a tool leaves open when it returns, as after their timeouts, are withdrawn too.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import cached_property
from weakref import WeakKeyDictionary, WeakSet

from tallystick._model.digests import digest_of
from tallystick.errors import NotFound, TallystickError
from tallystick.runs.call import Call
from tallystick.runs.notes import ASKED, BEGUN, WINNER, Note
from tallystick.runs.questions import Questions
from tallystick.runs.races.contestants import contestants_in
from tallystick.runs.races.loose_ends import warn_of_unused_answer
from tallystick.runs.run import Run
from tallystick.runs.scope import Scope
from tallystick.workflows.cancellation import Cancellation
from tallystick.workflows.suspension import Suspension
from tallystick.workflows.values import Cancelled


class CutWaits:
    """The waits inside the adapters' steps in one execution.

    Each question has a note with the steps and the open races around it, since a replay may not come back to it.
    """

    def __init__(self, run: Run, people: Questions, suspension: Suspension, cancellation: Cancellation) -> None:
        self._agent, self._notes, self._people = run.agent[1], run.replay.notes, people
        self._replay, self._suspension, self._cancellation = run.replay, suspension, cancellation
        self._followed: WeakKeyDictionary[Scope, bool] = WeakKeyDictionary()
        """For each attempt, whether it began after the run's cancel."""
        self._left: WeakSet[Scope] = WeakSet()
        self._awaited = Counter[str]()
        self._withdrawing = asyncio.Lock()

    @contextmanager
    def following(self, scope: Scope) -> Iterator[None]:
        """Let the block be an attempt at a step whose waits end with it."""
        self._followed[scope], is_cut = self._cancellation.is_delivered, False
        try:
            yield
        except (Exception, asyncio.CancelledError) as error:
            is_cut = not isinstance(error, TimeoutError)  # A question stays open after its own timeout.
            raise
        else:
            self.close_questions(scope)
        finally:
            if self.end_waits(scope, is_cut=is_cut):
                self._leave_questions(scope, is_cut=is_cut)

    def close_questions(self, scope: Scope) -> None:
        """Give up the unanswered questions of a tool or task that has returned, since nothing would read an answer."""
        for question_id, note in [] if self._suspension.over.done() else list(self._questions.items()):
            if scope.id in note.value["steps"] and not self._replay.has_result(note.value.get("asked_by", "")):
                self._note(question_id, is_cut=True)

    def close_questions_in(self, step_ids: set[str]) -> None:
        """Give up the unanswered questions in stored steps that the run passes over. They ask again if it returns."""
        for question_id, note in list(self._questions.items()):
            if not step_ids.isdisjoint(note.value["steps"]):
                self._note(question_id, is_cut=True)

    def end_waits(self, scope: Scope, *, is_cut: bool) -> bool:
        """End the waits of the threads in a scope. Return False if the run's cancel or suspension sees to that."""
        is_cleanup = any(self._followed.get(each) for each in scope.chain)
        if self._suspension.over.done() or (self._cancellation.is_delivered and not is_cleanup):
            return False
        self._left.add(scope)
        self._suspension.interrupt(
            Cancelled(), lambda wait: scope in _around_thread(wait.inner_call) and (is_cut or not wait.is_at_limit)
        )
        return True

    def check_may_wait(self, call: Call | None) -> None:
        """Raise `Cancelled` in a thread that has outlived its step."""
        if self._has_outlived_step(call):
            raise Cancelled

    @asynccontextmanager
    async def asking(self, call: Call, question_id: str, asked_key: str) -> AsyncIterator[None]:
        """Let the block wait for an answer. `asked_key` is that of the note which says that the question is stored."""
        async with self._withdrawing:
            self._awaited[question_id] += 1
        try:
            chain = call.caller.scope.chain
            if call.is_question and any(each in self._followed for each in chain):
                # A question that loses a race by itself stays open until the next equal one replaces it.
                races = [each.race for scope in chain[:-1] for each in contestants_in(scope)]
                races = [each for each in races if not self._notes.get(WINNER, each)]
                steps, is_cleanup = [each.id for each in chain], self._cancellation.is_delivered
                self._note(
                    question_id,
                    asked=asked_key,
                    asked_by=call.name,
                    steps=steps,
                    races=races,
                    is_cleanup=is_cleanup,
                    is_cut=False,
                )
                await self._notes.write()
            yield
        finally:
            self._awaited[question_id] -= 1
            if self._has_outlived_step(call) and not self._suspension.over.done():
                with suppress(TallystickError):  # The run's next new call tries again.
                    await self.withdraw_questions()  # The run may have passed over it while it was being stored.

    async def withdraw_questions(self) -> None:
        """Withdraw the unanswered questions of the calls that were cut off."""
        while question_id := next(filter(self._is_futile, self._questions), None):
            async with self._withdrawing:
                if self._is_futile(question_id):
                    await self._withdraw(question_id)

    async def withdraw_before_cancel(self) -> None:
        """Withdraw the unanswered questions of a run that is held before its cancel, which will cut them off."""
        for question_id in list(self._questions):
            self._note(question_id, is_cut=True)
        await self.withdraw_questions()

    @cached_property
    def _questions(self) -> dict[str, Note]:
        return {note.value["awaits"]: note for note in self._notes.of_kind(BEGUN) if "awaits" in note.value}

    def _has_outlived_step(self, call: Call | None) -> bool:
        return any(each in self._left for each in _around_thread(call))

    def _note(self, question_id: str, **fields: object) -> None:
        old = self._questions.get(question_id)
        value = {**(old.value if old else {}), "awaits": question_id, **fields}
        if old is None or value != old.value:
            value["names"] = self._notes.drop(filter(None, [old]))
            self._questions[question_id] = self._notes.add(BEGUN, digest_of(["awaits", question_id]), value)

    def _leave_questions(self, scope: Scope, *, is_cut: bool) -> None:
        for question_id, note in list(self._questions.items()):
            if scope.id not in note.value["steps"] or note.value["is_cut"]:
                continue
            if is_cut:
                self._note(question_id, is_cut=True)
            elif not self._is_futile(question_id):
                self._notes.withdraw([self._questions.pop(question_id)])

    def _is_futile(self, question_id: str) -> bool:
        if (note := self._questions.get(question_id)) is None or self._awaited[question_id]:
            return False
        if note.value["is_cut"] or (self._cancellation.is_delivered and not note.value["is_cleanup"]):
            return True
        return self._has_lost(note)

    def _has_lost(self, note: Note) -> bool:
        return any(self._notes.get(WINNER, each) for each in note.value["races"])

    async def _withdraw(self, question_id: str) -> None:
        try:
            with suppress(NotFound):
                await self._people.wait(self._agent, question_id, 0)
                note = self._questions[question_id]
                if self._has_lost(note) and (name := note.value.get("asked_by")) and not self._replay.has_result(name):
                    warn_of_unused_answer(self._notes, name)
        except TimeoutError:
            self._notes.withdraw(filter(None, [self._notes.get(ASKED, self._questions[question_id].value["asked"])]))
            await self._notes.write()
            if not await self._people.withdraw_unanswered(self._agent, question_id):
                return  # An answer has come meanwhile, which the caller's next look finds.
        self._notes.withdraw([self._questions.pop(question_id)])


def _around_thread(call: Call | None) -> tuple[Scope, ...]:
    return call.caller.scope.chain if call and call.caller.is_thread else ()
