"""A tool's change to the context, and warnings about its lost question, and its time in a queue."""

import argparse
import asyncio
import itertools
import time
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

import tallystick
from tests.integrations.deploys import is_held
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.loop_checks import PROGRAM, execute, held, refused, replayed, take_time
from tests.integrations.subagent_limits import ONE
from tests.simulated.workflows.harness import has_status


@tallystick.step(limit=ONE)
async def use_permit(seconds):
    await asyncio.sleep(seconds)


class Shop:
    def __init__(self):
        self.cart, self._seen = [], []

    async def add(self) -> None:
        self.cart.append(30)

    async def look(self) -> None:
        self._seen.append(30)


KINDS_OF_SHOPS = ["method", "shared", "list", "object", "number", "helper", "cache"]


def adding(kind, shared):
    """Return a tool that changes some data. Only the changes to `shared` and to a cache aren't missed in a replay."""
    shop, cart, total = Shop(), [], 0

    async def add_to_list() -> None:
        cart.append(30)

    async def add_to_object() -> None:
        shop.cart.append(30)

    async def add_to_number() -> None:
        nonlocal total
        total += 30

    async def add_by_helper() -> None:
        await add_to_list()

    closures = {"list": add_to_list, "object": add_to_object, "number": add_to_number, "helper": add_by_helper}
    return {"method": shop.add, "shared": shared.add, "cache": shop.look, **closures}[kind]


def changing(_change):
    """Return a tool that calls this. The underscore keeps the check of captured variables out of it."""

    async def add() -> None:
        _change()

    return add


CHANGES = {
    "list": (lambda deps: deps.items.append(30), "refused"),
    "object": (lambda deps: deps.shop.cart.append(30), "refused"),
    "private": (lambda deps: deps.shop._seen.append(30), "held"),
    "cache": (lambda deps: deps.price_cache.update(tea=3), "done"),
    "library": (lambda deps: deps.parser.add_argument("--tea"), "done"),
}


async def check_hold_for_shop(client, workflow, kind):
    """The workflow uses a tool from `adding`, is suspended, and then puts an order into the bank."""
    is_lost = kind not in ("shared", "cache")
    async with client.worker(workflow):
        run = await client.agent("ann").start(workflow)
        if is_lost:
            assert (await is_held(run)).divergence.code == "lost_change"
            assert not world.bank
            await run.resolve("repeat")
        await run.result(timeout_s=600)
    assert [*world.bank] == ["order"]


class Account:
    def __init__(self, customer_id, other):
        self.customer_id, self.other = customer_id, other

    async def refund(self) -> None: ...


KINDS_OF_BINDINGS = ["closure", "method", "captured object", "nested object", "dict", "counter"]


def check_hold_for_other_item(kind, call):
    """`call(agent, tool)` makes a turn without a key. Each execution binds the tool to another number."""
    numbers = itertools.count()

    def refunding(number):
        others = {"counter": number, "nested object": Account(number, 0), "dict": {"order_id": number}}
        account = Account(7, others[kind]) if kind in others else Account(number, 0)

        async def of_number() -> int:
            return number

        async def of_account() -> int:
            return account.customer_id

        return {"closure": of_number, "captured object": of_account}.get(kind, account.refund)

    with nullcontext() if kind == "counter" else held("changed_arguments"):
        execute(lambda agent: call(agent, refunding(next(numbers))))


