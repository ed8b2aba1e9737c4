"""A plain step takes one commit, and so do the start and the end of a run. The log is the same as with two."""

from __future__ import annotations

import asyncio
import enum
import logging
from contextlib import suppress

import pytest

import tallystick
from tallystick import Invalid, StaleOwner, StepStatus, ops
from tallystick.leases.lease import Lease
from tallystick.v1 import step_pb2
from tallystick_node.encoding.commands import decode_commands
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.storage.state import steps as stored_steps
from tallystick_node.versions import NEWEST_VERSION, OLDEST_VERSION
from tests.simulated.harness.lost_answers import lost_answer
from tests.simulated.workflows.harness import happened, note, simulated
from tests.simulated.workflows.requests import requests_of
from tests.support.beside_runs import beside_run


@pytest.fixture(autouse=True)
def _nothing_has_happened():
    happened.clear()


async def kinds(agent):
    return [each.kind async for each in agent.log()]


async def calls_of(agent):
    steps = [step async for step in agent.steps.list(results=True) if "test_one_commit" in step.name]
    return sorted(steps, key=lambda step: step.begun_seq)


@tallystick.step
async def nap(seconds):
    happened.append(seconds)
    await asyncio.sleep(seconds)
    return len(happened)


async def notes(_agent, count, stop=False):
    for number in range(count):
        await note(number)
    if stop and "stopped" not in happened:
        happened.append("stopped")
        raise asyncio.CancelledError


async def naps(_agent, *seconds):
    return await asyncio.gather(*map(nap, seconds))


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("count", [0, 3])
@simulated()
async def test_a_run_takes_two_commits_and_one_for_each_step(cluster, client, count, monkeypatch):
    agent, proposals, propose = client.agent("a"), [], ReplicatedLog.propose
    await client.agent("other").run(notes, 0)
    monkeypatch.setattr(ReplicatedLog, "propose", lambda *args: proposals.append(1) or propose(*args))
    sent = requests_of(client)
    for _ in range(2):
        await agent.run(notes, count)
    assert sent == ["AcquireLease", *["EndStep"] * (count + 1)] * 2
    assert len(proposals) == len(sent)
    assert happened == [*range(count)] * 2
    assert await kinds(agent) == ["step.begun", "step.completed"] * (count + 1) * 2
    assert not (await agent.describe_lease()).is_held


@pytest.mark.slow
@pytest.mark.parametrize("most", [200, 2])
@simulated()
async def test_the_kept_results_come_with_the_lease_unless_they_are_too_many(cluster, client, most, monkeypatch):
    monkeypatch.setattr(stored_steps, "RUN_START_STEPS", most)
    with suppress(asyncio.CancelledError):
        await client.agent("a").run(notes, 3, stop=True)
    sent = requests_of(client)
    await client.agent("a").run(notes, 3, stop=True)
    assert happened == [0, 1, 2, "stopped"]
    assert sent == ["AcquireLease", *["ListSteps"] * (3 if most == 2 else 0), "EndStep"]


@simulated()
async def test_a_run_leaves_the_lease_of_its_caller_held(cluster, client):
    agent = client.agent("a")
    async with agent.lease() as lease:
        sent = requests_of(client)
        await agent.run(notes, 1)
        assert "BeginStep" not in sent
        await agent.append(ops.set("/n", 1))
        assert (await agent.describe_lease()).epoch == lease.epoch


@simulated()
async def test_a_long_step_is_shown_while_it_runs_and_all_keep_their_times(cluster, client):
    agent = client.agent("a")
    running = asyncio.create_task(agent.run(naps, 0.05, 0.08, 5))
    await asyncio.sleep(3)
    assert [step.status for step in await calls_of(agent)] == [*[StepStatus.COMPLETED] * 2, StepStatus.BEGUN]
    await running
    durations = [step.duration_s for step in await calls_of(agent)]
    assert durations == pytest.approx([0.05, 0.08, 5], abs=0.015)


@pytest.mark.long(keep=3)
@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("seconds", [0.099, 0.1, 0.1001, 0.101, 0.105])
@simulated(nodes=3)
async def test_a_step_that_ends_while_its_begin_is_on_its_way_begins_once(cluster, client, seconds):
    await client.agent("a").run(naps, seconds)
    assert await kinds(client.agent("a")) == ["step.begun", "step.completed"] * 2


