"""Save what a turn has done, even if it is cut off, so that the next turn doesn't repeat its tool calls."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import takewhile
from typing import Any, Final, Literal, cast

from pydantic_ai import AgentRunResult, Conversation, RunUsage, UsageLimitExceeded, capture_run_conversation
from pydantic_ai.conversation_store import ConversationStore
from pydantic_ai.messages import ModelMessage, ModelResponse, ToolReturnPart, repair_messages

from tallystick._model.digests import digest_of
from tallystick._util.context_variables import setting
from tallystick.errors import Invalid, Reason
from tallystick.integrations._adapter.ends import saves_cut_turn
from tallystick.integrations._adapter.errors import is_cancelled
from tallystick.integrations._adapter.loop import NO_RESULT, Loop, model_output_digest
from tallystick.integrations._adapter.missed_turns import MissedCalls
from tallystick.integrations.pydantic_ai._cut_turns import replies_in, save_rest
from tallystick.integrations.pydantic_ai._turn_places import TurnPlace
from tallystick.integrations.pydantic_ai._unsaved import ON_SAVE, awaiting_save, withdraw_finished
from tallystick.runs.current import CURRENT
from tallystick.runs.notes import BEGUN
from tallystick.runs.refusals import refusal, refuse
from tallystick.runs.scope import Scope, outside_runs
from tallystick.workflows.execution import execution_of

type Outcome = tuple[Any, Literal["success", "failed", "denied", "interrupted"]]
"""The `content` and the `outcome` of a tool's result."""


