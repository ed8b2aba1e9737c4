"""Changes of the access rules in simulated clusters: nodes that are behind, snapshots, retries and older versions."""

from __future__ import annotations

import asyncio
import logging

import pytest

from tallystick import Denied, Reason, Revision, TallystickError, Unavailable, Undecided, ops
from tallystick._connection.calls import AttemptError
from tallystick.testing import SimCluster
from tallystick.v1 import cluster_pb2, context_pb2, maintenance_pb2, state_pb2
from tallystick_node.contexts.services.epoch_compaction import EpochCompaction
from tallystick_node.services import replicated_log
from tests.seeds.restored_backups import restore_all
from tests.simulated.harness.removal import events, kinds, play, refused, seqs
from tests.simulated.nodes.test_backups import saved

ADMIN = {"to": ["admin"], "may": ["admin"]}
ANN = {"to": ["ann"], "may": ["read", "write"], "namespace": "demo"}
OPERATOR = {"to": ["ann"], "may": ["operate"]}
APPEND = state_pb2.AppendRequest(agent={"namespace": "demo", "agent": "a"}, mutations=[{"kind": "n", "payload": b"1"}])


def rules(*grants, **more):
    return {"format": 1, "mode": "enforce", "grants": [ADMIN, *grants], "blocked": [], "tokens": {}, **more}


async def replace(client, document):
    return await client.access.set(document, expected=(await client.access.get()).revision)


def active(cluster, node_id):
    return cluster.nodes[node_id]._node._parts.access


async def hold_back(cluster):
    """Return a follower that gets everything from the leader late, but before it starts an election."""
    leader = await cluster.wait_for_leader()
    await cluster.wait_equal()
    follower = cluster.others(leader)[0]
    cluster.delay(leader, follower, 0.15, 0.15)
    return follower


@pytest.mark.slow
@pytest.mark.parametrize("before", [None, rules(ANN)], ids=["no rules", "a grant"])
def test_a_node_that_is_behind_commits_no_write_that_the_new_rules_refuse(before):
    async def scenario(cluster, admin):
        if before is not None:
            await replace(admin, before)
        behind = await hold_back(cluster)
        revision = await replace(admin, rules())
        assert active(cluster, behind).position < revision.position
        async with cluster.connect(nodes=[behind], identity="ann") as ann:
            with pytest.raises(Denied):
                await ann.agent("a").append(ops.set("/n", 1))
        assert [info async for info in admin.agents()] == []

    play(scenario, nodes=3, identity="admin")


@pytest.mark.slow
def test_a_write_that_the_new_rules_allow_too_is_committed_once_without_an_error():
    async def scenario(cluster, admin):
        await replace(admin, rules(ANN))
        behind = await hold_back(cluster)
        revision = await replace(admin, rules(ANN, OPERATOR))
        assert active(cluster, behind).position < revision.position
        async with cluster.connect(nodes=[behind], identity="ann") as ann:
            await once(ann, lambda node: node.state.Append, APPEND)
        assert await seqs(admin.agent("a")) == [1]

    play(scenario, nodes=3, identity="admin")


async def once(client, method, request):
    """One attempt at the client's only node, without the retries that would hide an error."""
    calls = client._calls
    calls.use_loop()
    try:
        return await calls.once(calls.endpoints.for_any(0), method, request, timeout_s=5.0, writes=True)
    except AttemptError as attempt:
        raise attempt.failure.error from None


@pytest.mark.slow
def test_a_node_gives_up_a_write_after_its_limit_of_attempts(monkeypatch):
    monkeypatch.setattr(replicated_log, "RECHECKS", 1)

    async def scenario(cluster, admin):
        behind = await hold_back(cluster)
        await replace(admin, rules(ANN))
        async with cluster.connect(nodes=[behind], identity="ann") as ann:
            with pytest.raises(Unavailable, match="kept changing"):
                await once(ann, lambda node: node.state.Append, APPEND)
        assert [info async for info in admin.agents()] == []

    play(scenario, nodes=3, identity="admin")


