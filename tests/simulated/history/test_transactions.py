"""Transactions that are tried again, and reads of several agents at one revision or time, in simulated clusters."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime

import pytest

from tallystick import Client, Invalid, Mutation, Reason, Revision, Transacted, ops
from tallystick.testing import SimCluster
from tallystick_node.api import teams
from tallystick_node.consensus.cluster_time import ClusterClock
from tallystick_node.core import transactions
from tallystick_node.core.state_machine import Tables
from tallystick_node.core.transactions import Transact
from tallystick_node.core.types import Applied
from tests.support.decisions import decide_by

Transfer = Sequence[tuple[str, int]]
"""Agents, each with the amount that it gets."""


def run(scenario: Callable[[SimCluster], Awaitable[None]], *, nodes: int = 1) -> None:
    with SimCluster(nodes=nodes, seed=1) as cluster:
        cluster.run(scenario)


async def transfer(client: Client, parts: Transfer, key: str | None = None) -> Transacted:
    async with client.transaction(idempotency_key=key) as team:
        for name, amount in parts:
            team.agent(name).append(ops.increment("/n", amount))
    return team.result


async def balances(client: Client) -> dict[str, object]:
    states = {info.name: (await client.agent(info.name).read()).state async for info in client.agents()}
    return {name: state["n"] for name, state in states.items() if isinstance(state, dict)}


def test_a_retry_with_its_parts_in_another_order_is_one_transaction() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            first = await transfer(client, [("bob", 3), ("alice", -5), ("carol", 2)], "pay-7")
            assert [(part.agent, part.seq) for part in first.parts] == [("bob", 1), ("alice", 1), ("carol", 1)]
            for order in ((1, 0, 2), (2, 1, 0), (0, 2, 1)):
                parts = [[("bob", 3), ("alice", -5), ("carol", 2)][at] for at in order]
                again = await transfer(client, parts, "pay-7")
                assert again.replayed
                assert again.revision == first.revision
                assert {part.agent: part for part in again.parts} == {part.agent: part for part in first.parts}
                assert [part.agent for part in again.parts] == [name for name, _ in parts]
            with pytest.raises(Invalid) as reused:
                await transfer(client, [("alice", -6), ("bob", 4), ("carol", 2)], "pay-7")
            assert reused.value.reason is Reason.KEY_REUSED
            assert await balances(client) == {"alice": -5, "bob": 3, "carol": 2}

    run(scenario)


def test_a_retry_at_the_same_time_has_one_effect() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client, cluster.connect() as other:
            done = await asyncio.gather(
                transfer(client, [("alice", -3), ("bob", 3)], "k"), transfer(other, [("bob", 3), ("alice", -3)], "k")
            )
            assert sorted(each.replayed for each in done) == [False, True]
            assert await balances(client) == {"alice": -3, "bob": 3}

    run(scenario, nodes=3)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("deleted", ["alice", "bob"])
def test_a_retry_after_an_agent_was_deleted_has_no_effect(deleted: str) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            first = await transfer(client, [("bob", 3), ("alice", -3)], "k")
            await client.agent(deleted).delete()
            again = await transfer(client, [("bob", 3), ("alice", -3)], "k")
            assert again.replayed
            assert again.revision == first.revision
            assert [part.seq for part in again.parts] == [int(name != deleted) for name in ("bob", "alice")]
            assert deleted not in await balances(client)

    run(scenario)


def test_others_may_use_the_same_key() -> None:
    """Programs that count their own transactions, and share an agent; and appends to that agent."""

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            for worker in ("worker-1", "worker-2"):
                assert not (await transfer(client, [(worker, 1), ("board", 1)], "1")).replayed
            board = client.agent("board")
            assert [(await board.append(ops.increment("/n"), idempotency_key="1")).replayed for _ in "ab"] == [
                False,
                True,
            ]
            assert (await transfer(client, [("board", 1), ("worker-1", 1)], "1")).replayed
            assert await balances(client) == {"board": 3, "worker-1": 1, "worker-2": 1}

    run(scenario)


def test_a_retry_is_not_checked_against_newer_schemas() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            await transfer(client, [("bob", 3), ("alice", -3)], "k")
            await client.schemas.register("state of alice", {"properties": {"n": {"minimum": 0}}})
            assert (await transfer(client, [("alice", -3), ("bob", 3)], "k")).replayed
            with pytest.raises(Invalid) as poor:
                await transfer(client, [("alice", -3), ("bob", 3)], "l")
            assert poor.value.reason is Reason.SCHEMA_VIOLATION

    run(scenario)


def test_a_retry_after_an_upgrade_of_the_cluster_has_no_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    versions: list[int] = []
    decide = transactions.transact

    def recorded(tables: Tables, command: Transact) -> Applied:
        versions.append(command.version)
        return decide(tables, command)

    decide_by(monkeypatch, Transact, recorded)

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            with monkeypatch.context() as older:
                older.setattr(teams, "_ORDERED_BY_NAME", 0)
                await transfer(client, [("bob", 3), ("alice", -3)], "before")
                assert versions == [0]  # as release 0.1.0 stored it
            assert (await transfer(client, [("bob", 3), ("alice", -3)], "before")).replayed
            assert await balances(client) == {"alice": -3, "bob": 3}

    run(scenario)


@pytest.mark.slow
def test_a_fork_through_a_node_that_is_behind_has_all_of_a_transaction() -> None:
    async def scenario(cluster: SimCluster) -> None:
        leader = await cluster.wait_for_leader()
        (behind, _) = [name for name in cluster.node_ids if name != leader]
        async with cluster.connect(nodes=[leader]) as client, cluster.connect(nodes=[behind]) as other:
            for number in range(5):
                done = await transfer(client, [("a", 1), ("b", 1), ("c", 1)])
                forked = await other.fork_team("", f"try-{number}", done.parts[0].revision)
                assert [each.fork_seq for each in forked] == [number + 1] * 3

    run(scenario, nodes=3)


async def forked_sum(client: Client, revision: Revision) -> int:
    """Return the sum of all balances at a revision, from branches that start there."""
    forked = await client.fork_team("", f"at-{revision.position}", revision)
    states = [(await client.agent(each.agent, branch=each.branch).read()).state for each in forked]
    return sum(state["n"] for state in states if isinstance(state, dict) and isinstance(state["n"], int))


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("version", [0, 2])
def test_a_fork_at_any_revision_has_all_of_a_transaction_or_nothing(
    version: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(teams, "_ORDERED_BY_NAME", version)
    offsets = teams.mutation_offsets
    monkeypatch.setattr(teams, "mutation_offsets", lambda sizes, **_: offsets(sizes, by_name=version > 0))

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            begun = await transfer(client, [("c", 100), ("a", 100), ("b", 100)])
            async with client.transaction() as team:
                team.agent("b").append(ops.increment("/n", -9)).append(ops.increment("/n", -1))
                team.agent("a").append(ops.increment("/n", 4)).append(ops.increment("/n", 1))
                team.agent("c").append(ops.increment("/n", 5))
            # What was appended at once to one agent is there at once, too.
            split = [Mutation.of(ops.increment("/n", amount)) for amount in (7, -7)]
            last = await client.agent("a").append_many(split)
            for position in range(begun.revision.position, last.revision.position + 1):
                assert await forked_sum(client, Revision(last.revision.group, position)) == 300, position
            with pytest.raises(Invalid):
                await client.fork_team("", "later", Revision(last.revision.group, last.revision.position + 1000))

    run(scenario)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("deleted", ["a", "b", "c"])
def test_a_fork_has_all_that_is_left_of_a_transaction(deleted: str) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            await transfer(client, [(name, 1) for name in "abc"])
            done = await transfer(client, [(name, 1) for name in "abc"])
            await client.agent(deleted).delete()
            for part in done.parts:
                forked = await client.fork_team("", f"at-{part.revision.position}", part.revision)
                assert {each.fork_seq for each in forked} in ({1}, {2})

    run(scenario)


def test_a_retried_fork_is_the_same_before_and_after_an_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    """An older node starts the branches at the given revision. The key belongs to that."""

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            done = await transfer(client, [("a", 1), ("b", 1)])
            with monkeypatch.context() as older:
                older.setattr("tallystick_node.storage.state.queries.transaction_end", lambda _sql, position: position)
                first = await client.fork_team("", "try", done.parts[0].revision, idempotency_key="k")
            assert await client.fork_team("", "try", done.parts[0].revision, idempotency_key="k") == first

    run(scenario)


def test_reads_at_any_time_have_all_of_a_transaction_or_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where one of the logs has a later time than the others."""
    unix_ms = ClusterClock.unix_ms

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            await transfer(client, [("a", 100), ("b", 100)])
            with monkeypatch.context() as ahead:
                ahead.setattr(ClusterClock, "unix_ms", lambda clock: unix_ms(clock) + 3000)
                await client.agent("a").append(ops.increment("/n", 0))
            done = await transfer(client, [("b", 10), ("a", -10)])
            (time_unix_ms,) = {part.time_unix_ms for part in done.parts}
            for shift_ms, wanted in ((-1, [100, 100]), (0, [90, 110]), (1, [90, 110])):
                time = datetime.fromtimestamp((time_unix_ms + shift_ms) / 1000, UTC)
                states = [(await client.agent(name).read(time=time)).state for name in "ab"]
                assert states == [{"n": balance} for balance in wanted], shift_ms

    run(scenario)


def test_all_conditions_on_an_agent_must_hold() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            await transfer(client, [("a", 1), ("b", 1)])
            async with client.transaction() as team:
                for expected_seq in (1, 1, None):
                    team.agent("a", expected_seq=expected_seq).append(ops.increment("/n", 1))
                for other in (0, 2):
                    with pytest.raises(Invalid, match=f"expected_seq=1 of agent 'a', not {other}") as refused:
                        team.agent("a", expected_seq=other)
                    assert refused.value.metadata == {"field": "expected_seq", "agent": "a", "branch": "main"}
            assert await balances(client) == {"a": 4, "b": 1}

            never = client.transaction()
            assert never.agent("b", epoch=3) is never.agent("b", epoch=3) is never.agent("b")
            with pytest.raises(Invalid, match="epoch=3 of agent 'b', not 4"):
                never.agent("b", epoch=4)

    run(scenario)
