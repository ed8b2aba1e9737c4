"""Checks at the end of a seed.

A search for a linear order that exceeds its budget neither passes nor fails. `check_revisions` orders operations by
their revisions instead. It needs to search only for unanswered writes, and the agents' logs show the outcome of most of
these.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterable, Iterator, Sequence
from copy import replace
from typing import Final, NamedTuple, NoReturn

from tallystick import Client, Consistency, ContextInfo, MemberInfo, TallystickError, ops
from tallystick.testing import report as verdict
from tallystick.testing.history import History
from tallystick.testing.linearizability import check_linearizability
from tallystick.testing.models import Model, append_only_list, counter, register
from tallystick.testing.report import Report, Verdict
from tallystick.testing.revision_check import check_revisions
from tallystick.testing.sessions import check_sessions
from tallystick.testing.wait import eventually
from tallystick.testing.watches import Event, Stream, check_watch
from tallystick_node.config.values import Member
from tallystick_node.runtime.node import Removed
from tallystick_node.sim import lost_data
from tallystick_node.sim.cluster import SimCluster, SimulationFailed
from tests.seeds.features import (
    access,
    branches,
    causality,
    contexts,
    document_editing,
    erasures,
    leases,
    merges,
    outboxes,
    payloads,
    payments,
    retention,
    schemas,
    steps,
    teams,
)
from tests.seeds.resolve_undecided import resolve_undecided
from tests.seeds.workflows.workers import WorkflowLoad
from tests.seeds.workload import (
    APPENDED_WITH,
    KEYS,
    NAMESPACE,
    Records,
    read,
    watched_checkpoint,
    watched_mutation,
)

SEARCH_STEPS: Final = 20_000
"""Budget of the search for a linear order, for each kind of agent; takes some tenths of a second."""
RECOVERY_S: Final = 60.0
"""Time in which a healed cluster must commit, have identical replicas, and deliver all events to watches."""


class PromiseBroken(AssertionError):
    """The store violated a guarantee.

    Attributes:
        kind: name of the guarantee; failures of the same kind count as equal.
    """

    def __init__(self, kind: str, text: str) -> None:
        super().__init__(f"{kind}: {text}")
        self.kind = kind


async def heal_and_check(
    cluster: SimCluster,
    records: Records,
    come_back: Callable[[], Awaitable[None]],
    send_outbox: Callable[[Client], Awaitable[None]],
    workflows: WorkflowLoad | None = None,
) -> None:
    """Heal the cluster, wait until it is idle, and check everything that happened.

    Args:
        come_back: reconnects offline clients, which then send their edits.
        send_outbox: sends the entries of an outbox.
        workflows: its runs end first, since the other checks need an idle cluster.
    """
    cluster.heal()
    for name in cluster.node_ids:
        cluster.heal_disk(name)
        cluster.resume(name)
    await _until(lambda: not any(node.is_ending for node in cluster.nodes.values()), "all that were to end have ended")
    for node in cluster.nodes.values():
        node.start()
        if cluster.has_contexts:
            cluster.wake_worker(node.name)
    await asyncio.sleep(1.0)  # a node with a damaged journal ends when it reads it
    nodes = {name: node for name, node in cluster.nodes.items() if not isinstance(node.failure, Removed)}
    living = [name for name, node in nodes.items() if node.failure is None]
    _check_nodes(cluster)
    if 2 * len(living) <= len(nodes):
        return  # a damaged journal, and a torn write that looks like one: there is no majority
    async with cluster.connect(NAMESPACE, timeout_s=RECOVERY_S, actor="judge") as client:
        members = await client.members.list()
        living = [name for name in living if name in {member.node_id for member in members}]
        await _operate(cluster, members)
        await _replace_lost(cluster, client, living)
        for complaint in await workflows.finish() if workflows is not None else ():
            kind, _, text = complaint.partition(": ")
            _fail(f"workflow {kind}", text)
        await _read_all(cluster, records, client)
        await send_outbox(client)
        documents = await contexts.found(client)
        forked = await branches.found(client)
        await client.agent("judge").append(ops.set("/listed", value=True))  # marks the end for the watch
        try:
            await cluster.wait_equal(among=living, within_s=RECOVERY_S)
        except AssertionError as error:
            _fail("digests" if "differ" in str(error) else "stuck", str(error))
        log = await _log(client, records)
        await _local_reads(cluster, records, living)
        await _watched_all(log.events, records)
        for complaint in await steps.broken(cluster, client, records.steps, living):
            _fail("steps", complaint)
        for complaint in await teams.broken(cluster, client, records.teams, living):
            _fail("teams", complaint)
        if cluster.has_contexts:
            await _until(lambda: all(cluster.nodes[name].has_documents for name in living), "the documents are open")
            await come_back()
            await _documents(cluster, records, documents.there, living)
        for complaint in await branches.broken(cluster, NAMESPACE, records.branches, forked, living):
            _fail("branches", complaint)
        for complaint in await merges.broken(cluster, records.merges, living):
            _fail("merges", complaint)
        for complaint in await retention.broken(cluster, records.retention, living):
            _fail("retention", complaint)
        for complaint in await causality.broken(cluster, client, records.causality, living):
            _fail("causality", complaint)
        for complaint in await leases.broken(client, records.leases, RECOVERY_S):
            _fail("leases", complaint)
        for complaint in await contexts.broken(client, documents, records.contexts):
            _fail("contexts", complaint)
        for complaint in await payloads.broken(cluster, client, records.payloads, living, payloads.GONE_S):
            _fail("payloads", complaint)
        for complaint in await payments.broken(client, records.payments):
            _fail("payments", complaint)
        for complaint in await outboxes.broken(client, records.outboxes):
            _fail("outboxes", complaint)
        for complaint in await schemas.broken(client, records.schemas):
            _fail("schemas", complaint)
        for complaint in await access.broken(cluster, records.access, living):
            _fail("access", complaint)
        for complaint in await erasures.broken(cluster, records.erasures, living, RECOVERY_S):
            _fail("erasures", complaint)
    check_promises(records, log.events, resolve_undecided(records.history, log.places, at_s=cluster.now_s))


def _check_nodes(cluster: SimCluster) -> None:
    try:
        cluster.check()
    except SimulationFailed as error:
        raise PromiseBroken("node", str(error)) from error


async def _operate(cluster: SimCluster, members: Sequence[MemberInfo]) -> None:
    """Do what the guide to operations asks for after removals.

    Removed nodes that still run are stopped. A member whose settings lead to no voter gets the present members.
    """
    names = {member.node_id for member in members}
    cluster.kill(*(name for name, node in cluster.nodes.items() if name not in names and node.is_up))
    nodes = [cluster.nodes[name] for name in cluster.node_ids if name in names]
    outdated = [node for node in nodes if await _has_outdated_settings(cluster, node.name, members)]
    if len(names) == 1 or not (outdated or any(node.machine.has_lost_data for node in nodes)):
        return
    present = tuple(
        Member(member.node_id, client_endpoint=member.client_endpoint, peer_endpoint=member.peer_endpoint)
        for member in members
    )
    for node in outdated:
        node.config = replace(node.config, members=present)
        await cluster.restart(node.name)


async def _has_outdated_settings(cluster: SimCluster, name: str, members: Sequence[MemberInfo]) -> bool:
    """Return whether a node's settings name only removed nodes, or learners that know of no present voter."""
    listed = {each.node_id for each in cluster.nodes[name].config.members}
    others = [member.node_id for member in members if member.node_id in listed - {name}]
    voters = {member.node_id for member in members if not member.is_learner}
    if not others:
        return True
    if voters & {name, *others}:
        return False
    statuses = await cluster.statuses([name, *others])
    return not any(each.node_id in voters for status in statuses for each in status.members)