CALLS = {
    "read": (lambda node: node.state.Read, state_pb2.ReadRequest(agent={"namespace": "demo", "agent": "a"})),
    "remove": (lambda node: node.members.RemoveMember, cluster_pb2.RemoveMemberRequest(node_id="c")),
    "lead": (lambda node: node.members.TransferLeadership, cluster_pb2.TransferLeadershipRequest()),
    "compact": (
        lambda node: node.maintenance.CompactFiles,
        maintenance_pb2.CompactFilesRequest(id="1", start=True),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS)
def test_a_node_that_is_behind_catches_up_before_work_that_is_no_command(call):
    async def scenario(cluster, admin):
        await replace(admin, rules(ANN, OPERATOR))
        behind = await hold_back(cluster)
        revision = await replace(admin, rules())
        assert active(cluster, behind).position < revision.position
        async with cluster.connect(nodes=[behind], identity="ann") as ann:
            with pytest.raises(Denied):
                await once(ann, *CALLS[call])
        assert len(await admin.members.list()) == 3

    play(scenario, nodes=3, identity="admin")


@pytest.mark.slow
def test_a_session_read_follows_the_rules_of_the_position_that_it_waits_for():
    async def scenario(cluster, admin):
        await replace(admin, rules(ANN))
        behind = await hold_back(cluster)
        revision = await replace(admin, rules())
        options = {"consistency": "CONSISTENCY_SESSION", "session": [{"group": 1, "position": revision.position}]}
        request = state_pb2.ReadRequest(agent={"namespace": "demo", "agent": "a"}, options=options)
        async with cluster.connect(nodes=[behind], identity="ann") as ann:
            with pytest.raises(Denied):
                await once(ann, lambda node: node.state.Read, request)

    play(scenario, nodes=3, identity="admin")


@pytest.mark.slow
def test_all_nodes_follow_the_rules_after_a_snapshot_and_a_restart(caplog):
    async def scenario(cluster, admin):
        await replace(admin, rules(ANN))
        await cluster.wait_equal()
        await cluster.stop("c")
        revision = await replace(admin, rules(blocked=["ann"]))
        for number in range(100):
            await admin.agent("a").append(ops.set("/n", "x" * 100 + str(number)))
            await cluster.sleep(0.2)
        await cluster.start("c")
        await cluster.wait_equal()
        assert "snapshot_installed" in [getattr(record, "event", "") for record in caplog.records]
        for _ in ("after the snapshot", "after a restart"):
            found = {(active(cluster, name).position, active(cluster, name).rules.blocked) for name in "abc"}
            assert found == {(revision.position, ("ann",))}
            await cluster.restart("a", "b", "c")

    with caplog.at_level(logging.INFO):
        play(scenario, nodes=3, identity="admin", small_journals=True)


def test_no_watch_shows_a_change():
    async def scenario(cluster, admin):
        live = asyncio.create_task(events(admin))
        await cluster.sleep(0.2)
        await replace(admin, rules())
        await admin.agent("a").append(ops.set("/n", 1))
        await replace(admin, rules(ANN))
        assert kinds(await live) == ["Mutation"]
        await cluster.restart("a")
        assert kinds(await events(admin)) == ["Mutation"]

    play(scenario, identity="admin")


def test_a_repeated_change_gets_its_first_result_and_does_not_undo_a_later_one():
    async def scenario(_cluster, admin):
        first = await admin.access.set(rules(ANN), expected=Revision(1, 0), idempotency_key="k")
        later = await admin.access.set(rules(), expected=first)
        assert await admin.access.set(rules(ANN), expected=Revision(1, 0), idempotency_key="k") == first
        with refused(Reason.ACCESS_CONFLICT):
            await admin.access.set(rules(ANN), expected=Revision(7, later.position))  # of another cluster
        found = await admin.access.get()
        assert (found.document, found.revision, found.actor) == (rules(), later, "admin")

    play(scenario, identity="admin")


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("document", "said"),
    [
        (rules(grants=[ANN]), "lock you out"),
        (rules(grants=[ANN], mode="off"), "lock you out"),
        (rules(blocked=["admin"]), "lock you out"),
        (rules({**ANN, "agent": ["a"]}), "did you mean `agents`"),
        (rules(blocked=[f"{number:0100}" for number in range(11_000)]), "limit is 1048576"),
        ({}, "`format` is missing"),
    ],
)
def test_a_document_that_is_wrong_or_locks_its_sender_out_is_refused(document, said):
    async def scenario(_cluster, admin):
        with pytest.raises(TallystickError, match=said):
            await replace(admin, document)
        assert (await admin.access.get()).document is None

    play(scenario, identity="admin")


def test_a_compaction_whose_caller_loses_its_right_leaves_the_context_writable(monkeypatch):
    async def scenario(cluster, admin):
        async def revoke_meanwhile(*_):
            await replace(admin, rules())

        async with admin.context("doc") as doc:
            doc.map("m")["n"] = 1
            await doc.flush()
        await replace(admin, rules({**ANN, "may": ["read", "manage"]}))
        monkeypatch.setattr(EpochCompaction, "_until_equal", revoke_meanwhile)
        async with cluster.connect(identity="ann") as ann:
            with pytest.raises(Denied):
                await once(
                    ann,
                    lambda node: node.contexts.CompactContext,
                    context_pb2.CompactContextRequest(context={"namespace": "demo", "name": "doc"}),
                )
        record = cluster.nodes["a"]._node._parts.contexts.get().registry.info("demo", "doc")
        assert (record.epoch, record.is_sealed) == (1, False)

    play(scenario, identity="admin", contexts=True)


@pytest.mark.slow
def test_a_restored_cluster_has_the_rules_without_tokens_on_all_nodes():
    tokens = {"0000000a": {"name": "ann", "sha256": "a" * 64}}

    async def take(_, admin):
        await replace(admin, rules(ANN, blocked=["eve"], tokens=tokens))
        return await saved(admin), (await admin.access.get()).revision

    async def look(cluster):
        async with cluster.connect() as admin:
            assert (await admin.access.get()).document == rules(ANN, blocked=["eve"])
            with refused(Reason.ACCESS_CONFLICT):
                await admin.access.set(rules(ANN, tokens=tokens), expected=old)
            await replace(admin, rules())
        await cluster.wait_equal()

    backup, old = play(take, identity="admin")
    with SimCluster(nodes=3, seed=2, identity="admin") as cluster:
        restore_all(cluster, backup)
        cluster.run(look)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("in_stream", [False, True])
def test_a_committed_write_whose_answer_is_lost_is_not_reported_as_refused(in_stream):
    async def scenario(cluster, _):
        async def write():
            if not in_stream:
                return await agent.append(ops.set("/n", 2))
            async with agent.stream() as stream:
                return await (await stream.append(ops.set("/n", 2))).result()

        async with cluster.connect(place="admins") as admin, cluster.connect(identity="ann") as ann:
            await replace(admin, rules(ANN))
            agent = ann.agent("a")
            await agent.append(ops.set("/n", 1))
            cluster.cut("a", "clients")
            writing = asyncio.create_task(write())
            await cluster.sleep(0.5)
            await replace(admin, rules())
            await cluster.sleep(4.0)
            cluster.heal()
            with pytest.raises(Undecided, match="lacks the right `write`"):
                await writing
            assert await seqs(admin.agent("a")) == [1, 2]

    play(scenario, identity="admin")
