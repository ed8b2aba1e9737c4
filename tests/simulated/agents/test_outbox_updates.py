"""An outbox whose program was updated to a newer schema version while entries waited."""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tallystick import Client, Conflict, Invalid, RetentionPolicy, ops
from tallystick.outbox import Fate, ReconcileReport
from tallystick.outbox.storage import _sum
from tallystick.schemas import Known, unchanged, upcaster
from tallystick.testing import SimCluster

SUBJECT = "state of robot-"
SHAPE: dict[str, Any] = {
    "type": "object",
    "properties": {"timeout": {"type": "integer"}, "limit": {"type": "integer"}, "n": {"type": "integer"}},
    "additionalProperties": False,
}
SECONDS = Known(SUBJECT, 1)


@upcaster(SUBJECT, from_version=1)
def milliseconds(state: Any) -> Any:
    return {**state, **{name: state[name] * 1000 for name in ("timeout", "limit") if name in state}}


def run(scenario: Callable[[SimCluster], Awaitable[None]]) -> None:
    with SimCluster(nodes=3, seed=1) as cluster:
        cluster.run(scenario)


def fates(report: ReconcileReport) -> list[Fate]:
    return [each.fate for each in report.settled]


async def left_with_entries(cluster: SimCluster, path: Path, *schemas: Any, name: str = "robot-1") -> None:
    """A program of the first version leaves 30 s and a count in its outbox; then the second version is registered."""
    async with cluster.connect(schemas=schemas) as old:
        await old.schemas.register(SUBJECT, SHAPE, version=1)
        async with old.agent(name).outbox(path) as box:
            await box.append(ops.set("/timeout", 10), ops.set("/limit", 7))
            await box.go_offline()
            await box.append(ops.set("/timeout", 30))
            await box.append(ops.increment("/n"))
        await old.schemas.register(SUBJECT, {**SHAPE, "$comment": "in ms"}, version=2, compatibility="none")


async def stored(client: Client, name: str = "robot-1") -> tuple[object, int]:
    kept = await client.agent(name).read()
    return kept.state, kept.state_version


def as_released(path: Path) -> None:
    """Make it a file that a client of the released version could have written."""
    from tallystick.v1 import state_pb2

    with closing(sqlite3.connect(path)) as db, db:
        db.execute("DELETE FROM meta WHERE name = 'base_version'")
        for number, held, *rest in db.execute("SELECT * FROM entries").fetchall():
            request = state_pb2.AppendRequest.FromString(held)
            for mutation in request.mutations:
                mutation.schema_version = 0
            row = (number, request.SerializeToString(), *rest[:-1])
            total = _sum(*(repr(column).encode() for column in row))
            db.execute("UPDATE entries SET mutations = ?, sum = ? WHERE number = ?", (row[1], total, number))


@pytest.mark.slow
@pytest.mark.parametrize("writer", ["declares its version", "declares none", "released version"])
@pytest.mark.parametrize("migrated_meanwhile", [False, True])
def test_entries_are_brought_to_the_new_version(tmp_path: Path, writer: str, *, migrated_meanwhile: bool) -> None:
    path = tmp_path / "robot.outbox"

    async def scenario(cluster: SimCluster) -> None:
        await left_with_entries(cluster, path, *([] if writer == "declares none" else [SECONDS]))
        if writer == "released version":
            as_released(path)
        async with cluster.connect(schemas=[milliseconds]) as new:
            if migrated_meanwhile:
                assert (await new.schemas.migrate("robot-")).migrated == 1
            async with new.agent("robot-1").outbox(path) as box:
                assert box.state == {"timeout": 30_000, "limit": 7000, "n": 1} and not box.is_online
                await box.append(ops.increment("/timeout", 5))
                report = await box.reconcile()
                assert fates(report) == [Fate.APPENDED] * 3 and not report.branch
                assert box.state == {"timeout": 30_005, "limit": 7000, "n": 1}
            assert await stored(new) == ({"timeout": 30_005, "limit": 7000, "n": 1}, 2)

    run(scenario)


