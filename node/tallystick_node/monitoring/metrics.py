"""Prometheus metrics of a node, served at `/metrics`.

Only open documents have metrics of their own, and at most `DOCUMENTS` of them, to limit the number of labels. Metrics
contain names and sizes, never content.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from tallystick.errors import Reason, TallystickError
from tallystick.v1 import cluster_pb2
from tallystick_node.config.values import NodeConfig
from tallystick_node.consensus.sync_thread import TimedSyncs
from tallystick_node.contexts.hub.hub import DocumentHub
from tallystick_node.contexts.interfaces import Documents
from tallystick_node.contexts.services.documents import DocumentService
from tallystick_node.core.contexts import ContextRecord
from tallystick_node.core.workflows.records import RunStatus
from tallystick_node.peers.workers import LiveWorkers
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.storage.limits import COUNTED_WORKFLOWS
from tallystick_node.storage.state.queries import StateQueries

DOCUMENTS: Final = 100
"""Maximum number of documents with metrics of their own."""

_DESCRIBE_S: Final = 2.0

_REFUSALS: Final = (Reason.NO_LEADER, Reason.OVERLOADED, Reason.DISK_FULL, Reason.UNDECIDED)
"""Shown from the start: Prometheus does not count the first value of a new series as an increase."""
_ACCESS_REFUSALS: Final = {
    (reason.value, is_dry_run): 0 for reason in (Reason.DENIED, Reason.UNAUTHENTICATED) for is_dry_run in (False, True)
}

_NODE: Final = {
    "term": "Raft's term",
    "commit_index": "Last committed log index that this node knows",
    "applied_index": "Last applied log index",
    "durable_index": "Last log index that is synced to the journal",
    "last_index": "Last log index in the journal",
    "journal_bytes": "Size of the journal",
    "database_bytes": "Size of the state database",
    "disk_free_bytes": "Free disk space in the data folder",
    "uptime_s": "Time since the node started",
    "agents": "Number of agents",
    "clock_offset_ms": "Offset of the node's clock from cluster time",
    "watchers": "Open watches on this node",
}
_RETENTION: Final = {
    "run_unix_ms": "Time when the last retention run on this node ended; 0: none since the node started",
    "mutations": "Mutations removed by retention on this node since it started",
    "size_bytes": "Bytes removed by retention on this node since it started",
    "failed_unix_ms": "Time when a retention run on this node last failed to finish; 0: never since the node started",
}
_DOCUMENT: Final = {
    "document_bytes": "Size of an open document, encoded",
    "stored_bytes": "Size of an open document with its update log",
    "updates": "Updates in the log of an open document",
    "writers": "Writer ids in an open document",
    "tombstones": "Deleted items that an open document still contains",
}


class _Figures(NamedTuple):
    """Figures of a document; `values` has the order of `_DOCUMENT`."""

    record: ContextRecord
    values: list[int]
    subscribers: int


class NodeSources(NamedTuple):
    """Sources of a node's own metrics.

    Attributes:
        report: returns the node's status without its header.
        transports: returns the transport to each connected peer.
        certificate_ends_ms: the time at which each certificate expires, by setting.
        refused_writes: numbers of failed proposals, which the node updates.
        access_refusals: numbers of calls, by reason and by whether they were served in a dry run.
        count_runs: returns the numbers of runs that have not ended.
        of_workflows: returns the metrics of each workflow.
    """

    config: NodeConfig
    report: Callable[[], cluster_pb2.StatusResponse]
    transports: Callable[[], Mapping[str, str]]
    certificate_ends_ms: Mapping[str, int]
    syncs: TimedSyncs
    refused_writes: Mapping[Reason, int]
    refused_calls: Callable[[], int]
    access_refusals: Mapping[tuple[str, bool], int]
    count_runs: Callable[[], Awaitable[Mapping[RunStatus, int]]]
    of_workflows: Callable[[], Awaitable[list[Metric]]]
    count_limit_waiters: Callable[[], int]


class Metrics:
    """Collects the metrics of a node."""

    def __init__(self, node: NodeSources, contexts: DocumentService, hub: DocumentHub, documents: Documents) -> None:
        self._node = node
        self._contexts = contexts
        self._hub = hub
        self._documents = documents

    async def text(self) -> bytes:
        """Return all metrics in Prometheus' text format."""
        figures = [figures async for figures in self._figures()]
        runs = [await self._of_runs(), *await self._node.of_workflows()]
        registry = CollectorRegistry(auto_describe=False)
        registry.register(_CollectedMetrics([*self._of_node(), *runs, *self._of_worker(), *_of_documents(figures)]))
        return generate_latest(registry)

    def _of_node(self) -> Iterator[Metric]:
        report = self._node.report()
        for name, help_text in _NODE.items():
            yield GaugeMetricFamily(f"tallystick_{name}", help_text, value=getattr(report, name))
        is_leader = report.role == cluster_pb2.ROLE_LEADER
        yield GaugeMetricFamily("tallystick_is_leader", "1 if this node is the leader", value=int(is_leader))
        yield _gauges("alarm", "1 for each alarm of the node's status", "alarm", dict.fromkeys(report.alarms, 1))
        yield _gauges("encryption", "1 for the state of the data folder's encryption", "state", {report.encryption: 1})
        modes = {report.access_mode or "none": 1}
        yield _gauges("access_mode", "1 for the mode of the access rules; none: there are no rules", "mode", modes)
        ends_s = {setting: ms / 1000 for setting, ms in self._node.certificate_ends_ms.items()}
        yield _gauges("certificate_expiry_timestamp_seconds", "Time when a certificate expires", "setting", ends_s)
        yield from _of_cluster(report)
        with suppress(TallystickError):
            waiters = self._node.count_limit_waiters()
            yield GaugeMetricFamily("tallystick_limit_waiters", "Runs that wait at a limit", value=waiters)
        yield from self._of_disk()
        yield from self._of_refusals()
        links = GaugeMetricFamily("tallystick_peer_link", "1 for each link to a peer", labels=["peer", "transport"])
        for peer_id, transport in self._node.transports().items():
            links.add_metric([peer_id, transport], 1)
        yield links
        for name, help_text in _RETENTION.items():
            value = getattr(report.retention, name)
            yield GaugeMetricFamily(f"tallystick_retention_{name}", help_text, value=value)

    async def _of_runs(self) -> Metric:
        try:
            counts = await self._node.count_runs()
        except TallystickError:  # The database can't be read, and the other metrics are needed all the more.
            counts = {}
        by_name = {status.name.lower(): count for status, count in counts.items()}
        return _gauges("runs", "Runs of workflows that have not ended", "status", by_name)

    def _of_disk(self) -> Iterator[Metric]:
        config, syncs = self._node.config, self._node.syncs
        values = {
            "disk_size_bytes": ("Size of the data folder's file system", shutil.disk_usage(config.data_folder).total),
            "disk_reserve_bytes": ("Free disk space below which writes are refused", config.disk_reserve_bytes),
            "journal_sync_running_seconds": ("Age of the running sync of the journal; 0: none", syncs.running_s),
        }
        for name, (help_text, value) in values.items():
            yield GaugeMetricFamily(f"tallystick_{name}", help_text, value=value)
        yield HistogramMetricFamily(
            "tallystick_journal_sync_seconds", "Time to write and sync the journal", syncs.buckets(), syncs.total_s
        )

    def _of_refusals(self) -> Iterator[Metric]:
        writes = CounterMetricFamily(
            "tallystick_refused_writes", "Proposals that this node could not commit", labels=["reason"]
        )
        for reason, count in {**dict.fromkeys(_REFUSALS, 0), **self._node.refused_writes}.items():
            writes.add_metric([reason], count)
        yield writes
        yield CounterMetricFamily(
            "tallystick_refused_calls", "Calls refused at max_concurrent_calls", value=self._node.refused_calls()
        )
        access = CounterMetricFamily(
            "tallystick_access_refusals",
            "Calls that the access rules refused, or would refuse",
            labels=["reason", "dry_run"],
        )
        for (name, is_dry_run), count in {**_ACCESS_REFUSALS, **self._node.access_refusals}.items():
            access.add_metric([name, str(is_dry_run).lower()], count)
        yield access

    def _of_worker(self) -> Iterator[Metric]:
        status = self._documents.status
        values = {
            "up": ("1 if the document worker answers", int(self._documents.is_up)),
            "restarts": ("Restarts of the document worker after a crash", status.restarts),
            "set_aside": ("Updates and requests refused because they crashed the document worker", status.set_aside),
            "requests": ("Requests that wait for the document worker", status.requests),
            "subscriptions": ("Open documents, by kind of subscriber", len(self._hub.audience)),
        }
        for name, (help_text, value) in values.items():
            yield GaugeMetricFamily(f"tallystick_contexts_{name}", help_text, value=value)

    async def _figures(self) -> AsyncIterator[_Figures]:
        for guid in self._hub.audience.documents()[:DOCUMENTS]:
            record = self._contexts.following.record(guid)
            if record is None:
                continue
            try:
                async with asyncio.timeout(_DESCRIBE_S):
                    size = (await self._contexts.described(record)).size
            except TallystickError, TimeoutError:
                return  # the worker is down or busy; return what was collected
            values = [int(getattr(size, name)) for name in _DOCUMENT]
            yield _Figures(record, values, self._hub.audience.of(guid))


