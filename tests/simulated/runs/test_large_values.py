"""Runs with a long chat in the state or in the arguments: what they read and store follows what has changed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any

import pytest

import tallystick
from tallystick import JSON, Agent, Client, PayloadRef, Reason, ops
from tallystick._warnings import WarningCode
from tallystick.runs import step_function
from tallystick.runs.call_identity import recorded_arguments
from tallystick.runs.call_identity.recorded_arguments import CALL
from tallystick.testing import SimCluster
from tests.simulated.runs.harness import simulated
from tests.simulated.workflows.harness import codes_of, raises_reason
from tests.support.beside_runs import beside_run


@pytest.fixture(autouse=True)
def _own_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(step_function, "_names", {})


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The agents whose state is read for a step."""
    seen, rehydrate = list[str](), Agent.rehydrate

    def counted(agent: Agent, **options: Any) -> Awaitable[object]:
        seen.append(agent.name)
        return rehydrate(agent, **options)

    monkeypatch.setattr(Agent, "rehydrate", counted)
    return seen


class Killed(BaseException):
    """Ends a program in the middle of a side effect."""


def chat(length: int, start: int = 0, words: int = 200) -> list[JSON]:
    return [{"role": "user", "content": f"{number} " + "word " * words} for number in range(start, start + length)]


@tallystick.step()
async def note(key: str, state: dict[str, Any]) -> str:
    """Returns the state that it was given, with the order of its keys."""
    seen = repr(state)
    state[key] = {"z": 1, "a": [key]}
    return seen


class Service:
    """A keyed step whose service records what it gets, and may kill the program."""

    def __init__(self) -> None:
        self.got: list[JSON] = []
        self.kills_at = -1

        @tallystick.step(name="reply", once_per="turn")
        async def reply(turn: int, sent: JSON, *, effect_key: str) -> None:
            self.got.append(sent)
            if turn == self.kills_at:
                self.kills_at = -1
                raise Killed

        self.reply = reply

    async def interrupt(self, agent: Agent, sent: list[JSON]) -> None:
        """Makes a call for each value, and dies in the last."""

        async def talk(agent: Agent) -> None:
            for turn, each in enumerate(sent):
                await self.reply(turn, each)

        self.kills_at = len(sent) - 1
        with pytest.raises(Killed):
            await agent.run(talk)

    async def repeated(self, agent: Agent, turn: int) -> JSON:
        """Returns what the service gets when a changed program makes the call again."""

        async def changed(agent: Agent) -> None:
            await self.reply(turn, "changed")

        await agent.run(changed)
        return self.got[-1]


async def events(agent: Agent) -> list[Any]:
    return [entry async for entry in agent.log() if entry.kind == CALL]


@simulated()
async def test_a_run_reads_the_state_once_while_only_its_steps_write(client: Client, reads: list[str]) -> None:
    service = Service()

    async def work(agent: Agent) -> None:
        for turn, key in enumerate("mbz"):
            stored = (await agent.read()).state if turn else {}
            assert await note(key) == repr(stored)
            await asyncio.gather(service.reply(turn, "a"), service.reply(turn + 10, "b"))

    await client.agent("a").run(work)
    assert reads == ["a"]


@simulated()
async def test_a_step_sees_every_other_write(client: Client) -> None:
    async def work(agent: Agent) -> None:
        await note("a")
        await beside_run(agent.append(ops.set("/own", 1)))
        assert "'own': 1" in await note("b")
        await agent.step("by-name", lambda: None, change=ops.increment("/own"))
        assert "'own': 2" in await note("c")
        await agent.step("with-parents", lambda: None, change=ops.set("/x/y", 3))
        assert "'x': {'y': 3}" in await note("d")
        editor = client.agent("a")
        async with editor.pause():
            await beside_run(editor.append(ops.set("/edited", 1)))
        assert "'edited': 1" in await note("e")

    await client.agent("a").run(work)


@simulated()
async def test_a_failed_attempt_leaves_nothing_in_the_state(client: Client) -> None:
    failures = [ConnectionError()]

    @tallystick.step(attempts=2)
    async def mark(state: dict[str, Any]) -> None:
        state["messages"][0]["marks"] = state["messages"][0].get("marks", 0) + 1
        if failures:
            raise failures.pop()

    async def work(agent: Agent) -> None:
        await note("a")
        await mark()

    await client.agent("a").save({"messages": chat(40, words=1)})
    await client.agent("a").run(work)
    assert (await client.agent("a").read(path="/messages/0/marks")).state == 1