@pytest.mark.slow
def test_without_a_node_the_state_is_shown_in_the_new_version_and_comes_home_later(tmp_path: Path) -> None:
    path = tmp_path / "robot.outbox"

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(schemas=[SECONDS], timeout_s=5.0) as old:
            await old.schemas.register(SUBJECT, SHAPE, version=1)
            async with old.agent("robot-1").outbox(path) as box:
                await box.append(ops.set("/timeout", 10))
                cluster.partition(["clients"], cluster.node_ids)
                await box.append(ops.set("/timeout", 30))  # sent, and perhaps committed
                await box.append(ops.set("/timeout", 40))
        async with cluster.connect(schemas=[milliseconds], timeout_s=5.0) as new:
            async with new.agent("robot-1").outbox(path) as box:
                assert box.state == {"timeout": 40_000}
                await box.append(ops.set("/n", 1))
            cluster.heal()
            await new.schemas.register(SUBJECT, {**SHAPE, "$comment": "in ms"}, version=2, compatibility="none")
            async with new.agent("robot-1").outbox(path) as box:
                await box.reconcile()
                assert not box.queued and not box.refused
            assert await stored(new) == ({"timeout": 40_000, "n": 1}, 2)

    run(scenario)


@pytest.mark.slow
def test_without_the_upcaster_the_entries_stay_and_its_name_is_told(tmp_path: Path) -> None:
    path = tmp_path / "robot.outbox"

    async def scenario(cluster: SimCluster) -> None:
        await left_with_entries(cluster, path, SECONDS)
        async with cluster.connect(schemas=[Known(SUBJECT, 2)]) as new:
            with pytest.raises(Invalid, match="no upcaster starts at version 1 of state of robot-"):
                await new.agent("robot-1").outbox(path).__aenter__()
        async with cluster.connect(schemas=[milliseconds]) as new:
            async with new.agent("robot-1").outbox(path) as box:
                assert (await box.reconcile()).is_clean
            assert await stored(new) == ({"timeout": 30_000, "limit": 7000, "n": 1}, 2)
        async with cluster.connect(schemas=[SECONDS]) as old:
            with pytest.raises(Conflict, match="has version 2"):
                await old.agent("robot-1").outbox(path).__aenter__()

    run(scenario)


@pytest.mark.slow
def test_a_program_without_upcasters_is_refused_where_others_migrated_the_state(tmp_path: Path) -> None:
    path = tmp_path / "robot.outbox"

    async def scenario(cluster: SimCluster) -> None:
        await left_with_entries(cluster, path)
        async with cluster.connect(schemas=[milliseconds]) as new, cluster.connect() as plain:
            await new.schemas.migrate("robot-")
            async with plain.agent("robot-1").outbox(path) as box:
                report = await box.reconcile(on_interference="theirs")
                assert [(each.fate, each.reason) for each in report.settled] == [(Fate.REFUSED, "STATE_VERSION")] * 2
            assert await stored(plain) == ({"timeout": 10_000, "limit": 7000}, 2)

    run(scenario)


@pytest.mark.slow
def test_where_others_wrote_the_entries_are_merged_in_the_new_version(tmp_path: Path) -> None:
    path = tmp_path / "robot.outbox"

    async def scenario(cluster: SimCluster) -> None:
        await left_with_entries(cluster, path, SECONDS)
        async with cluster.connect(schemas=[milliseconds]) as new:
            await new.agent("robot-1").append(ops.set("/n", 7))
            async with new.agent("robot-1").outbox(path) as box:
                report = await box.reconcile(on_interference="rebase")
                assert fates(report) == [Fate.REBASED, Fate.REFUSED]
            assert await stored(new) == ({"timeout": 30_000, "limit": 7000, "n": 7}, 2)

    run(scenario)


