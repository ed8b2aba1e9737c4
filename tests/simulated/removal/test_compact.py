"""`Agent.compact` removes the history of one log from every row, after archiving it, and says what blocks more."""

from __future__ import annotations

import asyncio

import pytest

from tallystick import Denied, Mutation, Reason, RetentionHold, RetentionPolicy, Undecided, ops
from tallystick._connection.calls import AttemptError
from tallystick._connection.retry import Failure
from tallystick.history import beginning, export
from tallystick_node.api import retention
from tallystick_node.config.values import ArchiveSetting
from tallystick_node.core.retention import CompactLog, SetRetention
from tallystick_node.core.retention import RetentionPolicy as CorePolicy
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.services.retention import log_reader
from tests.simulated.harness.removal import (
    checkpoint_names,
    database_path,
    events,
    kinds,
    play,
    refused,
    seqs,
    stored,
    tables_with,
)
from tests.simulated.removal.test_retention_archived import archived
from tests.unit.storage.state.helpers import rows_digest


async def counted(client, count):
    agent = client.agent("a")
    await agent.append_many([Mutation.of(ops.increment("/n")) for _ in range(count)])
    return agent


@pytest.fixture
def small_parts(monkeypatch):
    for module in (log_reader, retention):
        monkeypatch.setattr(module, "PART_MUTATIONS", 4)


@pytest.mark.slow
@pytest.mark.usefixtures("small_parts")
def test_the_state_at_the_seq_becomes_the_oldest():
    async def scenario(_, client):
        agent = await counted(client, 12)
        done = await agent.compact(before=10)
        assert (done.oldest_seq, done.mutations, done.held, done.archived_to) == (10, 10, (), "")
        assert (await seqs(agent), (await agent.read(seq=10)).state) == ([11, 12], {"n": 10})
        with refused(Reason.COMPACTED, oldest_seq="10"):
            await agent.read(seq=9)
        for before in (10, 3, 0):
            again = await agent.compact(before=before)
            assert (again.oldest_seq, again.mutations) == (10, 0)
        with refused(Reason.SEQ_NOT_FOUND):
            await agent.compact(before=13)
        with refused(Reason.INVALID_REQUEST):
            await agent.compact(before=-1)
        with refused(Reason.AGENT_NOT_FOUND):
            await client.agent("absent").compact()

    play(scenario, nodes=3)


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("deletes_checkpoint", [True, False])
def test_a_text_that_the_newest_mutation_replaced_is_in_no_row(deletes_checkpoint):
    async def scenario(cluster, client):
        agent, file = client.agent("a"), await client.payloads.put(b"file")
        await agent.append(ops.set("/text", "planted"), cause="planted", checkpoint="old", metadata={"planted": file})
        await agent.append_many([Mutation.event("note", ["planted", file]) for _ in range(200)])
        await agent.checkpoint("older", pending_calls=["planted"])
        assert await tables_with(cluster, "planted") == {"events", "checkpoints", "snapshots"}
        await agent.append(ops.set("/text", file), ops.set("/text", "new"), cause="planted", checkpoint="new")
        if deletes_checkpoint:
            await agent.delete_checkpoints(["old", "older"])
        done = await agent.compact(before=202)
        assert (done.mutations, done.checkpoints) == (202, 0 if deletes_checkpoint else 2)
        assert await tables_with(cluster, "planted") == set()
        assert await stored(cluster, client, file) == [False]
        assert await checkpoint_names(agent) == ["new"]
        assert (await agent.read(checkpoint="new")).state == {"text": "new"}

    play(scenario, nodes=3)


@pytest.mark.slow
def test_leftovers_of_a_policy_are_removed():
    async def scenario(cluster, client):
        agent, file = client.agent("a"), await client.payloads.put(b"file")
        changes = (ops.set("/text", file), ops.set("/text", "planted"))
        await agent.append(*changes, checkpoint="keyed", metadata={"text": "planted"})
        await client.team().checkpoint("team")
        for _ in range(3):
            await agent.append(ops.set("/text", "new"))
        await client.retention.set(RetentionPolicy(max_mutations=1))
        assert [done.mutations async for done in client.retention.run()] == [3]
        await client.team().delete_checkpoint("team")
        assert await tables_with(cluster, "planted") == {"checkpoints", "kept_states"}
        assert (await agent.compact(before=1)).checkpoints == 0
        done = await agent.compact(before=3)
        assert (done.mutations, done.checkpoints) == (0, 1)
        assert await stored(cluster, client, file) == [False]
        assert await tables_with(cluster, "planted") == set()

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_a_log_without_mutations_works(restarts):
    async def scenario(cluster, client):
        agent = await counted(client, 2)
        last = await agent.append(ops.increment("/n"), idempotency_key="last")
        await agent.compact()
        if restarts:
            await cluster.restart("a")
        read = await agent.rehydrate()
        assert (read.seq, read.hash, read.time_unix_ms, read.state) == (3, last.hash, last.time_unix_ms, {"n": 3})
        assert (await seqs(agent), (await beginning(agent)).seq) == ([], 3)
        assert (await agent.read(time=last.time)).seq == 3
        assert (await agent.append(ops.increment("/n"), idempotency_key="last")).revision == last.revision
        assert len([line async for line in export(agent)]) == 3
        assert not (await client.changed())
        assert [plan async for plan in client.retention.plan(RetentionPolicy(max_mutations=1))] == []
        await client.agent("reader").append(ops.set("/saw", 3))
        await client.team().checkpoint("team")
        await agent.checkpoint("here")
        branch = await agent.fork("trial")
        await branch.append(ops.set("/b", 1))
        await agent.append(ops.increment("/n"), expected_seq=3)
        await agent.history.merge("trial")
        assert (await agent.read()).state == {"n": 4, "b": 1}
        await client.team().roll_back("team")
        assert (await agent.read()).state == {"n": 3}

    play(scenario)


