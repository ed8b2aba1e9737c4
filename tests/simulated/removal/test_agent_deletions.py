"""Agents are deleted in transactions and by prefix as `Agent.delete` deletes them, atomically and once."""

from __future__ import annotations

import pytest

from tallystick import Reason, ops
from tallystick.teams import deletion
from tallystick_node.core import limits
from tests.simulated.harness.removal import events, kinds, names, play, refused, stored, tables_with


async def create(client, *agents):
    for name in agents:
        await client.agent(name).append(ops.set("/name", name))


@pytest.mark.slow
def test_a_transaction_appends_checks_and_deletes():
    async def scenario(_, client):
        await create(client, "index", "one", "s/1", "s/2", "s0", "seen")
        await client.agent("s/1").fork("trial")
        async with client.transaction() as team:
            team.agent("one", expected_seq=1).delete()
            team.agent("absent").delete(missing_ok=True)
            team.agent("seen", expected_seq=1)
            team.agent("s/2", expected_seq=1)
            team.delete_prefix("s/")
            team.agent("index").append(ops.set("/count", 0))
        assert team.result.deleted == ("one", "s/1", "s/2")
        assert [(part.agent, part.seq) for part in team.result.parts] == [("index", 2)]
        assert await names(client) == ["index", "s0", "seen"]
        assert (await events(client))[-1].revision == team.result.revision
        await create(client, "s/1")
        assert [branch.name async for branch in client.agent("s/1").branches()] == ["main"]

    play(scenario, nodes=3)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("spoil", "reason", "agent"),
    [
        (lambda team: team.agent("absent").delete(), Reason.AGENT_NOT_FOUND, "absent"),
        (lambda team: team.agent("b", expected_seq=7).delete(), Reason.SEQ_CONFLICT, "b"),
        (lambda team: team.agent("absent", expected_seq=1).delete(missing_ok=True), Reason.SEQ_CONFLICT, "absent"),
        (lambda team: team.agent("s/1", expected_seq=7), Reason.SEQ_CONFLICT, "s/1"),
        (lambda team: team.agent("b").append(ops.delete("/absent")), Reason.INVALID_OPERATION, "b"),
        (lambda team: team.agent("s/new").append(ops.set("/n", 1)), Reason.INVALID_REQUEST, "s/new"),
        (lambda team: team.agent("index").delete(), Reason.INVALID_REQUEST, "index"),
    ],
)
def test_a_refused_part_leaves_everything(spoil, reason, agent):
    async def scenario(_, client):
        await create(client, "a", "b", "index", "s/1")
        with refused(reason, agent=agent):
            async with client.transaction() as team:
                team.agent("index").append(ops.set("/count", 0))
                team.agent("a").delete()
                team.delete_prefix("s/")
                spoil(team)
        assert await names(client) == ["a", "b", "index", "s/1"]
        assert (await client.agent("index").read()).state == {"name": "index"}

    play(scenario)


def test_a_retry_has_no_effect_on_agents_that_were_created_again():
    async def delete(client, *, is_reversed=False, expected_seq=None):
        async with client.transaction(idempotency_key="once") as team:
            for name in sorted(("a", "b"), reverse=is_reversed):
                team.agent(name, expected_seq=expected_seq).delete()
            team.delete_prefix("s/")
        return team.result

    async def scenario(cluster, client):
        await create(client, "a", "b", "s/1")
        first = await delete(client)
        await create(client, "a", "s/1", "s/2")
        await cluster.restart("a")
        again = await delete(client, is_reversed=True)
        assert (again.deleted, again.revision, again.replayed) == (("a", "b", "s/1"), first.revision, True)
        with refused(Reason.KEY_REUSED):
            await delete(client, expected_seq=1)
        assert await names(client) == ["a", "s/1", "s/2"]
        assert await client.team("s/").delete(idempotency_key="other") == 2

    play(scenario)


def test_a_retry_appends_once_and_is_not_checked_against_a_newer_schema():
    async def move(client):
        async with client.transaction(idempotency_key="move") as team:
            team.agent("counted").append(ops.increment("/n"))
            team.agent("a").delete()
        return team.result

    async def scenario(_, client):
        await client.schemas.register("state of counted", {"properties": {"n": {"maximum": 1}}})
        await create(client, "a", "b")
        first, again = await move(client), await move(client)
        assert (again.parts, again.replayed) == (first.parts, True)
        with refused(Reason.SCHEMA_VIOLATION):
            async with client.transaction() as team:
                team.agent("counted").append(ops.increment("/n"))
                team.agent("b").delete()
        assert await names(client) == ["b", "counted"]
        assert (await client.agent("counted").read()).state == {"n": 1}

    play(scenario)


def test_a_deletion_that_found_nothing_is_remembered_too():
    async def scenario(_, client):
        assert await client.team("s/").delete(idempotency_key="early") == 0
        await create(client, "s/1")
        assert await client.team("s/").delete(idempotency_key="early") == 0
        assert await names(client) == ["s/1"]

    play(scenario)


