"""What a durable loop sees of its session: the items from before the turn, also in a replay, and then its own."""

from __future__ import annotations

import inspect
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final, cast

from agents import RunContextWrapper, Session, TResponseInputItem
from agents.memory import resolve_session_limit

from tallystick._connection.calls import SANDBOX
from tallystick._current_run import current_run
from tallystick._model.digests import digest_of
from tallystick._warnings import WarningCode
from tallystick.integrations._adapter.call_names import first_call_name
from tallystick.integrations._adapter.loop import (
    KEPT_PLACEHOLDER,
    NO_RESULT,
    PLACEHOLDERS,
    Loop,
    model_output_digest,
)
from tallystick.integrations._adapter.missed_turns import MissedCalls
from tallystick.integrations.openai_agents._copies import parsed_arguments
from tallystick.integrations.openai_agents._sessions import TallystickSession
from tallystick.runs.pitfalls import warn_once
from tallystick.runs.retry import RetryPolicy
from tallystick.runs.scope import CURRENT, Scope, outside_runs

_ALL: Final = 2**31 - 1
_OF_CALLS: Final = (
    "function_call",
    "function_call_output",
    "mcp_call",
    "mcp_approval_request",
    "mcp_approval_response",
)


class TurnSession:
    """Holds a turn's items back until `store`, so that a turn which ends early leaves no tool call without a result."""

    def __init__(self, session: Session, loop: Loop, context: object) -> None:
        self.session_id = session.session_id
        self.session_settings = getattr(session, "session_settings", None)
        self._session, self._loop = session, loop
        self._items: list[TResponseInputItem] = []
        self._earlier: dict[int | None, list[TResponseInputItem]] = {}
        self._copy_key = f"{type(session).__name__} {session.session_id}"
        self._has_ended = False
        self._writes: dict[str | None, tuple[list[TResponseInputItem], int]] = {}
        self._added: set[str | None] = set()
        self._whole_parts: set[str] = set()
        """The parts that begin the turn again, since the session had lost those before them."""
        self._options: dict[str, Any] = {}
        if "wrapper" in inspect.signature(session.get_items).parameters:
            self._options["wrapper"] = context if isinstance(context, RunContextWrapper) else RunContextWrapper(context)

    async def missed_calls(self) -> MissedCalls:
        """Return the tool calls that the session has got from other turns since this one read it."""
        if not (items := await self._missed_items()):
            return None
        calls = [each for each in items if each.get("type") == "function_call"]
        return {(each["name"], model_output_digest(parsed_arguments(each["arguments"]))) for each in calls}

    async def _missed_items(self) -> list[Any]:
        if not self._earlier:
            return []
        items, seen = await self._read(_ALL), max(self._earlier.values(), key=len)
        if None in self._earlier or not seen:
            start = len(seen)
        else:  # With a limit, the turn has read only the end of the history.
            ends = (end for end in range(len(items), 0, -1) if items[end - 1] == seen[-1])
            start = next((end for end in ends if items[max(0, end - len(seen)) : end] == seen), len(items))
        return _without(items[start:], await self._own_parts())

    async def _own_parts(self) -> list[Any]:
        """Return the items that the session has got of this turn each time that it was cut off."""
        scope, items = cast("Scope", self._loop.scope), list[Any]()
        for number in itertools.count(1):
            name = first_call_name("session/read", f"part {number}", scope.identity, self._loop.id)
            with outside_runs():
                found = await scope.run.replay.log.find(name)
            if not (found and found.is_completed):
                break
            items += cast("list[Any]", found.result["whole"] if isinstance(found.result, dict) else found.result)
        return items

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        limit = resolve_session_limit(limit, self.session_settings)
        if (sandbox := SANDBOX.get()) and self._copy_key in sandbox.conversations:
            self._earlier.setdefault(limit, sandbox.conversations[self._copy_key])
        if limit not in self._earlier and None in self._earlier and not self._loop.has_begun("session/read", limit):
            # The SDK looks at the last items after some errors, which a replay may meet in another place.
            self._earlier[limit] = self._earlier[None]
        if limit not in self._earlier:
            items = await self._read(limit)
            if limit is None:  # The whole history would make each turn larger than the one before.
                self._earlier[limit] = items[: await self._first("length", len(items))]
            else:
                self._earlier[limit] = await self._first(limit, items)
        items = self._earlier[limit] + self._items
        return items if limit is None else items[max(0, len(items) - limit) :]

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        self._items += items

    async def pop_item(self) -> TResponseInputItem | None:
        return self._items.pop() if self._items else None

    async def clear_session(self) -> None:
        self._items.clear()

    def drop_answer(self) -> None:
        """Remove the answer at the end. The SDK adds it even if its guardrails were cancelled."""
        while any(each.get("role") == "assistant" or each.get("type") == "reasoning" for each in self._items[-1:]):
            self._items.pop()

    def lacking(self, tool_items: Sequence[Any]) -> list[Any]:
        """Return those of the items that the SDK hasn't added."""
        return _without(tool_items, self._items, only_counts_calls=True)

    async def store(self, tool_items: Sequence[Any] = (), reply: Sequence[Any] = ()) -> None:
        """Add the turn's items to the session once. After a cancel, pass the items that the SDK may still lack.

        A turn that is cut off is added as far as it has got. If a later execution gets further, it adds the rest.
        """
        self._has_ended |= not (tool_items or reply)
        await self._store(tool_items, reply)

    async def store_prompt(self) -> None:
        """Add what the session has got of a turn that was cancelled before any tool call, such as its input."""
        await self._store((), ())

    async def _store(self, tool_items: Sequence[Any], reply: Sequence[Any]) -> None:
        self._has_ended |= self._loop.has_begun("session/add", None)
        items = self._items + self.lacking(tool_items)
        if not any(each.get("role") == "assistant" for each in self._items[-1:]):
            items += reply
        if not self._has_ended:
            items = _with_closed_approvals(items)
        whole = items
        for number in itertools.count(1):
            part = f"part {number}"
            if part not in self._writes:  # Otherwise a cancel has interrupted this method.
                if not self._loop.has_begun("session/read", part) and (self._has_ended or not items):
                    break
                await self._add_part(part, items, whole)
            items = _without(whole if part in self._whole_parts else items, self._writes[part][0])
        if self._has_ended:
            if self._writes and None not in self._writes and await self._read_once("cleared", self._lacks_parts):
                items = whole
            if items is not whole and self._loop.scope and self._has_outdated_result(whole):
                self._loop.scope.run.replay.notes.warn(KEPT_PLACEHOLDER, code=WarningCode.CONVERSATION_DIFFERS)
            await self._add(None, items)

    def _has_outdated_result(self, whole: list[Any]) -> bool:
        """Return whether a part of the turn has a placeholder for a tool call that has a real result by now."""
        parts: list[Any] = [each for part, (items, _) in self._writes.items() if part for each in items]
        cut = {each["call_id"] for each in parts if each.get("output") in PLACEHOLDERS}
        return any(each.get("call_id") in cut and each not in parts for each in whole if "output" in each)

    async def _add_part(self, part: str, rest: list[TResponseInputItem], whole: list[TResponseInputItem]) -> None:
        async def choose() -> object:
            return {"whole": whole} if await self._lacks_parts() else rest

        if isinstance(items := await self._read_once(part, choose), dict):
            self._whole_parts.add(part)
            items = items["whole"]
        await self._add(part, items)

    async def _lacks_parts(self) -> bool:
        """Return whether the session has lost all tool calls of the turn's parts, so the rest would make no sense."""
        calls = {each.get("call_id") for items, _ in self._writes.values() for each in items} - {None}
        return bool(calls) and calls.isdisjoint(each.get("call_id") for each in await self._read(_ALL))

    async def _add(self, part: str | None, items: list[TResponseInputItem]) -> None:
        async def length() -> int:
            return len(await self._read(_ALL))

        session, scope = self._session, self._loop.scope
        if sandbox := SANDBOX.get():  # A trial has a copy, whichever class the session has.
            sandbox.conversations[self._copy_key] = [*max(self._earlier.values(), key=len, default=[]), *items]
            return
        if part not in self._writes:  # Otherwise a cancel has interrupted this write, which must stay the same.
            takes_key, end = isinstance(session, TallystickSession), f"end before {part}" if part else "end"
            self._writes[part] = items, 0 if takes_key else await self._read_once(end, length)
        items, start = self._writes[part]
        key = digest_of([scope.run.effect_seed, scope.id, self._loop.id, part]) if scope and scope.run.workflow else ""

        async def add() -> None:
            if step := CURRENT.get():  # After a kill, changed code must see that the session may have this turn.
                await step.run.replay.log.store_begin(step.inside)
            if isinstance(session, TallystickSession) and (run := current_run()):
                await session.add_items(items, idempotency_key=key or run.effect_key)
            else:
                stored = await self._read(_ALL)
                if not any(stored[at : at + len(items)] == items for at in range(start, len(stored))):
                    await session.add_items(items, **self._options)

        if part not in self._added:
            self._loop.skip_interrupted("session/add", part)
            await self._loop.call("session/add", part, add, RetryPolicy())
            self._added.add(part)
        if items and not isinstance(session, TallystickSession) and not await self._read(1):
            warn_once(
                "a session has lost its turn. A replay repeats clear_session and pop_item, so put them in steps",
                code=WarningCode.CONVERSATION_DIFFERS,
            )

    async def _read(self, limit: int | None) -> list[TResponseInputItem]:
        with outside_runs():
            return await self._session.get_items(limit, **self._options)

    async def _first(self, place: str | int, value: object) -> Any:
        """Return the value that the first execution had here."""

        async def keep() -> object:
            return value

        return await self._read_once(place, keep)

    async def _read_once(self, place: str | int, read: Callable[[], Awaitable[object]]) -> Any:
        """Return the result of `read` as a step, so that a replay doesn't call it."""
        self._loop.skip_interrupted("session/read", place)
        return await self._loop.call("session/read", place, read, RetryPolicy())