@pytest.mark.slow
def test_nodes_agree_on_a_read_of_the_removed_newest_mutation_whatever_they_have_in_memory():
    async def scenario(cluster, client):
        agent = await counted(client, 2)
        await agent.compact()
        await cluster.restart(cluster.others(await cluster.wait_for_leader())[0])
        await agent.read()
        await client.agent("reader").append(ops.set("/saw", 2))
        await cluster.wait_equal()
        await cluster.restart(*cluster.node_ids)
        assert len({rows_digest(database_path(cluster, each))["observations"] for each in cluster.node_ids}) == 1

    play(scenario, nodes=3)


def test_the_result_names_what_blocks_more():
    async def scenario(_, client):
        agent = await counted(client, 6)
        await agent.checkpoint("resume")
        await counted(client, 2)
        branch = await agent.fork("trial", at=3)
        async with client.agent("a").lease(holder="worker"):
            done = await agent.compact()
            assert (done.oldest_seq, done.mutations) == (3, 3)
            held = [(each.hold, each.seq, each.detail) for each in done.held]
            assert held == [(RetentionHold.BRANCH, 4, "trial"), (RetentionHold.LEASE, 7, "worker")]
        await branch.append(ops.set("/b", 1))
        assert (await branch.compact()).oldest_seq == 4
        done = await agent.compact()
        assert (done.oldest_seq, done.held) == (8, ())
        assert (await branch.read()).state == {"n": 3, "b": 1}

    play(scenario)