@pytest.mark.slow
@simulated()
async def test_failed_and_cancelled_attempts_are_counted(cluster, client):
    @tallystick.step(backoff=0.01)
    async def third_time():
        happened.append("attempt")
        if len(happened) == 1:
            raise ConnectionError

    @tallystick.step(backoff=0.01)
    async def outer():
        happened.append("outer")
        async with asyncio.timeout(0.01 if happened.count("outer") == 1 else None):
            await nap(0.05)

    async def work(_agent):
        await third_time()
        await outer()

    await client.agent("a").run(work)
    steps = await calls_of(client.agent("a"))
    assert [(step.attempt, step.status) for step in steps] == [(2, StepStatus.COMPLETED)] * 3


@simulated()
async def test_a_step_begins_before_its_inner_calls(cluster, client):
    @tallystick.step
    async def outer():
        await naps(None, 0, 0.01)

    async def work(_agent):
        await outer()

    await client.agent("a").run(work)
    first, *inner = await calls_of(client.agent("a"))
    assert "outer" in first.name
    assert [first.begun_seq < step.begun_seq < first.ended_seq for step in inner] == [True, True]


@tallystick.step(name="one-commit-unkeyed", once_per="number")
async def unkeyed(number):
    happened.append(number)


@tallystick.step
async def keyed(number, effect_key):
    happened.append((number, effect_key))


@tallystick.step
async def with_state(number, state):
    happened.append((number, state))


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(("step", "effects"), [(note, 1), (unkeyed, 0), (keyed, 0), (with_state, 0)])
@simulated()
async def test_only_a_plain_step_runs_under_a_lease_that_was_revoked(cluster, client, step, effects):
    async def work(agent):
        async with cluster.connect() as other:
            await other.agent("a").release_lease(agent.epoch)
            async with other.agent("a").lease():
                await step(1)

    with pytest.raises(StaleOwner):
        await client.agent("a").run(work)
    assert len(happened) == effects
    assert [each async for each in client.agents()] == []


@pytest.mark.slow
@simulated()
async def test_no_step_runs_under_a_lease_that_has_run_out(cluster, client, monkeypatch):
    monkeypatch.setattr(Lease, "_renew_until_lost", lambda _: asyncio.Event().wait())

    async def work(_agent):
        async with cluster.connect() as other, other.agent("a").lease():
            await note(1)

    with pytest.raises(StaleOwner):
        await client.agent("a").run(work, ttl_s=2)
    assert happened == []


@simulated()
async def test_a_result_that_a_delayed_write_has_stored_wins(cluster, client):
    @tallystick.step
    async def overtaken():
        (name,) = tallystick.runs.scope.CURRENT.get().run.replay.log._unstored
        await agent.steps.begin(name)
        await agent.steps.complete(name, 1, "first")
        return "second"

    async def work(_agent):
        return await overtaken()

    agent = client.agent("a")
    assert await agent.run(work) == "first"


@simulated()
async def test_a_step_whose_answer_was_lost_is_not_repeated(cluster, client):
    await lost_answer(client, "EndStep", client.agent("a").run(notes, 1))
    await client.agent("a").run(notes, 1)
    assert happened == [0]


