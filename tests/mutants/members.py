"""A member that returns with less than it acknowledged is refused, also by nodes that have restarted."""

from __future__ import annotations

import random
from collections.abc import Callable

from tallystick_node.peers.identity import PeerIdentity
from tallystick_node.peers.member_logs import MemberLogs
from tallystick_node.runtime.member_data import MemberData
from tests.mutants.guard import Guard, replaced
from tests.seeds.script import Step
from tests.seeds.seed import Plan, SeedFailed, run_seed

_LOSSES = ("lost", "log", "node", "witness", "linearizability", "sessions", "ExceptionGroup")
"""`log`: a committed entry was replaced. The last: a client hears that a revision it saw is of another history."""


def _returning(how: str) -> Callable[[int], str | None]:
    """Runs a seed in which a node is away while the others decide, and one of those loses its disk in a power cut."""

    def run(seed: int) -> str | None:
        rng = random.Random(seed)
        lost, absent, present = rng.sample("abc", 3)
        at_s = rng.uniform(2.5, 4.0)
        script = [
            Step(at_s, "kill", (lost,)),
            Step(at_s + 0.1, "keep_folder", (lost,)),
            Step(at_s + 0.2, "start", (lost,)),
            Step(at_s + 4.0, "stop", (absent,)),
            Step(at_s + 7.0, "power_cut", (present, lost)),
            Step(at_s + 7.1, how, (lost,)),
            Step(at_s + 7.2, "start", (absent, lost)),
            Step(at_s + 11.0, "start", (present,)),
        ]
        # With `kinds`, changes of members aren't counted: the last checks replace the member that lost its disk.
        outcome = run_seed(Plan(seed, seconds=at_s + 12.0, kinds=()), script)
        return f"{outcome.kind}: {outcome.text}" if isinstance(outcome, SeedFailed) else None

    return run


def _read_nothing(_data: MemberData) -> None:
    """What members acknowledged is known in memory only."""


def _compare_folders_alone(logs: MemberLogs, caller: PeerIdentity) -> str:
    """An older copy of a folder is as good as the folder."""
    known = logs.data_id(caller.node_id)
    return "another data folder" if known and caller.data_id and known != caller.data_id else ""


GUARDS = (
    Guard(
        "member-logs-on-disk", replaced(MemberData, "_load", _read_nothing), _returning("lose_folder"), promises=_LOSSES
    ),
    Guard(
        "member-log-end",
        replaced(MemberLogs, "_describe_loss", _compare_folders_alone),
        _returning("bring_back_folder"),
        promises=_LOSSES,
    ),
)
