"""Compares states and contexts with the conditions that runs wait for, but only after they have changed."""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final, Protocol, cast

from tallystick._model.digests import value_digest
from tallystick._model.selection import MISSING, value_at
from tallystick.errors import NotFound, Refused, TallystickError
from tallystick_node.core import limits
from tallystick_node.core.contexts import ContextEvent
from tallystick_node.core.json_values import JsonValue, load_json, parse_pointer
from tallystick_node.core.state_machine import AgentEvent, Event
from tallystick_node.core.types import Target
from tallystick_node.core.workflows.conditions import Condition, Source, WakeRuns
from tallystick_node.core.workflows.runs import RunsResult
from tallystick_node.host import periodic
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.storage.state.queries import Head, StateQueries

log = logging.getLogger(__name__)

BETWEEN_COMPARISONS_S: Final = 0.2
"""The changes within this time share one comparison with the values that runs wait for."""

_LEADERSHIP_S: Final = 0.5
"""How often a node with such runs looks whether it has become the leader."""
_TIMEOUT_S: Final = 5.0
_SOURCES_AT_ONCE: Final = 50
_SPARE_SOURCES: Final = 1000
_EMPTY: Final = frozenset(value_digest(load_json(text)).hex() for text in (b"0", b'""', b"[]", b"{}"))
"""The digests of what the views of a context show before their first edit."""


class ContextValues(Protocol):
    async def __call__(self, source: Source, roots: Collection[str], majority_s: float | None, /) -> bytes:
        """Return these roots of a context as JSON, or all roots if there are none. `majority_s` is as for `read`."""
        ...


class Content:
    """A state or the roots of a context. `text` is None if the agent or the context doesn't exist."""

    def __init__(self, text: bytes | None) -> None:
        self.exists: Final = text is not None
        self._root = load_json(text or b"null")
        self._digests: dict[str, str] = {}

    def value_at(self, path: str) -> JsonValue:
        """Return the value at a JSON Pointer, or None if there is none."""
        parts = list(parse_pointer(path))
        value = value_at(self._root, [*parts])
        if value is MISSING and parts[2:]:  # Maps have keys such as "t1/status", whose slash is easily left unescaped.
            value = value_at(self._root, [parts[0], "/".join(parts[1:])])
        return None if value is MISSING else cast("JsonValue", value)

    def meets(self, condition: Condition) -> bool:
        """Return whether the value is the awaited one."""
        is_root = not condition.branch and condition.path.count("/") <= 1
        if is_root and condition.digest in _EMPTY and self.value_at(condition.path) is None:
            return self.exists and not condition.differs
        if condition.path not in self._digests:
            self._digests[condition.path] = value_digest(self.value_at(condition.path)).hex()
        return (self._digests[condition.path] == condition.digest) != condition.differs

    def wakes(self, condition: Condition) -> bool:
        """A run also learns that its target was created, so that it later notices a deletion."""
        return self.exists != condition.has_existed or self.meets(condition)