@pytest.mark.parametrize(
    ("versions", "commands"),
    [
        ((NEWEST_VERSION, NEWEST_VERSION), ["StoreStep", "StoreStep"]),
        ((OLDEST_VERSION, OLDEST_VERSION), ["BeginStep", "EndStep", "BeginStep", "EndStep"]),
        ((OLDEST_VERSION, NEWEST_VERSION), ["BeginStep", "EndStep", "StoreStep"]),
    ],
    ids=["upgraded", "not upgraded", "upgraded in between"],
)
@simulated()
async def test_a_quick_step_is_one_command_and_its_retry_gets_the_first_answer(
    cluster, client, monkeypatch, versions, commands
):
    agent, proposed, propose, answers = client.agent("a"), [], ReplicatedLog.propose, []

    def noting(log, data, timeout_s):
        proposed.extend(type(getattr(each, "command", each)).__name__ for each in decode_commands(data))
        return propose(log, data, timeout_s)

    async with agent.lease() as lease:
        request = step_pb2.EndStepRequest(
            agent=agent._ref, name="s", attempt=1, result=b"1", begins=True, epoch=lease.epoch, idempotency_key="k"
        )
        with monkeypatch.context() as patched:
            patched.setattr(ReplicatedLog, "propose", noting)
            for version in versions:
                patched.setattr(ReplicatedLog, "version", version)
                answers.append(
                    await client._calls.write(lambda node: node.steps.EndStep, request, key="k", timeout_s=5)
                )
    assert proposed == commands
    assert [each.replayed for each in answers] == [False, True]
    assert answers[0].step == answers[1].step
    assert [(each.kind, each.payload) async for each in agent.log()] == [
        ("step.begun", {"step": "s", "attempt": 1}),
        ("step.completed", {"step": "s", "attempt": 1, "result": 1}),
    ]


@pytest.mark.slow(keep=1)
@pytest.mark.long(keep=2)
@pytest.mark.parametrize("iterations", [0, 1, 2, 5])
@simulated()
async def test_a_step_that_has_returned_is_stored_although_its_run_is_cancelled(cluster, client, iterations):
    async def cancel():
        for _ in range(iterations):
            await asyncio.sleep(0)
        running.cancel()

    @tallystick.step
    async def last_word():
        happened.append(asyncio.create_task(cancel()))

    async def work(_agent):
        await last_word()
        await asyncio.sleep(1)

    running = asyncio.create_task(client.agent("a").run(work))
    await asyncio.wait([running])
    assert running.cancelled()
    await client.agent("a").run(work)
    assert len(happened) == 1


@simulated()
async def test_each_slow_step_is_shown_after_the_same_time(cluster, client):
    async def work(_agent):
        async with asyncio.TaskGroup() as group:
            for seconds in (0.05, 1, 2):
                group.create_task(nap(seconds))
                await asyncio.sleep(0.03)

    await client.agent("a").run(work)
    log, (_, *slow) = [each async for each in client.agent("a").log()], await calls_of(client.agent("a"))
    shown_after_s = [(log[step.begun_seq - 1].time - step.begun).total_seconds() for step in slow]
    assert shown_after_s == pytest.approx([0.1, 0.1], abs=0.005)


@simulated()
async def test_the_end_of_a_run_can_be_sent_again_after_it_has_released_the_lease(cluster, client, caplog):
    once = client._calls.once

    async def twice(endpoint, method, request, **options):
        if getattr(request, "releases_lease", False):
            await once(endpoint, method, request, **options)
            await other.__aenter__()
        return await once(endpoint, method, request, **options)

    other, client._calls.once = client.agent("a").lease(), twice
    with caplog.at_level(logging.WARNING, "tallystick"):
        await client.agent("a").run(notes, 0)
    assert (await client.agent("a").describe_lease()).is_held
    assert await kinds(client.agent("a")) == ["step.begun", "step.completed"]
    assert caplog.messages == []
    await other.release()


@simulated()
async def test_the_end_of_a_run_withdraws_a_question_that_only_an_earlier_execution_has_asked(cluster, client):
    async def work(agent):
        try:
            happened.pop()
        except IndexError:  # A later execution need not repeat what has followed an error of the code itself.
            happened.append("asking")
            await agent.ask("Go on?")

    asking = asyncio.create_task(client.agent("a").run(work))
    await asyncio.sleep(2)
    asking.cancel()
    await asyncio.wait([asking])
    assert len([each async for each in client.questions()]) == 1
    await client.agent("a").run(work)
    assert [each async for each in client.questions()] == []


@pytest.mark.parametrize("fields", [{"attempt": 1}, {"attempt": 2, "epoch": 1}])
@simulated()
async def test_only_a_first_attempt_under_a_lease_begins_with_its_end(cluster, client, fields):
    request = step_pb2.EndStepRequest(agent=client.agent("a")._ref, name="s", result=b"1", begins=True, **fields)
    with pytest.raises(Invalid, match="only for attempt 1"):
        await client._calls.write(lambda node: node.steps.EndStep, request, key="", timeout_s=None)


