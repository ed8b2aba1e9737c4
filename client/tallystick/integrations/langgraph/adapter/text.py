"""Makes the text in the run's output agree with the replies in a graph's `messages`.

Middleware and later nodes can hide, change, remove or add a reply. A replay skips finished tasks, so a note says for
each reply in the output which call has emitted it, and has a digest of its text.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from itertools import takewhile
from typing import Final

from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, convert_to_messages
from langgraph.types import StateSnapshot
from pydantic import BaseModel

from tallystick._model.digests import digest_of
from tallystick.integrations._adapter.loop import Loop
from tallystick.integrations._adapter.reply_text import replace_texts
from tallystick.integrations.langgraph.adapter.checks import GUARDRAILS, MODEL, unchecked_reply
from tallystick.runs.call_identity.identity import call_name, call_parts, function_in
from tallystick.runs.notes import BEGUN, Note
from tallystick.runs.scope import Scope, outside_runs
from tallystick.workflows.execution import execution_of

BEFORE_MODEL: Final = ".before_model"


class GraphText:
    """The replies of one turn that are in the output."""

    def __init__(self, scope: Scope, turn: str) -> None:
        self._scope, self._turn, self._notes = scope, turn, scope.run.replay.notes

    def note(self, call: str, text: str | None, ns: str = "") -> None:
        """Record what a call in the task `ns` has in the output. None means that it is being replaced."""
        task = ns.partition("|")[0].rpartition(":")[2]
        value = {"reply_in": self._turn, "call": call, "task": task, "text": digest_of(text)}
        self._notes.replace(BEGUN, digest_of(["reply", call]), value)

    def forget(self, call: str) -> None:
        """Record that a call no longer has text in the output."""
        self._notes.withdraw(filter(None, [self._notes.get(BEGUN, digest_of(["reply", call]))]))

    async def withdraw_unfinished(self) -> None:
        """Withdraw the replies that earlier executions have left without a note. No graph has stored those."""
        if (execution := execution_of(self._scope)) is None:
            return
        run, output = self._scope.run, execution.control.output
        with outside_runs():
            for call in sorted(await output.earlier_steps_with_text()):
                is_model = function_in(call) == MODEL and call not in run.replay.stored.by_name
                if is_model and not (call in output.attempts or self._notes.get(BEGUN, digest_of(["reply", call]))):
                    output.begin_attempt(Scope(run, call), 1)

    async def revise(
        self,
        loop: Loop,
        state: StateSnapshot,
        start: Callable[[], Awaitable[object]],
        given: object,
        *,
        history: AsyncIterator[StateSnapshot],
        nodes: Collection[str],
        is_rejected: bool,
        is_cut: bool,
    ) -> None:
        """Withdraw the replies that the state lacks, and emit those since the user's last message that are missing.

        Args:
            start, given: a function that returns the state's values before the turn, and the turn's input.
            history: the states of the turn, from the newest to the oldest.
            nodes: without guardrails among them, a graph that has added no reply keeps its text.
            is_rejected: a guardrail has raised an error, or the turn is cut off and has guardrails.
            is_cut: the turn has been cancelled or has timed out.
        """
        # If the model's node hasn't ended after a complete reply, `wrap_model_call` was still checking that reply.
        is_rejected |= is_cut and MODEL in state.next
        unfinished = set() if is_rejected else {each.id for each in state.tasks if each.name in state.next}
        shown = [each for each in self._shown() if each.value["task"] not in unfinished]
        messages, digests = _messages(state.values), Counter(each.value["text"] for each in shown)
        if is_cut:
            unchecked = unchecked_reply(nodes, state)
            messages = [each for each in messages if each is not unchecked]
        elif is_rejected and any(each.name.endswith(GUARDRAILS) for each in state.tasks):
            last = next((each for each in reversed(messages) if isinstance(each, AIMessage)), None)
            messages = [each for each in messages if each is not last]
        if digests == Counter(map(digest_of, _replies(_since_user(messages)))):
            return
        old = _messages(await start())
        new = _without(messages, old)
        has_guardrails = any(each.endswith(GUARDRAILS) for each in nodes)
        if not (has_guardrails or is_rejected or any(isinstance(each, AIMessage) for each in new)):
            return
        wanted = _replies(_since_user(new))
        is_intact = old and not _without(old, messages) and digests <= Counter(map(digest_of, wanted))
        if not is_intact and any(each.endswith(BEFORE_MODEL) for each in nodes):
            wanted[:0] = _replies(_without(await _trimmed(history, _messages(state.values)), old))
        for text in _replies(_since_user(_without(_messages(given), old))):
            wanted = wanted[wanted[:1] == [text] :]
        surplus = digests - Counter(map(digest_of, wanted))
        earlier = [each for each in _replies(new[: len(new) - len(_since_user(new))]) if digest_of(each) in surplus]
        await self._show(loop, shown, earlier + wanted)

    def _shown(self) -> list[Note]:
        own = [each for each in self._notes.of_kind(BEGUN) if each.value.get("reply_in") == self._turn]
        return sorted(own, key=lambda each: call_parts(each.name)[2])

    async def _show(self, loop: Loop, shown: list[Note], wanted: list[str]) -> None:
        """The output only grows at its end, so the replies after a changed one are sent again."""
        changes, kept = dict[str, str](), 0
        for each in shown:
            if kept < len(wanted) and each.value["text"] == digest_of(wanted[kept]):
                kept += 1
            else:
                changes[each.value["call"]] = ""
        for at, text in enumerate(wanted[kept:], kept):
            call = call_name(self._scope.run.name, "reply", digest_of([self._turn, [each.name for each in shown]]), at)
            changes[call] = text
        for call in changes:  # After a crash, the next execution has to replace them again.
            self.note(call, None)
        with outside_runs():
            await self._notes.write()
            await replace_texts(loop, self._scope, changes)
        for call, text in changes.items():
            if text:
                self.note(call, text)
            else:
                self.forget(call)


async def _trimmed(states: AsyncIterator[StateSnapshot], messages: list[BaseMessage]) -> list[BaseMessage]:
    """Return the messages that middleware has removed before model calls, as it does to shorten the context."""
    found: list[BaseMessage] = []
    async for state in states:
        later, messages = messages, _messages(state.values)
        if any(each.name.endswith(BEFORE_MODEL) for each in state.tasks):
            found[:0] = _without(_since_user(messages), later)
    return found


def _messages(values: object) -> list[BaseMessage]:
    found = dict(values).get("messages", []) if isinstance(values, Mapping | BaseModel) else []
    with suppress(ValueError, TypeError, KeyError, NotImplementedError):  # A graph can keep anything under that name.
        return convert_to_messages(found if isinstance(found, list) else [found])
    return []


def _without(messages: list[BaseMessage], old: list[BaseMessage]) -> list[BaseMessage]:
    """Messages without ids are known by their places."""
    ids = {each.id for each in old if each.id}
    grown = messages[len(old) :] if messages[: len(old)] == old else messages
    return [each for each in grown if each.id not in ids]


def _since_user(messages: list[BaseMessage]) -> list[BaseMessage]:
    return [*takewhile(lambda each: not isinstance(each, HumanMessage), reversed(messages))][::-1]


def _replies(messages: list[BaseMessage]) -> list[str]:
    return [str(each.text) for each in messages if isinstance(each, AIMessage) and each.text]
