"""Steps that change the state in the entry that completes them."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest

from tallystick import (
    JSON,
    Agent,
    Client,
    Conflict,
    Happened,
    Invalid,
    MutationEvent,
    NotFound,
    Operation,
    Reason,
    Revision,
    StepStatus,
    ops,
)
from tallystick.runs.steps import StepChange
from tallystick.schemas import Known
from tallystick.testing import SimCluster
from tests.simulated.harness.schemas import BY_NUMBER, PLANS, begin
from tests.simulated.runs.harness import simulated


class Bank:
    """Pays, and counts the payments."""

    def __init__(self) -> None:
        self.paid: list[str] = []

    async def pay(self, invoice: str = "7") -> str:
        self.paid.append(invoice)
        return f"r-{invoice}"


@pytest.fixture
def bank() -> Bank:
    return Bank()


def receipt(result: JSON) -> Operation:
    return ops.set("/receipt", result)


async def kinds(agent: Agent) -> list[str]:
    return [mutation.kind async for mutation in agent.log()]


@simulated()
async def test_a_step_and_its_change_are_one_entry_that_is_written_once(
    client: Client, agent: Agent, bank: Bank
) -> None:
    assert await agent.step("pay-7", bank.pay, change=receipt) == "r-7"
    completed = [mutation async for mutation in agent.log()][-1]
    assert (completed.seq, completed.kind, completed.operations) == (2, "step.completed", (receipt("r-7"),))
    assert completed.payload == {"step": "pay-7", "attempt": 1, "result": "r-7"}
    assert [(await agent.read(seq=seq)).state for seq in (1, 2)] == [{}, {"receipt": "r-7"}]

    await agent.append(ops.set("/receipt", "corrected by ann"))
    resumed = client.agent("a")
    assert await resumed.step("pay-7", bank.pay, change=receipt) == "r-7"
    assert await resumed.steps.load() == 1
    assert await resumed.step("pay-7", bank.pay, change=receipt) == "r-7"
    assert (await agent.read()).state == {"receipt": "corrected by ann"}
    assert bank.paid == ["7"] and await kinds(agent) == ["step.begun", "step.completed", "state"]


@simulated()
async def test_a_change_is_one_operation_a_list_or_a_function_that_may_be_async(agent: Agent, bank: Bank) -> None:
    async def several(result: JSON) -> list[Operation]:
        await asyncio.sleep(1)
        return [ops.append("/paid", result), ops.increment("/n")]

    await agent.step("1", bank.pay, "1", change=ops.increment("/n"))
    await agent.step("2", bank.pay, "2", change=[ops.increment("/n"), ops.set("/a", 1)])
    await agent.step("3", bank.pay, "3", change=several)
    await agent.step("4", bank.pay, "4", change=lambda _: [])
    assert (await agent.read()).state == {"n": 3, "a": 1, "paid": ["r-3"]}
    assert (await agent.steps.get("4")).status is StepStatus.COMPLETED


@pytest.mark.slow
@simulated()
async def test_a_refused_change_is_stored_with_the_result_and_made_by_the_next_run(
    client: Client, agent: Agent, bank: Bank
) -> None:
    def paid(result: JSON) -> Operation:
        return ops.append("/paid", result)

    await agent.append(ops.set("/paid", "nothing"))
    for _ in range(2):
        with pytest.raises(Invalid) as refused:
            await client.agent("a").step("pay-7", bank.pay, change=paid, on_failed="retry", on_ambiguous="retry")
        assert refused.value.reason is Reason.INVALID_OPERATION
    step = await agent.steps.get("pay-7")
    assert (step.status, step.attempt, step.result) == (StepStatus.COMPLETED, 1, "r-7")
    assert isinstance(step.refused_change, dict) and step.refused_change["reason"] == "INVALID_OPERATION"
    assert step.refused_change["operations"] == [{"kind": "append", "path": "/paid", "value_json": '"r-7"'}]
    assert [each.refused_change async for each in agent.steps.list(results=True)] == [step.refused_change]
    assert await agent.step("pay-7", bank.pay) == "r-7"  # without a change, nothing is tried

    await agent.append(ops.set("/paid", []))
    resumed = client.agent("a")
    assert await resumed.steps.load() == 0  # the change is still to be made
    for _ in range(2):
        assert await resumed.step("pay-7", bank.pay, change=paid) == "r-7"
    assert (await agent.read()).state == {"paid": ["r-7"]} and bank.paid == ["7"]
    step = await agent.steps.get("pay-7")
    assert (step.attempt, step.result, step.refused_change) == (2, "r-7", None)
    assert await resumed.steps.load() == 1


@simulated()
async def test_of_two_that_make_a_refused_change_at_once_one_does(client: Client, agent: Agent, bank: Bank) -> None:
    with pytest.raises(Conflict):
        await agent.step("pay-7", bank.pay, change=ops.increment("/n"), expected_seq=9)
    await asyncio.gather(*(client.agent("a").step("pay-7", bank.pay, change=ops.increment("/n")) for _ in "abc"))
    begun = await agent.steps.get("pay-7")
    changes = agent.steps.changes
    later = StepChange(ops.increment("/n"))
    await changes.make_postponed(begun, later, cause="", timeout_s=None)
    assert (await agent.read()).state == {"n": 1} and bank.paid == ["7"]


@simulated()
async def test_a_function_that_fails_leaves_a_completed_step_and_can_be_corrected(agent: Agent, bank: Bank) -> None:
    def wrong(result: JSON) -> Operation:
        return receipt(result["id"])  # type: ignore[index,call-overload]

    with pytest.raises(TypeError) as failed:
        await agent.step("pay-7", bank.pay, change=wrong)
    assert "is completed" in failed.value.__notes__[0]
    with pytest.raises(Invalid, match="operations"):
        await agent.step("pay-7", bank.pay, change=lambda _: ["receipt"])  # type: ignore[arg-type,return-value]
    assert await agent.step("pay-7", bank.pay, change=receipt) == "r-7"
    assert (await agent.read()).state == {"receipt": "r-7"} and bank.paid == ["7"]


@simulated()
async def test_a_change_can_expect_the_log_to_be_as_it_was_before_the_step(
    client: Client, agent: Agent, bank: Bank
) -> None:
    seq = (await agent.append(ops.set("/total", 1))).seq
    await agent.step("pay-7", bank.pay, change=ops.set("/total", 2), expected_seq=seq)

    async def meanwhile() -> str:
        await client.agent("a").append(ops.set("/total", 100))
        return await bank.pay("8")

    seq = (await agent.read()).seq
    with pytest.raises(Conflict) as moved:
        await agent.step("pay-8", meanwhile, change=ops.set("/total", 3), expected_seq=seq)
    assert moved.value.reason is Reason.SEQ_CONFLICT
    seen = await agent.read()
    assert seen.state == {"total": 100}
    await agent.step("pay-8", meanwhile, change=ops.set("/total", 103), expected_seq=seen.seq)
    assert (await agent.read()).state == {"total": 103} and bank.paid == ["7", "8"]


@simulated()
async def test_a_change_obeys_the_schema_of_the_state_and_migrates_it_before_the_effect(cluster: SimCluster) -> None:
    bank = Bank()
    async with cluster.connect() as plain, cluster.connect(schemas=[BY_NUMBER]) as client:
        await begin(plain, "planner-1")
        agent = client.agent("planner-1")
        seen = await agent.rehydrate()
        with pytest.raises(Invalid) as refused:
            await agent.step("pay-7", bank.pay, change=ops.set("/tasks/t2", 7), expected_seq=seen.seq)
        assert refused.value.reason is Reason.SCHEMA_VIOLATION
        await agent.step("pay-7", bank.pay, change=lambda result: ops.set("/tasks/t2", result))
        stored = await plain.agent("planner-1").read()
        assert stored.state == {"tasks": {"t0": "look", "t1": "leap", "t2": "r-7"}} and stored.state_version == 2

        async with cluster.connect(schemas=[Known(PLANS, 1)]) as older:
            planner = older.agent("planner-1")
            with pytest.raises(Conflict) as newer:
                await planner.step("pay-8", bank.pay, change=ops.set("/n", 1))
            assert newer.value.reason is Reason.STATE_VERSION and bank.paid == ["7"]
            assert await planner.step("pay-7", bank.pay, change=ops.set("/n", 1)) == "r-7"


@simulated()
async def test_an_agent_that_was_created_again_in_an_old_version_is_migrated_by_the_next_run(
    cluster: SimCluster,
) -> None:
    bank = Bank()
    async with cluster.connect() as plain, cluster.connect(schemas=[BY_NUMBER]) as client:
        await begin(plain, "planner-1")
        agent = client.agent("planner-1")
        await agent.step("pay-7", bank.pay, change=ops.set("/n", 1))
        await plain.agent("planner-1").delete()
        await plain.agent("planner-1").append(ops.replace({"tasks": ["look"]}), schema_version=1)
        with pytest.raises(Invalid):
            await agent.step("pay-8", bank.pay, change=ops.set("/n", 2))
        await agent.step("pay-8", bank.pay, change=ops.set("/n", 2))
        assert (await agent.read()).state == {"n": 2, "tasks": {"t0": "look"}} and bank.paid == ["7", "7"]


@simulated()
async def test_a_result_that_was_looked_up_or_given_by_hand_changes_the_state_too(agent: Agent, bank: Bank) -> None:
    for name in ("pay-7", "pay-8"):
        await agent.steps.begin(name)
    found = await agent.step("pay-7", bank.pay, change=receipt, on_ambiguous=lambda _: Happened("r-found"))
    assert found == "r-found" and (await agent.read()).state == {"receipt": "r-found"}
    await agent.steps.complete("pay-8", 1, "r-8", change=[receipt("r-8")])
    assert await agent.step("pay-8", bank.pay, change=receipt) == "r-8"
    assert (await agent.read()).state == {"receipt": "r-8"} and bank.paid == []


@pytest.mark.slow
@simulated()
async def test_a_large_result_is_kept_when_its_change_is_refused(client: Client, agent: Agent) -> None:
    def large() -> str:
        return "x" * 300_000

    wrong = [ops.set("/a", "y" * 300_000), ops.delete("/missing")]
    with pytest.raises(Invalid):
        await agent.step("large", large, change=wrong)
    step = await agent.steps.get("large")
    assert step.result == large()
    assert isinstance(step.refused_change, dict) and "operations" not in step.refused_change
    assert await client.agent("a").step("large", large, change=ops.set("/n", 1)) == large()
    assert (await agent.read()).state == {"n": 1}


@simulated()
async def test_the_change_of_a_step_is_undone_as_any_other_and_the_step_stays_completed(
    agent: Agent, bank: Bank
) -> None:
    await agent.append(ops.set("/receipt", "none"))
    await agent.step("pay-7", bank.pay, change=receipt)
    await agent.step("pay-8", bank.pay)
    await agent.history.undo()
    assert (await agent.read()).state == {"receipt": "none"}
    await agent.history.redo()
    assert await agent.step("pay-7", bank.pay, change=receipt) == "r-7"
    assert (await agent.read()).state == {"receipt": "r-7"} and bank.paid == ["7", "7"]


@simulated()
async def test_a_branch_has_the_step_with_its_change_or_neither(agent: Agent, bank: Bank) -> None:
    await agent.step("pay-7", bank.pay, change=receipt)
    before, after = await agent.fork("before", at=1), await agent.fork("after", at=2)
    assert ((await before.read()).state, (await after.read()).state) == ({}, {"receipt": "r-7"})
    assert (await before.steps.get("pay-7")).status is StepStatus.BEGUN
    assert await after.step("pay-7", bank.pay, change=receipt) == "r-7" and bank.paid == ["7"]


@simulated()
async def test_watches_and_logs_show_a_change_of_the_state(client: Client, agent: Agent, bank: Bank) -> None:
    await agent.step("pay-7", bank.pay, change=receipt)
    async with aclosing(client.watch(agent="a", after=Revision(1, 0))) as events:
        seen = [(await anext(events)) for _ in range(2)]
    logged = [mutation async for mutation in agent.log()]
    watched = [event.mutation for event in seen if isinstance(event, MutationEvent)]
    assert [mutation.kind for mutation in watched] == ["step.begun", "step.completed"]
    assert watched == logged and logged[-1].operations == (receipt("r-7"),)


@simulated()
async def test_a_deleted_agent_is_not_created_by_a_change(agent: Agent, bank: Bank) -> None:
    async def pay_and_delete() -> str:
        await agent.delete()
        return await bank.pay()

    with pytest.raises(NotFound):
        await agent.step("pay-7", pay_and_delete, change=receipt)
    with pytest.raises(NotFound):
        await agent.read()