@tallystick.step(name="one-commit-pay", once_per="invoice")
async def pay(invoice, amount, effect_key):
    happened.append((invoice, amount))
    if happened == [(1, 10), (2, 10)]:
        raise asyncio.CancelledError


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("between", ["nothing", "own append", "unseen append"])
@simulated()
async def test_the_arguments_of_a_keyed_step_go_with_its_begin(cluster, client, between):
    async def work(agent):
        amount = 20 if happened else 10
        await pay(1, amount)
        if between != "nothing" and amount == 10:
            writer = agent if between == "own append" else agent._editor(await agent.describe_lease())
            await beside_run(writer.append(ops.set("/n", 1)))
        await pay(2, amount)

    sent = requests_of(client)
    with suppress(asyncio.CancelledError):
        await client.agent("a").run(work)
    assert (sent.count("BeginStep"), sent.count("Append")) == {
        "nothing": (2, 0),
        "own append": (2, 2),
        "unseen append": (3, 2),
    }[between]
    await client.agent("a").run(work)
    assert happened == [(1, 10), (2, 10), (2, 10)]
    log = [each async for each in client.agent("a").log()]
    begins = [each for each in log if each.kind == "step.begun" and each.cause.startswith("arguments:")]
    assert len(begins) == sum(each.kind == "tallystick.call" for each in log) == 3
    for begin in begins:
        call = log[int(begin.cause.removeprefix("arguments:")) - 1]
        assert (call.kind, call.payload["step"]) == ("tallystick.call", begin.payload["step"])


class Month(enum.Enum):
    MAY = 5


class Mailer:
    def __init__(self, host):
        self.host = host

    @tallystick.step(name="one-commit-mail", once_per="month")
    async def send(self, month, text, *, effect_key):
        pass


@pytest.mark.parametrize("text", ["short", "long" * 2000], ids=["short", "long"])
@simulated()
async def test_the_begin_of_a_keyed_step_has_a_cause_that_release_0_3_can_read(cluster, client, text):
    async def work(_agent):
        await Mailer("mail.example").send(Month.MAY, text)

    await client.agent("a").run(work)
    log = [each async for each in client.agent("a").log()]
    [begin] = [each for each in log if each.kind == "step.begun" and "one-commit-mail" in each.payload["step"]]
    assert log[int(begin.cause.removeprefix("arguments:")) - 1].kind == "tallystick.call"


@tallystick.step(attempts=1)
async def refuse(text, number):
    raise ValueError


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("has_previews", [True, False])
@simulated()
async def test_steps_keep_a_short_preview_without_secrets_if_the_client_asks(cluster, client, has_previews):
    async def work(_agent):
        await note('a "result": é')
        await keyed(1)
        await with_state(2)
        with suppress(ValueError):
            await refuse("x" * 85 + "AKIA" + "Z" * 16 + " and more" * 100, 3)
        if "stopped" not in happened:
            happened.append("stopped")
            raise asyncio.CancelledError
        return await note('a "result": é'), len(happened)

    client._calls.has_previews = has_previews
    with suppress(asyncio.CancelledError):
        await client.agent("a").run(work)
    steps = sorted([step async for step in client.agent("a").steps.list(results=True)], key=lambda step: step.begun_seq)
    previews = ['what="a \\"result\\": é"', "number=1", "number=2", f'text="{"x" * 85}{{{{redact…, number=3', ""]
    assert [step.preview for step in steps] == (previews if has_previews else [""] * 5)
    assert (steps[0].result, steps[3].error.type) == ('a "result": é', "ValueError")
    assert await client.agent("a").run(work) == ('a "result": é', 5)


@simulated()
async def test_a_step_asks_the_nodes_first_if_the_renewal_of_the_lease_is_overdue(cluster, client, monkeypatch):
    monkeypatch.setattr(Lease, "_renew_until_lost", lambda _: asyncio.Event().wait())

    async def work(_agent):
        await note(1)
        await asyncio.sleep(6)
        await note(2)

    sent = requests_of(client)
    await client.agent("a").run(work, ttl_s=10)
    assert [each for each in sent if "Step" in each][:3] == ["EndStep", "BeginStep", "EndStep"]
