"""The rule of replay on real nodes, whose answers come in any order, and with real threads."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from concurrent import futures
from types import SimpleNamespace

import pytest

import tallystick
import tallystick.sync
from tallystick.workflows import execution
from tests.cluster.harness.cluster import Cluster
from tests.wait import WITHIN_S, until_sync

pytestmark = pytest.mark.slow

effects: list[object] = []
code = SimpleNamespace(body=None)


class Killed(BaseException):
    """Ends an execution as a kill does."""


async def test_outcomes_reach_the_code_one_at_a_time_and_in_stored_order(tmp_path):
    count, orders, followed = 24, [], []
    all_begun = asyncio.Barrier(count)

    @tallystick.step(name="offer", attempts=1)
    async def offer(number, *, effect_key):
        await all_begun.wait()
        if number % 4 == 3:
            raise LookupError(number)
        return number

    @tallystick.step
    async def follow(place, number):
        followed.append(number)

    async def buy(_agent):
        numbers = {asyncio.create_task(offer(number)): number for number in range(count)}
        pending, order, following = set(numbers), [], []
        while pending:
            (ended,), pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            following.append(asyncio.create_task(follow(len(order), numbers[ended])))
            order.append((numbers[ended], ended.exception() is None))
        await asyncio.gather(*following)
        orders.append(order)
        if len(orders) < 3:
            raise Killed

    async with Cluster(tmp_path, contexts=False) as cluster, cluster.connect() as client:
        agent = client.agent("a")
        for _ in range(2):
            with pytest.raises(Killed):
                await agent.run(buy)
        steps = [each async for each in agent.steps.list(results=True) if ":offer:" in each.name]
        await agent.run(buy)
    completed = [each for each in steps if each.status is tallystick.StepStatus.COMPLETED]
    stored = [each.result for each in sorted(completed, key=lambda each: each.ended_seq)]
    assert [number for number, has_result in orders[0] if has_result] == stored
    assert orders == [orders[0]] * 3
    assert sorted(followed) == list(range(count))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("replay") / "store"
    with tallystick.sync.connect(path, timeout_s=60) as keeping_the_node:
        keeping_the_node.agent("any").get_state()
        yield path


@pytest.fixture
def client(folder, monkeypatch):
    monkeypatch.setattr(execution, "WAITING_S", 0.05)
    effects.clear()
    with tallystick.sync.connect(folder, timeout_s=60) as connected:
        yield connected


@pytest.fixture
def agent(client, request):
    return client.agent(tallystick.quote(request.node.name))


@tallystick.step(name="replay.pay")
def pay(order, amount, *, effect_key):
    effects.append((order, amount))
    return amount


@tallystick.workflow
def changing(agent):
    return code.body(agent)


def paying(amount):
    def body(agent):
        pay("o1", amount)
        return agent.receive()

    return body


def waiting(client, agent, body):
    """Return a run that has executed a version of the code until its first wait, and has no worker now."""
    code.body = body
    with client.worker(changing):
        run = agent.start(changing)
        until_sync(lambda: run.status() == "waiting")
    return run


def test_a_blocking_workflow_is_held_before_it_pays_again(client, agent):
    run = waiting(client, agent, paying(10))
    code.body = paying(20)
    with client.worker(changing):
        agent.send("go on")
        found = until_sync(lambda: run.info().divergence)
        assert (found.code, found.new_call, found.arguments) == ("changed_arguments", "replay.pay", ("amount",))
        run.resolve("keep")
        assert run.result(timeout_s=WITHIN_S) == "go on"
    assert effects == [("o1", 10)]


def test_a_blocking_plain_run_raises_conflict_before_it_pays_again(agent):
    def order(agent):
        pay("o1", amount)
        return agent.ask("Ship?", timeout_s=0)

    amount = 10
    with pytest.raises(TimeoutError):
        agent.run(order)
    amount = 20
    with pytest.raises(tallystick.Conflict) as raised:
        agent.run(order)
    assert (raised.value.metadata["code"], raised.value.metadata["arguments"]) == ("changed_arguments", "amount")
    assert effects == [("o1", 10)]


def test_patched_gives_a_blocking_workflow_the_new_code_once_it_is_past_its_history(client, agent):
    def with_fee(agent):
        for order in ("o1", "o2"):
            if agent.patched(f"fee-{order}"):
                pay(order, 1)
            pay(order, 10)
            agent.receive()

    run = waiting(client, agent, paying(10))
    code.body = with_fee
    with client.worker(changing):
        agent.send("go on")
        until_sync(lambda: ("o2", 10) in effects and run.status() == "waiting")
        agent.send("go on")
        run.result(timeout_s=WITHIN_S)
    assert effects == [("o1", 10), ("o2", 1), ("o2", 10)]


@pytest.mark.parametrize("threads", [1, 3, 8])
def test_threads_that_take_other_times_in_each_replay_lead_to_no_hold(client, agent, threads):
    rounds, orders = 3, 5

    def settle(order):
        for amount in (1, 2):
            time.sleep(random.random() * 0.03)
            pay(order, amount)

    def body(agent):
        for number in range(rounds):
            with agent.executor(threads) as pool:
                for each in futures.as_completed([pool.submit(settle, f"{number}.{at}") for at in range(orders)]):
                    each.result()
            agent.receive()

    def waits_after(number):
        info = run.info()
        assert info.divergence is None
        return len(effects) >= 2 * orders * number and info.status == "waiting"

    run = waiting(client, agent, body)
    with client.worker(changing):
        for number in range(1, rounds + 1):
            until_sync(lambda number=number: waits_after(number))
            agent.send("go on")
        run.result(timeout_s=WITHIN_S)
    assert Counter(Counter(effects).values()) == {1: 2 * orders * rounds}
