"""A deploy changes a class so that a stored result no longer fits it."""

import enum
from dataclasses import make_dataclass

import pytest
from pydantic import AliasChoices, Field, create_model

import tallystick
from tests.simulated.workflows.harness import happened, has_status, is_held, simulated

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


def renamed(*, is_new):
    kind = create_model("Refund", **{"cents" if is_new else "amount": (int, 0)})
    return kind, lambda: kind(amount=40)


def deployed(returned, make):
    async def decide(_agent=None):
        return make()

    decide.__annotations__ = {"return": returned}
    step = tallystick.step(name="decide-on-refund")(decide)
    child = tallystick.workflow(name="decide")(decide)

    @tallystick.workflow(name="refund")
    async def refund(agent, is_child):
        await ((await agent.client.agent("child").start(child)).result() if is_child else step())
        await agent.receive()
        happened.append("continued")

    return refund, child


@pytest.mark.parametrize(
    ("kind", "is_child"),
    [(model, False), (model, True), (dataclasses, False), (member, False), (renamed, False), (renamed, True)],
)
@simulated()
async def test_a_result_does_not_change_unnoticed(cluster, client, kind, is_child):
    old, new = (deployed(*kind(is_new=each)) for each in (False, True))
    async with client.worker(*old):
        await has_status(run := await client.agent("a").start(old[0], is_child), "waiting")
        await cluster.sleep(10)
    assert [each.is_unchanged for each in await client.check_runs(*old)] == [True]
    assert [each.is_safe for each in await client.check_runs(*new)] == [False]
    await client.agent("a").send("yes")
    async with client.worker(*new):
        divergence = (await is_held(run)).divergence
    problem = "another field gets its default" if kind is renamed else "no longer fits its annotation"
    assert (divergence.code, problem in divergence.message, happened) == ("new_error", True, [])


@pytest.mark.parametrize(
    ("fields", "fits"),
    [
        ({"cents": (int, 0)}, False),
        ({"cents": (int, Field(0, validation_alias=AliasChoices("cents", "amount"))), "note": (str, "")}, True),
        ({"amount": int, "note": (str, "")}, True),
        ({}, True),
    ],
)
@simulated()
async def test_a_strict_run_takes_an_argument_unless_its_field_is_renamed(cluster, client, fields, fits):
    def paying(kind):
        async def pay(_agent, refund):
            happened.append(refund)

        pay.__annotations__ = {"refund": kind}
        return tallystick.workflow(name="pay")(pay)

    kind, make = renamed(is_new=False)
    run = await client.agent("a").start(paying(kind), make())
    async with client.worker(paying(create_model("Refund", **fields))):
        await has_status(run, "done" if fits else "failed")
    assert len(happened) == fits
