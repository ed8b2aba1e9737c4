"""A history of orderly deploys, with gaps in which no worker runs. Nothing is killed, so times and counts are exact."""

from __future__ import annotations

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from unittest.mock import patch

import tallystick
from tests.programs import execution, process
from tests.programs.reference import Broken
from tests.programs.world import LONG_S, TIMEOUT_S, World

_ATTEMPTS = 2
_LIFE_S = 0.1
_SETTLED_S = 0.05
"""A call has stored its deadline after this long."""


class ServiceError(execution.ServiceError, tallystick.Unavailable):
    """The failure of a vault. Programs know an error by the name of its class."""

    __init__ = tallystick.Unavailable.__init__
    __str__ = Exception.__str__


@tallystick.step(name="generated-postponed", attempts=_ATTEMPTS, retry_on=lambda _: LONG_S)
async def _postponed(argument):
    call = process._CALL.get()
    call.process.deploys.attempts_s[call.site].append(asyncio.get_running_loop().time())
    try:
        return await process._request("retried", argument)
    except execution.ServiceError as error:
        raise error if "child" in call.agent else ServiceError(str(error)) from None


class Deploys:
    """Checks the pauses, attempts and deadlines of one history.

    Attributes:
        attempts_s: by site, the times of its attempts.
    """

    def __init__(self, world: World) -> None:
        self.attempts_s: defaultdict[str, list[float]] = defaultdict(list)
        self._world = world
        self._in_time: dict[str, set[str]] = {}
        """By site, the outcomes that existed just after its deadline."""

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Give the plain steps a long pause, and watch the calls that have a timeout."""
        call, loop = process._AgentCalls.call, asyncio.get_running_loop()

        async def watched(calls, kind: str, site: str, argument: str) -> str | None:
            if kind.endswith("with_timeout") and calls._process.is_settling:
                loop.call_later(TIMEOUT_S + _SETTLED_S, self._deadline_has_passed, site)
            return await call(calls, kind, site, argument)

        with (
            patch("tallystick.workflows.delays.STORED_PAUSE_S", LONG_S / 2),
            patch.dict(process._STEPS, plain=_postponed),
            patch.object(process._AgentCalls, "call", watched),
        ):
            yield

    def _deadline_has_passed(self, site: str) -> None:
        answers = [line.split()[-1] for line in self._world.lines if line.startswith("  person:")]
        self._in_time.setdefault(site, {"", "timeout", *self._world.sent, *answers})

    def check(self) -> None:
        """Raise `Broken` if a deploy has changed what the program does."""
        for site, times_s in self.attempts_s.items():
            if len(times_s) > _ATTEMPTS or any(b - a < LONG_S - 0.002 for a, b in itertools.pairwise(times_s)):
                raise Broken(f"attempts: {site} had them at {times_s}")
        for site, in_time in self._in_time.items():
            if late := self._world.seen.get(site, set()) - in_time:
                raise Broken(f"deadline: {site} got {late}, which came after it")


class DeployedProcess(process.Process):
    """Starts and stops one worker after the other, until the run has ended.

    Attributes:
        is_settling: its worker won't stop before a call that is made now has begun.
    """

    def __init__(self, deploys: Deploys, rng: Random, *args) -> None:
        super().__init__(*args)
        self.deploys, self.is_settling, self._rng = deploys, False, rng

    async def _execute(self, agent: str) -> None:
        run = self.client.agent(agent).get_run(process.RUN_ID)
        while not (await run.status()).has_ended:
            async with self.client.worker(process.workflow):
                self.is_settling = True
                # A timeout of `wait_for` doesn't outlast a worker, so each execution waits for it again.
                await asyncio.sleep(_LIFE_S + execution.LIMIT_S * [*self.world.kinds.values()].count("stalled"))
                self.is_settling = False
                await asyncio.sleep(_SETTLED_S)
            self.world.lines.append("DEPLOY")
            await asyncio.sleep(self._rng.choice((0.3, LONG_S + 0.1)))
        await run.result()
