"""A deploy changes a class so that a stored result no longer fits it."""

import enum
from dataclasses import make_dataclass

import pytest
from pydantic import create_model

import tallystick
from tests.simulated.workflows.harness import happened, has_status, simulated

pytestmark = pytest.mark.slow


def model(*, is_new):
    kind = create_model("Refund", amount=int, **({"reason": str} if is_new else {}))
    return kind | None, lambda: kind(amount=40)


def dataclasses(*, is_new):
    kind = make_dataclass("Refund", [("amount", int), *[("reason", str)] * is_new])
    return list[kind], lambda: [kind(40)]


def member(*, is_new):
    kind = enum.Enum("Verdict", {"REFUND": "pay back" if is_new else "refund"})
    return kind, lambda: kind.REFUND


def deployed(returned, make, *, strict):
    async def decide(_agent=None):
        return make()

    decide.__annotations__ = {"return": returned}
    step = tallystick.step(name="decide-on-refund")(decide)
    child = tallystick.workflow(name="decide")(decide)

    @tallystick.workflow(name="refund", strict=strict)
    async def refund(agent, is_child):
        await ((await agent.client.agent("child").start(child)).result() if is_child else step())
        await agent.receive()
        happened.append("continued")

    return refund, child


@pytest.mark.parametrize("strict", [True, False])
@pytest.mark.parametrize(("kind", "is_child"), [(model, False), (model, True), (dataclasses, False), (member, False)])
@simulated()
async def test_a_result_does_not_turn_into_json_unnoticed(cluster, client, kind, is_child, strict):
    old, new = (deployed(*kind(is_new=each), strict=strict) for each in (False, True))
    async with client.worker(*old):
        await has_status(run := await client.agent("a").start(old[0], is_child), "waiting")
        await cluster.sleep(10)
    assert [each.is_unchanged for each in await client.check_runs(*old)] == [True]
    assert [each.is_safe for each in await client.check_runs(*new)] == [False]
    await client.agent("a").send("yes")
    async with client.worker(*new):
        await has_status(run, "failed" if strict else "done")
    info = await run.info()
    assert "no longer fits its annotation" in (info.error if strict else info.warnings[0])
    assert happened == ([] if strict else ["continued"])
