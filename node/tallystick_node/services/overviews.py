"""Counts and lists the agents of a namespace by activity. `tallystick.Activity` and `StopReason` define them.

All callers share one index of the namespace, in memory. Reads keep it up to date, so writes cost nothing more: the
first looks at all agents, later ones at those with events since. The work is done in batches, with writes in between.
An agent that changes after it was looked at has an event after the index's `position`, and so is looked at again.
"""

from __future__ import annotations

import asyncio
import heapq
from bisect import bisect_left, insort
from collections import Counter, OrderedDict
from collections.abc import Collection, Generator, Iterator, Reversible, Sequence
from functools import partial
from itertools import filterfalse, islice
from typing import Final, NamedTuple

from tallystick._model.names import PAUSES, QUESTIONS
from tallystick._model.overview import Activity, AgentSummary, StopReason
from tallystick._model.question_names import questions_prefix
from tallystick._model.step_names import ERROR_CHARS, is_bookkeeping, is_error, run_step_of
from tallystick.v1 import state_pb2
from tallystick_node.access.owned_names import OWNED, owned_prefix, pauses_prefix
from tallystick_node.core import runs
from tallystick_node.core.checks import check_name, is_name
from tallystick_node.core.json_values import load_json
from tallystick_node.core.steps import StepStatus
from tallystick_node.core.types import MAIN, LogRecord
from tallystick_node.core.workflows.records import RunStatus, Text
from tallystick_node.encoding.mutations import decode_mutation
from tallystick_node.services.replicated_log import ReplicatedLog, page_items
from tallystick_node.services.visible import Rights, agent_ranges, unrestricted
from tallystick_node.storage import limits
from tallystick_node.storage.pages import NameRange
from tallystick_node.storage.state.activities import LONG_LOG, EndedLease
from tallystick_node.storage.state.queries import Head, StateQueries

_STEPS_OF_RUNS: Final = (runs.PREFIX, runs.ONCE_PREFIX)

_BY_STATUS: Final = {
    str(StepStatus.BEGUN.value): StopReason.UNKNOWN_OUTCOME,
    str(StepStatus.FAILED.value): StopReason.STEP_FAILED,
}

_SMALL_BATCHES: Final = 4
"""Agents with leases, questions or changes take about this many times longer to look at."""


class Listing(NamedTuple):
    """The agents to count, and the page of them to list. `activity` None lists all."""

    namespace: str
    prefix: str
    after: str
    limit: int
    activity: Activity | None


class Overview(NamedTuple):
    """As `tallystick.Overview`, with a global position as its revision."""

    counts: dict[Activity, int]
    agents: list[AgentSummary]
    next_after: str
    position: int
    is_complete: bool


class Overviews:
    """Serves overviews. Callers wait for their consistency first."""

    def __init__(self, log: ReplicatedLog, reads: StateQueries) -> None:
        self._log = log
        self._reads = reads
        self._indexes: OrderedDict[str, ActivityIndex] = OrderedDict()
        self._one_batch = asyncio.Lock()
        """So other calls wait for one batch in each round of the event loop, however many overviews are read."""

    async def read(self, listing: Listing, rights: Rights = unrestricted) -> Overview:
        """Return the overview of the agents that the caller may read.

        Raises:
            Invalid: a name or the limit is not valid.
        """
        check_name("namespace", listing.namespace)
        if listing.prefix:
            check_name("prefix", listing.prefix)
        listing = listing._replace(limit=page_items("limit", listing.limit))
        position = self._reads.position
        for _ in range(limits.OVERVIEW_BATCHES):
            if self._index(listing.namespace).has_reached(position):
                break
            async with self._one_batch:
                self._advance(listing.namespace)
                await asyncio.sleep(0)
        # Nothing is awaited from here on, so the rules are at least as new as the result.
        index, wanted = self._index(listing.namespace), NameRange.with_prefix(listing.prefix)
        ranges = [each.cut(*wanted) for each in agent_ranges(rights, listing.namespace)]
        counts = {activity: sum(map(len, _places(names, ranges))) for activity, names in index.names.items()}
        names = _first_names(index, listing, ranges)
        agents = self._log.read_or_stop(partial(self._summaries, index, listing.namespace, names[: listing.limit]))
        next_after = agents[-1].name if len(names) > listing.limit else ""
        return Overview(counts, agents, next_after, index.position, index.has_reached(position) and not index.is_cut)

    def _index(self, namespace: str) -> ActivityIndex:
        index = self._indexes.get(namespace)
        if index is None or not 0 <= self._reads.position - index.position <= limits.OVERVIEW_GAP_EVENTS:
            index = self._indexes[namespace] = ActivityIndex(self._reads, namespace)
        self._indexes.move_to_end(namespace)
        if len(self._indexes) > limits.OVERVIEW_NAMESPACES:
            self._indexes.popitem(last=False)
        return index

    def _advance(self, namespace: str) -> None:
        index = self._index(namespace)
        del self._indexes[namespace]  # it is not kept if the batch fails
        self._log.read_or_stop(index.advance)
        others = sum(map(len, self._indexes.values()))
        while self._indexes and others + len(index) > limits.OVERVIEW_AGENTS:
            others -= len(self._indexes.popitem(last=False)[1])
        self._indexes[namespace] = index

    def _summaries(self, index: ActivityIndex, namespace: str, names: Sequence[str]) -> list[AgentSummary]:
        logs = self._reads.activities.logs(namespace, names)
        return [
            AgentSummary(
                name=name,
                activity=index.activity(name),
                seq=logs[name].seq if name in logs else 0,
                time_unix_ms=logs[name].time_unix_ms if name in logs else 0,
                holder=index.holders.get(name, ""),
                questions=index.questions[name],
                stop_reason=index.stop_reasons.get(name),
                error=index.error(logs[name]) if name in logs else None,
            )
            for name in names
        ]