async def _replace_lost(cluster: SimCluster, client: Client, living: Iterable[str]) -> None:
    """Replace the members that restarted with missing data, and wait until they are voters again."""
    lost = [name for name in living if cluster.nodes[name].machine.has_lost_data]
    try:
        async with asyncio.timeout(RECOVERY_S):
            await lost_data.replace_all(client, lost)
    except (TimeoutError, TallystickError) as error:
        _check_nodes(cluster)  # a node with writes that the others lost takes part in nothing
        _fail("replaced", f"{', '.join(lost)} cannot be replaced: {error!r}")


async def _documents(
    cluster: SimCluster, records: Records, there: Sequence[ContextInfo], living: Sequence[str]
) -> None:
    """Check the content of the documents, and that no node keeps deleted ones."""
    for guid in (info.guid for info in there if info.name == document_editing.NAME):
        for complaint in await document_editing.judge(cluster, records.edits[guid], living):
            _fail("documents", complaint)
    gone = records.contexts.asked.keys() - {info.guid for info in there}
    await _until(
        lambda: all(not cluster.nodes[name].held_documents & gone for name in living), "what was deleted is forgotten"
    )


def check_promises(records: Records, log: list[Event], history: History) -> None:
    """Raise PromiseBroken for the first violated guarantee.

    Args:
        history: that of the records, perhaps with resolved outcomes.
    """
    for report in (
        *_reports(_of_kind(history, "list"), append_only_list()),
        *_reports(_of_kind(history, "count"), counter()),
        *_reports(_of_kind(history, "cell"), register()),
    ):
        _require(report)
    _require(check_sessions(history))
    _require(check_watch(log, [Stream(0, records.watched)], reached=log[-1].revision if log else None))
    _nothing_lost(records)


