"""Runs as agents use them: completed steps stay completed, even if the program changes."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable
from typing import Any

import pytest

import tallystick
from tallystick import Agent, Client, StaleOwner, StepStatus, ops
from tallystick.leases.lease import DEFAULT_WAIT_S
from tallystick.runs import step_function
from tallystick.runs.agent_step import NOT_BEGUN
from tallystick.runs.call_identity.recorded_arguments import CALL
from tallystick.testing import SimCluster
from tests.simulated.runs.harness import simulated
from tests.support.beside_runs import beside_run

TTL_S = 5.0


@pytest.fixture(autouse=True)
def _own_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(step_function, "_names", {})


class Killed(BaseException):
    """Ends a program in the middle of a side effect, which nothing records then."""


class World:
    """What steps do, counted; it may kill the program afterwards."""

    def __init__(self) -> None:
        self.happened: list[Any] = []
        self.kills: set[object] = set()
        self.fails: Counter[object] = Counter()

    def __call__(self, *thing: object) -> None:
        self.happened.append(thing[0] if len(thing) == 1 else thing)
        if thing[0] in self.kills:
            self.kills.remove(thing[0])
            raise Killed
        if self.fails[thing[:2]]:
            self.fails[thing[:2]] -= 1
            raise ConnectionError(str(thing))


class Steps:
    """Steps of a program, each time the same ones."""

    def __init__(self, world: World) -> None:
        @tallystick.step
        async def draft(text: str) -> str:
            world(text)
            return text.upper()

        @tallystick.step(name="answer", once_per="ticket")
        async def send(ticket: int, answer: str, *, effect_key: str) -> str:
            world(ticket, answer, effect_key)
            return answer

        @tallystick.step(name="call", once_per="ticket")
        async def phone(ticket: int) -> None:
            world("call", ticket)

        self.draft, self.send, self.phone = draft, send, phone


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def steps(world: World) -> Steps:
    return Steps(world)


async def raises(error: type[BaseException], run: Awaitable[object]) -> None:
    with pytest.raises(error):
        await run


async def killed(run: Awaitable[object]) -> None:
    await raises(Killed, run)


@pytest.mark.slow
@simulated()
async def test_new_code_behind_a_patch_finds_what_the_old_one_did(client: Client, world: World, steps: Steps) -> None:
    async def support(agent: Agent, tickets: list[int]) -> None:
        for ticket in tickets:
            if is_new and await agent.patched(f"skip-sent-{ticket}") and await steps.send.done(ticket):
                continue
            await steps.send(ticket, await steps.draft(f"t{ticket}"))

    async def answer_by_hand(_agent: Agent, ticket: int) -> None:
        await steps.send(ticket, "by hand")

    is_new = False
    world.kills = {"t4"}
    await killed(client.agent("a").run(support, [1, 2, 3, 4, 5]))
    await client.agent("a").run(answer_by_hand, 5)
    is_new = True
    await client.agent("a").run(support, [1, 2, 3, 4, 5])
    assert Counter(each for each in world.happened if isinstance(each, str)) == Counter(
        {"t1": 1, "t2": 1, "t3": 1, "t4": 2}
    )
    sent = [each[:2] for each in world.happened if isinstance(each, tuple)]
    assert sent == [(1, "T1"), (2, "T2"), (3, "T3"), (5, "by hand"), (4, "T4")]


@simulated()
async def test_runs_with_other_arguments_keep_their_results_until_they_end(
    client: Client, world: World, steps: Steps
) -> None:
    async def report(agent: Agent, day: str) -> list[str]:
        return [await steps.draft("news"), await steps.draft(f"{day} text")]

    agent = client.agent("a")
    world.kills = {"monday text"}
    await killed(agent.run(report, "monday"))
    assert await agent.run(report, "tuesday") == ["NEWS", "TUESDAY TEXT"]
    assert await agent.run(report, "monday") == ["NEWS", "MONDAY TEXT"]
    assert Counter(world.happened) == {"news": 2, "monday text": 2, "tuesday text": 1}
    await agent.run(report, "monday")  # it had ended: all of it again
    assert Counter(world.happened)["news"] == 3


@simulated()
async def test_a_new_run_does_again_all_but_what_happens_once(client: Client, world: World, steps: Steps) -> None:
    async def answer(agent: Agent, is_broken: bool = False) -> str:
        draft = await steps.draft("a")
        if broken:
            raise ValueError(draft)
        return await steps.send(7, f"{draft}1")

    broken = False
    agent = client.agent("a")
    assert await agent.run(answer) == "A1"
    assert await agent.run(answer) == "A1"
    assert [each for each in world.happened if each == "a"] == ["a", "a"]
    broken = True
    for _ in range(2):
        with pytest.raises(ValueError, match="A"):
            await agent.run(answer)
    assert world.happened.count("a") == 3  # the kept draft makes each run fail
    with pytest.raises(ValueError, match="A"):
        await agent.run(answer, resume=False)
    assert world.happened.count("a") == 4
    broken = False
    assert await agent.run(answer) == "A1"
    assert world.happened.count("a") == 4


@simulated()
async def test_equal_calls_are_counted_also_after_a_crash(client: Client, world: World, steps: Steps) -> None:
    async def poll(agent: Agent) -> int:
        for _ in range(3):
            await steps.draft("state")
        await steps.draft("last")
        return len(world.happened)

    world.kills = {"last"}
    await killed(client.agent("a").run(poll))
    assert await client.agent("a").run(poll) == 5
    assert world.happened == ["state"] * 3 + ["last"] * 2


@simulated()
async def test_what_may_have_happened_is_repeated_with_its_first_arguments(
    client: Client, world: World, steps: Steps
) -> None:
    async def answer(agent: Agent, ticket: int, text: str) -> str:
        return await steps.send(ticket, text)

    agent = client.agent("a")
    world.kills = {7}
    await killed(agent.run(answer, 7, "first"))
    assert await agent.run(answer, 7, "second") == "first"
    one, other = world.happened
    assert one == other and one[:2] == (7, "first")

    world.kills = {8}
    await killed(agent.run(answer, 8, "refused"))
    world.fails[8, "refused"] = 9  # by the service, for its content: the new one has its turn, under the same key
    assert await agent.run(answer, 8, "good") == "good"
    assert [each[:2] for each in world.happened[2:]] == [(8, "refused"), (8, "refused"), (8, "good")]
    assert len({each[2] for each in world.happened[2:]}) == 1


async def answered(client: Client, answer: bool) -> str:
    """Answers the next question, and returns it."""
    async for question in client.questions(follow=True):
        await client.answer(question.id, answer)
        return str(question.value)
    raise AssertionError


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("did_happen", [True, False])
@simulated()
async def test_a_person_says_whether_it_happened_if_no_service_can(
    client: Client, world: World, steps: Steps, did_happen: bool
) -> None:
    async def answer(agent: Agent) -> None:
        await steps.phone(7)
        await steps.phone(8)

    world.kills = {"call"}
    await killed(client.agent("a").run(answer))
    asked = asyncio.create_task(answered(client, did_happen))
    await client.agent("a").run(answer)
    assert "Did call:7 happen?" in await asked
    assert world.happened == [("call", 7)] * (1 if did_happen else 2) + [("call", 8)]

    world.fails["call", 9] = 1

    async def once_more(agent: Agent) -> None:
        await steps.phone(9)

    with pytest.raises(ConnectionError):  # one attempt: nobody knows what came of it
        await client.agent("a").run(once_more)
    asked = asyncio.create_task(answered(client, did_happen))
    await client.agent("a").run(once_more)
    assert "Did call:9 happen?" in await asked
    assert world.happened.count(("call", 9)) == (1 if did_happen else 2)

    world.fails["call", 10] = 2

    async def again(agent: Agent) -> None:
        await steps.phone(10)

    with pytest.raises(ConnectionError):
        await client.agent("a").run(again)
    for is_last in (False, True):  # each time that it may have happened, it is asked anew
        asked = asyncio.create_task(answered(client, is_last))
        running = client.agent("a").run(again)
        await running if is_last else await raises(ConnectionError, running)
        await asked
    assert world.happened.count(("call", 10)) == 2


@simulated()
async def test_steps_run_in_parallel_and_in_threads(client: Client, world: World) -> None:
    together = asyncio.Barrier(3)

    @tallystick.step
    async def meet(number: int) -> int:
        await together.wait()
        return number

    @tallystick.step
    def plain(text: str) -> str:
        world(text)
        return text

    async def support(agent: Agent) -> list[int]:
        with pytest.raises(RuntimeError, match=r"asyncio\.to_thread\(plain"):
            plain("a")
        with pytest.raises(RuntimeError, match="already runs"):
            await client.agent("a").run(support)
        assert await client.agent("b").run(other) == "b"
        return await asyncio.gather(*(meet(number) for number in range(3)))

    async def other(agent: Agent) -> str:
        return agent.name

    assert await client.agent("a").run(support) == [0, 1, 2]
    assert world.happened == []


@pytest.mark.slow
@simulated()
async def test_runs_of_one_agent_wait_for_each_other(client: Client, world: World) -> None:
    async def work(agent: Agent, number: int) -> None:
        world("begins", number)
        await asyncio.sleep(DEFAULT_WAIT_S + 1)  # longer than a lease is waited for outside runs
        world("ends", number)

    async def later() -> None:
        await asyncio.sleep(TTL_S)  # until one of them has the lease
        await agent.run(work, 4)

    agent = client.agent("a")
    await asyncio.gather(
        later(), agent.run(work, 1, ttl_s=TTL_S), agent.run(work, 2, ttl_s=TTL_S), client.agent("a").run(work, 3)
    )
    pairs = list(zip(world.happened[::2], world.happened[1::2], strict=True))
    assert all((one[0], other) == ("begins", ("ends", one[1])) for one, other in pairs)


@simulated()
async def test_a_step_that_is_left_behind_by_its_run_is_refused(client: Client, world: World, steps: Steps) -> None:
    async def leaves(agent: Agent) -> asyncio.Task[str]:
        async def later() -> str:
            await over.wait()
            return await steps.draft("a")

        return asyncio.create_task(later())

    over = asyncio.Event()
    task = await client.agent("a").run(leaves)
    over.set()
    with pytest.raises(RuntimeError, match="has ended"):
        await task
    assert world.happened == []


@simulated()
async def test_a_lease_that_ran_out_is_acquired_again_unless_another_had_it(cluster: SimCluster) -> None:
    world = World()
    steps = Steps(world)
    async with cluster.connect() as client, cluster.connect() as other:

        async def support(agent: Agent) -> None:
            await steps.draft("a")
            await agent.release_lease(agent.epoch)  # as if the program had been asleep for longer than it lasts
            if is_taken:
                taker = other.agent("a")
                async with taker.lease():
                    await beside_run(taker.append(ops.set("/n", 1)))
            await beside_run(agent.append(ops.set("/n", 2)))
            await agent.release_lease(agent.epoch)
            await asyncio.gather(steps.draft("b"), steps.draft("c"), beside_run(agent.append(ops.increment("/n"))))

        is_taken = False
        await client.agent("a").run(support)
        assert (await client.agent("a").read()).state == {"n": 3}
        is_taken = True
        with pytest.raises(StaleOwner, match="another client had it"):
            await client.agent("a").run(support)
        assert (await client.agent("a").read()).state == {"n": 1}
        assert world.happened == ["a", "b", "c", "a"]
        async with client.agent("a").lease(wait_s=0):  # the run holds nothing any more
            pass


@simulated()
async def test_a_lease_that_runs_out_in_a_step_does_not_make_it_happen_again(
    client: Client, world: World, steps: Steps
) -> None:
    @tallystick.step
    async def sleep(text: str) -> str:
        world(text)
        await client.agent("a").release_lease(1)
        return text

    async def support(agent: Agent) -> list[str]:
        return [await sleep("a"), await steps.draft("b")]

    assert await client.agent("a").run(support) == ["a", "B"]
    assert world.happened == ["a", "b"]
    statuses = {step.status async for step in client.agent("a").steps.list()}
    assert statuses == {StepStatus.COMPLETED}


@pytest.mark.slow
@simulated()
async def test_a_run_that_is_cancelled_is_continued(client: Client, world: World, steps: Steps) -> None:
    async def support(agent: Agent) -> str:
        await steps.draft("a")
        await asyncio.sleep(wait_s)
        return await steps.draft("b")

    wait_s = 100.0
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(client.agent("a").run(support), 10)
    wait_s = 0.0
    async with asyncio.timeout(TTL_S):  # the lease was released
        assert await client.agent("a").run(support) == "B"
    assert world.happened == ["a", "b"]


@pytest.mark.slow
@simulated()
async def test_a_run_uses_the_lease_of_its_agent(client: Client, steps: Steps) -> None:
    async def support(agent: Agent) -> int:
        await steps.draft("a")
        return agent.epoch

    agent = client.agent("a")
    async with agent.lease(ttl_s=TTL_S) as lease:
        assert await agent.run(support) == lease.epoch
        assert lease.is_held
    assert await agent.run(support) == lease.epoch + 1
    assert not (await agent.describe_lease()).is_held


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_step_and_its_change_of_the_state_are_one_entry(client: Client, world: World) -> None:
    @tallystick.step
    async def pay(invoice: int, *, state: dict[str, Any]) -> str:
        world(invoice)
        state.setdefault("paid", {})[str(invoice)] = "yes"
        return f"r-{invoice}"

    async def work(agent: Agent) -> list[str]:
        receipts = [await pay(invoice) for invoice in (1, 2)]
        world("end")
        return receipts

    agent = client.agent("a")
    await agent.append(ops.set("/kept", 1))
    world.kills = {2, "end"}
    await killed(agent.run(work))
    assert (await agent.read()).state == {"kept": 1, "paid": {"1": "yes"}}
    await killed(agent.run(work))
    await agent.append(ops.set("/paid/1", "corrected"))  # by a person: no later run writes over it
    assert await agent.run(work) == ["r-1", "r-2"]
    assert (await agent.read()).state == {"kept": 1, "paid": {"1": "corrected", "2": "yes"}}
    assert world.happened == [1, 2, 2, "end", "end"]
    kinds = [each.kind async for each in agent.log() if each.operations]
    assert kinds == ["state", "step.completed", "step.completed", "state"]


@simulated()
async def test_a_refused_change_is_made_by_the_next_run_without_the_effect(client: Client, world: World) -> None:
    @tallystick.step
    async def pay(invoice: int, *, state: dict[str, Any]) -> str:
        world(invoice)
        state["paid"].append(invoice)
        await running.append(ops.set("/paid", {}))  # the same place, by other code of the run
        return f"r-{invoice}"

    async def work(agent: Agent) -> str:
        nonlocal running
        running = agent
        return await pay(7)

    running = agent = client.agent("a")
    await agent.append(ops.set("/paid", [1]))
    with pytest.raises(tallystick.Invalid):
        await agent.run(work)
    await agent.append(ops.set("/paid", [1]))
    assert await agent.run(work) == "r-7"
    assert (await agent.read()).state == {"paid": [1, 7]}
    assert world.happened == [7]


@pytest.mark.slow
@simulated()
async def test_a_run_loads_only_its_own_results(client: Client, world: World, steps: Steps) -> None:
    async def reply(agent: Agent, number: int) -> bool:
        assert agent.steps.loaded("copy-1") is None
        return await steps.draft(f"{number}") == f"{number}"

    agent = client.agent("a")
    for number in range(20):
        await agent.step(f"copy-{number}", lambda: 1)
        assert await agent.run(reply, number)
    world.kills = {"resumed"}

    async def two(agent: Agent) -> int:
        loaded = len(agent._step_requests.loaded)
        await steps.draft("first")
        await steps.draft("resumed")
        return loaded

    await killed(agent.run(two))
    assert await agent.run(two) == 1
    assert not agent._step_requests.loaded
    assert await agent.steps.load(prefix="copy-1") == 11
    assert await agent.step("copy-1", pytest.fail) == 1
    assert await agent.steps.load(prefix="copy-20") == 0
    assert await agent.steps.load() == 20 + 2 * 20 + 3
    assert await client.agent("nobody").steps.load(prefix="a") == 0


@simulated()
async def test_a_coroutine_of_the_wrong_client_is_refused(client: Client, steps: Steps) -> None:
    def plain(agent: Agent) -> None: ...

    with pytest.raises(tallystick.Invalid, match=r"tallystick\.sync"):
        await client.agent("a").run(plain)  # type: ignore[arg-type]
    with pytest.raises(tallystick.Invalid, match="globals or closures"):
        await client.agent("a").run(steps.draft, client)


@simulated()
async def test_a_step_that_was_cancelled_before_it_began_takes_the_new_arguments(
    client: Client, world: World, steps: Steps
) -> None:
    async def answer(agent: Agent, text: str) -> str:
        return await steps.send(7, text)

    agent = client.agent("a")
    noted = await agent.record(CALL, {"step": "once::answer:7", "arguments": {"ticket": 7, "answer": "old"}})
    begun = await agent.steps.begin("once::answer:7", cause=f"arguments:{noted.seq}")
    await agent.steps.fail("once::answer:7", begun.step.attempt, NOT_BEGUN)
    assert await agent.run(answer, "new") == "new"
    assert [each[:2] for each in world.happened] == [(7, "new")]
