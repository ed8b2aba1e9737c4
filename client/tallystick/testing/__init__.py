"""Public test kit: clusters with faults for tests of agents, and checkers of consistency.

`LocalCluster` runs real nodes on this machine, and can kill, pause and disconnect them
(`tallystick.testing.local_cluster`).

    async with LocalCluster(nodes=3) as cluster, cluster.connect(namespace="demo") as client: ...

`SimCluster` runs the same nodes in one process, with virtual time and everything random from a seed
(`tallystick_node.sim`).

    with SimCluster(nodes=3, seed=7) as cluster:
        cluster.run(scenario)                          # `async def scenario(cluster): ...`

`run` runs a function or a workflow without a store to set up, and `replace_step` mocks the body of a step
(`tallystick.testing.runs`).

    run(support, [{"id": 7, "text": "Hello"}], answers={"Send to ticket 7?": True})

`flaky` returns a client whose calls sometimes fail, without a cluster (`tallystick.testing.flaky_client`).

    my_agent(flaky(client, seed=7, rate=0.1))

`faults` runs random faults beside a test (`tallystick.testing.fault_runner`), and `find` searches for faults that make
a scenario fail (`tallystick.testing.fault_search`).

The checkers test a recorded history of requests and responses against Tallystick's guarantees. They need only the
standard library, and give the same result for the same history everywhere.

Example:
    history = History()
    call = history.begin("worker-1", "counter", "increment", 1, at_s=time.monotonic())
    ...
    call.ok(at_s=time.monotonic(), result=1, revision=17)     # or .failed(), .undecided()
    check_linearizability(history, counter()).raise_unless_valid()
    check_revisions(history, counter()).raise_unless_valid()
"""

from importlib import import_module
from typing import TYPE_CHECKING, Final

from tallystick.testing.convergence import Observation, check_agreement, check_convergence
from tallystick.testing.history import Call, Consistency, History, Kind, Operation, Outcome
from tallystick.testing.linearizability import check_linearizability
from tallystick.testing.models import Model, agent_log, append_only_list, counter, register
from tallystick.testing.report import Budget, CheckFailed, Report, Verdict, Violation, steps
from tallystick.testing.revision_check import check_revisions
from tallystick.testing.sessions import check_sessions
from tallystick.testing.watches import Event, Stream, check_watch

if TYPE_CHECKING:
    from tallystick.testing.fault import Fault
    from tallystick.testing.fault_runner import faults
    from tallystick.testing.fault_search import FailureFound, find, replay
    from tallystick.testing.flaky_client import FlakyClient, Injected, SyncFlakyClient, flaky
    from tallystick.testing.local_cluster import LocalCluster
    from tallystick.testing.nemesis import fault_lists
    from tallystick.testing.node_process import LocalClusterError
    from tallystick.testing.repeatable import NotRepeatable, check_repeatable
    from tallystick.testing.runs import replace_step, run
    from tallystick.testing.sim_cluster import Deadlock, RealIOError, SimCluster, SimulationFailed
    from tallystick.testing.sync_cluster import SyncLocalCluster
    from tallystick.testing.trials import Trial, replay_run
    from tallystick.testing.wait import eventually

_ON_DEMAND: Final = {
    "Deadlock": "sim_cluster",
    "FailureFound": "fault_search",
    "Fault": "fault",
    "FlakyClient": "flaky_client",
    "Injected": "flaky_client",
    "LocalCluster": "local_cluster",
    "LocalClusterError": "node_process",
    "NotRepeatable": "repeatable",
    "RealIOError": "sim_cluster",
    "SimCluster": "sim_cluster",
    "SimulationFailed": "sim_cluster",
    "SyncFlakyClient": "flaky_client",
    "SyncLocalCluster": "sync_cluster",
    "check_repeatable": "repeatable",
    "eventually": "wait",
    "fault_lists": "nemesis",
    "faults": "fault_runner",
    "find": "fault_search",
    "flaky": "flaky_client",
    "replace_step": "runs",
    "replay": "fault_search",
    "run": "runs",
    "replay_run": "trials",
    "Trial": "trials",
}
"""Names that are imported on first use, since they load the client or start programs, with their modules."""

__all__ = [
    "Budget",
    "Call",
    "CheckFailed",
    "Consistency",
    "Deadlock",
    "Event",
    "FailureFound",
    "Fault",
    "FlakyClient",
    "History",
    "Injected",
    "Kind",
    "LocalCluster",
    "LocalClusterError",
    "Model",
    "NotRepeatable",
    "Observation",
    "Operation",
    "Outcome",
    "RealIOError",
    "Report",
    "SimCluster",
    "SimulationFailed",
    "Stream",
    "SyncFlakyClient",
    "SyncLocalCluster",
    "Trial",
    "Verdict",
    "Violation",
    "agent_log",
    "append_only_list",
    "check_agreement",
    "check_convergence",
    "check_linearizability",
    "check_repeatable",
    "check_revisions",
    "check_sessions",
    "check_watch",
    "counter",
    "eventually",
    "fault_lists",
    "faults",
    "find",
    "flaky",
    "register",
    "replace_step",
    "replay",
    "replay_run",
    "run",
    "steps",
]


def __dir__() -> list[str]:
    """Return all names, also those that are not loaded yet."""
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # type checkers use the imports above, and refuse other names

    def __getattr__(name: str) -> object:
        """Import a name on first use (PEP 562)."""
        if name not in _ON_DEMAND:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_ON_DEMAND[name]}"), name)
