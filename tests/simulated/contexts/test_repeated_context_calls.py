"""A call on a context that ended as `Undecided` can be repeated as its error advises."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from unittest.mock import patch

import pytest

from tallystick import Client, Unavailable, Undecided
from tallystick.contexts.replica_state import ReplicaState
from tallystick.testing import SimCluster
from tallystick_node.contexts.documents import restore
from tests.simulated.harness.lost_answers import lost_answer

pytestmark = pytest.mark.slow


def run(scenario: Callable[[Client], Awaitable[None]]) -> None:
    async def connected(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            await scenario(client)

    with SimCluster(nodes=1, seed=1, contexts=True) as cluster:
        cluster.run(connected)


@pytest.mark.parametrize("own_key", [None, "back-1"])
def test_a_repeated_restore_keeps_later_edits_and_restores(own_key: str | None) -> None:
    async def scenario(client: Client) -> None:
        stored = client.stored_context("plan")
        async with client.context("plan") as plan:
            for name in "abc":
                plan.map("m")["k"] = name
                await plan.save_version(name)
            error = await lost_answer(client, "RestoreContext", plan.restore("a", idempotency_key=own_key))
            key = error.metadata["idempotency_key"]
            assert await stored.to_json() == {"m": {"k": "a"}}
            assert await plan.restore("c")
            assert await plan.restore("b", idempotency_key=key), "with another `at`, it is a new restore"
            plan.map("m")["later"] = 1
            assert await plan.restore("a", idempotency_key=key)
            assert (await stored.restore("a", idempotency_key=key))[0]
            assert plan.to_json() == await stored.to_json() == {"m": {"k": "b", "later": 1}}

    run(scenario)


def test_a_document_remembers_a_limited_number_of_restores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restore, "KEPT_REQUESTS", 2)

    async def scenario(client: Client) -> None:
        async with client.context("plan") as plan:
            for name in "abc":
                plan.map("m")["k"] = name
                await plan.save_version(name)
            for name, expected in zip("abcba", "abcca", strict=True):
                await plan.restore(name, idempotency_key=name)
                assert plan.map("m")["k"] == expected

    run(scenario)


def test_the_error_of_a_restore_says_whether_it_may_have_happened() -> None:
    async def scenario(client: Client) -> None:
        async with client.context("plan") as plan:
            plan.map("m")["k"] = 1
            await plan.save_version("a")
            plan.map("m")["k"] = 2
            with (
                patch.object(ReplicaState, "until_received", side_effect=TimeoutError),
                pytest.raises(Undecided) as late,
            ):
                await plan.restore("a", idempotency_key="back")
            assert isinstance(late.value, Unavailable)
            assert late.value.metadata["idempotency_key"] == "back"
            client._writers.drop()
            with pytest.raises(Unavailable, match="nothing was restored"):
                await lost_answer(client, "AllocateWriters", plan.restore("a"))

    run(scenario)


def test_a_repeated_reopening_leaves_a_task_that_was_finished_again() -> None:
    async def scenario(client: Client) -> None:
        async with client.context("work") as work:
            board = work.board("tasks")
            assert not await board.reopen("t1", idempotency_key="again")
            await (await board.claim("t1")).finish()
            key = (await lost_answer(client, "Append", board.reopen("t1"))).metadata["idempotency_key"]
            assert await board.reopen("t1", idempotency_key=key)
            await (await board.claim("t1")).finish()
            assert await board.reopen("t1", idempotency_key=key)
            assert (await board.claims())["t1"].is_finished
            assert await board.reopen("t1", idempotency_key="again")
            assert not await board.claims()

    run(scenario)


def test_the_guid_in_the_error_repeats_a_creation_or_a_deletion() -> None:
    async def scenario(client: Client) -> None:
        error = await lost_answer(client, "CreateContext", client.create_context("plan"))
        assert "guid=" in error.advice
        await client.create_context("plan", guid=bytes.fromhex(error.metadata["guid"]))
        error = await lost_answer(client, "DeleteContext", client.delete_context("plan"))
        newer = await client.create_context("plan")
        await client.delete_context("plan", guid=bytes.fromhex(error.metadata["guid"]))
        assert (await client.describe_context("plan")).guid == newer.guid

    run(scenario)


def test_the_advice_names_no_key_that_the_call_does_not_take() -> None:
    async def scenario(client: Client) -> None:
        async with client.context("work") as work:
            calls: dict[str, Callable[[], Awaitable[object]]] = {
                "Append": lambda: work.board("tasks").claim("t1"),
                "SaveVersion": lambda: work.save_version("a"),
                "PutPayload": lambda: client.payloads.put(b"x"),
                "AcquireLease": client.agent("a").lease().__aenter__,
                "BeginTurn": client.agent("b").turn().__aenter__,
                "CompactContext": client.stored_context("work").compact,
            }
            for request, call in calls.items():
                error = await lost_answer(client, request, call())
                assert "key" not in error.advice, request
                assert error.__notes__ == [error.advice]

    run(scenario)