def _places(names: Sequence[str], ranges: Sequence[NameRange]) -> Iterator[range]:
    """Yield the indexes of the sorted names that are in each range."""
    for first, end in ranges:
        yield range(bisect_left(names, first), bisect_left(names, end))


def _first_names(index: ActivityIndex, listing: Listing, ranges: Sequence[NameRange]) -> list[str]:
    """Return the names of a page, and one more if there is one."""
    rest = [each.cut(first=NameRange.of_name(listing.after).end) for each in ranges]

    def visible(names: Sequence[str]) -> Iterator[str]:
        return (names[at] for places in _places(names, rest) for at in places)

    listed = [visible(names) for activity, names in index.names.items() if listing.activity in (None, activity)]
    return list(islice(heapq.merge(*listed), listing.limit + 1))


class _Stop(NamedTuple):
    """Why a program has stopped. `error` is the name of the step, or the number of the run, that has its error."""

    reason: StopReason
    error: str | int = ""


class ActivityIndex:
    """The agents of a namespace by activity. Call `advance` until `has_reached` the wanted position.

    Attributes:
        position: all events up to this global position are included, once all agents were looked at.
        is_cut: agents or questions were left out, because there are too many.
        names: sorted, for each activity.
        holders, questions, stop_reasons: by agent, of those that have one.
    """

    def __init__(self, reads: StateQueries, namespace: str) -> None:
        self._reads = reads
        self._queries = reads.activities
        self._namespace = namespace
        self.position = reads.position
        self.is_cut = False
        self.names: dict[Activity, list[str]] = {activity: [] for activity in Activity}
        self.holders: dict[str, str] = {}
        self.questions = Counter[str]()
        self.stop_reasons: dict[str, StopReason] = {}
        self._errors: dict[str, str | int] = {}
        self._activities: dict[str, Activity] = {}
        """Of the agents that are not idle."""
        self._askers: dict[str, str] = {}
        """Agents by the names of their open questions."""
        self._pauses: set[str] = set()
        """Name prefixes of the pauses that are asked for."""
        self._pause_prefixes: dict[str, list[str]] = {}
        """By agent, the prefixes that pauses of its held leases would have. `_pausable` is the reverse."""
        self._pausable: dict[str, str] = {}
        self._has_all = False
        self._work = self._batches()

    def __len__(self) -> int:
        return sum(map(len, self.names.values()))

    def has_reached(self, position: int) -> bool:
        """Return whether all agents are included, with their events up to a global position."""
        return self._has_all and self.position >= position

    def advance(self) -> None:
        """Do one batch of work. After an exception, the index must be dropped."""
        next(self._work)

    def activity(self, name: str) -> Activity:
        """Return the activity of an agent in `names`."""
        return self._activities.get(name, Activity.IDLE)

    def error(self, log: LogRecord) -> str | None:
        """Return the error that ended the run of the agent with this log, if it is stopped and one is stored."""
        step = self._errors.get(log.target.agent)
        if isinstance(step, int):
            return _error_of_run(self._reads.workflows.text(step, Text.RESULT))
        end = None if step is None else self._queries.step_end(log, step)
        payload = None if end is None else load_json(state_pb2.Mutation.FromString(end.raw).payload)
        text = payload.get("result") if isinstance(payload, dict) else None
        return text[:ERROR_CHARS] if isinstance(text, str) else None

    def _batches(self) -> Iterator[None]:
        yield from self._look_at_all()
        self._has_all = True
        while True:
            yield
            upto = min(self._reads.position, self.position + limits.OVERVIEW_BATCH_EVENTS)
            yield from self._look_at(self._queries.changed(self._namespace, self.position, upto))
            self.position = upto

    def _look_at_all(self) -> Iterator[None]:
        size, rest = limits.OVERVIEW_BATCH_AGENTS, NameRange()
        while not self.is_cut and (found := self._queries.agents_in(self._namespace, rest, size)):
            yield from self._add(found)
            rest = rest.cut(first=NameRange.of_name(next(reversed(found))).end)
            yield
        after = ""
        while names := self._queries.holding_names(self._namespace, after, size):
            yield from self._look_at(names)
            after = names[-1]
            yield

    def _add(self, found: dict[str, EndedLease | None]) -> Iterator[None]:
        """Add the next agents in the order of names. Most are idle, and are added all at once."""
        owned = [name for name in found if name.startswith(OWNED)] if _may_be_owned(found) else []
        others = {*owned, *found.keys() & self._activities.keys()}  # the latter were looked at with their questions
        for name, ended in found.items() if any(found.values()) else ():
            if ended is not None and name not in others and (stop := (yield from self._stop(ended))):
                self._place(name, stop, has_log=True)
                others.add(name)
        names, idle = [*filterfalse(others.__contains__, found)], self.names[Activity.IDLE]
        if names and (not idle or idle[-1] < names[0]) and len(self) + len(names) <= limits.OVERVIEW_AGENTS:
            idle += names
        else:
            for name in names:
                self._place(name, None, has_log=True)
        yield from self._look_at(owned)

    def _look_at(self, names: Collection[str]) -> Iterator[None]:
        """Update these names, and the agents that the questions and pauses among them belong to."""
        ordered, size = sorted(names), max(1, limits.OVERVIEW_BATCH_AGENTS // _SMALL_BATCHES)
        for start in range(0, len(ordered), size):
            if start:
                yield
            batch = ordered[start : start + size]
            agents = {name for name in batch if not name.startswith(OWNED)}
            agents |= self._update_questions([name for name in batch if name.startswith(QUESTIONS)])
            agents |= self._update_pauses([name for name in batch if name.startswith(PAUSES)])
            self._update_holders(agents)
            found = self._queries.agents(self._namespace, agents)
            for name in sorted(agents):
                ended = found.get(name)
                stop = None if ended is None else (yield from self._stop(ended))
                self._place(name, stop, has_log=name in found)

    def _update_questions(self, names: list[str]) -> set[str]:
        """Return the agents that these questions belong or belonged to."""
        logs, agents = self._queries.logs(self._namespace, names), set[str]()
        for name in names:
            if before := self._askers.pop(name, ""):
                self.questions[before] -= 1
                if not self.questions[before]:
                    del self.questions[before]
            asker = self._asker(logs.get(name))
            if asker and self._has_room(len(self._askers)):
                self._askers[name] = asker
                self.questions[asker] += 1
            agents |= {before, asker}
        return agents - {""}

    def _asker(self, log: LogRecord | None) -> str:
        """Return the agent that asks the question in a log; "" if it is none, or if a second mutation answers it."""
        if log is None or log.seq != 1:
            return ""
        match self._question(log):
            # The digest in the name is what the access rules checked.
            case {"agent": str(agent)} if questions_prefix(agent) == owned_prefix(log.target.agent):
                return agent if is_name(agent) and not agent.startswith(OWNED) else ""
            case _:
                return ""

    def _question(self, log: LogRecord) -> object:
        first = self._queries.first_mutation(log)
        if first is None:  # retention has left only the state
            state = load_json(self._reads.read_state(log.target, Head()).state)
            return state.get("question") if isinstance(state, dict) else None
        operations = decode_mutation(first.raw).operations
        return load_json(operations[0].value) if operations and operations[0].value else None

    def _update_pauses(self, names: list[str]) -> set[str]:
        """Return the agents with a held lease that these pauses belong to."""
        asked = [name for name in names if name == f"{owned_prefix(name)}asked"]
        prefixes = set(map(owned_prefix, asked))
        self._pauses -= prefixes
        self._pauses |= {owned_prefix(each.target.agent) for each in self._queries.held_leases(self._namespace, asked)}
        return {self._pausable[prefix] for prefix in prefixes if prefix in self._pausable}

    def _update_holders(self, agents: set[str]) -> None:
        for name in agents:
            self.holders.pop(name, None)
            for prefix in self._pause_prefixes.pop(name, ()):
                self._pausable.pop(prefix, None)
        for lease in self._queries.held_leases(self._namespace, agents):
            _, name, branch = lease.target
            if branch == MAIN or name not in self.holders:
                self.holders[name] = lease.holder
            prefix = pauses_prefix(name, branch)
            self._pause_prefixes.setdefault(name, []).append(prefix)
            self._pausable[prefix] = name

    def _stop(self, ended: EndedLease) -> Generator[None, None, _Stop | None]:
        step = ended.newest_step or ""
        if step == LONG_LOG:
            step = (yield from self._queries.newest_step(ended.log)) or ""
        status, name = step[:1], step[1:]
        if (of_run := run_step_of(name)) is not None and of_run.is_of_workflow and not ended.has_expired:
            run = self._reads.workflows.run_with_token(of_run.identity)
            if run is None or run.status is not RunStatus.FAILED:  # A run that has gone on has dealt with its steps.
                status, name = "", ""
        error = ended.failed_run or (name if is_error(name) else "")
        if is_bookkeeping(name):  # it must not hide that the step before it has failed
            status = ((yield from self._queries.newest_step(ended.log, with_bookkeeping=False)) or "")[:1]
        if status in _BY_STATUS:
            return _Stop(_BY_STATUS[status], error)
        if ended.has_expired:
            return _Stop(StopReason.LEASE_EXPIRED, error)
        return _Stop(StopReason.RUN_UNFINISHED, error) if error or name.startswith(_STEPS_OF_RUNS) else None

    def _place(self, name: str, stop: _Stop | None, *, has_log: bool) -> None:
        """Move an agent to the list of its activity, or remove it if nothing is left of it."""
        if name in self.questions:
            activity, stop = Activity.WAITING, None
        elif name in self.holders:
            is_paused = not self._pauses.isdisjoint(self._pause_prefixes[name])
            activity, stop = (Activity.STOPPED, _Stop(StopReason.PAUSED)) if is_paused else (Activity.WORKING, None)
        else:
            activity = Activity.IDLE if stop is None else Activity.STOPPED
        before = self._activities.pop(name, Activity.IDLE)
        self.stop_reasons.pop(name, None)
        self._errors.pop(name, None)
        is_left = has_log or activity is not Activity.IDLE
        _remove(self.names[before], name)
        if not is_left or not self._has_room(len(self)):
            return
        insort(self.names[activity], name)
        if activity is not Activity.IDLE:
            self._activities[name] = activity
        if stop is not None:
            self.stop_reasons[name] = stop.reason
            if stop.error:
                self._errors[name] = stop.error

    def _has_room(self, items: int) -> bool:
        self.is_cut |= items >= limits.OVERVIEW_AGENTS
        return items < limits.OVERVIEW_AGENTS


def _error_of_run(text: bytes) -> str | None:
    """Return the error of a workflow's run as the client stores it, unless it is so large that it is in a payload."""
    match load_json(text) if text else None:
        case {"error": {"classes": [[_, str(kind)], *_], "message": str(message)}}:
            return f"{kind}: {message}"[:ERROR_CHARS]
        case _:
            return None


def _may_be_owned(names: Reversible[str]) -> bool:
    """Return whether these sorted names reach into the range of questions and pauses."""
    return next(iter(names)) < NameRange.with_prefix(OWNED[-1]).end and next(reversed(names)) >= OWNED[0]


def _remove(names: list[str], name: str) -> None:
    at = bisect_left(names, name)
    if at < len(names) and names[at] == name:
        del names[at]
