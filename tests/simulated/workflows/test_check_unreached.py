"""Wherever a check stops, it reports the stored effects that it hasn't reached."""

from functools import partial

import pytest

import tallystick
from tallystick import ops
from tallystick.integrations._loops.loop import open_loop
from tallystick.integrations._loops.options import ONE_ATTEMPT
from tallystick.runs import step_function
from tallystick.runs.origin import Origin
from tallystick.runs.identity import STEP_LABELS
from tests.simulated.workflows.harness import has_status, simulated
from tests.simulated.workflows.test_check_runs import checked, plain_child, waiting
from tests.simulated.workflows.test_deploys import (
    _first_version,  # noqa: F401 - a fixture
    before_deploy,
    code,
    deployed,
    is_held,
    think,
)

pytestmark = pytest.mark.slow


async def work(*_args, **_options):
    return "done"


async def keyed(order, text, *, effect_key): ...


async def stateful(order, text, state):
    state["paid"] = text


@tallystick.workflow(budget={"dollars": 1})
async def child(agent, text): ...


async def turn(name, then=work):
    with open_loop(name, None) as loop:
        await loop.call(f"model/{name}", 1, work, ONE_ATTEMPT)
        await loop.call("tool/pay", [1, 0], work, ONE_ATTEMPT, is_tool=True)
        await then()
        loop.unsaved.withdraw()


def step(function=keyed, name="unreached", **options):
    STEP_LABELS.discard("unreached")  # Each version of the code has its own process.
    step_function.EFFECTS.pop("unreached", None)
    defined = tallystick.step(name=name, **options)(function)
    return lambda _agent: defined(7, code.prompt)


def redefined(old, new):
    return lambda: step(**(old if code.prompt == "old" else new))


EFFECTS = {
    "step": step,
    "state": partial(step, stateful, "unreached-state"),
    "gains identified_by": redefined({}, {"identified_by": "order"}),
    "gains once_per": redefined({}, {"once_per": "order"}),
    "loses identified_by": redefined({"identified_by": "order"}, {}),
    "other identified_by": redefined({"identified_by": "order"}, {"identified_by": "text"}),
    "other once_per": redefined({"once_per": "order"}, {"once_per": "text"}),
    "renamed": redefined({}, {"name": "unreached-renamed"}),
    "named step": lambda: lambda agent: agent.step(code.prompt, work),
    "append": lambda: lambda agent: agent.append(ops.set("/paid", code.prompt)),
    "send": lambda: lambda agent: agent.client.agent("b").send(code.prompt),
    "start": lambda: lambda agent: agent.client.agent("b").start(child, code.prompt),
    "plain child": lambda: lambda agent: agent.client.agent("b").run(work, code.prompt),
    "turn": lambda: lambda _agent: turn(code.prompt),
}
"""Each function defines the present version of an effect, and returns the code that calls it."""

UNMARKED = ["step", "state", "gains identified_by", "gains once_per", "append", "send", "start", "plain child"]


def after(new_call):
    async def body(effect, agent):
        await new_call(agent)
        await effect(agent)

    return body


async def in_block(effect, agent):
    async with agent.limit(tallystick.Limit("unreached", concurrency=1)):
        await effect(agent)


STOPS = {
    "step": after(lambda _: think("added")),
    "first": lambda effect, agent: agent.first(effect=effect(agent), late=agent.sleep(600)),
    "sleep": after(lambda agent: agent.sleep(1)),
    "ask": after(lambda agent: agent.ask("Go on?")),
    "receive": after(lambda agent: agent.receive()),
    "child": after(lambda agent: agent.client.agent("c").run(plain_child)),
    "child with a budget": after(lambda agent: agent.client.agent("c").start(child, "")),
    "context": after(lambda agent: agent.read_context("plan")),
    "turn": after(lambda _: turn("added")),
    "write": after(lambda agent: agent.client.payloads.put(b"x")),
    "block": in_block,
}


async def checks(client, define):
    """Check the unchanged code, and then return the results for a new version with each of the stops."""
    (same,) = await client.check_runs(deployed, prefix="a")
    assert same.is_unchanged and not same.unchecked
    code.prompt, results = "new", {}
    for name, body in STOPS.items():
        code.body = partial(body, define())
        (results[name],) = await client.check_runs(deployed, prefix="a")
    return results


@pytest.mark.long(keep=3)
@pytest.mark.parametrize(("effect", "is_marked"), [(e, True) for e in EFFECTS] + [(e, False) for e in UNMARKED])
@simulated()
async def test_a_changed_effect_fails_the_check_behind_any_new_call(cluster, client, monkeypatch, effect, is_marked):
    with monkeypatch.context() as patch:
        if not is_marked:  # 0.3.0 didn't store what is an effect.
            patch.setattr(Origin, "cause", "")
        run = await waiting(client, EFFECTS[effect]())
    results = await checks(client, EFFECTS[effect])
    assert [name for name, each in results.items() if not each.may_repeat] == []
    await client.agent("a").send("go on")
    async with client.worker(deployed, strict=True):
        await is_held(run)


@simulated()
async def test_a_step_that_is_no_longer_defined_may_have_been_an_effect(cluster, client, monkeypatch):
    monkeypatch.setattr(Origin, "cause", "")
    await waiting(client, step())
    results = await checks(client, EFFECTS["renamed"])
    assert all(each.may_repeat or each.unchecked for each in results.values())
    assert [name for name, each in results.items() if each.is_safe] == ["sleep", "ask", "receive"]


@pytest.mark.parametrize("option", ["identified_by", "once_per"])
@simulated()
async def test_an_effect_that_is_identified_as_before_is_safe_but_unchecked(cluster, client, option):
    define = partial(step, **{option: "order"})
    await waiting(client, define())
    results = await checks(client, define)
    assert str(results.pop("block")).endswith("unchanged")
    assert [str(each) for each in results.values() if not (each.is_safe and each.unchecked)] == []


@simulated()
async def test_a_retry_may_skip_the_turn_that_has_reported_its_error(cluster, client):
    async def body(agent):
        try:
            await agent.ask("Now?", timeout_s=1)
        except TimeoutError:
            await turn("reporter")
            raise

    code.body = body
    async with client.worker(deployed):
        await has_status(run := await client.agent("a").start(deployed), "failed")
    await run.retry()
    assert str(await checked(client)).endswith("unchanged")


@simulated()
async def test_a_tool_call_that_was_only_held_leaves_no_warning(cluster, client):
    run = await before_deploy(client, lambda agent: turn(code.prompt, agent.receive))
    async with client.worker(deployed, strict=True):
        await is_held(run)
    code.prompt = "old"
    await client.agent("a").send("end")
    async with client.worker(deployed, strict=True):
        await run.result(timeout_s=1000)
    assert (await run.info()).warnings == ()


@tallystick.workflow
async def waits_in_block(agent):
    async with agent.limit(tallystick.Limit("kept while waiting", concurrency=1)):
        await agent.ask("Merge?")


@simulated()
async def test_a_check_does_not_report_a_lost_permit(cluster, client, caplog):
    async with client.worker(waits_in_block):
        await has_status(await client.agent("a").start(waits_in_block), "waiting")
        assert len(await client.check_runs(waits_in_block)) == 1
    assert "ended by force" not in caplog.text
