"""Draws faults from a source of randomness. Tallystick's own simulation adds further kinds to it."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from tallystick.testing.fault import LEADER, Fault

if TYPE_CHECKING:
    from hypothesis.strategies import SearchStrategy

CLIENTS: Final = "clients"
SECONDS: Final = 20.0
"""Default time in which faults begin."""
EVERY_S: Final = 0.6
"""Default mean time between two draws."""
DRAWS_MAX: Final = 1000
"""Maximum of `seconds / every_s`."""

_MINUTE_S: Final = 60.0
_DAY_S: Final = 86_400.0
_LONG_S: Final = (21.0, 25.0)
"""Longer than the default timeout of a test cluster's clients, which hide shorter faults by retrying."""
_EARLIEST: Final = 0.005
"""Earliest time of the first fault, as a share of `every_s`."""


class Nemesis:
    """Each public method draws the faults of one kind that begin at a time, and adds them to `faults`."""

    def __init__(self, rng: random.Random, node_ids: Sequence[str]) -> None:
        self._rng = rng
        self._nodes = list(node_ids)
        self.faults: list[Fault] = []

    def kill(self, at_s: float) -> None:
        """Kill a process, and restart it soon."""
        self._fault("kill", self._victim(), at_s=at_s, for_s=self._rng.uniform(0.05, 2.0))

    def stop(self, at_s: float) -> None:
        """Shut down a process, and restart it."""
        self._fault("stop", self._victim(), at_s=at_s, for_s=self._rng.uniform(0.05, 4.0))

    def power_cut(self, at_s: float) -> None:
        """Cut the power of a machine."""
        self._fault("power_cut", self._victim(), at_s=at_s, for_s=self._rng.uniform(0.05, 2.0))

    def pause(self, at_s: float) -> None:
        """Pause a process for a while."""
        victim = self._victim()
        self._fault("pause", victim, at_s=at_s, for_s=self._rng.choice((0.3, 1.0, 3.0, 8.0)) * self._rng.random())

    def partition(self, at_s: float) -> None:
        """Split the nodes into two groups; clients reach both or one of them."""
        names = self._rng.sample(self._nodes, len(self._nodes))
        border = self._rng.randint(1, len(names)) if len(names) > 1 else 1
        one, other = sorted(names[:border]), sorted(names[border:])
        if self._rng.random() < 0.3:
            one.append(CLIENTS)
        self._fault("partition", *(group for group in (one, other) if group), at_s=at_s, for_s=self._some_s())

    def one_way(self, at_s: float) -> None:
        """Block one direction between two places."""
        self._fault("cut", *self._pair(), at_s=at_s, for_s=self._some_s())

    def partial(self, at_s: float) -> None:
        """Block both directions between two places; all others reach both."""
        one, other = self._pair()
        for_s = self._some_s()
        for source, target in ((one, other), (other, one)):
            self._fault("cut", source, target, at_s=at_s, for_s=for_s)

    def no_answers(self, at_s: float) -> None:
        """Block the answers of all nodes to the clients, perhaps until their writes end as `Undecided`."""
        for_s = self._rng.uniform(*_LONG_S) if self._rng.random() < 0.3 else self._rng.uniform(1.0, 6.0)
        for node in self._nodes:
            self._fault("cut", node, CLIENTS, at_s=at_s, for_s=for_s)

    def drop(self, at_s: float) -> None:
        """Break connections between two places several times."""
        one, other = self._pair()
        for _ in range(self._rng.randint(1, 6)):
            self._fault("drop", one, other, at_s=at_s)
            at_s += self._rng.uniform(0.0, 0.3)

    def delay(self, at_s: float) -> None:
        """Delay some directions, so that messages of different connections are reordered."""
        delays = [(*self._pair(), self._rng.choice((0.02, 0.1, 0.4))) for _ in range(self._rng.randint(1, 4))]
        for_s = self._some_s()
        for args in delays:
            self._fault("delay", *args, at_s=at_s, for_s=for_s)

    def lose(self, at_s: float) -> None:
        """Lose a share of the messages in one direction."""
        self._fault("lose", *self._pair(), self._rng.choice((0.05, 0.2, 0.5)), at_s=at_s, for_s=self._some_s())

    def fail_next(self, at_s: float) -> None:
        """Fail the next requests of the clients, before or after their effect."""
        count = self._rng.choice((1, 3, 10))
        self.faults.append(Fault("fail_next", count, after_effect=self._rng.random() < 0.5, at_s=at_s))

    def full_disk(self, at_s: float) -> None:
        """Leave little or no free disk space."""
        node = self._node()
        self._fault("fill_disk", node, self._rng.choice((0, 500, 5_000, 50_000)), at_s=at_s, for_s=self._some_s())

    def jump(self, at_s: float) -> None:
        """Change one wall clock, or all of them, as a wrong time server would."""
        offset_s = self._rng.choice((0.0, 0.5, -0.5, _MINUTE_S, -_MINUTE_S, _DAY_S, -_DAY_S))
        node = self._node()
        for each in self._nodes if abs(offset_s) == _MINUTE_S else (node,):
            self._fault("jump_clock", each, offset_s, at_s=at_s)

    def _fault(self, kind: str, *args: object, at_s: float, for_s: float | None = None) -> None:
        self.faults.append(Fault(kind, *args, at_s=at_s, for_s=for_s))

    def _some_s(self) -> float:
        return self._rng.choice((0.3, 1.5, 6.0)) * self._rng.random()

    def _node(self) -> str:
        return self._rng.choice(self._nodes)

    def _victim(self) -> str:
        return LEADER if self._rng.random() < 0.5 else self._node()

    def _pair(self) -> tuple[str, str]:
        places = self._nodes if self._rng.random() < 0.8 and len(self._nodes) > 1 else [*self._nodes, CLIENTS]
        one, other = self._rng.sample(places, 2)
        return one, other


