"""Long pauses between attempts. Once a user has seen one, every later execution must keep its time and its count."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final
from unittest.mock import patch

import tallystick
from tallystick import Agent, Client
from tallystick.workflows import delays
from tests.seeds.workflows.jobs import WITNESS, Fact, ServiceDown
from tests.seeds.workflows.users import answered

_PAUSE_S: Final = 4.0
"""A seed is shorter than a minute, so it lowers the length from which a pause is stored."""
_LOOK_S: Final = 0.5
_ROUNDING_S: Final = 0.005


@tallystick.workflow(name="workload-patient", max_recoveries=1000)
async def patient(agent: Agent) -> None:
    """Call a service that stays down. Each message causes a replay in the middle of a pause."""
    witness = WITNESS.get()
    execution = witness.unique()
    witness.tell("began", agent, execution)

    def backoff(failed: int) -> float:
        witness.tell("paused", agent, execution, str(failed))
        return _PAUSE_S

    # With an effect key, no attempt begins without the lease.
    @tallystick.step(name="workload-knock", attempts=3, backoff=backoff)
    async def knock(*, effect_key: str) -> None:
        witness.tell("tried", agent, execution)
        raise ServiceDown(effect_key)

    async def listen() -> None:
        while True:
            await agent.receive()

    with suppress(ServiceDown):
        await agent.first(knock=knock(), listen=listen())


class LongPauses:
    """Starts one such run after the other, and notes the true time at which `detail` first shows each pause."""

    def __init__(self, client: Client, clock: Callable[[], float]) -> None:
        self._client, self._clock = client, clock
        self._seen_s: dict[tuple[str, int], float] = {}
        self._errors: list[str] = []

    async def run(self, ends_s: float) -> None:
        """Start runs until this time, and then wait to be cancelled."""
        with patch.object(delays, "STORED_PAUSE_S", _PAUSE_S - 1):
            number = 0
            while self._clock() < ends_s:
                await self._follow(self._client.agent(f"patient-{number}"))
                number += 1
            await asyncio.Event().wait()

    def broken(self, facts: Sequence[Fact], clock_error_s: Callable[[float, float], float]) -> Iterator[str]:
        """Yield the violated guarantees."""
        yield from self._errors
        for (agent, failed), seen_s in self._seen_s.items():
            own = [fact for fact in facts if fact.agent == agent]
            set_s = min(fact.at_s for fact in own if fact.action == str(failed))
            later = {fact.site for fact in own if fact.kind == "began" and fact.at_s > seen_s}
            for fact in (fact for fact in own if fact.site in later):
                early_s = set_s + _PAUSE_S - fact.at_s
                if fact.kind == "tried" and early_s > clock_error_s(set_s, fact.at_s) + _ROUNDING_S:
                    yield f"pauses: pause {failed} of {agent} was over {early_s:.3f} s early"
                if fact.kind == "paused" and int(fact.action) <= failed:
                    yield f"pauses: {agent} made attempt {fact.action} after pause {failed}"

    async def _follow(self, agent: Agent) -> None:
        run = await answered(partial(agent.start, patient, id="patient"))
        while not (info := await answered(run.info)).status.has_ended:
            shown = re.match(r"attempt (\d+) ", info.detail)
            if shown and (pause := (agent.name, int(shown[1]))) not in self._seen_s:
                self._seen_s[pause] = self._clock()
                await answered(partial(agent.send, "wake up", key=shown[1]))
            await asyncio.sleep(_LOOK_S)
        if info.error:
            self._errors.append(f"pauses: {agent.name} has failed with {info.error}")