@dataclass
class OpenTurn:
    """What a block of `store.turn` saves at its end, or after a cancel, an exceeded limit or an outage of the model.

    Attributes:
        caller, outer: the scope of the block's code, and the block around it.
        finished: the agents' runs that have ended since the code last saved the conversation.
        saved: the replies that the code has saved, or None if it has saved nothing.
        has_other_run: the block's code has run an agent whose conversation no block saves.
        place: None outside a workflow and its tools.
        read_missed_calls: returns the tool calls of the turns that were saved since this one loaded its history.
        complete: sets the attributes below once the agent has stopped.
        loop: that of the agent, if it has stopped early.
        failure: the exceeded limit or the outage that has stopped it.
        reply: the model's complete answer, which the agent may not have got before that cancel.
        is_unchecked: a hook or validator has yet to pass the last reply.
        is_prompt_checked: the hooks have passed the prompt, or there are none that could refuse it.
        outcomes: by the ids of tool calls, what the model gets if the agent has no result for them.
    """

    conversation_id: str
    caller: Scope | None
    outer: OpenTurn | None
    new_messages: Callable[[], list[ModelMessage]]
    place: TurnPlace | None
    read_missed_calls: Callable[[], Awaitable[MissedCalls]]
    complete: Callable[[], Awaitable[None]] | None = None
    loop: Loop | None = None
    failure: Exception | None = None
    reply: ModelResponse | None = None
    is_unchecked: bool = False
    is_prompt_checked: bool = False
    outcomes: dict[str, Outcome] = field(default_factory=dict)
    finished: list[AgentRunResult[Any]] = field(default_factory=list)
    saved: set[str] | None = None
    has_other_run: bool = False

    def note_save(self, conversation: Conversation) -> None:
        """Take a save by the code of the block, which has thereby chosen what to keep of the runs so far."""
        if conversation.conversation_id != self.conversation_id:
            return
        if self.caller and self.caller is not CURRENT.get():  # A replay skips the step that saves.
            for each in self.finished:
                self.caller.run.replay.notes.replace(BEGUN, _saved_key(each), {})
        self.note_skipped(is_saved=True)
        self.finished, self.saved = [], {*(self.saved or ()), *replies_in(conversation.messages)}

    def note_skipped(self, *, is_saved: bool) -> None:
        """Store that the block has, or no longer has, a run whose result a replay won't get."""
        if self.place:
            notes, key = self.place.scope.run.replay.notes, digest_of(["skipped agent", self.place.id])
            if not is_saved or self.caller is not CURRENT.get() or notes.get(BEGUN, key):
                notes.replace(BEGUN, key, {"is_saved": is_saved})

    async def check_end(self) -> None:
        """Refuse to end the block without such a run, or with only the runs of other conversations."""
        note = None
        if self.place:
            note = self.place.scope.run.replay.notes.get(BEGUN, digest_of(["skipped agent", self.place.id]))
        if note and not note.value["is_saved"]:
            message = "store.turn can't save an agent that has run in a step. Move the whole block into that step"
        elif self.has_other_run and self.saved is None and not (note or self.finished or self.loop):
            message = (
                "store.turn has nothing to save, since no agent in its block has got its conversation. Pass "
                "conversation= instead of message_history=, and run an agent that only checks the prompt before "
                "the block"
            )
        else:
            return
        error = Invalid(message, reason=Reason.NOT_RECORDED)
        if self.caller:
            await refuse(self.caller, error)
        raise error

    def unsaved_results(self) -> list[AgentRunResult[Any]]:
        """Return what the block has to save at its end."""
        if self.caller and self.caller.run.replay.stored.has_old_calls:  # Its history has no such save.
            return []
        notes = self.caller.run.replay.notes if self.caller else None
        return [each for each in self.finished if not (notes and notes.get(BEGUN, _saved_key(each)))]

    def check_next_run(self, conversation_id: str | None, history: list[ModelMessage]) -> None:
        """If the block starts over after a failure, leave the failed turn out, since it would follow the answer."""
        if not (self.failure and self.loop and self.loop.scope):
            return
        failed = [each for each in self.new_messages() if each.conversation_id == conversation_id]
        if failed and replies_in(failed).keys().isdisjoint(replies_in(history)):
            failure, self.failure = self.failure, None
            if self.loop.unsaved.warnings():
                message = (
                    "a block of store.turn runs an agent again after an error, without the tool calls that came before "
                    "that error, so they could be repeated. Catch the error outside the block, and begin a new turn"
                )
                self.failure = failure  # The conversation has to get those calls.
                raise refusal(self.loop.scope, Invalid(message, reason=Reason.EFFECT_IN_DOUBT, metadata={"loop": ""}))

    async def to_save(self, caller: Scope) -> list[ModelMessage]:
        """Return the messages that the conversation needs although the turn has ended early, if any."""
        if self.complete:
            await self.complete()
        messages = self._with_reply()
        if self.failure:
            if self.loop and self.loop.tool_calls.unreached_reply():
                return []  # The conversation may have the whole turn already.
            messages = [each for each in messages if each.parts]
            is_fragment = bool(self.loop and self.loop.has_outage)
            if messages and messages[-1].kind == "response" and (is_fragment or not self.outcomes):
                messages.pop()  # None of its calls has begun, and a retry may make them.
        has_calls = any(each.kind == "response" and each.tool_calls for each in messages)
        has_answer = any(each.kind == "response" and each.state == "complete" for each in messages[-1:])
        if has_calls or (has_answer and is_cancelled(caller)):
            return _with_all_results(messages, self.outcomes) if saves_cut_turn(caller) else []
        if self.loop and is_cancelled(caller) and not self.failure:
            if self.is_prompt_checked:
                return [*takewhile(lambda each: each.kind == "request", messages)]
            self.loop.warn_of_unchecked_prompt()
        return []

    def _with_reply(self) -> list[ModelMessage]:
        """Return the new messages, with the complete answer in place of the part that the agent has got."""
        messages = self.new_messages()
        if self.is_unchecked:
            return _without_last_text(messages)
        if self.reply is None:
            return messages
        last = messages[-1]
        reply = replace(self.reply, run_id=last.run_id, conversation_id=last.conversation_id)
        return [*(messages[:-1] if last.kind == "response" else messages), reply]


OPEN_TURN: Final[ContextVar[OpenTurn | None]] = ContextVar("tallystick_turn", default=None)


def note_result(result: AgentRunResult[Any], conversation_id: str | None) -> None:
    """Let the block around an agent save its run. A result has the messages of the runs that it continues."""
    turn, replies = OPEN_TURN.get(), replies_in(result.all_messages()).keys()
    while turn and turn.conversation_id != conversation_id:
        turn = turn.outer
    if turn is None and (inner := OPEN_TURN.get()) and inner.caller is CURRENT.get():
        inner.has_other_run = True
    if turn is None or replies <= (turn.saved or set()):
        return
    if turn.caller is not CURRENT.get():
        turn.note_skipped(is_saved=False)
    else:
        turn.finished = [*(each for each in turn.finished if _last_reply(each) not in replies), result]


def _last_reply(result: AgentRunResult[Any]) -> str:
    return next(reversed(replies_in(result.all_messages())), "")


