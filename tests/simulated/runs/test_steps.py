"""Steps and turns as agents use them: the real client and nodes under virtual time."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Awaitable
from itertools import pairwise
from typing import Any

import pytest

from tallystick import Agent, Client, Conflict, Happened, Invalid, NotFound, Reason, StaleOwner, Step, StepStatus, ops
from tallystick._model.json import JSON
from tallystick.runs.serialization import large_results
from tallystick.steps import StepError
from tallystick.testing import SimCluster
from tests.simulated.runs.harness import simulated


class Effects:
    """Counts what happened."""

    def __init__(self) -> None:
        self.happened: list[object] = []

    async def __call__(self, value: object = None) -> dict[str, list[int]]:
        self.happened.append(value)
        return {"rows": [1, 2]}

    def fails(self) -> None:
        self.happened.append("fails")
        raise ValueError("no rows")


@pytest.fixture
def effects() -> Effects:
    return Effects()


async def left_ambiguous(agent: Agent, name: str = "s") -> Step:
    """As a process leaves it that died in between."""
    begun = await agent.steps.begin(name)
    assert begun.is_granted
    return begun.step


async def refused(step: Awaitable[JSON]) -> Conflict:
    with pytest.raises(Conflict) as caught:
        await step
    return caught.value


@simulated()
async def test_a_step_happens_once_and_is_remembered(agent: Agent, effects: Effects) -> None:
    first = await agent.step("copy-1", effects, 1, cause="tool:copy")
    assert first == await agent.step("copy-1", effects, 1) == {"rows": [1, 2]}
    assert effects.happened == [1]
    step = await agent.steps.get("copy-1")
    assert (step.status, step.result, step.attempt, step.actor) == (StepStatus.COMPLETED, first, 1, "me")
    assert step.ended is not None
    assert step.begun <= step.ended
    kinds = [(mutation.kind, mutation.cause) async for mutation in agent.log()]
    assert kinds == [("step.begun", "tool:copy"), ("step.completed", "tool:copy")]
    assert (await agent.read()).state == {}


@simulated()
async def test_results_are_returned_as_they_will_be_read_back(agent: Agent) -> None:
    def pair() -> tuple[int, None]:
        return 1, None

    assert await agent.step("pair", pair) == [1, None]
    assert await agent.step("pair", pair) == [1, None]


@simulated()
async def test_an_exception_is_recorded_and_goes_on(agent: Agent, effects: Effects) -> None:
    with pytest.raises(ValueError, match="no rows"):
        await agent.step("s", effects.fails)
    error = await refused(agent.step("s", effects))
    assert (error.reason, error.metadata["error_type"]) == (Reason.STEP_FAILED, "ValueError")
    assert effects.happened == ["fails"]
    step = await agent.steps.get("s")
    assert (step.status, step.error) == (StepStatus.FAILED, StepError("ValueError", "no rows"))
    assert await agent.step("s", effects, on_failed="retry") == {"rows": [1, 2]}
    assert (await agent.steps.get("s")).attempt == 2


@pytest.mark.slow
@simulated()
async def test_what_was_begun_is_ambiguous_and_settled_as_it_is_said(agent: Agent, effects: Effects) -> None:
    await left_ambiguous(agent)
    error = await refused(agent.step("s", effects))
    assert (error.reason, error.metadata["attempt"]) == (Reason.STEP_AMBIGUOUS, "1")
    assert effects.happened == []
    assert await agent.step("s", effects, on_ambiguous="retry") == {"rows": [1, 2]}
    assert effects.happened == [None]
    await left_ambiguous(agent, "given-up")
    error = await refused(agent.step("given-up", effects, on_ambiguous="fail"))
    assert error.reason is Reason.STEP_FAILED
    assert (await agent.steps.get("given-up")).error == StepError(
        "Ambiguous", "attempt 1 was started by me and abandoned"
    )
    assert effects.happened == [None]


@simulated()
async def test_a_probe_looks_whether_it_happened(agent: Agent, effects: Effects) -> None:
    keys = [(await left_ambiguous(agent, name)).effect_key for name in ("did", "did-not")]
    asked = []

    async def probe(step: Step) -> Happened | None:
        asked.append(step.effect_key)
        return Happened({"id": 7}) if step.name == "did" else None

    assert await agent.step("did", effects, on_ambiguous=probe) == {"id": 7}
    assert await agent.step("did-not", effects, on_ambiguous=lambda _: None) == {"rows": [1, 2]}
    assert (effects.happened, asked) == ([None], keys[:1])
    assert await agent.step("did", effects) == {"id": 7}


@simulated()
async def test_the_effects_key_is_equal_for_all_attempts(agent: Agent) -> None:
    keys = []

    def effect(fails: str, *, effect_key: str) -> str:
        keys.append(effect_key)
        if fails:
            raise ValueError(fails)
        return effect_key

    with pytest.raises(ValueError, match="first"):
        await agent.step("s", effect, "first")
    assert await agent.step("s", effect, "", on_failed="retry") == keys[0] == keys[1]
    assert await agent.step("other", effect, "") != keys[0]


@simulated()
async def test_what_cannot_be_kept_has_happened(agent: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(Invalid):
        await agent.step("odd", lambda: float("nan"))
    monkeypatch.setattr(large_results, "RESULT_BYTES", 300_000)
    with pytest.raises(Invalid) as caught:
        await agent.step("large", lambda: "x" * 300_000)
    assert caught.value.reason is Reason.TOO_LARGE
    assert {step.name: step.status async for step in agent.steps.list()} == {
        "odd": StepStatus.FAILED,
        "large": StepStatus.FAILED,
    }


@simulated()
async def test_an_effect_whose_result_cannot_be_stored_never_runs_again(agent: Agent, effects: Effects) -> None:
    async def pay() -> dict[str, Any]:
        await effects("paid")
        return {"order": {"lines": [{"receipt": object()}]}}

    with pytest.raises(Invalid, match="at /order/lines/0/receipt") as caught:
        await agent.step("pay-7", pay, on_failed="retry")
    assert "the side effect of step 'pay-7' happened" in "\n".join(caught.value.__notes__)
    for _ in range(2):
        error = await refused(agent.step("pay-7", pay, on_ambiguous="retry", on_failed="retry"))
        assert error.reason is Reason.STEP_FAILED and error.metadata["error_type"] == "ResultNotStored"
        assert "the side effect happened" in error.message
    assert effects.happened == ["paid"]
    assert await agent.step("pay-7", pay, on_ambiguous=lambda _: Happened("r-1")) == "r-1"
    assert await agent.step("pay-7", pay) == "r-1"


@simulated()
async def test_a_result_that_the_nodes_refuse_is_never_tried_again_either(agent: Agent, effects: Effects) -> None:
    async def pay() -> dict[str, Any]:
        await effects("paid")
        return {"report": {"$payload": "0" * 64, "size_bytes": 1}}

    for change in (None, ops.set("/paid", 1)):
        name = f"pay-{len(effects.happened)}"
        with pytest.raises(NotFound) as refusal:
            await agent.step(name, pay, change=change)
        assert refusal.value.reason is Reason.PAYLOAD_NOT_FOUND
        error = await refused(agent.step(name, pay, change=change, on_failed="retry", on_ambiguous="retry"))
        assert error.metadata["error_type"] == "ResultNotStored"
    assert effects.happened == ["paid", "paid"] and (await agent.read()).state == {}


@simulated()
async def test_a_retry_after_a_timeout_asks_first_whether_the_effect_happened(agent: Agent, effects: Effects) -> None:
    async def pay() -> str:
        await effects("paid")
        raise TimeoutError

    def look_up(step: Step) -> Happened | None:
        return Happened("found") if step.name == "paid" else None

    for name in ("paid", "unpaid"):
        with pytest.raises(TimeoutError):
            await agent.step(name, pay)
        error = await refused(agent.step(name, pay, on_ambiguous=look_up))
        assert error.reason is Reason.STEP_FAILED
    assert await agent.step("paid", pay, on_failed="retry", on_ambiguous=look_up) == "found"
    assert (await agent.steps.get("paid")).result == "found"
    with pytest.raises(TimeoutError):
        await agent.step("unpaid", pay, on_failed="retry", on_ambiguous=look_up)
    assert effects.happened == ["paid"] * 3


@simulated()
async def test_a_second_call_in_the_same_client_waits_for_the_first(cluster: SimCluster) -> None:
    paid = []

    async def pay(order: int) -> int:
        await asyncio.sleep(5)
        paid.append(order)
        return order

    async with cluster.connect() as client, cluster.connect() as other:
        calls = [client.agent("shop").step("pay-7", pay, 7, on_ambiguous=lambda _: None) for _ in range(3)]
        running = asyncio.gather(*calls)
        await asyncio.sleep(1)
        error = await refused(other.agent("shop").step("pay-7", pay, 7))
        assert error.reason is Reason.STEP_AMBIGUOUS
        assert await running == [7, 7, 7] and paid == [7]


@pytest.mark.slow
@simulated()
async def test_a_step_that_calls_itself_is_refused(agent: Agent) -> None:
    async def effect() -> str:
        inner = asyncio.create_task(refused(agent.step("s", effect)))
        return (await inner).reason.value

    assert await agent.step("s", effect) == Reason.STEP_AMBIGUOUS.value


@simulated()
async def test_an_effect_that_cannot_run_is_refused_before_the_step_starts(agent: Agent) -> None:
    async def words() -> Any:
        yield "a word"

    def lines() -> Any:
        yield "a line"

    for effect, args in ((words, ()), (lines, ()), (functools.partial(lines), ()), (len, (1, 2)), (left_ambiguous, ())):
        with pytest.raises(Invalid, match="effect of step 's'"):
            await agent.step("s", effect, *args)
    with pytest.raises(NotFound):
        await agent.steps.get("s")
    with pytest.raises(Invalid, match="returned a generator"):
        await agent.step("s", lambda: words())
    assert await agent.step("s", lambda: "a word", on_failed="retry") == "a word"


@simulated()
async def test_a_completed_step_refuses_other_arguments(agent: Agent, effects: Effects) -> None:
    await agent.step("copy", effects, "a.txt")
    await agent.step("copy", effects, "a.txt")
    with pytest.raises(Invalid, match=Reason.KEY_REUSED):
        await agent.step("copy", effects, "b.txt")
    await agent.step("odd", effects, object())
    await agent.step("odd", effects, object())
    assert effects.happened[0] == "a.txt" and len(effects.happened) == 2


@simulated()
async def test_an_exception_without_a_text_is_recorded_and_raised(agent: Agent) -> None:
    class BrokenError(Exception):
        def __str__(self) -> str:
            raise KeyError("text")

    def fail() -> None:
        raise BrokenError

    with pytest.raises(BrokenError):
        await agent.step("s", fail)
    step = await agent.steps.get("s")
    assert step.status is StepStatus.FAILED and step.error is not None and step.error.type == "BrokenError"


@simulated()
async def test_a_cancelled_effect_is_ambiguous(agent: Agent) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(5):
            await agent.step("s", asyncio.sleep, 3600)
    assert (await agent.steps.get("s")).status is StepStatus.BEGUN


@pytest.mark.slow
@simulated(nodes=3)
async def test_who_is_cancelled_before_the_effect_begins_leaves_a_step_that_can_be_begun(
    agent: Agent, effects: Effects
) -> None:
    attempts = []
    for number in range(20):
        running = asyncio.create_task(agent.step(f"s{number}", effects, number))
        await asyncio.sleep(0.001 * number)
        running.cancel()
        await asyncio.wait((running,))
        if number not in effects.happened:
            await asyncio.sleep(1)
            assert await agent.step(f"s{number}", effects, number) == {"rows": [1, 2]}
            attempts.append((await agent.steps.get(f"s{number}")).attempt)
    assert 2 in attempts, "one was begun, and another time for its effect"


@pytest.mark.slow
@simulated(nodes=3)
async def test_a_retry_that_is_cancelled_before_its_effect_does_not_hide_that_the_first_may_have_happened(
    agent: Agent, effects: Effects
) -> None:
    async def pay_too_late(number: int) -> None:
        await effects(number)
        raise TimeoutError

    attempts = []
    for number in range(20):
        with pytest.raises(TimeoutError):
            await agent.step(f"s{number}", pay_too_late, number)
        retrying = asyncio.create_task(agent.step(f"s{number}", effects, "again", on_failed="retry"))
        await asyncio.sleep(0.001 * number)
        retrying.cancel()
        await asyncio.wait((retrying,))
        await asyncio.sleep(1)
        step = await agent.steps.get(f"s{number}")
        if step.status is StepStatus.FAILED:
            assert step.error is not None and step.error.type == "TimeoutError"
            attempts.append(step.attempt)
    assert {1, 2} == set(attempts), "some retries began, and their effects did not"


@pytest.mark.slow
@simulated(nodes=3)
async def test_who_is_cancelled_while_a_turn_begins_leaves_none_open(agent: Agent, effects: Effects) -> None:
    async def work() -> None:
        async with agent.turn():
            await effects()
            await asyncio.Event().wait()

    seqs = [0]
    while not effects.happened:
        working = asyncio.create_task(work())
        await asyncio.sleep(0.0005 * len(seqs))
        working.cancel()
        await asyncio.wait((working,))
        if not effects.happened:
            await asyncio.sleep(1)
            async with agent.turn() as turn:
                seqs.append(turn.seq)
    assert 4 in [later - earlier for earlier, later in pairwise(seqs)], "one was begun, and ended"


@pytest.mark.slow
@simulated()
async def test_of_two_that_retry_at_once_one_is_granted_the_attempt(agent: Agent, effects: Effects) -> None:
    await left_ambiguous(agent)

    async def effect() -> None:
        await effects()
        await asyncio.sleep(60)

    outcomes = await asyncio.gather(
        *(agent.step("s", effect, on_ambiguous="retry") for _ in range(3)), return_exceptions=True
    )
    assert outcomes == [None] * 3
    assert len(effects.happened) == 1
    with pytest.raises(Conflict) as caught:
        await agent.steps.complete("s", 1)
    assert caught.value.reason is Reason.STEP_CONFLICT
    with pytest.raises(NotFound) as missing:
        await agent.steps.begin("never", retry_of=1)
    assert missing.value.reason is Reason.STEP_NOT_FOUND


@pytest.mark.slow
@simulated()
async def test_steps_run_side_by_side_and_are_loaded_when_the_agent_is_resumed(
    cluster: SimCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tallystick.runs.steps.PAGE", 7)
    effects = Effects()
    async with cluster.connect() as client:
        agent = client.agent("a")
        assert await agent.steps.load() == 0
        await asyncio.gather(*(agent.step(f"s{number}", effects, number) for number in range(30)))
        assert sorted(map(str, effects.happened)) == sorted(map(str, range(30)))
        await left_ambiguous(agent, "open")
        resumed = client.agent("a")
        assert await resumed.steps.load() == 30
        cluster.kill("a")
        assert [await resumed.step(f"s{number}", effects) for number in range(30)] == [{"rows": [1, 2]}] * 30
        await cluster.start("a")
        assert len([step async for step in resumed.steps.list(results=True) if step.result]) == 30
        await resumed.delete()
        assert await resumed.step("s1", effects, "anew") == {"rows": [1, 2]}
        assert effects.happened[30:] == ["anew"]


@simulated()
async def test_no_client_hands_in_the_mutations_of_steps(agent: Agent) -> None:
    for kind in ("step.completed", "turn.begun", "step.mine"):
        with pytest.raises(Invalid):
            await agent.record(kind, {"step": "s", "attempt": 1})


@simulated()
async def test_a_turn_ends_with_its_block_and_is_where_the_agent_is_resumed(agent: Agent) -> None:
    assert (await agent.rehydrate(at_turn=True)).seq == 0
    async with agent.turn(note="hello") as turn:
        await agent.append(ops.set("/n", 1))
        assert (turn.seq, turn.is_resumed) == (1, False)

    async def dies() -> None:
        async with agent.turn():
            await agent.append(ops.set("/n", 2))
            raise RuntimeError("died")

    with pytest.raises(RuntimeError, match="died"):
        await dies()
    snap = await agent.rehydrate(at_turn=True)
    assert (snap.seq, snap.state, snap.open_turn) == (3, {"n": 1}, 4)
    assert [mutation.kind for mutation in snap.tail] == ["turn.begun", "state"]
    short = await agent.rehydrate(at_turn=True, tail=1)
    assert ([mutation.seq for mutation in short.tail], short.tail_truncated) == ([4], True)
    assert (await agent.rehydrate()).state == {"n": 2}


@simulated()
async def test_a_turn_that_was_left_open_is_told_resumed_or_abandoned(agent: Agent) -> None:
    turn = agent.turn()
    await turn.__aenter__()
    with pytest.raises(Conflict) as caught:
        async with agent.turn():
            pass
    assert (caught.value.reason, caught.value.metadata["turn"]) == (Reason.TURN_CONFLICT, "1")
    async with agent.turn(on_open="resume") as resumed:
        assert (resumed.seq, resumed.is_resumed) == (1, True)
        await resumed.end({"answer": 42})
    await agent.turn().__aenter__()
    async with agent.turn(on_open="abandon") as other:
        assert (other.seq, other.is_resumed) == (4, False)
    with pytest.raises(Conflict):
        await turn.end()
    payloads = [mutation.payload async for mutation in agent.log()]
    assert payloads == [
        {"abandons": 0, "note": None},
        {"turn": 1, "note": {"answer": 42}},
        {"abandons": 0, "note": None},
        {"abandons": 3, "note": None},
        {"turn": 4, "note": None},
    ]


@simulated()
async def test_under_a_lease_steps_and_turns_go_with_it(client: Client) -> None:
    owner, other = client.agent("a"), client.agent("a")
    async with owner.lease(ttl_s=30):
        assert await owner.step("mine", lambda: 1) == 1
        assert (await owner.steps.get("mine")).epoch == 1
        with pytest.raises(StaleOwner):
            await other.step("mine", lambda: 2)
        with pytest.raises(StaleOwner):
            await other.turn().__aenter__()
        async with owner.turn():
            pass
    assert await other.step("mine", lambda: 2) == 1