@pytest.mark.slow
def test_on_a_branch_they_have_the_new_version_too(tmp_path: Path) -> None:
    path = tmp_path / "robot.outbox"

    async def scenario(cluster: SimCluster) -> None:
        await left_with_entries(cluster, path, SECONDS)
        async with cluster.connect(schemas=[milliseconds]) as new:
            await new.agent("robot-1").append(ops.set("/n", 7))
            async with new.agent("robot-1").outbox(path) as box:
                report = await box.reconcile()
                assert fates(report) == [Fate.BRANCHED] * 2
            branch = await new.agent("robot-1", branch=report.branch).read()
            assert (branch.state, branch.state_version) == ({"timeout": 30_000, "limit": 7000, "n": 1}, 2)

    run(scenario)


@pytest.mark.slow
def test_an_increment_stays_one_where_nothing_is_converted(tmp_path: Path) -> None:
    path = tmp_path / "robot.outbox"

    async def scenario(cluster: SimCluster) -> None:
        await left_with_entries(cluster, path, SECONDS)
        async with cluster.connect(schemas=[unchanged(SUBJECT, from_version=1)]) as new:
            async with new.agent("robot-1").outbox(path) as box:
                await box.reconcile()
            made = [operation.kind async for each in new.agent("robot-1").log() for operation in each.operations]
            assert made[-1] == "increment" and await stored(new) == ({"timeout": 30, "limit": 7, "n": 1}, 2)

    run(scenario)


def test_an_event_keeps_the_version_that_its_program_had(tmp_path: Path) -> None:
    path = tmp_path / "robot.outbox"

    @upcaster("event reading", from_version=1)
    def in_kelvin(payload: Any) -> Any:
        return payload + 273

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(schemas=[Known("event reading", 1)]) as old:
            await old.schemas.register("event reading", {"type": "integer"})
            async with old.agent("robot-1").outbox(path) as box:
                await box.go_offline()
                await box.record("reading", 20)
            await old.schemas.register("event reading", {"type": "integer", "minimum": 0}, compatibility="none")
        async with cluster.connect(schemas=[in_kelvin]) as new:
            async with new.agent("robot-1").outbox(path) as box:
                await box.reconcile()
            assert [await new.schemas.payload(each) async for each in new.agent("robot-1").log()] == [293]

    run(scenario)


@pytest.mark.slow
def test_a_released_file_whose_past_is_gone_is_refused_and_not_guessed(tmp_path: Path) -> None:
    path = tmp_path / "robot.outbox"

    async def scenario(cluster: SimCluster) -> None:
        await left_with_entries(cluster, path, SECONDS)
        as_released(path)
        async with cluster.connect(schemas=[milliseconds], timeout_s=30.0) as new:
            for n in range(6):
                await new.agent("robot-1").append(ops.set("/n", n))
            await new.retention.set(RetentionPolicy(max_mutations=2))
            assert [done.failure async for done in new.retention.run()] == [""]
            async with new.agent("robot-1").outbox(path) as box:
                report = await box.reconcile(on_interference="theirs")
                assert [(each.fate, each.reason) for each in report.settled] == [(Fate.REFUSED, "STATE_VERSION")] * 2
            assert await stored(new) == ({"timeout": 10_000, "limit": 7000, "n": 5}, 2)

    run(scenario)


def test_the_file_of_an_update_that_was_taken_back_is_read_again(tmp_path: Path) -> None:
    """The program and its client are updated, and then both are again what they were, with the file of before."""
    path, before = tmp_path / "robot.outbox", tmp_path / "before.outbox"

    async def scenario(cluster: SimCluster) -> None:
        await left_with_entries(cluster, path, SECONDS)
        shutil.copy(path, before)
        async with cluster.connect(schemas=[milliseconds]) as new, new.agent("robot-1").outbox(path) as box:
            assert box.state == {"timeout": 30_000, "limit": 7000, "n": 1}
        shutil.copy(before, path)
        async with cluster.connect(schemas=[SECONDS]) as old, old.agent("robot-1").outbox(path) as box:
            assert (await box.reconcile()).is_clean
            assert await stored(old) == ({"timeout": 30, "limit": 7, "n": 1}, 1)

    run(scenario)