def _reports[S: Hashable](history: History, model: Model[S]) -> Iterator[Report]:
    yield check_revisions(history, model)
    yield check_linearizability(history, model, budget=verdict.steps(SEARCH_STEPS))


def _of_kind(history: History, kind: str) -> History:
    return history.select(lambda operation: operation.key.startswith(kind))


def _require(report: Report) -> None:
    if report.verdict is Verdict.INVALID:
        _fail(report.checker, str(report))


def _nothing_lost(records: Records) -> None:
    """Check that the last read of each list has every acknowledged append exactly once."""
    lists: dict[str, Counter[str]] = {}
    for operation in records.history:
        if operation.kind == "read" and isinstance(operation.result, list):
            lists[operation.key] = Counter(str(element) for element in operation.result)
    for agent, element in records.acknowledged:
        count = lists[agent][element]
        if count != 1:
            _fail("lost" if not count else "twice", f"{element} was acknowledged and is {count} times in {agent}")


async def _read_all(cluster: SimCluster, records: Records, client: Client) -> None:
    before = len(records.history)
    for kind in ("list", "count", "cell"):
        for number in range(KEYS):
            await read(cluster, records, client.agent(f"{kind}-{number}"), "judge", Consistency.LINEARIZABLE)
    if any(operation.outcome != "ok" for operation in records.history[before:]):
        _fail("stuck", "the healed cluster does not answer")


async def _local_reads(cluster: SimCluster, records: Records, living: Iterable[str]) -> None:
    """Add the state of each node to the history by local reads."""
    for name in living:
        async with cluster.connect(NAMESPACE, nodes=[name], timeout_s=RECOVERY_S) as client:
            for kind in ("list", "count", "cell"):
                for number in range(KEYS):
                    agent = client.agent(f"{kind}-{number}")
                    await read(cluster, records, agent, f"judge of {name}", Consistency.LOCAL)


class _Log(NamedTuple):
    """All committed events of agents in order, and the position of each element."""

    events: list[Event]
    places: dict[tuple[str, str], int]


async def _log(client: Client, records: Records) -> _Log:
    """Read the logs of all agents, and check that every acknowledged checkpoint exists.

    Of a mutation and a checkpoint that were appended together, none may be without the other.
    """
    events: list[Event] = []
    places: dict[tuple[str, str], int] = {}
    taken: set[tuple[str, str]] = set()
    alone: set[tuple[str, str, int]] = set()
    async for info in client.agents():
        if info.name.startswith((branches.PREFIX, payloads.PREFIX, payments.AGENT)):
            continue
        agent = client.agent(info.name)
        async for each in agent.log():
            events.append(watched_mutation(info.name, each.revision.position))
            if each.cause.startswith(APPENDED_WITH):
                alone ^= {(info.name, each.cause, each.seq)}
            for operation in each.operations:
                places.setdefault((info.name, str(operation.value)), each.revision.position)
        async for checkpoint in agent.checkpoints():
            events.append(watched_checkpoint(info.name, checkpoint.revision.position))
            taken.add((info.name, checkpoint.name))
            if checkpoint.name.startswith(APPENDED_WITH):
                alone ^= {(info.name, checkpoint.name, checkpoint.seq)}
    if alone:
        _fail("halves", f"only a mutation or only its checkpoint is there: {sorted(alone)}")
    for wanted in records.checkpoints:
        if wanted not in taken:
            _fail("lost", f"checkpoint {wanted[1]} of {wanted[0]} was acknowledged and is not there")
    return _Log(sorted(events, key=lambda event: event.revision), places)


async def _watched_all(log: list[Event], records: Records) -> None:
    """Wait until the watch has delivered the last event."""
    ends = log[-1].revision if log else 0
    await _until(lambda: (records.watched[-1].revision if records.watched else 0) >= ends, f"the watch gets to {ends}")


async def _until(is_so: Callable[[], bool], what: str) -> None:
    async def look() -> bool:
        return is_so()

    try:
        await eventually(look, within_s=RECOVERY_S, what=what)
    except AssertionError as error:
        _fail("stuck", str(error))


def _fail(kind: str, text: str) -> NoReturn:
    raise PromiseBroken(kind, text)