def _saved_key(result: AgentRunResult[Any]) -> str:
    return digest_of(["saved in a step", _last_reply(result)])


@asynccontextmanager
async def open_turn(
    store: ConversationStore, conversation_id: str, scope: str | None, digests: Callable[[Scope], list[str]]
) -> AsyncIterator[Conversation]:
    """See `TallystickConversationStore.turn`."""

    def new_messages() -> list[ModelMessage]:
        made = captured.conversation
        return made.messages[made.new_message_index :] if made and made.conversation_id == conversation_id else []

    async def save_finished() -> None:
        # An agent without the adapter reports no result. In a workflow, a replay wouldn't get the same one.
        made = None if place or opened.failure else captured.conversation
        last = made.messages[made.new_message_index :][-1:] if made else []
        has_answer = any(each.kind == "response" and each.state == "complete" for each in last)
        if not (has_answer and new_messages()):
            opened.has_other_run |= has_answer
            await opened.check_end()
        for result in opened.unsaved_results():
            await store.save(result, scope=scope)
        if made and has_answer and new_messages() and opened.saved is None:
            await store.save(made, scope=scope)

    async def save_so_far() -> None:
        if caller and (messages := await opened.to_save(caller)) and captured.conversation:
            turn = replace(captured.conversation, deferred_tool_requests=None)
            if isinstance(opened.failure, UsageLimitExceeded):
                turn = replace(turn, usage=RunUsage())  # Limits count all of it, so no later turn could begin.
            await save_rest(caller, store, turn, messages, scope)
            withdraw_finished(conversation_id, messages)
            if opened.loop:
                opened.loop.note_saved_cut(getattr(part, "content", "") for each in messages for part in each.parts)

    async def read_missed_calls() -> MissedCalls:
        with outside_runs():
            newest = await store.load(conversation_id, scope=scope)
        messages, known = newest.messages if newest else [], replies_in([*history, *new_messages()])
        replies = [cast("ModelResponse", messages[at]) for key, at in replies_in(messages).items() if key not in known]
        calls = [call for each in replies for call in each.tool_calls]
        return {(each.tool_name, model_output_digest(each.args_as_dict())) for each in calls} if replies else None

    history: list[ModelMessage] = []
    caller, place = CURRENT.get(), None
    if caller and caller.may_suspend and (execution := execution_of(caller)):
        place = TurnPlace(caller, execution, conversation_id)
    with (
        place.entered(partial(digests, caller)) if caller and place else nullcontext(),
        awaiting_save(place.scope, conversation_id) if place else nullcontext(),
        capture_run_conversation() as captured,
    ):
        if place and execution and not place.scope.inside:
            execution.control.direct_model_calls.captured = captured  # It hides the workflow's own capture.
        around = OPEN_TURN.get()
        OPEN_TURN.set(opened := OpenTurn(conversation_id, caller, around, new_messages, place, read_missed_calls))
        try:
            loaded = await store.load(conversation_id, scope=scope) or Conversation(conversation_id=conversation_id)
            history += loaded.messages
            with setting(ON_SAVE, (*ON_SAVE.get(), opened.note_save)):
                yield loaded
                await save_finished()
        except (asyncio.CancelledError, Exception) as error:
            if opened.failure or isinstance(error, asyncio.CancelledError):
                await save_so_far()
            raise
        else:
            if opened.failure:  # The block has caught it.
                await save_so_far()
        finally:
            OPEN_TURN.set(around)


def _without_last_text(messages: list[ModelMessage]) -> list[ModelMessage]:
    """If the messages end in a reply, keep only its tool calls."""
    match [each for each in messages if each.parts]:
        case [*earlier, ModelResponse() as last]:
            parts = [each for each in last.parts if each.part_kind != "text"]
            return [*earlier, replace(last, parts=parts)] if last.tool_calls else earlier
    return messages


def _with_all_results(messages: list[ModelMessage], outcomes: Mapping[str, Outcome]) -> list[ModelMessage]:
    """Give each open tool call a result. Pydantic AI's own text suggests that the call had no effect."""
    repaired = repair_messages(messages)
    for message in repaired:
        for part in message.parts:
            if isinstance(part, ToolReturnPart) and part.outcome == "interrupted":
                part.content, part.outcome = outcomes.get(part.tool_call_id, (NO_RESULT, "interrupted"))
    return repaired
