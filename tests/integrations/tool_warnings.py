"""Warnings about a tool's lost change to the context, its lost question, and its time in a queue."""

import asyncio
import itertools
import time
from contextlib import nullcontext

import pytest

import tallystick
from tests.integrations.deploys import is_held
from tests.integrations.durable_scenario import simulate, world
from tests.integrations.loop_checks import PROGRAM, execute, held, pay_in_step, replayed, take_time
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


def adding_to(_context, _items=(30,)):
    """Return a tool that changes this context. The underscores keep the check of captured variables out of it."""

    async def add() -> None:
        _context.extend(_items)

    return add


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
    assert ["has changed during" in each for each in (await run.info()).warnings] == [True] * is_lost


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

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("items", [[], [30]])
    def test_a_replay_warns_if_it_skips_a_change_to_the_context(self, items):
        async def body(_agent):
            await self.call(adding_to(cart := [], items), cart)

        execute(body)
        assert ["during the tool 'add'" in each for each in PROGRAM["warnings"]] == [True] * len(items)

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("ending", ["repeat", "cancel"])
    @pytest.mark.parametrize("is_tool", [True, False])
    def test_a_run_is_held_before_it_acts_on_a_context_without_such_a_change(self, is_tool, ending):
        async def scenario(_cluster, client):
            async with client.worker(replayed):
                run = await client.agent("ann").start(replayed)
                await is_held(run)
                assert "lack what the tool 'add'" in (await anext(client.questions(holds=True))).value
                assert not (charged or world.bank)
                await (run.cancel() if ending == "cancel" else run.resolve("repeat"))
                await has_status(run, "cancelled" if ending == "cancel" else "done")

        charged = []
        PROGRAM["body"] = self._shopping(charged, second_context=is_tool and (lambda cart: cart))
        simulate(scenario)
        assert charged == ([[]] if ending == "repeat" and is_tool else [])
        assert list(world.bank.values()) == ([0] if ending == "repeat" else [])

    @pytest.mark.long(keep=1)
    @pytest.mark.parametrize("write", ["update", "send", "start"])
    def test_it_is_also_held_before_it_writes_or_sends_what_such_a_context_has(self, write):
        async def body(agent):
            await self.call(adding_to(cart := []), cart)
            await agent.sleep(60)
            till = agent.client.agent("till")
            if write == "start":
                await till.start("charge", cart)
            else:
                await (agent.update if write == "update" else till.send)({"cart": cart})

        async def scenario(_cluster, client):
            async with client.worker(replayed):
                await is_held(await client.agent("ann").start(replayed))
                assert "lack what the tool 'add'" in (await anext(client.questions(holds=True))).value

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

    def test_a_lost_change_does_not_hold_a_turn_with_another_context(self):
        execute(self._shopping(charged := [], second_context=lambda _cart: ["other"]))
        assert len(charged) == 1

    def _shopping(self, charged, second_context):
        async def body(agent):
            cart = []

            async def charge() -> None:
                charged.append(cart)

            await self.call(adding_to(cart), cart)
            await agent.sleep(60)
            if second_context:
                await self.call(charge, second_context(cart))
            await pay_in_step(sum(cart))

        return body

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
