"""Edits that are on their way while a context is trimmed arrive. After a compaction they arrive or are handed back."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, cast

import pytest

from tallystick import Client, Conflict, Reason
from tallystick.contexts import Context, Refusal
from tallystick.contexts.full_resync import FullResync
from tallystick.contexts.receive import UpdateReceiver
from tallystick.contexts.sqlite_store import SqliteStore
from tallystick.testing import SimCluster
from tallystick_node.cli.connection import Connection
from tallystick_node.cli.context import maintenance
from tallystick_node.contexts.documents import epochs, late_updates, seal
from tests.simulated.harness.cli import Simulated

pytestmark = pytest.mark.slow
both_ways = pytest.mark.parametrize("how", ["trim", "compact"])


def play(scenario: Callable[[SimCluster], Awaitable[None]], nodes: int = 1) -> None:
    with SimCluster(nodes=nodes, contexts=True, seed=1) as cluster:
        cluster.run(scenario)


async def shrink(client: Client, how: str = "compact", times: int = 1) -> None:
    for _ in range(times):
        await getattr(client.stored_context("plan"), how)()


async def add_learner(cluster: SimCluster, client: Client) -> None:
    await cluster.add_node("d")
    await client.members.add("d", client_endpoint=cluster.endpoint("d"), peer_endpoint=cluster.peer_endpoint("d"))
    await cluster.sleep(3)


async def content(client: Client) -> Any:
    return await client.stored_context("plan").to_json()


async def handed_back(plan: Context) -> tuple[Refusal, ...]:
    """Flushes until all edits have arrived, and returns those that were handed back instead."""
    try:
        await plan.flush(timeout_s=60)
    except Conflict as error:
        await plan.flush(timeout_s=60)
        return cast("tuple[Refusal, ...]", vars(error)["refusals"])
    return ()


@both_ways
def test_edits_of_several_offline_starts_arrive(how: str, tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(name="laptop") as laptop, cluster.connect() as office:
            async with laptop.context("plan", store=tmp_path / "plan") as plan:
                plan.text("notes").append("start. ")
                await plan.flush()
            with cluster.partitioned(["laptop"], ["a"]):
                for run in (1, 2, 3):
                    async with laptop.context("plan", store=tmp_path / "plan") as plan:
                        plan.text("notes").append(f"run {run}. ")
                        plan.counter("runs").add(1)
                await shrink(office, how)
            async with laptop.context("plan", store=tmp_path / "plan") as plan:
                await plan.flush()
                assert plan.to_json() == await content(office) == {"notes": "start. run 1. run 2. run 3. ", "runs": 3}

    play(scenario)


@both_ways
def test_an_offline_deletion_never_removes_the_work_of_another(how: str) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with (
            cluster.connect(name="ann") as anns,
            cluster.connect() as bobs,
            anns.context("plan") as ann,
            bobs.context("plan") as bob,
        ):
            heard: list[Refusal] = []
            ann.on_refused(heard.append)
            ann.list("findings").append("outdated")
            await ann.flush()
            with cluster.partitioned(["ann"], ["a"]):
                await cluster.sleep(30)
                del ann.list("findings")[0]
                ann.map("results")["independent"] = 1
                bob.list("findings").insert(0, "new from Bob")
                await bob.flush()
                await shrink(bobs, how, times=2)
            back = await handed_back(ann)
            left = ["outdated"] if how == "compact" else []
            assert await content(bobs) == {"findings": ["new from Bob", *left], "results": {"independent": 1}}
            assert [(each.changes[0].old, each.may_be_stored) for each in back] == [([item], False) for item in left]
            assert heard == list(back)

    play(scenario)


@both_ways
def test_nodes_agree_on_a_large_context_whose_node_dies_between_two_edits(
    how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(epochs, "RENUMBERED_BYTES", 0)

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(name="ann") as anns, cluster.connect() as office, anns.context("plan") as plan:
            plan.map("results")["k"] = 0
            cursor = await plan.flush()
            assert cursor is not None
            await cluster.sleep(3)
            cluster.cut(cursor.node_id, "ann")
            await shrink(office, how)
            await cluster.sleep(1)
            cluster.partition([cursor.node_id], cluster.others(cursor.node_id))
            plan.map("results")["z"] = 1
            await cluster.sleep(0.3)
            cluster.kill(cursor.node_id)
            plan.map("results")["b"] = 2
            back = [
                change.path.removeprefix("/results/") for each in await handed_back(plan) for change in each.changes
            ]
            cluster.heal()
            await cluster.start(cursor.node_id)
            await cluster.sleep(10)
            assert sorted([*(await content(office))["results"], *back]) == ["b", "k", "z"]
            assert how == "compact" or not back
            assert (await office.verify_contexts()).equal

    play(scenario, nodes=3)


@pytest.mark.long(keep=1)
@both_ways
def test_another_node_takes_the_rest_if_one_dies_amid_late_edits(how: str) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(name="ann") as anns, cluster.connect() as office, anns.context("plan") as plan:
            plan.list("log").append(-1)
            await plan.flush()
            with cluster.partitioned(["ann"], cluster.node_ids):
                await cluster.sleep(30)
                for number in range(280):
                    with plan.transaction(cause=f"tool#{number}"):
                        plan.list("log").append(number)
                await shrink(office, how)
            cluster.cut("ann", "b")
            cluster.cut("ann", "c")
            async with cluster.connect(nodes=["b"]) as at_b, at_b.context("plan") as watched:
                while len(watched.list("log")) < 10:
                    await cluster.sleep(0.001)
                assert len(watched.list("log")) < 280
                cluster.kill("a")
            cluster.heal()
            await plan.flush(timeout_s=60)
            assert plan.to_json() == {"log": list(range(-1, 280))}

    play(scenario, nodes=3)


def test_more_late_edits_than_a_node_converts_arrive_all_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(late_updates, "CARRIED_UPDATES", 20)

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(name="ann") as anns, cluster.connect() as office, anns.context("plan") as plan:
            with cluster.partitioned(["ann"], ["a"]):
                await cluster.sleep(30)
                for number in range(300):
                    with plan.transaction(cause=f"tool#{number}"):
                        plan.list("log").append(number)
                await shrink(office)
            await plan.flush(timeout_s=60)
            assert await content(office) == {"log": list(range(300))}

    play(scenario)


@pytest.mark.parametrize("sealed_deletes_bytes", [0, 8192])
def test_an_edit_whose_acknowledgement_was_lost_is_there_once_after_several_compactions(
    sealed_deletes_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(seal, "SEALED_DELETES_BYTES", sealed_deletes_bytes)

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(name="ann") as anns, cluster.connect() as office, anns.context("plan") as plan:
            plan.list("log").append("old")
            await plan.flush()
            cluster.cut("a", "ann")
            plan.list("log")[0] = "once"
            await cluster.sleep(1)
            assert await content(office) == {"log": ["once"]}
            with cluster.partitioned(["ann"], ["a"]):
                plan.list("log").append("offline")
                await cluster.sleep(30)
                await shrink(office, times=3)
            cluster.heal()
            back = [item for each in await handed_back(plan) for change in each.changes for item in [change.new]]
            assert (await content(office), back) == ({"log": ["once"]}, [["offline"]])

    play(scenario)


def test_a_store_keeps_what_was_handed_back_until_it_is_forgotten(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        path = tmp_path / "plan"
        async with cluster.connect(name="ann") as anns, cluster.connect() as office:
            async with anns.context("plan", store=path) as plan:
                plan.text("notes").append("one three")
                await plan.flush()
            with cluster.partitioned(["ann"], ["a"]):
                async with anns.context("plan", store=path) as plan:
                    with plan.transaction(cause="count"):
                        plan.text("notes").insert(4, "two ")
                async with office.context("plan") as theirs:
                    theirs.text("notes").insert(0, "zero ")
                await shrink(office, times=2)
            with pytest.raises(Conflict, match="no certain place"):
                async with anns.context("plan", store=path) as plan:
                    await cluster.sleep(30)
            async with anns.context("plan", store=path) as plan:
                await plan.flush()
                (kept,) = plan.refused
                assert (kept.cause, kept.error.reason) == ("count", Reason.EPOCH_CONFLICT)
                assert [(change.path, change.new) for change in kept.changes] == [("/notes/4", "two ")]
                plan.forget_refused()
            async with anns.context("plan", store=path) as plan:
                assert (plan.refused, plan.to_json()) == ([], {"notes": "zero one three"})

    play(scenario)


def test_a_refusal_says_that_deletions_are_missing_once_the_store_has_merged_its_edit() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(name="ann") as anns, cluster.connect() as office, anns.context("plan") as plan:
            plan.text("notes").append("one two")
            await plan.flush()
            with cluster.partitioned(["ann"], ["a"]):
                await cluster.sleep(30)
                for cause in ("delete", "insert"):
                    with plan.transaction(cause=cause):
                        plan.text("notes").set("one" if cause == "delete" else "one three")
                plan._state._store.squash(plan.doc.get_update())
                await shrink(office, times=2)
            deleted, inserted = await handed_back(plan)
            assert deleted.error.metadata["deletions"] == "unknown"
            assert "also deleted" in deleted.error.message
            assert isinstance(deleted.error, Conflict)
            assert "deletions" not in inserted.error.metadata
            assert [change.new for change in inserted.changes] == [" three"]

    play(scenario)


def test_pending_edits_are_converted_if_a_compaction_comes_before_the_document_is_fetched_again() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(name="ann") as anns, cluster.connect() as office, anns.context("plan") as plan:
            plan.text("notes").append("one three")
            await plan.flush()
            with cluster.partitioned(["ann"], ["a"]):
                await cluster.sleep(30)
                plan.text("notes").insert(4, "two ")
                plan._link.status.exchange = FullResync()  # as after an update that pycrdt could not apply
                await shrink(office)
            assert await handed_back(plan) == ()
            assert plan.to_json() == await content(office) == {"notes": "one two three"}

    play(scenario)


def test_an_edit_that_is_made_while_the_new_generation_is_fetched_arrives(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client, client.context("plan") as plan:
            plan.text("notes").append("one")
            await plan.flush()
            read_whole = UpdateReceiver._read_whole

            async def edit_meanwhile(receiver: UpdateReceiver) -> object:
                monkeypatch.undo()
                plan.text("notes").append(" two")
                return await read_whole(receiver)

            monkeypatch.setattr(UpdateReceiver, "_read_whole", edit_meanwhile)
            await shrink(client)
            await cluster.sleep(1)
            assert await handed_back(plan) == ()
            assert plan.to_json() == await content(client) == {"notes": "one two"}

    play(scenario)


def test_two_agents_that_stream_into_one_text_lose_nothing_in_compactions(tmp_path: Path) -> None:
    async def stream(cluster: SimCluster, name: str, at: int, until: asyncio.Event) -> str:
        async with cluster.connect(actor=name) as client, client.context("plan", store=tmp_path / name) as plan:
            text, written = plan.text("notes"), ""
            while not until.is_set():
                word = f"{len(written)},"
                text.insert(str(text).index("|" if at == 0 else ">"), word)
                written += word
                await cluster.sleep(0.001 if plan._state.is_moving else 0.03)
            await plan.flush()
            assert plan.epoch == 3
            return written

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as office:
            async with office.context("plan") as plan:
                plan.text("notes").append("<|>")
            done = asyncio.Event()
            streams = asyncio.gather(stream(cluster, "ann", 0, done), stream(cluster, "bob", 1, done))
            for _ in range(2):
                await cluster.sleep(0.2)
                await shrink(office)
            await cluster.sleep(0.5)
            done.set()
            anns, bobs = await streams
            assert await content(office) == {"notes": f"<{anns}|{bobs}>"}

    play(scenario)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("compactions", [1, 2])
def test_a_learner_keeps_aside_what_only_it_holds(compactions: int, capsys: pytest.CaptureFixture[str]) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(nodes=["a"]) as office:
            await cluster.add_node("d")
            await office.members.add(
                "d", client_endpoint=cluster.endpoint("d"), peer_endpoint=cluster.peer_endpoint("d")
            )
            async with office.context("plan") as plan:
                plan.text("notes").append("start")
            await cluster.sleep(3)
            async with (
                cluster.connect(nodes=["d"], actor="ann", name="ann") as anns,
                anns.context("plan", ack="local") as plan,
            ):
                cluster.partition(["d", "ann"], ["a"])
                plan.text("notes").append(", only at d")
            async with office.context("plan") as plan:  # d lacks this edit, so it can't convert its own
                plan.map("m")["k"] = 1
            await shrink(office, times=compactions)
            await cluster.sleep(30)
            assert (await office.stored_context("plan").late_edits()).unanswered == ("d",)
            cluster.heal()
            await cluster.sleep(30)
            await cluster.restart("d")
            await cluster.sleep(10)

            assert await content(office) == {"notes": "start", "m": {"k": 1}}
            await maintenance._late_edits(cast("Connection", Simulated(cluster, as_json=False)), "plan", discard=False)
            assert 'insert /notes/5 ", only at d"' in capsys.readouterr().out
            await maintenance._late_edits(cast("Connection", Simulated(cluster, as_json=True)), "plan", discard=True)
            shown = json.loads(capsys.readouterr().out)
            assert (shown["node_id"], shown["actor"], shown["epoch"]) == ("d", "ann", 1)
            assert (await office.stored_context("plan").late_edits()).edits == ()

    play(scenario)


def test_an_edit_that_a_node_keeps_aside_is_not_acknowledged_but_handed_back() -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(nodes=["a"]) as office, office.context("plan") as theirs:
            await add_learner(cluster, office)
            async with cluster.connect(nodes=["d"], name="ann") as anns, anns.context("plan") as plan:
                cluster.partition(["d", "ann"], ["a"])
                await cluster.sleep(30)  # until the links have ended, and deliver nothing later
                plan.map("m")["only at d"] = 1
                await plan.flush(ack="local")
                theirs.map("m")["k"] = 1
                await theirs.flush()
                await shrink(office)
                cluster.heal()
                cluster.cut("ann", "a")  # which could convert the edit
                (back,) = await handed_back(plan)
                assert (back.changes[0].path, back.may_be_stored) == ("/m/only at d", True)

    play(scenario)


def test_a_removal_that_a_node_has_sent_back_is_handed_back_with_what_it_removed(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(nodes=["a"]) as office:
            await add_learner(cluster, office)
            async with cluster.connect(name="ann", nodes=["d"], actor="ann") as anns:
                async with anns.context("plan", store=tmp_path / "plan") as plan:
                    plan.list("tasks").extend(["old", "new"])
                    plan.map("owners")["old"] = "ann"
                    await plan.flush()
                    cluster.partition(["d", "ann"], ["a"])
                    await cluster.sleep(30)
                    with plan.transaction():
                        del plan.list("tasks")[0]
                        del plan.map("owners")["old"]
                    await plan.flush(ack="local")
                async with anns.context("plan", store=tmp_path / "plan") as plan:
                    await cluster.sleep(2)  # the node answers a new stream with all its deletions
            await shrink(office, times=2)
            async with (
                cluster.connect(nodes=["a"], actor="ann") as later,
                later.context("plan", store=tmp_path / "plan") as plan,
            ):
                (back,) = await handed_back(plan)
            assert [(change.path, change.old) for change in back.changes] == [
                ("/owners/old", "ann"),
                ("/tasks/0", ["old"]),
            ]
            assert (await content(office))["tasks"] == ["old", "new"]

    play(scenario)


@pytest.mark.parametrize("is_closed", [True, False])
def test_edits_that_a_closed_replica_never_sent_are_made_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_closed: bool
) -> None:
    if not is_closed:  # as after a crash, which leaves unknown what was sent
        monkeypatch.setattr(SqliteStore, "mark_sent", lambda *_: None)

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(name="ann") as anns, cluster.connect() as office:
            async with anns.context("plan", store=tmp_path / "plan") as plan:
                plan.list("log").append("online")
                await plan.flush()
                cluster.partition(["ann"], ["a"])
                await cluster.sleep(30)
                plan.list("log").append("offline")
            await shrink(office, times=2)
            cluster.heal()
            async with anns.context("plan", store=tmp_path / "plan") as plan:
                back = [each.may_be_stored for each in await handed_back(plan)]
                assert (list(plan.list("log")), back) == (
                    (["online", "offline"], []) if is_closed else (["online"], [True])
                )

    play(scenario)
