"""What a session holds if a deploy changes a turn that it has already got."""

import asyncio
from contextlib import nullcontext

import pytest

import tallystick
from tallystick.integrations.openai_agents import TallystickSessions, run_agent
from tests.integrations.deploys import is_held, repeat_until_it_goes_on
from tests.integrations.durable_scenario import SCRIPTS, simulate, world
from tests.integrations.loop_checks import PROGRAM, execute, held, replayed
from tests.integrations.openai_agents.test_durable import bot, message
from tests.simulated.workflows.harness import has_status
from tests.wait import until

pytestmark = pytest.mark.slow


class ListSession:
    def __init__(self, session_id):
        self.session_id, self.items = session_id, []

    async def get_items(self, limit=None):
        return self.items[-(limit or 0) :]

    async def add_items(self, items):
        self.items += items


def turn(text, name="bot", key=None, session="s"):
    return text, name, key, session


CHANGES = {
    "name": ([turn("a")], [turn("a", "new")]),
    "added key": ([turn("a")], [turn("a", key=1)]),
    "changed key": ([turn("a", key=1)], [turn("a", key=2)]),
    "in front": ([turn("a")], [turn("b", "new"), turn("a")]),
    "other session": ([turn("a")], [turn("a", session="t")]),
}


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("change", CHANGES)
def test_a_changed_turn_is_held_before_a_session_gets_it(change):
    before, after = CHANGES[change]
    versions, sessions = [before], {name: ListSession(name) for name in "st"}

    async def body(agent):
        for text, name, key, session in versions[-1]:
            await run_agent(bot().clone(name=name), text, key=key, session=sessions[session])
        await agent.ask("Publish?")

    with held("changed_arguments"):
        execute(body, [True], lambda: versions.append(after))
    assert [len(each.items) for each in sessions.values()] == [2, 0]


def test_a_turn_that_unchanged_code_skips_is_not_taken_for_the_next():
    @tallystick.step(name="finish_turn", once_per="key")
    async def finish(key): ...

    async def body(agent):
        session = TallystickSessions(agent.client).session("s")
        for key in "ab":
            if not await finish.done(key):
                await run_agent(bot(), "go on", key=key, session=session)
                await finish(key)
            await agent.ask(key)
        return len(await session.get_items())

    assert execute(body, [True, True]) == 4
    assert not PROGRAM["warnings"]


def test_turns_that_lose_their_races_give_no_warning():
    async def body(agent):
        session = TallystickSessions(agent.client).session("s")
        for key in "ab":
            await agent.first(turn=run_agent(bot(), "wait", key=key, session=session), late=agent.sleep(20))
            await agent.ask(key)
        return sum(each.get("role") == "user" for each in await session.get_items())

    assert execute(body, [True, True]) == 2
    assert not PROGRAM["warnings"]


def test_a_session_shows_as_many_payments_as_were_made(monkeypatch):
    monkeypatch.setitem(SCRIPTS, "go", [[("pay", 5)]])
    names = ["bot"]

    async def body(agent):
        await run_agent(bot().clone(name=names[-1]), "go", session=TallystickSessions(agent.client).session("s"))
        await agent.receive()

    async def scenario(_cluster, client):
        async with client.worker(replayed):
            await has_status(run := await client.agent("ann").start(replayed), "waiting")
            names.append("new")
            await client.agent("ann").send("go on")
            assert await repeat_until_it_goes_on(run) == ["changed_arguments"]
            await run.result(timeout_s=60)
        items = await TallystickSessions(client).session("s").get_items()
        assert sum(message(each).calls for each in items) == len(world.bank) == 2

    PROGRAM["body"] = body
    simulate(scenario)


@pytest.mark.parametrize("name", ["bot", "new"])
def test_a_plain_run_does_not_save_its_turn_again(name):
    names, session = ["bot"], ListSession("s")

    async def body(_agent):
        await run_agent(bot().clone(name=names[-1]), "a", session=session)
        if len(names) == 1:
            raise ConnectionError

    async def scenario(_cluster, client):
        with pytest.raises(ConnectionError):
            await client.agent("ann").run(body)
        names.append(name)
        with nullcontext() if name == "bot" else pytest.raises(tallystick.Conflict):
            await client.agent("ann").run(body)

    simulate(scenario)
    assert len(session.items) == 2


def test_a_write_that_a_kill_has_interrupted_is_not_repeated_by_a_renamed_agent():
    names = ["bot"]

    class Stuck(ListSession):
        async def add_items(self, items):
            await super().add_items(items)
            if len(names) == 1:
                await asyncio.Event().wait()

    async def body(_agent):
        await run_agent(bot().clone(name=names[-1]), "a", session=session)

    async def scenario(_cluster, client):
        async with client.worker(replayed, grace_s=0):
            run = await client.agent("ann").start(replayed)
            await until(lambda: session.items)
        names.append("new")
        async with client.worker(replayed):
            await is_held(run)
        assert len(session.items) == 2

    session, PROGRAM["body"] = Stuck("s"), body
    simulate(scenario)
