"""Pydantic AI's own suite for durable engines, with recovery from the whole record and from its first half."""

import itertools

import pytest
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

import tallystick
from tallystick.integrations.pydantic_ai import TallystickDurability
from tallystick.runs.call_identity.identity import function_in


class CrashError(BaseException):
    """Leaves the run open, so that the next call replays it."""


class Engine:
    """Recovers a run on a branch that ends where its record is to be cut."""

    name = "Tallystick"
    durability = TallystickDurability

    def __init__(self, client):
        self._agents = (client.agent(f"ann-{number}") for number in itertools.count())

    async def run(self, agent, prompt):
        self.agent = next(self._agents)  # The last one would continue its open run.
        self.start = lambda: agent.run(prompt)
        return await self._execute(self.agent)

    async def recover(self, _run, *, after=None):
        if after is None:
            return await self._execute(self.agent)
        last = (await self._units(self.agent))[after - 1]
        branch = await self.agent.fork("cut", at=last.ended_seq)
        assert len(await self._units(branch)) == after
        return await self._execute(branch)

    async def _execute(self, agent):
        async def program(_):
            raise CrashError((await self.start()).output)

        with pytest.raises(CrashError) as crash:
            await agent.run(program)
        return EngineRun(agent.branch, crash.value.args[0], [each.name for each in await self._units(agent)])

    async def _units(self, agent):
        steps = [
            each
            async for each in agent.steps.list()
            if each.status is tallystick.StepStatus.COMPLETED and "/" in function_in(each.name)
        ]
        return sorted(steps, key=lambda each: each.ended_seq)


@pytest.mark.slow
class TestConformance(DurableEngineSuite):
    @pytest.fixture(autouse=True)
    def _fail_without_extras(self, monkeypatch):
        monkeypatch.setenv("PYDANTIC_AI_REQUIRE_CONFORMANCE_EXTRAS", "1")  # `versions.toml` installs them.

    @pytest.fixture
    def anyio_backend(self):
        return "asyncio"

    @pytest.fixture
    def engine(self, client):
        return Engine(client)

    def marks(self, name):
        return () if name == "Toolset" else (pytest.mark.long,)
