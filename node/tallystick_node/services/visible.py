"""Limits listings and watches to the agents, contexts and namespaces that the caller may read.

A listing reads only the ranges of names that the caller's grants cover, so its pages are full, and hidden names cost
nothing. Questions are the exception, since their names have only a digest of their agent: for a grant with a prefix,
each agent that has questions is looked at once.

A caller who may not read all agents gets questions only with a prefix of theirs, and no leases of pauses.
"""

from __future__ import annotations

import asyncio
import bisect
import itertools
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import lru_cache, partial

from tallystick._model.names import QUESTIONS
from tallystick._model.question_names import questions_prefix
from tallystick.errors import NotFound
from tallystick_node.access.limits import ASKERS_IN_MEMORY, FILTERS_IN_MEMORY, RANGES_AT_ONCE
from tallystick_node.access.owned_names import OWNED, owned_prefix, prefixes_of_names
from tallystick_node.access.permissions import Permissions, Scope
from tallystick_node.access.rules import Right
from tallystick_node.core import limits
from tallystick_node.core.contexts import ContextEvent
from tallystick_node.core.json_values import load_json
from tallystick_node.core.logs import MutationEvent
from tallystick_node.core.retention import RetentionEvent
from tallystick_node.core.schemas import SchemaEvent
from tallystick_node.core.state_machine import Event
from tallystick_node.core.types import LogRecord, Target
from tallystick_node.encoding.mutations import decode_mutation
from tallystick_node.services.askers import AskerIndex
from tallystick_node.services.replicated_log import ReplicatedLog, page_items
from tallystick_node.storage.pages import NameRange, Page, take_page
from tallystick_node.storage.state.queries import Head, StateQueries

type Rights = Callable[[], Permissions | None]
"""Returns the caller's rights at this moment, or None if no rules are enforced."""

type Narrow = Callable[[NameRange], NameRange]
"""Returns the first visible part of a range. All names before its end are dealt with; it may be empty."""


def unrestricted() -> None:
    """The `Rights` of a caller to whom no rules apply."""


async def visible_page[ItemT](
    log: ReplicatedLog,
    prefix: str,
    after: str,
    limit: int,
    narrow: Narrow,
    read: Callable[[int, NameRange], Page[ItemT]],
    size_of: Callable[[ItemT], int] = lambda _item: 0,
) -> Page[ItemT]:
    """Return a page of the visible items with a name prefix. `read` returns the first ones of a range after `after`."""
    limit = page_items("limit", limit)
    rest, items, size_bytes = NameRange.with_prefix(prefix).cut(first=after), list[ItemT](), 0
    for count in itertools.count(1):
        if rest.is_empty:
            break
        part = log.read_or_stop(partial(narrow, rest))
        if not part.is_empty:
            page = log.read_or_stop(partial(read, max(1, limit - len(items)), part))
            items += page.items
            size_bytes += sum(map(size_of, page.items))
            if page.more or len(items) > limit or size_bytes > limits.PAGE_BYTES:
                return Page(take_page(items, limit, limits.PAGE_BYTES, size_of).items, more=True)
        rest = rest.cut(first=part.end)
        if count % RANGES_AT_ONCE == 0:
            await asyncio.sleep(0)
    return Page(items, more=False)


async def newest_page(
    log: ReplicatedLog,
    prefix: str,
    limit: int,
    narrow: Narrow,
    read: Callable[[NameRange, int], tuple[list[LogRecord], str]],
) -> Page[LogRecord]:
    """Return the visible logs with a name prefix that were written last.

    It looks at all of them, since an index by time would make every write slower.

    Args:
        read: returns the newest logs of the first part of a range, and the name at which that part ends.
    """
    limit = page_items("limit", limit)
    rest, newest = NameRange.with_prefix(prefix), list[LogRecord]()
    while not rest.is_empty:
        part = log.read_or_stop(partial(narrow, rest))
        found, end = ([], part.end) if part.is_empty else log.read_or_stop(partial(read, part, limit + 1))
        newest = sorted((*newest, *found), key=lambda each: -each.position)[: limit + 1]
        rest = rest.cut(first=end)
        await asyncio.sleep(0)
    return Page(newest[:limit], more=len(newest) > limit)


def namespaces(rights: Rights) -> Narrow:
    """Narrow to the namespaces in which the caller may read anything."""
    granted = rights()
    ranges = None if granted is None else _ranges(granted.namespaces(Right.READ))
    return lambda rest: rest if ranges is None else _first_of(ranges, rest)


def contexts(rights: Rights, namespace: str) -> Narrow:
    """Narrow to the contexts that the caller may read."""

    def narrow(rest: NameRange) -> NameRange:
        granted = rights()
        if granted is None:
            return rest
        return _first_of(_ranges(granted.in_namespace(Right.READ, namespace).contexts), rest)

    return narrow


def agents(rights: Rights, namespace: str) -> Narrow:
    """Narrow to the agents that the caller may read. `VisibleLogs` also finds their questions."""

    def narrow(rest: NameRange) -> NameRange:
        granted = rights()
        if granted is None:
            return rest
        return _first_of(_agent_ranges(granted.in_namespace(Right.READ, namespace).agents), rest)

    return narrow


def agent_ranges(rights: Rights, namespace: str) -> Sequence[NameRange]:
    """Return the names of the agents that the caller may read now, as sorted, disjoint ranges."""
    granted = rights()
    return (NameRange(),) if granted is None else _agent_ranges(granted.in_namespace(Right.READ, namespace).agents)


