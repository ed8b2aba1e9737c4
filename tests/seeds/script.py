"""Scripts of faults.

    3.214 partition a b,c
    4.020 power_cut leader
    4.300 start b
    5.000 remove b

A line has the time in seconds since the start, an action, and its arguments. "leader" stands for every node that
considers itself the leader at that time. In a repair (start, resume) it stands for the nodes that were hit as leaders.

Any line may be removed from a script, since everything is repaired at its end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from tallystick_node.sim.cluster import SimCluster
from tests.seeds.member_changes import MemberChanges
from tests.seeds.message_faults import MessageFaults

LEADER: Final = "leader"
CLOCK_STOOD: Final = "clock_stood"
MAX_STEPS: Final = 10_000
"""Maximum number of lines in a script."""


@dataclass(frozen=True, slots=True, order=True)
class Step:
    """Line of a script."""

    at_s: float
    kind: str
    args: tuple[str, ...] = ()

    def __str__(self) -> str:
        return " ".join((f"{self.at_s:.3f}", self.kind, *self.args))

    @classmethod
    def parse(cls, line: str) -> Step:
        """Parse a line.

        Raises:
            ValueError: the line is invalid.
        """
        words = line.split()
        if len(words) < 2 or words[1] not in ACTIONS:
            raise ValueError(f"not a step: {line!r}; kinds are {', '.join(sorted(ACTIONS))}")
        return cls(float(words[0]), words[1], tuple(words[2:]))


def load_script(path: Path) -> list[Step]:
    """Read a script from a file, ignoring empty lines and lines that begin with #.

    Raises:
        OSError: the file cannot be read.
        ValueError: a line is invalid; the message has its number.
    """
    steps: list[Step] = []
    for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), start=1):
        if line.strip() and not line.startswith("#"):
            try:
                steps.append(Step.parse(line))
            except ValueError as error:
                raise ValueError(f"{path}, line {number}: {error}") from error
    if len(steps) > MAX_STEPS:
        raise ValueError(f"{path}: a script has at most {MAX_STEPS} steps")
    return sorted(steps)


class ScriptRunner:
    """Runs scripts on a cluster.

    In a fault, "leader" is the current leader. In a repair, it stands for all leaders that were hit before.
    """

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.messages = MessageFaults(cluster)
        self.members = MemberChanges(cluster)
        self._struck: dict[str, None] = {}

    async def run(self, script: Sequence[Step]) -> None:
        """Run a script, starting now, and wait for the changes of members that it asked for."""
        began_s = self.cluster.now_s
        with self.messages.injected():
            for step in sorted(script):
                await asyncio.sleep(max(0.0, began_s + step.at_s - self.cluster.now_s))
                ACTIONS[step.kind](self, *step.args)
            await self.members.finish()

    def hurt(self, names: Collection[str]) -> list[str]:
        """Resolve the names of nodes for a fault, and remember which were leaders."""
        leaders = [name for name, node in self.cluster.nodes.items() if node.is_leader] if LEADER in names else []
        self._struck.update(dict.fromkeys(leaders))
        return [*leaders, *(name for name in names if name not in (LEADER, *leaders))]

    def help(self, names: Collection[str]) -> list[str]:
        """Resolve the names of nodes for a repair."""
        struck = list(self._struck) if LEADER in names else []
        if struck:
            self._struck.clear()
        return [*struck, *(name for name in names if name not in (LEADER, *struck))]

    def start(self, *names: str) -> None:
        """Start nodes."""
        for name in self.help(names):
            self.cluster.nodes[name].start()

    def stop(self, *names: str) -> None:
        """Shut down nodes, as by SIGTERM."""
        for name in self.hurt(names):
            self.cluster.nodes[name].stop()

    def rot(self, name: str) -> None:
        """Damage a journal, unless too many disks are damaged."""
        if self._may_rot(name):
            self.cluster.rot(name)

    def rot_state(self, name: str) -> None:
        """Damage the database of a stopped node, unless too many disks are damaged."""
        if not self.cluster.nodes[name].is_up and self._may_rot(name):
            self.cluster.rot_state(name)

    def _may_rot(self, name: str) -> bool:
        """Whether a majority would keep undamaged disks, since data that no disk has cannot be recovered."""
        machines = {each: node.machine for each, node in self.cluster.nodes.items()}
        rotten = {
            each
            for each, machine in machines.items()
            if machine.is_rotten or machine.is_state_rotten or machine.has_lost_data
        }
        return 2 * len(rotten | {name}) < len(machines)

    def decay(self, happen: Callable[[str], object], name: str) -> None:
        """Apply a fault to a stopped node; do nothing if it is running."""
        if not self.cluster.nodes[name].is_up:
            happen(name)

    def lose(self, happen: Callable[[str], object], name: str) -> None:
        """Apply a fault to a stopped node, unless too many disks are damaged."""
        if self._may_rot(name):
            self.decay(happen, name)

    def change_members(self, *names: str, kind: str) -> None:
        """Ask for a change of each of these nodes at the same time, as an operator does."""
        self.members.ask(kind, names)

    def resume(self, *words: str) -> None:
        """Resume nodes. The word "clock_stood" means that their clocks stopped meanwhile."""
        names = self.help([word for word in words if word != CLOCK_STOOD])
        self.cluster.resume(*names, clock_stood=CLOCK_STOOD in words)


ACTIONS: Final[Mapping[str, Any]] = {  # called with the `ScriptRunner` and the other words of the line
    "kill": lambda run, *names: run.cluster.kill(*run.hurt(names)),
    "power_cut": lambda run, *names: run.cluster.power_cut(*run.hurt(names)),
    "start": ScriptRunner.start,
    "stop": ScriptRunner.stop,
    "pause": lambda run, *names: run.cluster.pause(*run.hurt(names)),
    "resume": ScriptRunner.resume,
    "partition": lambda run, *groups: run.cluster.partition(*(group.split(",") for group in groups)),
    "cut": lambda run, source, target: run.cluster.cut(source, target),
    "mend": lambda run, source, target: run.cluster.mend(source, target),
    "drop": lambda run, one, other: run.cluster.drop(one, other),
    "delay": lambda run, source, target, most_s: run.cluster.delay(source, target, float(most_s)),
    "heal": lambda run: run.cluster.heal(),
    "slow_disk": lambda run, name, most_s: run.cluster.slow_disk(name, float(most_s)),
    "stick_disk": lambda run, name: run.cluster.stick_disk(name),
    "fill_disk": lambda run, name, room: run.cluster.fill_disk(name, int(room)),
    "heal_disk": lambda run, name: run.cluster.heal_disk(name),
    "rot": ScriptRunner.rot,
    "rot_state": ScriptRunner.rot_state,
    "lose_folder": lambda run, name: run.lose(run.cluster.lose_folder, name),
    "keep_folder": lambda run, name: run.decay(run.cluster.keep_folder, name),
    "bring_back_folder": lambda run, name: run.lose(run.cluster.bring_back_folder, name),
    "kill_worker": lambda run, name: run.cluster.kill_worker(name),
    "stall_worker": lambda run, name: run.cluster.stall_worker(name),
    "wake_worker": lambda run, name: run.cluster.wake_worker(name),
    "rot_documents": lambda run, name: run.decay(run.cluster.rot_documents, name),
    "keep_documents": lambda run, name: run.decay(run.cluster.keep_documents, name),
    "bring_back_documents": lambda run, name: run.decay(run.cluster.bring_back_documents, name),
    "lose_documents": lambda run, name: run.decay(run.cluster.lose_documents, name),
    "late": lambda run, source, target, for_s, most_s: run.messages.delay(source, target, float(for_s), float(most_s)),
    "repeat": lambda run, source, target, for_s: run.messages.repeat(source, target, float(for_s)),
    **{kind: partial(ScriptRunner.change_members, kind=kind) for kind in MemberChanges.KINDS},
    "jump": lambda run, name, offset_s: run.cluster.jump_clock(name, float(offset_s)),
}
