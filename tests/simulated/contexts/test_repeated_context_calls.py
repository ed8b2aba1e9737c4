"""A call on a context that ended as `Undecided` can be repeated as its error advises."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from copy import replace
from unittest.mock import patch

import pytest

from tallystick import AlreadyExists, Client, Denied, Unavailable, Undecided
from tallystick.contexts.replica_state import ReplicaState
from tallystick.testing import SimCluster
from tallystick_node.contexts.documents import restore
from tallystick_node.contexts.replication.outgoing_queue import OutgoingQueue
from tallystick_node.contexts.services import epoch_compaction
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
            assert await plan.restore("a", idempotency_key=key, timeout_s=2)
            assert (await stored.restore("a", idempotency_key=key))[0]
            assert plan.to_json() == await stored.to_json() == {"m": {"k": "b", "later": 1}}

    run(scenario)


def test_an_undecided_restore_without_a_key_that_changed_nothing_keeps_later_edits() -> None:
    async def scenario(client: Client) -> None:
        async with client.context("plan") as plan:
            plan.text("notes").set("a")
            await plan.save_version("a")
            error = await lost_answer(client, "RestoreContext", plan.restore("a"))
            plan.text("notes").set("later")
            assert not await plan.restore("a", idempotency_key=error.metadata["idempotency_key"])
            assert plan.to_json() == {"notes": "later"}

    run(scenario)


def test_a_repeated_restore_that_changed_nothing_keeps_later_edits() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect_via("a") as client, client.context("plan") as plan:
            for name in "ab":
                plan.text("notes").set(name)
                await plan.save_version(name)
                assert not await plan.restore(name, idempotency_key=name)
            plan.text("notes").set("c")
            assert await plan.restore("b")  # That version has only the first key.
            plan.text("notes").set("later")
            await cluster.stop("c")
            for name in "ab":
                assert not await plan.restore(name, idempotency_key=name)
            assert plan.to_json() == await client.stored_context("plan").to_json() == {"notes": "later"}

    with SimCluster(nodes=3, seed=1, contexts=True) as cluster:
        cluster.run(scenario)


def test_a_restore_that_reaches_two_nodes_at_once_is_applied_once() -> None:
    async def scenario(cluster: SimCluster) -> None:
        for source, target in itertools.permutations("abc", 2):
            cluster.delay(source, target, 0.03, 0.02)
        async with cluster.connect_via("a") as one, cluster.connect_via("b") as two, one.context("plan") as plan:
            plan.text("notes").set("Hello")
            await plan.save_version("good")
            plan.text("notes").set("")
            await plan.flush()
            await asyncio.gather(
                *(each.stored_context("plan").restore("good", idempotency_key="k") for each in (one, two))
            )
            await cluster.sleep(3)
            assert str(plan.text("notes")) == "Hello"

    with SimCluster(nodes=3, seed=1, contexts=True) as cluster:
        cluster.run(scenario)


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
                "PutPayload": lambda: client.payloads.put(b"x"),
                "AcquireLease": client.agent("a").lease().__aenter__,
                "BeginTurn": client.agent("b").turn().__aenter__,
            }
            for request, call in calls.items():
                error = await lost_answer(client, request, call())
                assert "key" not in error.advice, request
                assert error.__notes__ == [error.advice]

    run(scenario)


@pytest.mark.parametrize("own_key", [None, "save-1"])
def test_a_repeated_saving_returns_the_first_version(own_key: str | None) -> None:
    async def scenario(client: Client) -> None:
        stored = client.stored_context("plan")
        async with client.context("plan") as plan:
            plan.map("m")["k"] = 1
            error = await lost_answer(client, "SaveVersion", plan.save_version("a", idempotency_key=own_key))
            key = error.metadata["idempotency_key"]
            assert "key" in error.advice
            (first,) = [each async for each in stored.versions()]
            plan.map("m")["k"] = 2
            assert await plan.save_version("a", idempotency_key=key) == first
            assert await plan.show("a") == {"m": {"k": 1}}
            for other in (None, "save-2"):
                with pytest.raises(AlreadyExists):
                    await plan.save_version("a", idempotency_key=other)

    run(scenario)


@pytest.mark.parametrize("own_key", [None, "shrink-1"])
def test_a_repeated_compaction_returns_the_first_result(own_key: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(epoch_compaction, "KEPT_RECEIPTS", 3)

    async def scenario(client: Client) -> None:
        stored = client.stored_context("plan")
        async with client.context("plan") as plan:
            plan.map("m")["k"] = "receipts of compactions: " + "0" * 32 + "/9/9/9;"
        error = await lost_answer(client, "CompactContext", stored.compact(idempotency_key=own_key))
        key = error.metadata["idempotency_key"]
        assert (await stored.compact(idempotency_key=key)).info.epoch == 2
        second = await stored.compact(idempotency_key="second")
        assert await stored.compact(idempotency_key="second") == second
        assert (await stored.compact()).info.epoch == 4
        again = await stored.compact(idempotency_key="second")
        assert again == replace(second, info=again.info)
        assert (again.info.epoch, (await stored.compact(idempotency_key=key)).info.epoch) == (3, 2)
        assert (await stored.compact()).info.epoch == 5
        assert (await stored.compact(idempotency_key=key)).info.epoch == 6, "only the last keys are remembered"

    run(scenario)


def test_a_compaction_needs_no_right_to_read() -> None:
    async def scenario(client: Client) -> None:
        await client.create_context("plan")
        stored = client.stored_context("plan")
        with patch.object(client._calls, "read", side_effect=Denied("no right to read")):
            assert (await stored.compact()).info.epoch == 2
            assert (await stored.compact(idempotency_key="mine")).info.epoch == 3

    run(scenario)


async def text_to_restore(client: Client) -> None:
    """Save the text "once" as the version "a", and delete it. A second restore beside the first would double it."""
    async with client.context("plan") as plan:
        plan.text("notes").append("once")
        await plan.save_version("a")
        plan.text("notes").set("")
        await plan.flush()


def test_a_restore_is_not_repeated_at_a_node_that_lacks_it() -> None:
    async def scenario(cluster: SimCluster) -> None:
        first, second = cluster.others(await cluster.wait_for_leader())
        async with cluster.connect(nodes=[first]) as there, cluster.connect(nodes=[second]) as here:
            await text_to_restore(there)
            await cluster.sleep(1)
            with patch.object(OutgoingQueue, "push"):  # a restore to a number is not sent to the leader
                with pytest.raises(Undecided):
                    await there.stored_context("plan").restore(1, idempotency_key="back", timeout_s=0.5)
                assert await here.stored_context("plan").to_json() != {"notes": "once"}
            assert (await here.stored_context("plan").restore(1, idempotency_key="back"))[0]
            await cluster.sleep(3)
            for client in (here, there):
                assert await client.stored_context("plan").to_json() == {"notes": "once"}

    with SimCluster(nodes=3, seed=1, contexts=True) as cluster:
        cluster.run(scenario)


def test_a_restore_waits_for_a_node_that_may_have_made_it() -> None:
    async def scenario(cluster: SimCluster) -> None:
        leader = await cluster.wait_for_leader()
        async with cluster.connect() as client:
            stored = client.stored_context("plan")
            await text_to_restore(client)
            await cluster.sleep(1)

            def cut_off(*_: object) -> None:
                cluster.partition([leader], cluster.others(leader))

            with patch.object(OutgoingQueue, "push", cut_off), pytest.raises(Undecided) as raised:
                await stored.restore("a", timeout_s=10)  # its retries reach the next leader
            key = raised.value.metadata["idempotency_key"]
            async with cluster.connect(nodes=cluster.others(leader)) as other:
                with pytest.raises(Unavailable, match=f"may be stored on {leader}"):
                    await other.stored_context("plan").restore("a", idempotency_key=key, timeout_s=2)
            cluster.heal()
            assert (await stored.restore("a", idempotency_key=key, timeout_s=60))[0]
            await cluster.sleep(3)
            assert await stored.to_json() == {"notes": "once"}
            cluster.partition([leader], cluster.others(leader))
            assert (await stored.restore("a", idempotency_key=key, timeout_s=60))[0], "a known key needs a majority"
            assert not (await stored.restore("a", timeout_s=60))[0], "and so does a restore without a key"

    with SimCluster(nodes=3, seed=1, contexts=True) as cluster:
        cluster.run(scenario)
