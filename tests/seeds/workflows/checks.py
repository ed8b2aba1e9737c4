"""The guarantees of workflows. Each complaint begins with one word for the guarantee."""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing
from typing import Any, Final, cast

from tallystick import Client, OutputEvent, Revision, RunInfo, RunStatus, ops
from tallystick._model.events import LeaseChange, LeaseEvent, MutationEvent
from tests.seeds.workflows.jobs import WORDS, Fact, child_name
from tests.seeds.workflows.users import AGENTS, INTERRUPTED, MAILED, PERIOD_S, SCHEDULED, Story, WorkflowRecords

_ROUNDING_S: Final = 0.005
_LAST: Final = "judge"


async def broken(
    client: Client, records: WorkflowRecords, clock_error_s: Callable[[float, float], float] = lambda *_: 0.0
) -> list[str]:
    """Return the violated guarantees, after `Users.finish`.

    Args:
        clock_error_s: by how much cluster time can have jumped for a timer, given the true times of its call and end.
    """
    runs = [run async for run in client.runs()]
    got = {fact.site: fact.value for fact in records.facts if fact.kind == "got"}
    complaints = [*_one_writer(await _events(client)), *_one_way(records.facts), *_messages(records)]
    complaints += records.complaints
    complaints += _timers(records, clock_error_s)
    complaints += _schedule([run for run in reversed(runs) if run.agent == SCHEDULED])
    counts = Counter((run.agent, run.id if run.parent is None else "") for run in runs)
    complaints += [f"ends: {agent} has {count} runs {name}" for (agent, name), count in counts.items() if count > 1]
    written = Counter[str]()
    for agent in sorted({run.agent for run in runs} - {SCHEDULED}):
        written.update(cast("dict[str, list[str]]", await client.agent(agent).get_state() or {}).get("log", ()))
    complaints += [f"writes: {site} was written {count} times" for site, count in written.items() if count > 1]
    for story in records.stories:
        run = client.agent(story.agent).get_run(story.name)
        info = await run.info()
        complaints += _ends(story, info)
        complaints += _output(story, info, [event async for event in run.output()], got)
        for site, action in _sites(story):
            if site not in got:
                complaints += [f"ends: {story.name} is done without {site}"] * (info.status is RunStatus.DONE)
            elif action == "write" and not written[site]:
                complaints.append(f"writes: {site} is lost")
            elif action == "ask" and got[site] != site:
                complaints.append(f"way: {site} got the answer to {got[site]}")
            elif action == "child":
                child = next(each for each in runs if each.agent == child_name(site))
                if (result := (await client.agent(child.agent).get_run(child.id).info()).result) != got[site]:
                    complaints.append(f"ends: {site} got {got[site]} from its child, whose result is {result}")
    return complaints


def _sites(story: Story) -> Iterator[tuple[str, str]]:
    return ((f"{story.name}:{number}", action) for number, action in enumerate(story.actions))


async def _events(client: Client) -> list[LeaseEvent | MutationEvent]:
    """Return the writes and the changes of leases of all agents that have runs, in the order of the log."""
    await client.agent(_LAST).append(ops.set("/is_last", value=True))
    found: list[LeaseEvent | MutationEvent] = []
    async with aclosing(client.watch(after=Revision(1, 0))) as events:
        async for event in events:
            if isinstance(event, LeaseEvent | MutationEvent):
                if event.agent == _LAST:
                    break
                if event.agent.startswith((*AGENTS, SCHEDULED, child_name(""))):
                    found.append(event)
    return found


def _one_writer(events: Iterable[LeaseEvent | MutationEvent]) -> Iterator[str]:
    """Each worker has its own actor, and writes for an agent only while it has the lease."""
    holders: dict[str, str] = {}
    for event in events:
        holder = holders.get(event.agent)
        if isinstance(event, MutationEvent):
            if event.mutation.actor != holder and event.mutation.seq > 1:  # The first start or message creates the log.
                yield f"writers: {event.mutation.actor} wrote {event.agent} at {event.mutation.seq}; {holder} had it"
        elif event.change is not LeaseChange.ACQUIRED:
            holders.pop(event.agent, None)
        else:
            if holder is not None:
                yield f"writers: {event.actor} got {event.agent} while {holder} had it"
            holders[event.agent] = event.actor


def _one_way(facts: Iterable[Fact]) -> Iterator[str]:
    first: dict[str, Fact] = {}
    for fact in facts:
        if fact.kind == "got" and first.setdefault(fact.site, fact).value != fact.value:
            yield f"way: {fact.site} ({fact.action}) gave {first[fact.site].value}, and then {fact.value}"


