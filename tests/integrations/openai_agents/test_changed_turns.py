"""What a session holds if a deploy changes a turn that it has already got."""

import asyncio

import pytest
from agents import SessionSettings

import tallystick
from tallystick.integrations.openai_agents import TallystickSessions, run_agent
from tests.integrations.durable_scenario import SCRIPTS, simulate, world
from tests.integrations.loop_checks import PROGRAM, execute, replayed
from tests.integrations.openai_agents.test_durable import ScenarioModel, bot, message
from tests.simulated.workflows.harness import has_status
from tests.simulated.workflows.test_deploys import is_held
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
    "name": ([turn("a")], [turn("a", "new")], ["a", ""]),
    "added key": ([turn("a")], [turn("a", key=1)], ["a", ""]),
    "changed key": ([turn("a", key=1)], [turn("a", key=2)], ["a", ""]),
    "two turns": ([turn("a"), turn("b")], [turn("a", "new"), turn("b", "new")], ["ab", ""]),
    "one more equal turn": ([turn("a")] * 2, [turn("a", "new")] * 3, ["aaa", ""]),
    "in front": ([turn("a")], [turn("b", "new"), turn("a")], ["ab", ""]),
    "equal in front": ([turn("a")], [turn("a", "new"), turn("a")], ["aa", ""]),
    "in front of renamed": ([turn("a")], [turn("b", "new"), turn("a", "new")], ["ab", ""]),
    "other session": ([turn("a")], [turn("a", "new", session="t"), turn("a", "new")], ["a", "a"]),
    "name and input": ([turn("a")], [turn("b", "new")], ["ab", ""]),
}


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("is_ours", [True, False])
@pytest.mark.parametrize("change", CHANGES)
def test_a_session_gets_each_turn_once(change, is_ours):
    before, after, expected = CHANGES[change]
    versions, others = [before], {name: ListSession(name) for name in "st"}

    async def body(agent):
        session_of = TallystickSessions(agent.client).session if is_ours else others.get
        for text, name, key, session in versions[-1]:
            await run_agent(bot().clone(name=name), text, key=key, session=session_of(session))
        await agent.ask("Publish?")
        await agent.ask("Really?")
        return ["".join(each["content"] for each in (await session_of(name).get_items())[::2]) for name in "st"]

    assert execute(body, [True, True], lambda: versions.append(after)) == expected
    assert ["session/add" in each for each in PROGRAM["warnings"]] == [True] * (change == "name and input")


@pytest.mark.parametrize("limit", [None, 10])
def test_a_renamed_agent_sees_only_what_came_before_its_turn(limit):
    names, seen = ["bot"], []

    class Watched(ScenarioModel):
        async def get_response(self, **call):
            seen.append(len(call["input"]))
            return await super().get_response(**call)

    async def body(agent):
        session = TallystickSessions(agent.client).session("s")
        session.session_settings = SessionSettings(limit=limit)
        for text in "ab":
            await run_agent(bot().clone(name=names[-1], model=Watched()), text, session=session)
        await agent.ask("Publish?")

    execute(body, [True], lambda: names.append("new"))
    assert seen == [1, 3, 1, 3]


@pytest.mark.parametrize("after", [["new"], ["new", "bot"]])
def test_a_run_warns_if_its_session_lacks_the_answer_of_a_renamed_agent(after):
    versions, session = [["bot"]], ListSession("s")

    class Varying(ScenarioModel):
        async def get_response(self, **call):
            response = await super().get_response(**call)
            response.output[-1].content[0].text = f"I offer {len(versions)} EUR."
            return response

    async def body(agent):
        for name in versions[-1]:
            await run_agent(bot().clone(name=name, model=Varying()), "a", session=session)
        await agent.ask("Send it?")

    execute(body, [True], lambda: versions.append(after))
    assert len(session.items) // 2 == len(after)
    assert ["another answer" in each for each in PROGRAM["warnings"]] == [True] * (after == ["new"])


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


@pytest.mark.parametrize("text", ["go on", "continue"])
def test_a_renamed_agent_behind_done_saves_each_turn_once_or_warns(text):
    versions = [("bot", "go on")]

    @tallystick.step(name="publish_turn", once_per="key")
    async def publish(key): ...

    async def body(agent):
        session, (name, prompt) = TallystickSessions(agent.client).session("s"), versions[-1]
        for key in "ab":
            if not await publish.done(key):
                await run_agent(bot().clone(name=name), prompt, key=key, session=session)
                await agent.ask(key)
                await publish(key)
        return len(await session.get_items()) // 2

    turns = execute(body, [True, True], lambda: versions.append(("new", text)))
    assert (turns, len(PROGRAM["warnings"])) == ((2, 0) if text == "go on" else (3, 1))


@pytest.mark.parametrize(("name", "turns"), [("bot", 1), ("new", 2)])
def test_a_retry_warns_if_a_renamed_agent_saves_the_turn_of_a_cleanup_again(name, turns):
    names, session = iter(["bot"]), ListSession("s")

    @tallystick.step(name="fail_before_turn", attempts=1)
    async def fail_once():
        if not session.items:
            raise ConnectionError

    async def body(_agent):
        try:
            await fail_once()
        finally:
            await run_agent(bot().clone(name=next(names, name)), "a", session=session)

    execute(body, retries=1)
    assert (len(session.items) // 2, len(PROGRAM["warnings"])) == (turns, turns - 1)


def test_turns_that_lose_their_races_give_no_warning():
    async def body(agent):
        session = TallystickSessions(agent.client).session("s")
        for key in "ab":
            await agent.first(turn=run_agent(bot(), "wait", key=key, session=session), late=agent.sleep(20))
            await agent.ask(key)
        return sum(each.get("role") == "user" for each in await session.get_items())

    assert execute(body, [True, True]) == 2
    assert not PROGRAM["warnings"]


@pytest.mark.parametrize(("decision", "payments"), [("keep", 1), ("repeat", 2)])
def test_a_session_shows_as_many_payments_as_were_made(monkeypatch, decision, payments):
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
            await is_held(run)
            await run.resolve(decision)
            await run.result(timeout_s=60)
        items = await TallystickSessions(client).session("s").get_items()
        assert sum(message(each).calls for each in items) == len(world.bank) == payments

    PROGRAM["body"] = body
    simulate(scenario)


@pytest.mark.parametrize(("name", "turns"), [("bot", 1), ("new", 2)])
def test_a_plain_run_warns_if_a_renamed_agent_saves_its_turn_again(caplog, name, turns):
    names, session = ["bot"], ListSession("s")

    async def body(_agent):
        await run_agent(bot().clone(name=names[-1]), "a", session=session)
        if len(names) == 1:
            raise ConnectionError

    async def scenario(_cluster, client):
        with pytest.raises(ConnectionError):
            await client.agent("ann").run(body)
        names.append(name)
        await client.agent("ann").run(body)

    simulate(scenario)
    assert len(session.items) == 2 * turns
    assert ("without asking for its stored call of session/add" in caplog.text) == (turns == 2)


def test_a_write_that_a_kill_has_interrupted_is_not_repeated_without_a_warning():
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
            await run.result(timeout_s=60)
        assert ["session/" in each for each in (await run.info()).warnings] == [True]

    session, PROGRAM["body"] = Stuck("s"), body
    simulate(scenario)