def test_the_oldest_keys_are_forgotten(monkeypatch):
    monkeypatch.setattr(limits, "RECEIPTS_REMEMBERED", 4)
    monkeypatch.setattr(limits, "RECEIPTS_PRUNE_STEP", 2)

    async def scenario(_, client):
        for number in range(6):
            await client.team("s/").delete(idempotency_key=f"k{number}")
        await create(client, "s/1")
        assert [await client.team("s/").delete(idempotency_key=f"k{number}") for number in (5, 2, 1)] == [0, 0, 1]

    play(scenario)


def test_a_lease_protects_its_agent_and_ends_with_it():
    async def scenario(_, client):
        await create(client, "s/1", "s/2")
        holder = client.agent("s/2")
        async with holder.lease(ttl_s=30):
            with refused(Reason.STALE_OWNER, agent="s/2"):
                await client.team("s/").delete()
            with refused(Reason.STALE_OWNER, agent="s/2"):
                async with client.transaction() as team:
                    team.agent("s/2").delete()
            assert await names(client) == ["s/1", "s/2"]
            async with client.transaction() as team:
                team.delete_prefix("s/")
                team.agent(holder).delete()
            assert not (await client.agent("s/2").describe_lease()).is_held
        assert kinds(await events(client))[2:] == ["Lease", "Deleted", "Lease", "Deleted"]

    play(scenario)


def test_data_and_payloads_go():
    async def scenario(cluster, client):
        own, shared = [await client.payloads.put(content) for content in (b"own", b"shared")]
        await client.agent("s/1").append(
            ops.set("/a", [own, shared, "planted"]), checkpoint="c", metadata={"planted": 1}
        )
        await client.agent("other").append(ops.set("/a", shared))
        assert await tables_with(cluster, "planted") == {"events", "checkpoints"}
        assert await client.team("s/").delete() == 1
        assert await tables_with(cluster, "planted") == set()
        assert await stored(cluster, client, own, shared) == [False, True]

    play(scenario)


@pytest.mark.slow
def test_an_agent_of_the_same_name_runs_its_steps_again_with_other_effect_keys():
    async def scenario(_, client):
        agent, keys = client.agent("a"), []
        for _ in range(3):
            keys.append(await agent.step("pay", lambda effect_key: effect_key))
            await agent.steps.load()
            async with client.transaction() as team:
                team.agent(agent).delete()
        assert len(set(keys)) == 3

    play(scenario)


@pytest.mark.parametrize("listed_singly", [0, 4])
def test_questions_end_with_their_agents_only(monkeypatch, listed_singly):
    monkeypatch.setattr(deletion, "_LISTED_SINGLY", listed_singly)

    async def scenario(_, client):
        for name in ("t1", "t2", "one", "other"):
            await create(client, name)
            with pytest.raises(TimeoutError):
                await client.agent(name).ask("go?", id="go", timeout_s=0)
        assert await client.team("t").delete() == 2  # the agents that hold questions begin with "t" too
        async with client.transaction() as team:
            team.agent("one").delete()
        assert [question.agent async for question in client.questions()] == ["other"]

    play(scenario)


def test_more_agents_than_one_command_deletes(monkeypatch):
    monkeypatch.setattr(limits, "DELETED_AGENTS", 3)

    async def scenario(_, client):
        await create(client, *[f"s/{number}" for number in range(9)], "t")
        with refused(Reason.TEAM_QUOTA, limit="3"):
            async with client.transaction() as team:
                team.delete_prefix("s/")
        assert len(await names(client)) == 10
        assert await client.team("s/").delete(idempotency_key="all") == 9
        await create(client, "s/0", "s/99")
        assert await client.team("s/").delete(idempotency_key="all") == 9
        assert await names(client) == ["s/0", "s/99", "t"]

    play(scenario)


def test_long_logs_are_deleted_in_smaller_batches(monkeypatch):
    monkeypatch.setattr(limits, "DELETED_MUTATIONS", 2)

    async def scenario(_, client):
        await create(client, *["s/1", "s/2", "s/3", "t/1", "t/2"] * 3)
        await client.agent("t/1").compact()
        with refused(Reason.TEAM_QUOTA, unit="mutations"):
            async with client.transaction() as team:
                team.delete_prefix("s/")
        async with client.transaction() as team:
            team.delete_prefix("t/")
        assert await client.team("s/").delete() == 3

    play(scenario)


def test_everything_is_deleted_only_on_request_and_only_in_the_namespace():
    async def scenario(cluster, client):
        async with cluster.connect("other") as other:
            await create(client, "a", "b")
            await create(other, "a")
            with refused(Reason.INVALID_REQUEST, field="prefix"):
                await client.team().delete()
            with refused(Reason.INVALID_REQUEST, field="prefix"):
                client.transaction().delete_prefix("")
            with refused(Reason.INVALID_REQUEST, field="branch"):
                await client.team("a", branch="trial").delete()
            with refused(Reason.INVALID_REQUEST, field="branch"):
                client.transaction().agent("a", branch="trial").delete()
            assert await client.team().delete(all_agents=True) == 2
            assert (await names(client), await names(other)) == ([], ["a"])

    play(scenario)


@pytest.mark.slow
def test_a_team_of_several_full_batches():
    async def scenario(_, client):
        for batch in range(21):
            async with client.transaction() as team:
                for number in range(100):
                    team.agent(f"s/{batch}/{number}").append(ops.set("/n", 1))
        assert await client.team("s/").delete() == 2100
        assert await names(client) == []

    play(scenario)