def _messages(records: WorkflowRecords) -> Iterator[str]:
    for agent in MAILED:
        taken = records.taken(agent)
        if [fact.value for fact in taken] != records.sent[agent]:
            shown = ", ".join(f"{fact.value} by {fact.site}" for fact in taken)
            yield f"messages: {agent} was sent {len(records.sent[agent])}, and these were taken: {shown}"


def _timers(records: WorkflowRecords, clock_error_s: Callable[[float, float], float]) -> Iterator[str]:
    """No sleep, timeout or delay is over before its time, counted from the first call, or misses a timely message."""
    first: dict[tuple[str, str], Fact] = {}
    for fact in sorted(records.facts, key=lambda fact: fact.at_s):
        first.setdefault((fact.kind, fact.site), fact)
    timers = [
        (f"{site} ({fact.action})", first["called", site].at_s, float(fact.action.split()[1]), fact.at_s)
        for (kind, site), fact in first.items()
        if kind == "got" and " " in fact.action and fact.value is None
    ]
    for story in records.stories:
        if story.delay_s and (began := first.get(("began", story.name))):
            timers.append((f"the delay of {story.name}", story.at_s, story.delay_s, began.at_s))
        cancel = first.get(("got", f"{story.name}:cancel"))
        if story.timeout_s and cancel and not story.cancels and story.agent != INTERRUPTED:
            timers.append((f"the timeout of {story.name}", story.at_s, story.timeout_s, cancel.at_s))
    for name, set_s, length_s, fired_s in timers:
        if (early_s := set_s + length_s - fired_s) > clock_error_s(set_s, fired_s) + _ROUNDING_S:
            yield f"timers: {name} was over {early_s:.3f} s early"
    for (kind, site), fact in first.items():
        if kind == "got" and fact.action.startswith("receive ") and fact.value is None:
            deadline_s = first["called", site].at_s + float(fact.action.split()[1])
            taken = sum(each.at_s <= fact.at_s for each in records.taken(fact.agent))
            for message in records.sent[fact.agent][taken : taken + 1]:
                if deadline_s - records.stored_s.get(message, deadline_s) > clock_error_s(0, fact.at_s) + _ROUNDING_S:
                    yield f"timers: {site} timed out, although {message} had come in time"


def _schedule(runs: Sequence[RunInfo]) -> Iterator[str]:
    for before, run in itertools.pairwise(runs):
        if run.created.timestamp() // PERIOD_S <= before.created.timestamp() // PERIOD_S:
            yield f"timers: the schedule started runs at {before.created} and at {run.created}"
    yield from (f"ends: {run.id} is {run.status}" for run in runs if run.status is not RunStatus.DONE)


def _ends(story: Story, last: RunInfo) -> Iterator[str]:
    """The start and each retry have one end, and that has a cause."""
    ends = defaultdict[int, set[object]](set)
    for info in (*story.ends, last):
        ends[info.retries].add((info.status.value, str(info.ended), info.result, info.error))
    for retries, seen in ends.items():
        if len(seen) > 1:
            yield f"ends: {story.name} has ended in several ways after {retries} retries: {sorted(map(str, seen))}"
    if last.retries > story.retries:
        yield f"ends: {story.name} has {last.retries} retries after {story.retries} calls"
    may_be_cancelled = story.cancels or story.timeout_s or story.agent == INTERRUPTED
    is_child_cancelled = may_be_cancelled and last.error.startswith("RunCancelled")
    if last.status is not RunStatus.DONE and not (
        is_child_cancelled or (last.status is RunStatus.CANCELLED and may_be_cancelled)
    ):
        yield f"ends: {story.name} with {story.actions} is {last.status}: {last.error or last.detail}"


def _output(story: Story, info: RunInfo, late: Sequence[OutputEvent], got: Mapping[str, Any]) -> Iterator[str]:
    """A reader who reconnects ends with the same text as one who comes late: that of the attempts that were kept."""
    seqs = [event.seq for event in story.output if event.kind != "end"]
    if seqs != sorted(set(seqs)):
        yield f"output: the reader of {story.name} got the events {seqs}"
    text = _text(story.output)
    if text != _text(late):
        yield f"output: the reader of {story.name} has {text}, and a later one {_text(late)}"
    for site, action in _sites(story):
        found = [value for value in text if value[0] == site]
        if action == "speak" and site in got:
            wanted = [[site, got[site], number] for number in range(WORDS)]
        elif action == "emit" and (found or info.status is RunStatus.DONE):
            wanted = [[site, "", 0]]
        else:
            continue
        if found != wanted:
            yield f"output: the reader of {site} has {found}, and not {wanted}"


def _text(events: Iterable[OutputEvent]) -> list[Any]:
    kept: list[OutputEvent] = []
    for event in events:
        if event.kind == "reset":
            kept = [each for each in kept if each.step != event.step]
        elif event.kind == "value":
            kept.append(event)
    return [event.value for event in kept]