@pytest.mark.slow
@simulated()
async def test_a_window_above_the_size_of_a_mutation_moves(client: Client) -> None:
    @tallystick.step()
    async def say(number: int, state: dict[str, Any]) -> None:
        state["messages"] = [*state["messages"], *chat(1, number, words=800)][-300:]

    async def work(agent: Agent) -> None:
        await say(300)
        await say(301)

    agent = client.agent("a")
    await agent.save({"messages": chat(300, words=800)})
    await agent.run(work)
    assert (await agent.read()).state == {"messages": chat(300, 2, words=800)}


@pytest.mark.long(keep=2)
@pytest.mark.parametrize(
    "sent",
    [
        [chat(length) for length in range(1, 30)],
        [chat(10, start) for start in range(15)],
        [str(chat(length)) for length in range(1, 30)],
        [{"z": b"\xff" * 5000, "a": b"\xfe" * length} for length in range(4)],
        ["line\n" * 400_000],
        ["line\n" * 400_000, "line\n" * 400_000 + "end"],
    ],
    ids=["growing", "window", "one text", "bytes", "2 MB", "2 MB and more"],
)
@pytest.mark.slow
@simulated()
async def test_large_arguments_are_stored_compactly_and_repeated_exactly(client: Client, sent: list[JSON]) -> None:
    service, agent = Service(), client.agent("a")
    await service.interrupt(agent, sent)
    assert sum(len(each.mutation.payload_json) for each in await events(agent)) < 100_000
    assert repr(await service.repeated(client.agent("a"), len(sent) - 1)) == repr(sent[-1])


@simulated()
async def test_a_new_run_continues_the_differences_of_the_last(client: Client) -> None:
    service = Service()

    async def answer(agent: Agent, turn: int) -> None:
        await service.reply(turn, chat(20 + turn))

    for turn in range(4):
        await client.agent("a").run(answer, turn)
    assert ["difference" in each.payload for each in await events(client.agent("a"))] == [False, True, True, True]


@simulated()
async def test_a_complete_copy_is_never_far_back(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recorded_arguments, "CHAIN_ENTRIES", 7)
    service, agent = Service(), client.agent("a")
    await service.interrupt(agent, [chat(20 + turn) for turn in range(4)])
    assert (await events(agent))[-1].payload["arguments"]["sent"] == chat(23)


@pytest.mark.slow
@simulated()
async def test_the_log_says_so_if_retention_has_removed_the_first_arguments(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    service, agent = Service(), client.agent("a")
    await service.interrupt(agent, [chat(20), chat(21)])
    await agent.compact(before=(await events(agent))[0].seq + 1)
    assert await service.repeated(agent, 1) == "changed"
    assert WarningCode.ARGUMENTS_DIFFER in codes_of(caplog.messages)


@simulated()
async def test_a_payload_in_a_difference_is_kept(client: Client) -> None:
    service, agent = Service(), client.agent("a")
    report: Any = await client.payloads.put(b"report")
    await service.interrupt(agent, [chat(20), [*chat(20), report]])
    assert "difference" in (await events(agent))[-1].payload
    assert (await client.payloads.describe(PayloadRef.of(report))).references == 1


@simulated()
async def test_arguments_above_the_limit_are_refused_before_the_effect(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorded_arguments, "RESULT_BYTES", 10_000)
    service = Service()
    with raises_reason(Reason.TOO_LARGE, step="once::reply:0"):
        await service.interrupt(client.agent("a"), [chat(20)])
    assert service.got == []


@simulated()
async def test_neither_a_difference_nor_the_kept_state_has_a_secret(cluster: SimCluster) -> None:
    key = "AKIA" + "Q" * 16

    @tallystick.step()
    async def remember(state: dict[str, Any]) -> None:
        state["said"] = f"use {key}"

    async with cluster.connect(redact=True) as client:
        service, agent = Service(), client.agent("a")

        async def work(agent: Agent) -> None:
            await remember()
            assert repr((await agent.read()).state) == await note("a")
            await service.reply(1, chat(20))
            await service.reply(2, [*chat(20), f"use {key}"])

        await agent.run(work)
        assert "difference" in (await events(agent))[-1].payload
        assert key not in repr([entry async for entry in agent.log()])