class ToolWarnings:
    async def call(self, tool, context=None, timeout_s=None, **options):
        """Run an agent that calls this tool once, with the framework's own timeout."""
        raise NotImplementedError

    def refused_in_tool(self, reason):
        """Expect the error with which the framework ends a turn if Tallystick refuses what a tool does."""
        return refused(reason)

    async def check_timeout_keeps_permit(self, endpoints, namespace, as_tool):
        """Real nodes are needed, since the tool's work is on a thread."""
        active, seen = [], []

        def push() -> None:
            active.append(1)
            seen.append(len(active))
            time.sleep(1)
            active.pop()

        @tallystick.workflow
        async def pushes(_agent):
            await PROGRAM["body"]()

        PROGRAM["body"] = lambda: self.call(as_tool(push), timeout_s=0.3, tool_calls={"limit": ONE})
        async with tallystick.connect(endpoints, namespace=namespace) as client, client.worker(pushes):
            for run in [await client.agent(name).start(pushes) for name in ("ann", "bob")]:
                await run.result(timeout_s=60)
        assert set(seen) == {1}

    async def test_a_thread_keeps_the_permit_after_the_timeout_of_the_framework(self, endpoints, namespace):
        def on_thread(work):
            async def push() -> None:
                await asyncio.to_thread(work)

            return push

        await self.check_timeout_keeps_permit(endpoints, namespace, on_thread)

    @pytest.mark.parametrize("kind", CHANGES)
    def test_a_change_to_the_context_is_never_lost_unnoticed(self, kind):
        async def body(_agent):
            deps = SimpleNamespace(items=[], shop=Shop(), price_cache={}, parser=argparse.ArgumentParser())
            await self.call(changing(lambda: change(deps)), deps)

        change, outcome = CHANGES[kind]
        expected = {"refused": self.refused_in_tool("CHANGED_DEPENDENCIES"), "held": held("lost_change")}
        with nullcontext() if outcome == "done" else expected[outcome]:
            execute(body)

    def test_private_data_that_the_executions_share_may_change(self):
        shop = Shop()
        execute(lambda _: self.call(changing(lambda: shop._seen.append(30)), SimpleNamespace(shop=shop)))
        assert shop._seen == [30]

    def test_a_run_that_is_held_for_a_lost_change_can_be_cancelled(self):
        async def body(_agent):
            shop = Shop()
            await self.call(changing(lambda: shop._seen.append(30)), shop)

        async def scenario(_cluster, client):
            async with client.worker(replayed):
                await is_held(run := await client.agent("ann").start(replayed))
                await run.cancel()
                await has_status(run, "cancelled")

        PROGRAM["body"] = body
        simulate(scenario)

    @pytest.mark.long(keep=2)
    @pytest.mark.parametrize("kind", KINDS_OF_SHOPS)
    def test_a_run_is_held_if_a_tool_has_changed_its_own_data(self, kind):
        async def body(agent):
            add = adding(kind, shared)
            await self.call(add)
            await agent.sleep(60)
            await self.call(take_order)

        async def take_order() -> None:
            world.bank["order"] = 1

        shared, PROGRAM["body"] = Shop(), body
        simulate(lambda _cluster, client: check_hold_for_shop(client, replayed, kind))

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("kind", KINDS_OF_BINDINGS)
    def test_a_run_is_held_if_the_tool_of_a_stored_turn_is_bound_to_another_item(self, kind):
        check_hold_for_other_item(kind, lambda _agent, refund: self.call(refund))

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("is_answered", [False, True])
    def test_a_timeout_warns_if_it_cuts_off_a_question(self, is_answered):
        async def ask() -> None:
            await tallystick.current_run().agent.ask("Pay?")
            await asyncio.sleep(10)

        async def scenario(cluster, client):
            async with client.worker(replayed):
                run = await client.agent("ann").start(replayed)
                await cluster.sleep(2)
                if is_answered:
                    await client.answer((await anext(client.questions())).id, value=True)
                await run.result(timeout_s=60)
            return (await run.info()).warnings

        async def body(_agent):
            await asyncio.gather(self.call(ask, timeout_s=4), take_time(9))  # The step keeps the run on its worker.

        PROGRAM["body"] = body
        assert ["before its question was answered" in each for each in simulate(scenario)] == [True] * (not is_answered)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize(
        ("timeout_s", "tool_calls", "has_run"),
        [(4, {}, False), (4, {"timeout_s": 3}, False), (20, {"timeout_s": 3}, True), (4, {"limit": ONE}, True)],
    )
    def test_a_timeout_warns_if_it_counts_the_wait_for_a_permit(self, timeout_s, tool_calls, has_run):
        finished = []

        async def pay() -> None:
            finished.append(await (take_time if "limit" in tool_calls else use_permit)(1))

        async def body(_agent):
            await asyncio.gather(use_permit(9), self.call(pay, timeout_s=timeout_s, tool_calls=tool_calls))

        execute(body)
        assert len(finished) == has_run
        assert ["for a permit" in each for each in PROGRAM["warnings"]] == [True] * (not has_run)
