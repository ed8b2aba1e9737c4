"""`agent.first` has the same winner in every execution, and its losers get equally far."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import UTC, datetime

import pytest

import tallystick
from tallystick._warnings import WarningCode
from tallystick.workflows.waits import Waits
from tests.simulated.workflows.harness import (
    codes_of,
    happened,
    has_happened,
    has_status,
    killed_afterwards,
    note,
    raises_reason,
    simulated,
    warning_codes,
)
from tests.simulated.workflows.racing import PROGRAM, answer_after, charge, charged, racing, started, stop_at


@pytest.fixture(autouse=True)
def _replays_give_no_warning(caplog):
    yield
    loggers = ("tallystick.runs.pitfalls", "tallystick.runs.changes.divergence", "asyncio")
    assert [each.message for each in caplog.get_records("call") if each.name in loggers] == []


async def result_of(run):
    """Return the result, which every execution must have had."""
    result = await run.result(timeout_s=55)
    assert PROGRAM["executions"] > 1
    assert all(each[1] == result for each in happened if isinstance(each, list))
    return result


async def replayed(client, function):
    async with client.worker(racing):
        return await result_of(await started(client, function))


@pytest.mark.slow
@simulated()
async def test_the_winner_wins_again_although_the_loser_is_faster_in_the_replay(cluster, client):
    async def contestant(seconds, afterwards_s):
        value = await answer_after(seconds, seconds)
        await asyncio.sleep(afterwards_s)
        return value

    assert await replayed(client, lambda agent: agent.first(a=contestant(0, 1.5), b=contestant(1, 1))) == ["a", 0]


@pytest.mark.slow
@simulated()
async def test_equal_calls_of_the_winner_the_loser_and_later_code_keep_their_results(cluster, client):
    async def contestant(is_late, seconds):
        await asyncio.sleep(is_late)
        key = await charge("equal")
        await answer_after(None, seconds)
        return key

    async def program(agent):
        is_replay = PROGRAM["executions"] > 1
        _, key = await agent.first(a=contestant(is_replay, 2), b=contestant(not is_replay, 9))
        return [key, await charge("equal")]

    assert len(set(await replayed(client, program))) == 2
    assert charged() == ["equal"] * 3 + ["last"]


@pytest.mark.slow
@simulated()
async def test_a_loser_makes_no_call_in_the_replay_that_it_had_not_come_to(cluster, client):
    async def late():
        await asyncio.sleep(5 if PROGRAM["executions"] == 1 else 0)
        await charge("equal")

    async def program(agent):
        await agent.first(timer=asyncio.sleep(1), late=late())
        return await charge("equal")

    await replayed(client, program)
    assert charged() == ["equal", "last"]


@pytest.mark.slow
@simulated()
async def test_waits_suspend_the_run_and_a_loser_keeps_what_it_has_collected(cluster, client):
    async def program(agent):
        async def collect():
            while True:
                items.append(await agent.receive())

        items = []
        name, _ = await agent.first(collect=collect(), deadline=agent.sleep(10))
        await note("closed")
        return [name, items, await agent.receive()]

    async with client.worker(racing):
        run = await started(client, program)
        await has_status(run, "waiting")
        await client.agent("a").send("soup")
        await has_happened("closed")
        await client.agent("a").send("late")
        assert await result_of(run) == ["deadline", ["soup"], "late"]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize("receives_again", [False, True])
@simulated()
async def test_a_receive_that_loses_after_it_took_a_message_gives_it_back(
    cluster, client, monkeypatch, is_in_step, receives_again
):
    taken, take = asyncio.Event(), Waits._take_message

    async def take_and_lose(*args):
        message = await take(*args)
        taken.set()
        await asyncio.sleep(0)
        return message

    async def program(agent):
        async def race():
            name, _ = await agent.first(message=agent.receive(), other=taken.wait())
            return [name, await agent.receive() if receives_again else None]

        return await (tallystick.step(race) if is_in_step else race)()

    monkeypatch.setattr(Waits, "_take_message", take_and_lose)
    await client.agent("a").send("hello")
    assert await replayed(client, program) == ["other", "hello" if receives_again else None]
    happened.clear()
    assert await replayed(client, lambda agent: agent.receive(timeout_s=0)) == (None if receives_again else "hello")


@pytest.mark.slow
@simulated()
async def test_a_question_that_has_lost_is_replaced_by_the_next_equal_one(cluster, client):
    async def program(agent):
        while (won := await agent.first(answer=agent.ask("Fine?"), remind=agent.sleep(5)))[0] == "remind":
            await note("reminded")
        return won

    async with client.worker(racing):
        run = await started(client, program)
        await has_happened("reminded", 2)
        await has_status(run, "waiting")
        (question,) = [each async for each in client.questions()]
        await client.answer(question.id, value=True)
        assert await result_of(run) == ["answer", True]


@pytest.mark.slow
@simulated()
async def test_a_winner_that_fails_raises_its_error_and_a_retry_continues_only_it(cluster, client):
    @tallystick.step(attempts=1)
    async def flaky():
        await asyncio.sleep(1)
        if PROGRAM["executions"] == 1:
            raise ConnectionError

    async def winner(agent):
        await flaky()
        return await agent.receive()

    async with client.worker(racing):
        run = await started(client, lambda agent: agent.first(a=winner(agent), b=charge("b", 2)))
        with pytest.raises(ConnectionError):
            await run.result(timeout_s=55)
        await run.retry()
        await has_status(run, "waiting")
        await client.agent("a").send("hello")
        assert await result_of(run) == ["a", "hello"]


@pytest.mark.slow
@simulated()
async def test_a_loser_stops_although_its_step_catches_the_cancel(cluster, client):
    @tallystick.step
    async def stubborn():
        with suppress(asyncio.CancelledError):
            await charge("inner", 9)

    async def loser():
        await stubborn()
        await charge("never")

    assert await replayed(client, lambda agent: agent.first(a=answer_after(1, 1), b=loser())) == ["a", 1]
    assert charged() == ["inner", "last"]


async def booking(name, wait):
    try:
        await charge(f"book {name}")
        return await wait()
    except asyncio.CancelledError:
        await charge(f"undo {name}", 0.2)
        raise


async def nested_races(agent):
    async def two_calls():
        async with asyncio.TaskGroup() as group:
            group.create_task(answer_after("x", 20))
            group.create_task(answer_after("y", 0.1))

    async def inner():
        await agent.first(b=booking("b", two_calls), c=answer_after("c", 0.5))
        await agent.first(d=booking("d", two_calls), e=answer_after("e", 20))

    return list(await agent.first(a=booking("a", lambda: answer_after("a", 5)), inner=inner()))


async def races_in_a_step(agent):
    @tallystick.step
    async def outer():
        return await nested_races(agent)

    return await outer()


BOOKED = ["book a", "book b", "book d", "undo b", "undo d"]


@pytest.mark.long(keep=2)
@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("point", range(35))
@pytest.mark.parametrize("program", [nested_races, races_in_a_step])
@simulated()
async def test_losers_clean_up_once_wherever_the_worker_is_killed(cluster, client, monkeypatch, program, point):
    stop_at(monkeypatch, point)
    run = await started(client, program)
    async with killed_afterwards(cluster, racing):
        await has_happened("stopped")
    happened.append("killed")
    async with client.worker(racing):
        assert await result_of(run) == ["a", "a"]
    assert sorted(charged()) == sorted([*BOOKED, "last"])


@pytest.mark.slow
@pytest.mark.parametrize("program", [nested_races, races_in_a_step])
@simulated()
async def test_a_plain_run_continues_with_the_same_winner(cluster, client, program):
    async def job(agent):
        happened.append(await program(agent))
        if happened.count(["a", "a"]) == 1:
            raise ValueError
        await charge("last")

    with pytest.raises(ValueError, match=r"^$"):
        await client.agent("a").run(job)
    await client.agent("a").run(job)
    assert sorted(charged()) == sorted([*BOOKED, "last"])


@pytest.mark.slow
@pytest.mark.parametrize("is_decided", [False, True])
@simulated()
async def test_a_cancel_reaches_every_contestant_once(cluster, client, is_decided):
    async def program(agent):
        try:
            await agent.first(a=booking("a", agent.receive), b=booking("b", lambda: agent.sleep(999)))
            await agent.receive()
        finally:
            await agent.sleep(10, key="cleanup")

    async with client.worker(racing):
        if is_decided:
            await client.agent("a").send("go")
        run = await started(client, program)
        await has_status(run, "waiting")
        await run.cancel()
        await has_status(run, "cancelled")
    assert sorted(charged()) == ["book a", "book b", *([] if is_decided else ["undo a"]), "undo b"]


@pytest.mark.long(keep=2)
@pytest.mark.slow
@pytest.mark.parametrize("after_ms", [*range(6, 24, 2), *range(510, 530, 2), *range(710, 740, 2)])
@simulated()
async def test_a_cancel_at_any_moment_is_replayed_at_the_same_place(cluster, client, after_ms):
    async def program(agent):
        try:
            await nested_races(agent)
        finally:
            await note("cancelled")
            await agent.sleep(5)

    async with client.worker(racing):
        run = await started(client, program)
        await asyncio.sleep(after_ms / 1000)
        await run.cancel()
        await has_status(run, "cancelled")
    assert happened[-1] == "cancelled"


@pytest.mark.slow
@simulated()
async def test_parallel_races_keep_their_own_winners(cluster, client):
    async def race(agent, seconds):
        await answer_after("before", 3 - seconds)
        return await agent.first(step=answer_after(seconds, seconds), timer=agent.sleep(1))

    results = await replayed(client, lambda agent: asyncio.gather(*(race(agent, each) for each in (0, 2, 0.5))))
    assert results == [["step", 0], ["timer", None], ["step", 0.5]]


@pytest.mark.slow
@simulated()
async def test_a_wake_up_decides_a_race_only_when_the_loser_is_as_far_as_it_was(cluster, client):
    async def loser(agent):
        await asyncio.sleep(2)
        await booking("b", agent.receive)

    await replayed(client, lambda agent: agent.first(a=agent.sleep(8), b=loser(agent)))
    assert charged() == ["book b", "undo b", "last"]


@simulated()
async def test_a_race_needs_a_run_and_named_coroutines(cluster, client):
    agent = client.agent("a")
    with pytest.raises(tallystick.Invalid, match="with a run"):
        await agent.first(a=note(1))
    for race in (agent.first(), agent.first(note(1)), agent.first(a=note(1), b=asyncio.Future())):
        with pytest.raises(tallystick.Invalid, match="coroutines by name"):
            await race
    with raises_reason(tallystick.Reason.INVALID_REQUEST, field="key"):
        await agent.first(7, a=note(1))
    assert happened == []


@pytest.mark.slow
@simulated()
async def test_a_message_that_wins_a_race_which_itself_loses_is_given_back(cluster, client):
    async def program(agent):
        has_lost = asyncio.Event()

        async def rival():
            try:
                await agent.sleep(100)
            finally:
                has_lost.set()

        name, _ = await agent.first(inner=agent.first(message=agent.receive(), rival=rival()), other=has_lost.wait())
        return [name, await agent.receive(timeout_s=0), await agent.receive(timeout_s=0)]

    await client.agent("a").send("hello")
    assert await replayed(client, program) == ["other", "hello", None]


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("has_effect", [False, True])
@simulated()
async def test_a_loser_gives_its_message_back_unless_it_has_begun_an_effect(cluster, client, caplog, has_effect):
    @tallystick.step
    async def work(message):
        await (charge if has_effect else answer_after)(message, 5)

    async def program(agent):
        async def handle():
            await work(await agent.receive())

        await agent.first(handled=handle(), other=answer_after("", 1))
        return [await agent.receive(timeout_s=0) for _ in range(2)]

    await client.agent("a").send("hello")
    assert await replayed(client, program) == [None if has_effect else "hello", None]
    assert (WarningCode.MESSAGE_CONSUMED in codes_of(caplog.messages)) == has_effect
    caplog.clear()


@tallystick.workflow
async def child(agent):
    return "done"


@pytest.mark.long(keep=4)
@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("winner", ["answer", "message", "result", "timer"])
@simulated()
async def test_stored_times_decide_between_waits_that_ended_without_a_worker(cluster, client, winner, is_nested):
    async def program(agent):
        other = await agent.client.agent("b").start(child)
        waits = {"answer": agent.ask("Fine?"), "message": agent.receive(), "result": other.result()}
        name, value = await agent.first(
            timer=agent.sleep(8), **({"inner": agent.first(**waits)} if is_nested else waits)
        )
        return [value[0] if name == "inner" else name, await agent.receive(timeout_s=0)]

    async def finish_child():
        async with client.worker(child):
            await asyncio.sleep(0.5)

    async with client.worker(racing):
        run = await started(client, program)
        await has_status(run, "waiting")
    (question,) = [each async for each in client.questions()]
    events = {
        "answer": lambda: client.answer(question.id, value=True),
        "message": lambda: client.agent("a").send("hello"),
        "result": finish_child,
        "timer": lambda: asyncio.sleep(8),
    }
    for event in (events.pop(winner), *events.values()):
        await event()
        await asyncio.sleep(0.1)
    async with client.worker(racing):
        assert await result_of(run) == [winner, None if winner == "message" else "hello"]


@pytest.mark.slow
@simulated()
async def test_a_late_worker_collects_just_the_messages_that_came_before_the_timer(cluster, client):
    async def program(agent):
        async def collect():
            while True:
                items.append(await agent.receive())

        items = []
        await agent.first(collect=collect(), deadline=agent.sleep(8))
        return [items, await agent.receive()]

    async with client.worker(racing):
        run = await started(client, program)
        await has_status(run, "waiting")
    for message, pause_s in enumerate([0, 0, 8, 0]):
        await client.agent("a").send(message)
        await asyncio.sleep(pause_s)
    async with client.worker(racing):
        assert await result_of(run) == [[0, 1, 2], 3]


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("then", "is_late", "winner", "charges", "warnings"),
    [
        ("pay", True, "late", [], 1),
        ("sleep", True, "late", [], 1),
        ("ask", True, "late", [], 0),
        ("pay", False, "job", ["pay"], 0),
    ],
)
@simulated()
async def test_a_late_worker_begins_no_step_for_an_answer(cluster, client, then, is_late, winner, charges, warnings):
    async def job(agent):
        await agent.ask("Fine?")
        if then != "pay":
            await (agent.sleep(1) if then == "sleep" else agent.ask("And this?"))
        await charge("pay", 0.5)

    async with client.worker(racing):
        run = await started(client, lambda agent: agent.first(job=job(agent), late=agent.sleep(8)))
        await has_status(run, "waiting")
    (question,) = [each async for each in client.questions()]
    await client.answer(question.id, value=True)
    await asyncio.sleep(8 * is_late)
    async with client.worker(racing):
        assert await result_of(run) == [winner, None]
    assert charged() == [*charges, "last"]
    assert await warning_codes(run) == [WarningCode.ANSWER_UNUSED] * warnings


@pytest.mark.slow
@simulated()
async def test_no_step_begins_in_a_race_whose_deadline_has_passed(cluster, client):
    async def program(agent):
        return await agent.first(job=charge("pay", 1), late=agent.sleep(datetime(2001, 1, 1, tzinfo=UTC)))

    assert await replayed(client, program) == ["late", None]
    assert charged() == ["last"]