Draw = Callable[[Nemesis, float], None]

_DRAWS: Final[Mapping[str, tuple[Draw, ...]]] = {
    "kill": (Nemesis.kill,),
    "stop": (Nemesis.stop,),
    "power_cut": (Nemesis.power_cut,),
    "pause": (Nemesis.pause,),
    "partition": (Nemesis.partition, Nemesis.partition),
    "cut": (Nemesis.one_way, Nemesis.partial, Nemesis.no_answers, Nemesis.no_answers),
    "drop": (Nemesis.drop,),
    "delay": (Nemesis.delay,),
    "lose": (Nemesis.lose,),
    "fail_next": (Nemesis.fail_next,),
    "fill_disk": (Nemesis.full_disk,),
    "jump_clock": (Nemesis.jump,),
}
"""Draws by kind of fault, repeated by weight."""


def draws_of(kinds: Collection[str] | None) -> list[Draw]:
    """Return the draws of these kinds, or of all, in an order that doesn't depend on that of `kinds`.

    Raises:
        ValueError: there is no kind, or an unknown one.
    """
    if kinds is not None and (isinstance(kinds, str) or not kinds or not set(kinds) <= _DRAWS.keys()):
        raise ValueError(f"kinds must be a list with some of {', '.join(_DRAWS)}, not {kinds!r}")
    return [draw for kind, draws in _DRAWS.items() if kinds is None or kind in kinds for draw in draws]


def draw_faults(
    seed: int,
    node_ids: Sequence[str],
    kinds: Collection[str] | None = None,
    seconds: float = SECONDS,
    every_s: float = EVERY_S,
) -> list[Fault]:
    """Return the faults of a seed, by time.

    Raises:
        ValueError: an unknown kind, a time that isn't positive, or more than `DRAWS_MAX` draws.
    """
    draws = draws_of(kinds)
    if not (0 < every_s < math.inf and 0 < seconds <= DRAWS_MAX * every_s):
        raise ValueError(f"seconds and every_s must be positive, and seconds at most {DRAWS_MAX} times every_s")
    rng = random.Random(f"faults {seed}")
    nemesis = Nemesis(rng, node_ids)
    # Each order of magnitude is as likely, since a scenario may take milliseconds or seconds.
    at_s = min(every_s, seconds) * _EARLIEST ** rng.random()
    while at_s < seconds:
        rng.choice(draws)(nemesis, at_s)
        at_s += every_s * rng.uniform(0.1, 1.9)
    return in_order([fault for fault in nemesis.faults if fault.at_s < seconds])


def in_order(faults: Sequence[Fault], earlier_s: float = 0.0) -> list[Fault]:
    """Return faults by time, with their times rounded to milliseconds, so that they are short in print."""
    return [
        Fault(
            f.kind, *f.args, at_s=round(f.at_s - earlier_s, 3), for_s=f.for_s and round(f.for_s, 3), **dict(f.options)
        )
        for f in sorted(faults, key=lambda fault: fault.at_s)
    ]


def fault_lists(
    nodes: Sequence[str] = ("a", "b", "c"),
    *,
    kinds: Collection[str] | None = None,
    seconds: float = 2.0,
    max_draws: int = 5,
) -> SearchStrategy[list[Fault]]:
    """Return a strategy for lists of faults, which shrink to fewer and earlier ones.

    Example:
        @settings(deadline=None)
        @given(fault_lists())
        def test_trip(plan):
            replay(scenario, plan)

    Args:
        nodes: names of the cluster's nodes.
        kinds: as in `faults`.
        seconds: draws are within this time; take the time that the block needs without faults.
        max_draws: maximum number of draws. One can give several faults, such as cuts of both directions.

    Raises:
        ImportError: Hypothesis is not installed.
        ValueError: an unknown kind, no node, or `seconds` isn't positive.
    """
    try:
        from hypothesis import strategies
    except ModuleNotFoundError as error:
        raise ImportError("fault_lists needs Hypothesis: pip install hypothesis") from error
    if not nodes or not 0 < seconds < math.inf:
        raise ValueError("fault_lists needs the names of the nodes, and a positive number of seconds")

    def drawn(draw: Draw, at_ms: int, seed: int) -> list[Fault]:
        nemesis = Nemesis(random.Random(seed), nodes)
        draw(nemesis, at_ms / 1000)
        return nemesis.faults

    draws = strategies.sampled_from(draws_of(kinds))
    one = strategies.builds(drawn, draws, strategies.integers(0, int(seconds * 1000)), strategies.integers(0, 255))
    return strategies.lists(one, max_size=max_draws).map(lambda lists: in_order([f for each in lists for f in each]))
