"""`check_repeatable`: two runs of a simulation with one seed must have the same steps."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Final

from tallystick.testing.fault_search import WITHIN_S, Scenario, is_failure, kind_of
from tallystick.testing.sim_cluster import SimCluster

STEPS_MAX: Final = 1_000_000
"""Maximum number of steps in a run; each takes about 130 bytes of memory."""

_BEFORE: Final = 5
_CAUSES: Final = """Usual causes:
- `random` or `secrets`: use `cluster.rng`
- `time.time()`, `time.monotonic()` or `datetime.now()`: use `cluster.now` or `cluster.now_s`
- `uuid.uuid4()`: use `uuid.UUID(int=cluster.rng.getrandbits(128))`
- the order of a set: sort it
- state that outlives a run, such as a global counter or a cache: create it in the scenario"""


class NotRepeatable(AssertionError):
    """Two runs with one seed differ.

    Attributes:
        step: number of the first step that differs, from 1.
    """

    def __init__(self, message: str, step: int = 0) -> None:
        super().__init__(message)
        self.step = step


def check_repeatable(
    scenario: Scenario[object],
    seed: int = 0,
    *,
    cluster: Callable[..., SimCluster] = SimCluster,
    within_s: float = WITHIN_S,
) -> str:
    """Run a scenario twice with one seed, and compare the times and sizes of messages, the clients' bytes, and the end.

    Both runs are in this process, where a set of strings keeps its order. To check that too, compare the result of
    two processes with different values of `PYTHONHASHSEED`.

    Example:
        check_repeatable(scenario, seed=7)

    Args:
        cluster: as in `find`.
        within_s: as in `find`.

    Returns:
        The `trace_hash` of the runs.

    Raises:
        NotRepeatable: the runs differ. If both fail alike, the scenario's error passes through.
        ValueError: a run has more than `STEPS_MAX` steps.
    """
    first, second = (_record(scenario, cluster(seed=seed), within_s) for _ in range(2))
    for index, (one, other) in enumerate(zip_longest(first.steps, second.steps)):
        if one != other:
            before = "".join(f"  both:   {step}\n" for step in first.steps[max(0, index - _BEFORE) : index])
            raise NotRepeatable(
                f"two runs of seed {seed} part at step {index + 1} (seconds, sender>receiver, bytes, checksum):\n"
                f"{before}  first:  {one}\n  second: {other}\n{_CAUSES}",
                index + 1,
            )
    if second.error is not None:
        raise second.error
    return second.trace_hash


@dataclass(slots=True)
class _Run:
    nodes: Collection[str]
    steps: list[str] = field(default_factory=list)
    error: BaseException | None = None
    trace_hash: str = ""

    def add(self, line: str, frame: Sequence[object]) -> None:
        if len(self.steps) <= STEPS_MAX:
            # The bytes of nodes don't repeat, since their greetings have random ids.
            data = () if line.partition(" ")[2].partition(">")[0] in self.nodes else frame
            checksums = (f"#{zlib.crc32(part):08x}" for part in data if isinstance(part, bytes))
            self.steps.append(" ".join((line, *checksums)))


def _record(scenario: Scenario[object], cluster: SimCluster, within_s: float) -> _Run:
    run = _Run(cluster.nodes)
    cluster.trace.listener = run.add
    with cluster:
        try:
            cluster.run(scenario, within_s=within_s)
        except BaseException as error:
            if not is_failure(error):
                raise
            run.error = error
        cluster.trace.listener = None
        run.trace_hash = cluster.trace_hash
    if len(run.steps) > STEPS_MAX:
        raise ValueError(f"a run has more than {STEPS_MAX} steps: check a shorter scenario")
    end = "returns" if run.error is None else "raises " + " at ".join(filter(None, kind_of(run.error)))
    run.steps.append(f"{cluster.now_s:.6f} the scenario {end}")
    return run