class ValueChanges:
    """Reports changes to streams, and on the leader wakes suspended runs. It listens to the applier."""

    def __init__(self, log: ReplicatedLog, reads: StateQueries, contexts: ContextValues) -> None:
        self._log, self._reads, self._rows, self._contexts = log, reads, reads.workflows, contexts
        self._streams: dict[tuple[str, str], dict[Callable[[], None], None]] = {}
        self._awaited: dict[tuple[str, str], set[Source]] = {}
        self._changed: set[Source] = set()
        self._has_news = asyncio.Event()
        self._term: int | None = None
        self._most_awaited = 0

    def on_events(self, events: Sequence[Event]) -> None:
        if not events:  # A snapshot has replaced the state.
            self._term = None
            self._has_news.set()
            for names in self._streams:
                self.on_change(*names)
        while self._rows.new_conditions:
            namespace, text = self._rows.new_conditions.pop()
            self._has_news.set()
            if self._term is not None:
                self._await(Condition.of(text).source(namespace))
        for event in events if self._awaited or self._streams else ():
            if isinstance(event, ContextEvent):
                self.on_change(event.namespace, event.name)
            elif isinstance(event, AgentEvent):
                self.on_change(*event.target[:2])

    def on_change(self, namespace: str, name: str) -> None:
        """Record that the agent or the context of this name may have changed."""
        for notify in self._streams.get((namespace, name), ()):
            notify()
        if sources := self._awaited.get((namespace, name)):
            self._changed |= sources
            self._has_news.set()

    @contextmanager
    def listening(self, source: Source, notify: Callable[[], None]) -> Iterator[None]:
        """Within the block, call `notify` whenever the source may have changed."""
        streams = self._streams.setdefault(source[:2], {})
        streams[notify] = None
        try:
            yield
        finally:
            del streams[notify]
            if not streams:
                del self._streams[source[:2]]

    async def read(self, source: Source, conditions: Sequence[Condition], majority_s: float | None = None) -> Content:
        """Return what these conditions are about: as this node has it, or as a majority does within `majority_s`."""
        with suppress(NotFound):
            if not source.branch:
                paths = [parse_pointer(each.path) for each in conditions]
                roots = {path[0] for path in paths} if all(paths) else ()
                return Content(await self._contexts(source, roots, majority_s))
            if majority_s is not None:
                await self._log.catch_up(majority_s)
            found = await self._log.read_or_stop_async(lambda: self._reads.state(Target(*source), Head()))
            return Content(found.state)
        return Content(None)

    async def run(self) -> None:
        """Wake runs until this task is cancelled."""
        self._term = None
        if not self._log.read_or_stop(self._rows.all_conditions):
            await self._has_news.wait()
        while True:
            # Waits also end by timeouts and cancels. Loading them again forgets their sources.
            if self._term != self._log.leading_term or len(self._awaited) > self._most_awaited:
                self._load()
            self._has_news.clear()
            changed, self._changed = sorted(self._changed), set()
            for at in range(0, len(changed), _SOURCES_AT_ONCE):
                await asyncio.gather(*map(self._compare, changed[at : at + _SOURCES_AT_ONCE]))
            if changed:
                await asyncio.sleep(BETWEEN_COMPARISONS_S)
            with suppress(TimeoutError):
                async with periodic.timeout(_LEADERSHIP_S):
                    await self._has_news.wait()

    def _load(self) -> None:
        self._term, self._awaited, self._changed = self._log.leading_term, {}, set()
        for namespace, text in () if self._term is None else self._log.read_or_stop(self._rows.all_conditions):
            self._await(Condition.of(text).source(namespace))
        self._most_awaited = 2 * len(self._awaited) + _SPARE_SOURCES

    def _await(self, source: Source) -> None:
        self._awaited.setdefault(source[:2], set()).add(source)
        self._changed.add(source)

    async def _compare(self, source: Source) -> None:
        counts = self._log.read_or_stop(functools.partial(self._rows.conditions, source.namespace, source.prefix))
        conditions = {Condition.of(text): count for text, count in counts}
        if not conditions:
            (sources := self._awaited.get(source[:2], set())).discard(source)
            if not sources:
                self._awaited.pop(source[:2], None)
            return
        try:
            try:
                async with asyncio.timeout(_TIMEOUT_S):
                    content = await self.read(source, list(conditions))
                due = {each: not content.meets(each) for each in conditions if content.wakes(each)}
            except Refused:  # The content can't be read, and the runs get that error when they look themselves.
                due = dict.fromkeys(conditions, False)
            await self._wake(
                source.namespace, [(each.text, due[each]) for each in due for _ in range(conditions[each])]
            )
        except (TallystickError, TimeoutError) as error:
            log.debug("could not wake waiting runs; retrying", extra={"event": "runs_not_woken", "why": str(error)})
            self._changed.add(source)

    async def _wake(self, namespace: str, waits: list[tuple[str, bool]]) -> None:
        """Wake a run for each condition and `is_unmet`, in entries that don't hold up the nodes for long."""
        now = self._log.unix_ms()
        for at in range(0, len(waits), limits.RUNS_WOKEN_AT_ONCE):
            some = dict.fromkeys(waits[at : at + limits.RUNS_WOKEN_AT_ONCE])
            commands = [(WakeRuns(now, namespace, *each), "") for each in some]
            await self._log.submit_all(commands, _TIMEOUT_S, RunsResult)