@pytest.mark.slow
def test_pinned_checkpoints_and_results_of_steps_stay():
    async def scenario(cluster, client):
        agent, large = await counted(client, 1), "x" * 300_000
        await agent.checkpoint("release")
        await agent.pin("release")
        await agent.append(ops.increment("/n"))
        await agent.step("fetch", lambda: large)
        await agent.compact()
        await stored(cluster, client)
        assert (await agent.read(checkpoint="release")).state == {"n": 1}
        assert await client.agent("a").step("fetch", lambda: "again") == large

    play(scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("small_parts")
def test_history_is_archived_first_also_by_two_callers_at_once(tmp_path):
    async def scenario(cluster, client):
        await client.retention.set(RetentionPolicy(archive="cold"))
        agent = await counted(client, 10)
        hashes = {mutation.seq: mutation.hash async for mutation in agent.log()}
        async with cluster.connect() as other:
            both = await asyncio.gather(agent.compact(), other.agent("a").compact())
        assert (sum(done.mutations for done in both), await seqs(agent)) == (10, [])
        assert any(done.archived_to.endswith(".jsonl.gz") for done in both)
        return hashes

    hashes = play(scenario, nodes=3, archives=(ArchiveSetting("cold", tmp_path),))
    assert archived(tmp_path)[1] == {("a", "main"): hashes}


def test_nothing_is_removed_while_the_archive_fails(tmp_path):
    async def scenario(_, client):
        await client.retention.set(RetentionPolicy(archive="cold"))
        agent = await counted(client, 3)
        with refused(Reason.ARCHIVE_FAILED, archive="cold"):
            await agent.compact(timeout_s=2.0)
        assert await seqs(agent) == [1, 2, 3]

    play(scenario, archives=(ArchiveSetting("cold", tmp_path / "not-mounted"),))


def test_an_archive_that_is_named_during_the_call_gets_the_history(tmp_path, monkeypatch):
    submit = ReplicatedLog.submit

    async def after_a_new_policy(log, command, *args, **options):
        if isinstance(command, CompactLog):
            await submit(log, SetRetention(log.unix_ms(), "demo", CorePolicy(archive="cold"), ""), 5.0, object)
        return await submit(log, command, *args, **options)

    async def scenario(_, client):
        assert (await (await counted(client, 3)).compact()).mutations == 3

    monkeypatch.setattr(ReplicatedLog, "submit", after_a_new_policy)
    play(scenario, archives=(ArchiveSetting("cold", tmp_path),))
    assert sorted(archived(tmp_path)[1]["a", "main"]) == [1, 2, 3]


@pytest.mark.usefixtures("small_parts")
def test_a_later_part_does_not_compact_a_new_agent_of_the_same_name(monkeypatch):
    async def scenario(cluster, client):
        agent, write = await counted(client, 10), client._calls.write

        async def then_created_again(*args, **options):
            answer = await write(*args, **options)
            async with cluster.connect() as other:
                await other.agent("a").delete()
                await counted(other, 10)
            return answer

        monkeypatch.setattr(client._calls, "write", then_created_again)
        with refused(Reason.SEQ_CONFLICT):
            await agent.compact()
        assert len(await seqs(agent)) == 10

    play(scenario)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_watch_resumes_at_the_last_removed_mutation_and_misses_nothing(restarts):
    async def scenario(cluster, client):
        agent = client.agent("a")
        first, last = [await agent.append(ops.increment("/n"), checkpoint=name) for name in ("c1", "c2")]
        await agent.delete_checkpoint("c1")
        await agent.compact()
        await agent.append(ops.increment("/n"))
        if restarts:
            await cluster.restart("a")
            with refused(Reason.COMPACTED):
                await events(client, first.revision)
        found = await events(client, last.revision)
        assert kinds(found) == ["Checkpoint", "CheckpointDeleted", "Compacted", "Mutation"]

    play(scenario)


async def key_of_undecided(client, monkeypatch, *, is_applied, **arguments):
    """Compact the agent "a" while all answers, or all requests, for that are lost. Return the key of the error."""
    once = client._calls.once

    async def lost(endpoint, method, request, **options):
        if not options["writes"]:
            return await once(endpoint, method, request, **options)
        if is_applied:
            await once(endpoint, method, request, **options)
        raise AttemptError(Failure(Undecided("no answer"), maybe_applied=True))

    with monkeypatch.context() as patch, pytest.raises(Undecided) as raised:  # noqa: PT012
        patch.setattr(client._calls, "once", lost)
        await client.agent("a").compact(timeout_s=0.2, **arguments)
    assert "idempotency_key" in raised.value.advice
    return raised.value.metadata["idempotency_key"]


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("is_applied", [False, True])
def test_a_repetition_with_the_key_keeps_what_was_appended_since(monkeypatch, is_applied):
    async def scenario(cluster, client):
        await counted(client, 30)
        key = await key_of_undecided(client, monkeypatch, is_applied=is_applied)
        async with cluster.connect() as other:
            agent = await counted(other, 2)
            for _ in range(2):
                assert (await agent.compact(idempotency_key=key)).oldest_seq == 30
            assert await seqs(agent) == [31, 32]

    play(scenario)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(("before", "removed"), [(None, 0), (5, 0), (5, 8)])
def test_a_repetition_with_the_key_does_not_compact_a_new_agent_of_the_same_name(monkeypatch, before, removed):
    async def scenario(_, client):
        agent = await counted(client, 10)
        await agent.compact(before=removed)
        key = await key_of_undecided(client, monkeypatch, is_applied=True, before=before)
        await agent.delete()
        await agent.append_many([Mutation.of(ops.increment("/other")) for _ in range(12)])
        with refused(Reason.SEQ_CONFLICT):
            await agent.compact(before=before, idempotency_key=key)
        assert len(await seqs(agent)) == 12

    play(scenario)


def test_a_key_that_cannot_protect_the_call_is_refused(monkeypatch):
    async def scenario(_, client):
        agent = await counted(client, 3)
        key = await key_of_undecided(client, monkeypatch, is_applied=False, before=2)
        for arguments in ({"idempotency_key": "job-7"}, {"idempotency_key": key, "before": 3}):
            with refused(Reason.INVALID_REQUEST, field="idempotency_key"):
                await agent.compact(**arguments)
        assert await seqs(agent) == [1, 2, 3]

    play(scenario)


def test_the_right_to_delete_is_enough():
    async def scenario(cluster, client):
        agent = await counted(client, 3)
        grants = [{"to": ["cleaner"], "may": ["delete"], "namespace": client.namespace}]
        rules = {"format": 1, "mode": "enforce", "grants": grants}
        await client.access.set(rules, expected=(await client.access.get()).revision)
        async with cluster.connect(identity="cleaner") as cleaner:
            with pytest.raises(Denied):
                await cleaner.agent("a").read()
            assert (await cleaner.agent("a").compact()).oldest_seq == 3
        assert await seqs(agent) == []

    play(scenario, identity="admin", access_admins=("admin",))


def test_a_branch_is_compacted_at_any_seq_after_its_parent_was():
    async def scenario(_, client):
        agent = await counted(client, 6)
        branch = await agent.fork("b", at=4)
        await branch.append(ops.increment("/n"))
        await agent.compact(before=3)
        for before in range(6):
            assert not (await branch.compact(before=before)).held
        assert (await branch.read()).state == {"n": 5}

    play(scenario)