class _CollectedMetrics(Collector):
    """Metrics that were collected already."""

    def __init__(self, metrics: Iterable[Metric]) -> None:
        self._metrics = list(metrics)

    def collect(self) -> Iterable[Metric]:
        """Return the metrics."""
        return self._metrics


def _gauges(name: str, help_text: str, label: str, values: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(f"tallystick_{name}", help_text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family


def _of_cluster(report: cluster_pb2.StatusResponse) -> Iterator[Metric]:
    info = GaugeMetricFamily("tallystick_node_info", "Always 1", labels=["cluster_id", "node_id", "version"])
    info.add_metric([report.cluster_id, report.node_id, report.version], 1)
    yield info
    yield GaugeMetricFamily("tallystick_has_leader", "1 if this node knows a leader", value=int(bool(report.leader_id)))
    members = report.members if report.role == cluster_pb2.ROLE_LEADER else ()
    connected = {member.node_id: int(member.connected) for member in members}
    yield _gauges("member_connected", "On the leader: 1 if it reaches a member", "member", connected)
    matched = {member.node_id: member.match_index for member in members}
    yield _gauges("member_match_index", "On the leader: last log index on a member's disk", "member", matched)


def _of_documents(figures: list[_Figures]) -> Iterator[Metric]:
    labels = ["namespace", "context"]
    for at, (name, help_text) in enumerate(_DOCUMENT.items()):
        family = GaugeMetricFamily(f"tallystick_context_{name}", help_text, labels=labels)
        for figure in figures:
            family.add_metric([figure.record.namespace, figure.record.name], figure.values[at])
        yield family
    subscribers = GaugeMetricFamily(
        "tallystick_context_subscribers", "Clients that have the document open", labels=labels
    )
    for figure in figures:
        subscribers.add_metric([figure.record.namespace, figure.record.name], figure.subscribers)
    yield subscribers


async def workflow_metrics(log: ReplicatedLog, reads: StateQueries, workers: LiveWorkers) -> list[Metric]:
    """Return the metrics of each workflow. They come from the nodes, so that an autoscaler can start the first worker.

    A known workflow has all of them, since a missing series is not the same as 0.
    """
    try:
        backlogs = await log.read_in_steps(reads.run_figures.backlogs(log.unix_ms()))
        running = await log.read_in_steps(reads.run_figures.running())
    except TallystickError:  # The database can't be read, and the other metrics are needed all the more.
        return []
    connected, ends, labels = workers.count_own({}), reads.workflows.ends, ["namespace", "workflow"]
    names = list({**backlogs, **running, **connected, **ends})[:COUNTED_WORKFLOWS]

    def gauge(metric: str, help_text: str, values: Mapping[tuple[str, str], float]) -> Metric:
        family = GaugeMetricFamily(f"tallystick_{metric}", help_text, labels=labels)
        for name in names:
            family.add_metric(name, values.get(name, 0))
        return family

    ended = CounterMetricFamily("tallystick_ended_runs", "Runs that have ended", labels=[*labels, "status"])
    for name in names:
        for status in (each for each in RunStatus if each.has_ended):
            ended.add_metric([*name, status.name.lower()], ends[name][status] if name in ends else 0)
    ready = {name: each.ready for name, each in backlogs.items()}
    ages_s = {name: each.age_ms / 1000 for name, each in backlogs.items()}
    eligible = workers.count_own({name: each.agent for name, each in backlogs.items() if each.ready})
    return [
        gauge("ready_runs", "Runs and due schedules that only lack a worker", ready),
        gauge("oldest_ready_run_seconds", "Time since the oldest ready run became due; 0: none", ages_s),
        gauge("running_runs", "Runs that are being executed", running),
        gauge("workers", "Workers that are connected to this node", connected),
        gauge("eligible_workers", "Workers of this node whose prefix fits the oldest ready run, if any", eligible),
        ended,
    ]
