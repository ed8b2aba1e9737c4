"""Retention removes the steps of ended runs, and none that a program can still ask for."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import closing, suppress

import pytest

import tallystick
from tallystick import Agent, Client, NotFound, RetentionPolicy, ops
from tallystick.runs.call_identity.identity import call_name, ended_name, run_identity, run_name
from tallystick.runs.serialization.large_results import INLINE_BYTES
from tallystick.testing import SimCluster
from tallystick.v1 import step_pb2
from tallystick_node.storage.sqlite import SqliteConnection
from tallystick_node.storage.state.verify import verify
from tests.support.beside_runs import beside_run

GRACE_S = 8.0
happened: list[str] = []


@tallystick.step
async def draft(text: str) -> str:
    happened.append(f"draft {text}")
    return text * INLINE_BYTES if text == "large" else text


@tallystick.step(name="retained-mail", once_per="text")
async def mail(text: str, *, effect_key: str) -> None:
    happened.append(f"mail {text}")


async def work(agent: Agent, text: str) -> None:
    await draft(text)
    if text != "large":  # a checkpoint keeps the payloads of its mutation
        await beside_run(agent.checkpoint(f"drafted-{text}", exist_ok=True))
    if "fails" in await agent.get_state():
        raise ConnectionError
    await mail(text)


def simulated(scenario: Callable[[SimCluster, Client, Agent], Awaitable[None]], nodes: int = 1) -> None:
    async def with_agent(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            await scenario(cluster, client, client.agent("a"))
        await cluster.wait_equal()
        for node_id in cluster.node_ids:
            await cluster.stop(node_id)

    happened.clear()
    with SimCluster(nodes=nodes, seed=2, retention_every_s=1e6, payload_grace_s=GRACE_S) as cluster:
        cluster.run(with_agent)
        with closing(SqliteConnection(next(cluster.folder.rglob("state.db")), busy_timeout_s=0)) as sql:
            verify(sql)


async def retain(client: Client, *agents: Agent) -> list[str]:
    """Appends to the agents and removes all earlier mutations; the kinds of steps that "a" has then."""
    for agent in agents * 2:
        await agent.append(ops.increment("/n"))
    await client.retention.set(RetentionPolicy(max_mutations=1))
    assert not any([done.failure async for done in client.retention.run()])
    names = [step.name async for step in client.agent("a").steps.list()]
    return sorted(next((kind for kind in ("draft", "mail", "ended", "error") if kind in name), name) for name in names)


@pytest.mark.slow
def test_what_happens_once_and_what_an_open_run_has_done_stay() -> None:
    async def scenario(cluster: SimCluster, client: Client, agent: Agent) -> None:
        await agent.step("run::mine", lambda: 1)
        for text in ("large", "b", "b", "b"):
            await agent.run(work, text)
        await agent.update({"fails": True})
        for text in "bcdef":
            with suppress(ConnectionError):
                await agent.run(work, text)
        assert len([info async for info in client.payloads.list()]) == 1
        kept = [*["draft"] * 5, "ended", "ended", *["error"] * 5, "mail", "mail", "run::mine"]
        assert await retain(client, agent) == kept
        await cluster.sleep(2 * GRACE_S)
        assert [info async for info in client.payloads.list()] == []
        await cluster.restart(*cluster.node_ids)
        await agent.append(ops.delete("/fails"))
        happened.clear()
        for text in "bcb":
            await agent.run(work, text)
        assert happened == ["mail c", "draft b"]

    simulated(scenario, nodes=3)


@pytest.mark.slow
def test_steps_stay_while_their_run_can_continue_on_a_branch() -> None:
    async def scenario(cluster: SimCluster, client: Client, agent: Agent) -> None:
        for text in "abc":
            await agent.run(work, text)
        early = await agent.fork("early", at="drafted-a")
        await agent.pin("drafted-b")
        await retain(client, agent, early)
        assert (await retain(client, agent)).count("draft") == 2
        late = await agent.fork("late", at="drafted-b")
        happened.clear()
        await early.run(work, "a")
        await late.run(work, "b")
        assert happened == ["mail a", "mail b"]
        await early.delete_branch()
        await late.delete_branch()
        await agent.unpin("drafted-b")
        assert "draft" not in await retain(client, agent)

    simulated(scenario)


def test_steps_go_with_the_end_of_their_run() -> None:
    async def scenario(cluster: SimCluster, client: Client, agent: Agent) -> None:
        await agent.run(work, "a")
        assert "draft" in await retain(client)  # the end is the newest mutation, which stays
        await agent.run(work, "b")
        assert "draft" not in await retain(client, agent)

    simulated(scenario)


def test_a_late_retry_does_not_begin_a_removed_step_again() -> None:
    async def scenario(cluster: SimCluster, client: Client, agent: Agent) -> None:
        run = run_name(run_identity(work, []), 7)
        request = step_pb2.BeginStepRequest(
            agent=agent._ref, name=call_name(run, "draft", "0" * 16, 1), idempotency_key="k"
        )
        await agent._writer.send(lambda node: node.steps.BeginStep, request, None)
        await agent.step(ended_name(run), lambda: None)
        assert await retain(client, agent) == ["ended"]
        with pytest.raises(NotFound):
            await agent._writer.send(lambda node: node.steps.BeginStep, request, None)

    simulated(scenario)
