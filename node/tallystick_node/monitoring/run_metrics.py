"""The metrics of each workflow. They come from the nodes, so that an autoscaler can start the first worker."""

from __future__ import annotations

from collections.abc import Mapping

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from tallystick.errors import TallystickError
from tallystick_node.core.workflows.records import RunStatus
from tallystick_node.peers.workers import LiveWorkers
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.storage.limits import COUNTED_WORKFLOWS
from tallystick_node.storage.state.queries import StateQueries


async def workflow_metrics(log: ReplicatedLog, reads: StateQueries, workers: LiveWorkers) -> list[Metric]:
    """Return the metrics. A known workflow has all of them, since a missing series is not the same as 0."""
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
