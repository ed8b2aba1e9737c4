"""Calls that compute their write from the state are applied once when they are repeated with an idempotency key."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any

import pytest

from tallystick import Client, Invalid, Reason, Undecided, ops
from tallystick.history import earlier_attempt
from tallystick.testing import SimCluster, flaky
from tests.simulated.harness.lost_answers import lost_answer

pytestmark = pytest.mark.slow

Call = Callable[[Client, str, str | None], Awaitable[Any]]

CALLS: dict[str, Call] = {
    "undo": lambda client, name, key: client.agent(name).history.undo(idempotency_key=key),
    "redo": lambda client, name, key: client.agent(name).history.redo(idempotency_key=key),
    "revert": lambda client, name, key: client.agent(name).history.revert(1, resolve="theirs", idempotency_key=key),
    "merge": lambda client, name, key: client.agent(name).history.merge("side", idempotency_key=key),
    "roll_back": lambda client, name, key: client.team(name).roll_back(name, idempotency_key=key),
    "save": lambda client, name, key: client.agent(name).save({"a": 7}, merge=False, idempotency_key=key or name),
}


async def prepare(client: Client, name: str) -> None:
    agent = client.agent(name)
    await agent.append(ops.set("/a", 1))
    await client.team(name).checkpoint(name)
    await (await agent.fork("side")).append(ops.set("/side", 1))
    for key in "bcd":
        await agent.append(ops.set(f"/{key}", 1))
    await agent.history.undo()


@pytest.mark.parametrize("call", CALLS)
def test_a_repetition_returns_the_first_result_and_keeps_later_changes(call: str) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            outcomes = set()
            for seed in count():
                name = f"editor-{seed}-"
                await prepare(client, name)
                failing = flaky(client, seed=seed, rate=1, errors=[Undecided])
                with pytest.raises(Undecided) as raised:
                    await CALLS[call](failing, name, None)
                key, is_applied = raised.value.metadata["idempotency_key"], failing.injected[-1].applied
                if is_applied:
                    await client.agent(name).append(ops.set("/a", "later"))
                result = await CALLS[call](client, name, key)
                done = getattr(result, "appended", result)
                assert done.replayed is is_applied
                assert (done.parts[0] if call == "roll_back" else done).seq == 6
                assert getattr(result, "changes", True)
                assert (await client.agent(name).read()).seq == 6 + is_applied
                outcomes.add(is_applied)
                if len(outcomes) == 2:
                    break

    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(scenario)


def test_a_key_is_found_far_back_and_refused_for_another_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(earlier_attempt, "SEARCHED", 1)

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            await prepare(client, "editor")
            agent = client.agent("editor")
            first = await agent.history.undo(idempotency_key="k")
            with pytest.raises(Invalid) as raised:
                await agent.history.redo(idempotency_key="k")
            assert raised.value.reason is Reason.KEY_REUSED
            await agent.append(ops.set("/later", 1))
            again = await agent.history.undo(idempotency_key="k")
            assert (again.appended.hash, again.changes) == (first.appended.hash, first.changes)
            state = await agent.get_state()
            edited = await agent.edit(state | {"by": "ann"}, idempotency_key="e")
            await client.agent("editor").update({"by": "bob"})
            await agent.get_state()
            assert (await agent.edit(state | {"by": "ann"}, idempotency_key="e")).seq == edited.seq
            assert await agent.get_state() == {"a": 1, "b": 1, "later": 1, "by": "bob"}

    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(scenario)


def test_a_repeated_erasure_keeps_an_agent_that_was_created_in_between() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("customer")
            await agent.append(ops.set("/old", 1))
            error = await lost_answer(client, "EraseAgent", agent.erase(wait_s=0))
            await agent.append(ops.set("/new", 1))
            await agent.erase(wait_s=0, idempotency_key=error.metadata["idempotency_key"])
            assert (await agent.read()).state == {"new": 1}

    with SimCluster(nodes=1, seed=1) as cluster:
        cluster.run(scenario)