def _with_closed_approvals(items: list[Any]) -> list[Any]:
    """Withdraw each approval of a hosted call that has no result, since the next turn would make that call again."""
    made = {each.get("approval_request_id") for each in items if each.get("type") == "mcp_call"}
    return [
        {**each, "approve": False, "reason": NO_RESULT}
        if each.get("approve") and each.get("approval_request_id") not in made
        else each
        for each in items
    ]


def _without(items: Iterable[Any], known: Iterable[Any], *, only_counts_calls: bool = False) -> list[Any]:
    """Return the items beyond the known ones. Texts aren't compared, since a prompt or a result may have changed.

    Reasoning stays or goes with the item that follows it, as OpenAI demands. With `only_counts_calls`, so does
    everything else that stands beside the tool calls of a reply.
    """

    def kind(item: Any) -> object:
        return item.get("role") or item.get("type"), item.get("call_id") or item.get("approval_request_id")

    left, rest, leading = Counter(map(kind, known)), list[Any](), list[Any]()
    for each in items:
        if each.get("type") == "reasoning" or (only_counts_calls and each.get("type") not in _OF_CALLS):
            leading.append(each)
            continue
        left[kind(each)] -= 1
        if left[kind(each)] < 0:
            rest += [*leading, each]
        leading.clear()
    return rest