class VisibleLogs:
    """Finds the logs that a caller may read, those of questions included. Its functions query the database."""

    def __init__(self, reads: StateQueries) -> None:
        self._reads = reads
        self._askers: OrderedDict[str, str] = OrderedDict()
        """Agents by the prefix of their questions. The digest proves an entry, so none becomes stale."""
        self._index = AskerIndex(reads, self._asker)

    def agents(self, rights: Rights, namespace: str, prefix: str) -> Narrow:
        """Narrow a listing with this prefix."""
        if not prefix.startswith(QUESTIONS):
            return agents(rights, namespace)

        def narrow(rest: NameRange) -> NameRange:
            granted = rights()
            return rest if granted is None else self._first_questions(_asking(granted, namespace), namespace, rest)

        return narrow

    async def asked_by(self, log: ReplicatedLog, namespace: str, prefix: str, narrow: Narrow) -> Narrow:
        """Narrow a listing of questions further, to those of the agents with a prefix."""
        ranges = await log.read_in_steps(self._index.search(namespace, prefix))
        return lambda rest: part if (part := _first_of(ranges, rest)).is_empty else narrow(part)

    def events(self, rights: Rights, namespace: str, prefix: str) -> Callable[[Event], bool] | None:
        """Return the test for events of a watch with this prefix, by the rules of this moment. None: all pass."""
        granted = rights()
        if granted is None or (readable := granted.in_namespace(Right.READ, namespace)).is_whole:
            return None
        asking = _asking(granted, namespace) if prefix.startswith(QUESTIONS) else ()

        def is_visible(event: Event) -> bool:
            if isinstance(event, ContextEvent):
                return event.name in readable.contexts
            if isinstance(event, SchemaEvent | RetentionEvent):
                return bool(readable)
            target: Target | None = getattr(event, "target", None)
            if target is None:  # of team checkpoints, which need the whole namespace
                return False
            if not target.agent.startswith(OWNED) or readable.agents.covers_prefix(""):
                return target.agent in readable.agents
            return any(self._has_asker(scope, target, event) for scope in asking)

        return is_visible

    def known_asker(self, name: str) -> str:
        """Return the agent that a question belongs to, if it was looked up, else ""."""
        return self._askers.get(owned_prefix(name), "") if name.startswith(QUESTIONS) else ""

    def _first_questions(self, asking: Sequence[Scope], namespace: str, rest: NameRange) -> NameRange:
        if any(scope.covers_prefix("") for scope in asking):
            return rest
        if not any(scope.prefixes for scope in asking):
            return _first_of(_question_ranges(*asking), rest)
        names = self._reads.agent_names(namespace, QUESTIONS, "", 1, rest).items
        if not names:
            return rest.cut(first=rest.end)
        asker = self._asker(Target(namespace, names[0]))
        end = (NameRange.with_prefix(questions_prefix(asker)) if asker else NameRange.of_name(names[0])).end
        is_visible = asker and any(asker in scope for scope in asking)
        return rest.cut(first=names[0] if is_visible else end, end=end)

    def _has_asker(self, scope: Scope, target: Target, event: Event) -> bool:
        if scope.covers_prefix("") or owned_prefix(target.agent) in prefixes_of_names(scope):
            return True
        return bool(scope.prefixes) and self._asker(target, event) in scope

    def _asker(self, target: Target, event: Event | None = None) -> str:
        """Return the agent that a question belongs to; "" if it is none, or has ended and its agent is forgotten."""
        prefix = owned_prefix(target.agent)
        if prefix not in self._askers:
            match self._question(target, event):
                case {"agent": str(agent)} if questions_prefix(agent) == prefix:
                    self._askers[prefix] = agent
                case _:
                    return ""
            if len(self._askers) > ASKERS_IN_MEMORY:
                self._askers.popitem(last=False)
        self._askers.move_to_end(prefix)
        return self._askers[prefix]

    def _question(self, target: Target, event: Event | None) -> object:
        if isinstance(event, MutationEvent) and event.seq == 1:  # its log may be gone already
            operations = decode_mutation(event.raw).operations
            return load_json(operations[0].value) if operations and operations[0].value else None
        try:
            state = load_json(self._reads.read_state(target, Head()).state)
        except NotFound:
            return None
        return state.get("question") if isinstance(state, dict) else None


def _asking(granted: Permissions, namespace: str) -> tuple[Scope, Scope]:
    """Return the agents whose questions a caller may read."""
    return granted.in_namespace(Right.READ, namespace).agents, granted.in_namespace(Right.ANSWER, namespace).agents


def _first_of(ranges: Sequence[NameRange], rest: NameRange) -> NameRange:
    at = bisect.bisect_right(ranges, rest.first, key=lambda each: each.end)
    return rest.cut(*ranges[at]) if at < len(ranges) else rest.cut(first=rest.end)


@lru_cache(FILTERS_IN_MEMORY)
def _ranges(scope: Scope) -> Sequence[NameRange]:
    """Return the names of a scope as sorted, disjoint ranges."""
    return sorted([*map(NameRange.of_name, scope.names), *map(NameRange.with_prefix, scope.prefixes)])


@lru_cache(FILTERS_IN_MEMORY)
def _agent_ranges(scope: Scope) -> Sequence[NameRange]:
    """Return the ranges of a scope without the reserved names, unless it has all agents."""
    ranges = _ranges(scope)
    for owned in () if scope.covers_prefix("") else map(NameRange.with_prefix, OWNED):
        parts = [part for each in ranges for part in (each.cut(end=owned.first), each.cut(first=owned.end))]
        ranges = [part for part in parts if not part.is_empty]
    return ranges


@lru_cache(FILTERS_IN_MEMORY)
def _question_ranges(*scopes: Scope) -> Sequence[NameRange]:
    return sorted({NameRange.with_prefix(questions_prefix(name)) for scope in scopes for name in scope.names})
