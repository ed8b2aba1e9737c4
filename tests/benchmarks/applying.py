"""CPU that a node spends on applying appends, without network, journal or sync, by the number of stored agents."""

from __future__ import annotations

import asyncio
import random
import shutil
import statistics
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tallystick._model.convert import mutation_message
from tallystick_node.core.logs import Append
from tallystick_node.core.types import Idempotency, Target
from tallystick_node.encoding.mutations import admit_mutations
from tallystick_node.storage.limits import WAITING_COMMANDS
from tallystick_node.storage.state.database import Database
from tests.benchmarks.bench import Bench, mutation
from tests.benchmarks.figures import AGENTS, Reading

_BATCH: Final = 64
"""Commands of one Raft entry."""
_FILLING_BATCH: Final = 1024
_BATCHES: Final = 400
_TIME_MS: Final = 1_700_000_000_000


async def appends(bench: Bench) -> list[Reading]:
    """One database that gets more agents, step by step; after each, any of them are written, then new ones."""
    counts = [count for count in AGENTS if count <= bench.plan.agents]
    return await asyncio.to_thread(measure, bench.folder / "applying", counts)


def measure(folder: Path, counts: Iterable[int]) -> list[Reading]:
    """The same for these numbers of agents, ascending. Removes the folder again."""
    folder.mkdir()
    readings: list[Reading] = []
    database = _Filled(folder / "state.db")
    try:
        for count in counts:
            database.fill(count)
            readings.append(Reading(f"apply_{count}_us", database.append_us(is_new=False)))
        readings.append(Reading("apply_new_us", database.append_us(is_new=True)))
    finally:
        database.close()
        shutil.rmtree(folder)
    return readings


class _Filled:
    """A database with agents `0`, `1`, ..., each with a state of 256 bytes."""

    def __init__(self, path: Path) -> None:
        self._database = Database.open(path, waiting_commands=WAITING_COMMANDS)
        self._mutations = admit_mutations([mutation_message(mutation())])
        self._random = random.Random(1)
        self._agents = 0
        self._commands = 0

    def fill(self, count: int) -> None:
        while self._agents < count:
            self._apply(self._new(min(_FILLING_BATCH, count - self._agents)))
        self._database.checkpoint()

    def append_us(self, *, is_new: bool) -> float:
        """CPU time of one append to any agent, or of the first one to a new agent."""
        taken_us: list[float] = []
        for _ in range(_BATCHES):
            agents = self._new(_BATCH) if is_new else [self._random.randrange(self._agents) for _ in range(_BATCH)]
            taken_us.append(self._apply(agents))
        together = WAITING_COMMANDS // _BATCH  # so that each value has its part of a commit
        sums = [sum(taken_us[at : at + together]) / together for at in range(0, _BATCHES, together)]
        return statistics.median(sums)

    def close(self) -> None:
        self._database.close()

    def _new(self, count: int) -> list[int]:
        self._agents += count
        return list(range(self._agents - count, self._agents))

    def _apply(self, agents: list[int]) -> float:
        commands = [self._append(agent) for agent in agents]
        began_ns = time.thread_time_ns()
        self._database.missing_states(commands)
        self._database.apply([(self._database.applied_index + 1, 1, commands, None)])
        return (time.thread_time_ns() - began_ns) / len(agents) / 1000

    def _append(self, agent: int) -> Append:
        self._commands += 1
        key = Idempotency(f"key-{self._commands}", bytes(16))
        return Append(_TIME_MS, Target("bench", str(agent)), self._mutations, key, actor="bench")
