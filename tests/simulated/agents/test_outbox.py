"""Offline writes and reconciliation, on real nodes under virtual time: none is lost or applied twice."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from tallystick import (
    Agent,
    Client,
    Conflict,
    Invalid,
    NotFound,
    RetentionPolicy,
    Snapshot,
    Unavailable,
    Undecided,
    ops,
)
from tallystick.history import MergeConflict
from tallystick.outbox import Fate, Outbox, ReconcileReport
from tallystick.outbox.log_client import LogClient
from tallystick.outbox.stored_entries import StoredEntries
from tallystick.testing import SimCluster


def run(scenario: Callable[[SimCluster], Awaitable[None]], seed: int = 1) -> None:
    with SimCluster(nodes=3, seed=seed) as cluster:
        cluster.run(scenario)


def fates(report: ReconcileReport) -> list[Fate]:
    return [each.fate for each in report.settled]


async def online_again(box: Outbox) -> None:
    async with asyncio.timeout(60):  # of virtual time
        await box.wait_online()


async def test_online_an_append_is_decided_before_it_returns(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("a")
            async with agent.outbox(tmp_path / "a.outbox") as box:
                for n in range(5):
                    assert (await box.append(ops.append("/log", n))).seq == n + 1
                await box.record("note", {"x": 1})
                assert box.is_online and not box.queued and box.seq == 6
                assert box.state == (await agent.read()).state == {"log": [0, 1, 2, 3, 4]}
                with pytest.raises(Invalid):
                    await box.append(ops.delete("/nothing"))
                assert box.state == {"log": [0, 1, 2, 3, 4]} and not box.queued and not box.refused

    await asyncio.to_thread(run, scenario)


@pytest.mark.slow
async def test_cut_off_it_goes_on_and_comes_home_by_itself(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("a")
            async with agent.outbox(tmp_path / "a.outbox") as box:
                await box.append(ops.set("/n", 0))
                cluster.partition(["clients"], cluster.node_ids)
                for n in range(1, 6):
                    assert (await box.append(ops.set("/n", n))).seq is None
                assert not box.is_online and box.state == {"n": 5} and box.seq == 1
                cluster.heal()
                await online_again(box)
                assert not box.queued and (await agent.read()).state == {"n": 5}
                assert (await box.append(ops.set("/n", 6))).seq == 7

    await asyncio.to_thread(run, scenario)


@pytest.mark.slow
async def test_offline_by_choice_outlives_the_process(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        path = tmp_path / "a.outbox"
        async with cluster.connect() as client:
            agent = client.agent("a")
            async with agent.outbox(path) as box:
                await box.append(ops.set("/n", 0))
                await box.go_offline()
                await box.append(ops.increment("/n"))
                second = agent.outbox(path)
                with pytest.raises(Conflict):
                    await second.__aenter__()
            cluster.partition(["clients"], cluster.node_ids)
            async with agent.outbox(path) as box:
                assert not box.is_online and box.state == {"n": 1} and len(box.queued) == 1
                await box.append(ops.increment("/n"))
                with pytest.raises((Unavailable, Undecided)):
                    await box.reconcile(timeout_s=1.0)
                assert [len(entry.mutations) for entry in box.queued] == [1, 1]
                cluster.heal()
                report = await box.reconcile()
                assert report.is_clean and fates(report) == [Fate.APPENDED] * 2 and report.head_seq == 3
                assert (box.is_online, (await agent.read()).state) == (True, {"n": 2})
            async with agent.outbox(path) as box:
                assert (box.last_report, box.is_online, box.queued) == (report, True, ())
            with pytest.raises(Invalid, match="belongs to"):
                await client.agent("b").outbox(path).__aenter__()

    await asyncio.to_thread(run, scenario)


async def offline_and_interfered(client: Client, name: str, path: Path) -> tuple[Agent, Outbox]:
    """Two entries waiting, and another writer's mutation in the log."""
    agent = client.agent(name)
    box = await agent.outbox(path / f"{name}.outbox").__aenter__()
    await box.append(ops.set("/mine", 0), ops.set("/both", 0))
    await box.go_offline()
    await box.append(ops.set("/mine", 1))
    await box.append(ops.set("/both", "mine"))
    await client.agent(name).append(ops.set("/theirs", 1), ops.set("/both", "theirs"))
    return agent, box


@pytest.mark.slow
async def test_where_others_wrote_it_goes_on_a_branch_or_is_rebased_or_refused(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent, box = await offline_and_interfered(client, "branch", tmp_path)
            report = await box.reconcile()
            assert fates(report) == [Fate.BRANCHED] * 2 and report.branch.startswith("offline-")
            assert (await client.agent("branch", branch=report.branch).read()).state == {"mine": 1, "both": "mine"}
            assert box.state == (await agent.read()).state == {"mine": 0, "theirs": 1, "both": "theirs"}
            assert (await box.append(ops.set("/mine", 2))).seq == 3
            await box.__aexit__(None, None, None)

            agent, box = await offline_and_interfered(client, "rebase", tmp_path)
            report = await box.reconcile(on_interference="rebase")
            assert fates(report) == [Fate.REBASED, Fate.REFUSED]
            assert report.settled[1].conflicts == (MergeConflict("/both", 0, "theirs", "mine"),)
            assert box.state == (await agent.read()).state == {"mine": 1, "theirs": 1, "both": "theirs"}
            assert [entry.reason for entry in box.refused] == ["MERGE_CONFLICT"]
            await box.discard()
            assert not box.refused
            await box.__aexit__(None, None, None)

            agent, box = await offline_and_interfered(client, "settled", tmp_path)
            report = await box.reconcile(on_interference="theirs")
            assert fates(report) == [Fate.REBASED] * 2 and not report.is_clean
            assert (await agent.read()).state == {"mine": 1, "theirs": 1, "both": "mine"}
            await box.__aexit__(None, None, None)

            agent, box = await offline_and_interfered(client, "refuse", tmp_path)
            report = await box.reconcile(on_interference="refuse")
            assert fates(report) == [Fate.REFUSED] * 2 and len(box.refused) == 2
            assert (await agent.read()).seq == 2
            await box.__aexit__(None, None, None)

    await asyncio.to_thread(run, scenario)


async def test_online_others_are_found_out_at_once(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("a")
            async with agent.outbox(tmp_path / "a.outbox") as box:
                await box.append(ops.set("/n", 0))
                await client.agent("a").append(ops.set("/n", 7))
                with pytest.raises(Conflict):
                    await box.append(ops.increment("/n"))
                assert box.is_online and box.state == {"n": 7} and not box.queued
                assert (await box.append(ops.increment("/n"))).seq == 3

    await asyncio.to_thread(run, scenario)


@pytest.mark.slow
async def test_a_deleted_agent_takes_no_branch(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent, box = await offline_and_interfered(client, "gone", tmp_path)
            await agent.delete()
            report = await box.reconcile()
            assert fates(report) == [Fate.REFUSED] * 2
            assert {each.reason for each in report.settled} == {"AGENT_NOT_FOUND"}
            with pytest.raises(NotFound):
                await agent.read()
            await box.__aexit__(None, None, None)

    await asyncio.to_thread(run, scenario)


@pytest.mark.slow
async def test_steps_and_events_are_no_interference(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=30.0) as client:
            agent = client.agent("mover")
            async with agent.lease(), agent.outbox(tmp_path / "mover.outbox") as box:
                await box.append(ops.set("/next", 1))
                await agent.step("copy-1", lambda: "copied")
                assert (await box.append(ops.set("/next", 2))).seq == 4
                await agent.step("copy-2", lambda: "copied")
                await box.go_offline()
                await box.append(ops.set("/next", 3))
                await agent.record("note", "while offline")
                report = await box.reconcile()
                assert (fates(report), report.branch) == ([Fate.APPENDED], "")
                await agent.record("note", "and a change")
            async with agent.outbox(tmp_path / "mover.outbox") as box:
                await agent.append(ops.set("/other", 1))
                with pytest.raises(Conflict):
                    await box.append(ops.set("/next", 4))
            assert (await agent.read()).state == {"next": 3, "other": 1}

    await asyncio.to_thread(run, scenario)


@pytest.mark.slow
async def test_what_the_program_wrote_under_its_lease_is_no_interference_unless_in_the_same_place(
    tmp_path: Path,
) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=30.0) as client:
            agent, path = client.agent("mover"), tmp_path / "mover.outbox"
            async with agent.lease(), agent.outbox(path) as box:
                await box.append(ops.set("/next", 1))
                await agent.append(ops.set("/receipt", 1))
                assert (await box.append(ops.set("/next", 2))).seq == 3
                assert box.state == {"next": 2, "receipt": 1}
                await box.go_offline()
                await box.append(ops.set("/next", 3))
                await agent.append(ops.set("/receipt", 2))
            async with agent.lease(), agent.outbox(path) as box:  # another lease: it may have been another program
                report = await box.reconcile()
                assert fates(report) == [Fate.BRANCHED]
                await agent.append(ops.set("/next", 7))
                with pytest.raises(Conflict):
                    await box.append(ops.set("/next", 8))
                assert box.state == {"next": 7, "receipt": 2}

    await asyncio.to_thread(run, scenario)


@pytest.mark.slow
async def test_what_left_the_state_as_it_was_is_no_interference(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=30.0) as client:
            agent = client.agent("a")
            async with agent.outbox(tmp_path / "a.outbox") as box:
                await box.append(ops.set("/n", 1))
                await box.go_offline()
                await box.append(ops.set("/n", 2))
                await agent.append(ops.set("/n", 7))
                await agent.history.undo()
                report = await box.reconcile()
                assert fates(report) == [Fate.APPENDED]
            assert (await agent.read()).state == {"n": 2}

    await asyncio.to_thread(run, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["branch", "theirs"])
async def test_killed_offline_under_a_lease_it_comes_home_under_the_next_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    send = LogClient.send

    async def unheard(line: LogClient, attempt: bytes, timeout_s: float | None) -> int:
        raise Undecided("the network is down")

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=30.0) as client:
            agent, path = client.agent("scout"), tmp_path / "scout.outbox"
            async with agent.lease(), agent.outbox(path) as box:
                await box.append(ops.set("/seen", 0))
                monkeypatch.setattr(LogClient, "send", unheard)
                for number in (1, 2, 3):
                    await box.append(ops.set("/seen", number))
            monkeypatch.setattr(LogClient, "send", send)
            async with agent.lease(), agent.outbox(path) as box:
                await online_again(box)
                assert not box.queued and not box.has_interference
            assert (await agent.read()).state == {"seen": 3} and (await agent.read()).seq == 4

            async with agent.lease(), agent.outbox(path) as box:  # and if it has to be told to
                monkeypatch.setattr(LogClient, "send", unheard)
                await box.append(ops.set("/seen", 3))
                await box.go_offline()
            monkeypatch.setattr(LogClient, "send", send)
            async with agent.lease(), agent.outbox(path) as box:
                report = await box.reconcile(on_interference="branch" if how == "branch" else "theirs")
                assert fates(report) == [Fate.APPENDED]

            async with agent.lease(), agent.outbox(path) as box:  # and where others wrote, too
                monkeypatch.setattr(LogClient, "send", unheard)
                await box.append(ops.set("/seen", 4))
            monkeypatch.setattr(LogClient, "send", send)
            await agent.append(ops.set("/other", 1))
            async with agent.lease(), agent.outbox(path) as box:
                report = await box.reconcile(on_interference="branch" if how == "branch" else "theirs")
                assert fates(report) == [Fate.BRANCHED if how == "branch" else Fate.REBASED]

    await asyncio.to_thread(run, scenario)


@pytest.mark.long(keep=2)
@pytest.mark.slow
@pytest.mark.parametrize("first", ["appended", "branch", "theirs"])
@pytest.mark.parametrize("second", ["branch", "theirs"])
async def test_a_restored_file_does_nothing_again(tmp_path: Path, first: str, second: str) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=30.0) as client:
            agent, path, copy = client.agent("a"), tmp_path / "a.outbox", tmp_path / "copy"
            async with agent.outbox(path) as box:
                await box.append(ops.set("/log", []))
                await box.go_offline()
                for number in (100, 101, 102):
                    await box.append(ops.append("/log", number))
            shutil.copy(path, copy)
            if first != "appended":
                await agent.append(ops.set("/other", 1))
            async with agent.outbox(path) as box:
                report = await box.reconcile(on_interference="theirs" if first == "theirs" else "branch")
                assert len(report.settled) == 3 and not box.refused
            await agent.append(ops.set("/later", 1))
            before = (await agent.read()).state
            shutil.copy(copy, path)
            async with agent.outbox(path) as box:
                await box.append(ops.set("/new", 1))
                report = await box.reconcile(on_interference="theirs" if second == "theirs" else "branch")
                assert len(report.settled) == 4 and not box.refused
            assert [n for n in await everywhere(client, "a") if n >= 100] == [100, 101, 102]
            after = (await agent.read()).state
            assert after == before or after == {**before, "new": 1}  # type: ignore[dict-item]

    await asyncio.to_thread(run, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("writes_beside", [False, True])
async def test_a_restored_file_finds_its_entries_in_the_log_and_on_a_branch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, writes_beside: bool
) -> None:
    """Also if the log has the state again on which the entries were made, so that they would fit there."""
    monkeypatch.setattr("tallystick.outbox.reconciler.BATCH_ENTRIES", 1)
    send = LogClient.send

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=30.0) as client:
            agent, path, copy = client.agent("a"), tmp_path / "a.outbox", tmp_path / "copy"

            async def then_interfere(line: LogClient, attempt: bytes, timeout_s: float | None) -> int:
                seq = await send(line, attempt, timeout_s)
                if line.agent.branch == agent.branch:
                    await agent.append(ops.set("/log", 1))
                return seq

            async with agent.outbox(path) as box:
                await box.append(ops.set("/log", []))
                await box.go_offline()
                for number in (100, 101, 102):
                    await box.append(ops.append("/log", number))
            shutil.copy(path, copy)
            monkeypatch.setattr(LogClient, "send", then_interfere)
            async with agent.lease(), agent.outbox(path) as box:
                if writes_beside:
                    await agent.append(ops.set("/beside", 1))
                first = await box.reconcile()
            assert fates(first) == [Fate.APPENDED, Fate.BRANCHED, Fate.BRANCHED]
            monkeypatch.setattr(LogClient, "send", send)
            await agent.append(ops.set("/log", [100]), ops.set("/beside", 1), ops.delete("/beside"))

            shutil.copy(copy, path)
            async with agent.outbox(path) as box:
                again = await box.reconcile(on_interference="rebase")
                assert [(each.seq, each.branch) for each in again.settled] == [
                    (each.seq, each.branch) for each in first.settled
                ]
                assert box.state == (await agent.read()).state == {"log": [100]}
            shutil.copy(copy, path)
            async with agent.outbox(path) as box:
                await box.append(ops.append("/log", 103))
                again = await box.reconcile()
                assert [each.branch for each in again.settled] == ["", *[first.branch] * 3]
            assert [n for n in await everywhere(client, "a") if n >= 100] == [100, 101, 102, 103]

    await asyncio.to_thread(run, scenario)


@pytest.mark.slow
async def test_a_file_restored_from_the_middle_of_a_reconciliation_finds_its_branch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tallystick_node.core.limits.KEYS_REMEMBERED", 2)
    monkeypatch.setattr("tallystick_node.core.limits.KEYS_PRUNE_STEP", 1)
    send = LogClient.send

    async def cut_off(line: LogClient, attempt: bytes, timeout_s: float | None) -> int:
        if line.agent.branch != "main":
            raise Unavailable("the network is down")
        return await send(line, attempt, timeout_s)

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=30.0) as client:
            agent, box = await offline_and_interfered(client, "a", tmp_path)
            monkeypatch.setattr(LogClient, "send", cut_off)
            with pytest.raises(Unavailable):
                await box.reconcile()
            monkeypatch.setattr(LogClient, "send", send)
            await box.__aexit__(None, None, None)
            path, copy = tmp_path / "a.outbox", tmp_path / "copy"
            shutil.copy(path, copy)
            async with agent.outbox(path) as box:
                first = await box.reconcile()
            assert fates(first) == [Fate.BRANCHED] * 2
            for _ in range(5):  # the branch forgets the key with which it was created
                await agent.on_branch(first.branch).append(ops.increment("/later"))
            shutil.copy(copy, path)
            async with agent.outbox(path) as box:
                assert (await box.reconcile()).settled == first.settled

    await asyncio.to_thread(run, scenario)


@pytest.mark.slow
async def test_where_it_left_is_gone_and_so_takes_no_branch(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=30.0) as client:
            agent, box = await offline_and_interfered(client, "old", tmp_path)
            for _ in range(5):
                await agent.append(ops.increment("/n"))
            await client.retention.set(RetentionPolicy(max_mutations=2))
            assert [done.failure async for done in client.retention.run()] == [""]
            report = await box.reconcile()
            assert fates(report) == [Fate.REFUSED] * 2
            assert {each.reason for each in report.settled} == {"COMPACTED"}
            assert len(box.refused) == 2 and box.is_online
            assert box.state == (await agent.read()).state
            await box.__aexit__(None, None, None)

    await asyncio.to_thread(run, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_first", [False, True])
async def test_what_was_perhaps_decided_and_is_gone_is_not_done_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_first: bool
) -> None:
    """Its answer was lost; then the log forgot its key, and retention removed it."""
    monkeypatch.setattr("tallystick_node.core.limits.KEYS_REMEMBERED", 2)
    monkeypatch.setattr("tallystick_node.core.limits.KEYS_PRUNE_STEP", 1)
    send = LogClient.send

    async def unheard(line: LogClient, attempt: bytes, timeout_s: float | None) -> int:
        await send(line, attempt, timeout_s)
        raise Undecided("the answer was lost")

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=30.0) as client:
            agent = client.agent("old")
            async with agent.outbox(tmp_path / "old.outbox") as box:
                if not is_first:
                    await box.append(ops.set("/n", 0))
                await box.go_offline()
                await box.append(ops.increment("/n"))
                monkeypatch.setattr(LogClient, "send", unheard)
                with pytest.raises(Undecided):
                    await box.reconcile()
                monkeypatch.setattr(LogClient, "send", send)
                for _ in range(8):
                    await agent.append(ops.increment("/others"))
                await client.retention.set(RetentionPolicy(max_mutations=2))
                assert [done.failure async for done in client.retention.run()] == [""]
                report = await box.reconcile(on_interference="theirs")
                assert [(each.fate, each.reason) for each in report.settled] == [(Fate.REFUSED, "COMPACTED")]
                assert box.state == (await agent.read()).state == {"n": 1, "others": 8}

    await asyncio.to_thread(run, scenario)


@pytest.mark.slow
async def test_written_back_it_is_decided_behind_the_callers_back(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("a")
            async with agent.outbox(tmp_path / "a.outbox", write_back=True) as box:
                for n in range(20):
                    assert (await box.append(ops.append("/log", n))).seq is None
                await box.flush()
                assert (await agent.read()).state == box.state == {"log": list(range(20))}
                assert box.seq == 20 and not box.queued

    await asyncio.to_thread(run, scenario)


@pytest.mark.slow
async def test_who_may_not_go_offline_is_told(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            agent = client.agent("a")
            async with agent.outbox(tmp_path / "a.outbox", auto_offline=False) as box:
                await box.append(ops.set("/n", 0))
                cluster.partition(["clients"], cluster.node_ids)
                with pytest.raises(Undecided):
                    await box.append(ops.increment("/n"))
                assert box.state == {"n": 1} and len(box.queued) == 1 and box.is_online
                cluster.heal()
                assert (await box.append(ops.increment("/n"))).seq == 3  # what was not decided came first
                assert box.state == (await agent.read()).state == {"n": 2}

    await asyncio.to_thread(run, scenario)


class Crash(BaseException):
    """The process dies here."""


class Dying:
    """Lets an outbox live for so many steps: each use of its file, and each answer of a node, is one."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.left = -1
        run_on_file, send = StoredEntries.run, LogClient.send

        async def dying_run[T](entries: StoredEntries, work: Callable[[], T]) -> T:
            self.step()
            done = await run_on_file(entries, work)
            self.step()
            return done

        async def dying_send(line: LogClient, attempt: bytes, timeout_s: float | None) -> int:
            seq = await send(line, attempt, timeout_s)
            self.step()  # decided, and nobody hears of it
            return seq

        monkeypatch.setattr(StoredEntries, "run", dying_run)
        monkeypatch.setattr(LogClient, "send", dying_send)

    def step(self) -> None:
        self.left -= 1
        if self.left == 0:
            raise Crash


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("how", ["branch", "theirs"])
@pytest.mark.parametrize("interferes", [False, True])
async def test_wherever_the_process_dies_each_is_decided_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str, *, interferes: bool
) -> None:
    """A process that dies after its k-th step, for every k, until one lives to the end."""
    dying = Dying(monkeypatch)

    async def life(client: Client, name: str) -> None:
        box = client.agent(name).outbox(tmp_path / f"{name}.outbox")
        try:
            async with box:
                await box.reconcile(on_interference="branch" if how == "branch" else "theirs")
        finally:
            box._entries.file.close()

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect() as client:
            for k in range(1, 200):
                name = f"{how}-{interferes}-{k}"
                async with client.agent(name).outbox(tmp_path / f"{name}.outbox") as box:
                    await box.append(ops.set("/log", []))
                    await box.go_offline()
                    for number in range(3):
                        await box.append(ops.append("/log", number))
                if interferes:
                    await client.agent(name).append(ops.append("/log", 100))
                dying.left = k
                with contextlib.suppress(Crash):
                    await life(client, name)
                survived, dying.left = dying.left > 0, -1
                async with client.agent(name).outbox(tmp_path / f"{name}.outbox") as box:
                    assert len(box.queued) in range(4)
                    await box.reconcile(on_interference="branch" if how == "branch" else "theirs")
                    assert not box.queued and not box.refused and box.is_online
                everything = await everywhere(client, name)
                assert everything == sorted([0, 1, 2, *([100] if interferes else [])]), f"dead after step {k}"
                if survived:
                    return
            raise AssertionError("it never came to its end")

    await asyncio.to_thread(run, scenario)


async def everywhere(client: Client, name: str) -> list[int]:
    """All numbers that the agent's logs were given, each as often as it was."""
    agent = client.agent(name)
    found: list[int] = []
    logs = {"main": 0} | {info.name: info.fork_seq async for info in agent.branches() if info.name != "main"}
    for branch, after_seq in logs.items():
        found += [
            value
            async for mutation in client.agent(name, branch=branch).log(after_seq=after_seq)
            for operation in mutation.operations
            for value in numbers_of(operation.value)
        ]
    return sorted(found)


def numbers_of(value: object) -> list[int]:
    return [value] if isinstance(value, int) else []


@pytest.mark.slow
async def test_a_rebase_that_was_interrupted_under_a_lease_goes_on_under_the_next_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also if its file is restored from a copy that was taken in the middle."""
    send = LogClient.send

    async def unheard(line: LogClient, attempt: bytes, timeout_s: float | None) -> int:
        if interrupted:
            raise Undecided("the network is down")
        return await send(line, attempt, timeout_s)

    interrupted = False
    monkeypatch.setattr(LogClient, "send", unheard)

    async def scenario(cluster: SimCluster) -> None:
        nonlocal interrupted
        async with cluster.connect(timeout_s=30.0) as client:
            agent, path, copy = client.agent("a"), tmp_path / "a.outbox", tmp_path / "copy"
            async with agent.lease(), agent.outbox(path) as box:
                await box.append(ops.set("/log", []))
                await box.go_offline()
                await box.append(ops.append("/log", 100))
                await box.append(ops.append("/log", 101))
                await box.record("paid", 101)
            await agent.append(ops.set("/other", 1))
            async with agent.lease(), agent.outbox(path) as box:
                rebase = LogClient.head

                async def then_cut(line: LogClient, timeout_s: float | None) -> Snapshot:
                    nonlocal interrupted
                    interrupted = bool(await box._entries.run(box._entries.file.settling))
                    return await rebase(line, timeout_s)

                monkeypatch.setattr(LogClient, "head", then_cut)
                with pytest.raises(Undecided):
                    await box.reconcile(on_interference="theirs")
                monkeypatch.setattr(LogClient, "head", rebase)
            interrupted = False
            shutil.copy(path, copy)
            for _ in range(2):
                async with agent.lease(), agent.outbox(path) as box:
                    await box.reconcile(on_interference="theirs")
                    assert not box.refused and not box.queued
                assert [n for n in await everywhere(client, "a") if n >= 100] == [100, 101]
                assert [each.payload async for each in agent.log() if each.kind == "paid"] == [101]
                shutil.copy(copy, path)

    await asyncio.to_thread(run, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("others_wrote", [False, True])
async def test_a_restored_file_comes_online_by_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, others_wrote: bool
) -> None:
    send = LogClient.send

    async def unheard(line: LogClient, attempt: bytes, timeout_s: float | None) -> int:
        raise Unavailable("the network is down")

    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=30.0) as client:
            agent, path, copy = client.agent("a"), tmp_path / "a.outbox", tmp_path / "copy"
            async with agent.outbox(path) as box:
                await box.append(ops.set("/n", 0))
                monkeypatch.setattr(LogClient, "send", unheard)
                await box.append(ops.increment("/n"))
                await box.append(ops.increment("/n"))
            shutil.copy(path, copy)
            monkeypatch.setattr(LogClient, "send", send)
            if others_wrote:
                await agent.append(ops.set("/other", 1))
            async with agent.outbox(path) as box:
                await box.reconcile(on_interference="theirs")
            shutil.copy(copy, path)
            async with agent.outbox(path) as box:
                await online_again(box)
                assert not box.queued and not box.refused
                assert box.state == (await agent.read()).state
                assert (await box.append(ops.increment("/n"))).seq is not None
            assert (await agent.read()).state == {"n": 3, **({"other": 1} if others_wrote else {})}

    await asyncio.to_thread(run, scenario)


async def test_a_restored_entry_is_found_though_it_was_sent_together_with_a_later_one(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=30.0) as client:
            agent, path, copy = client.agent("a"), tmp_path / "a.outbox", tmp_path / "copy"
            async with agent.outbox(path) as box:
                await box.go_offline()
                await box.append(ops.increment("/n"))
            shutil.copy(path, copy)
            async with agent.outbox(path) as box:
                await box.append(ops.increment("/n"))
                await box.reconcile()
            shutil.copy(copy, path)
            async with agent.outbox(path) as box:
                assert fates(await box.reconcile()) == [Fate.APPENDED]
                assert box.state == (await agent.read()).state == {"n": 2}

    await asyncio.to_thread(run, scenario)


@pytest.mark.slow
async def test_it_comes_home_once_the_lease_of_another_process_has_ended(tmp_path: Path) -> None:
    async def scenario(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=30.0) as client, cluster.connect(timeout_s=30.0) as other:
            agent, path = client.agent("scout"), tmp_path / "scout.outbox"
            async with agent.outbox(path) as box:
                await box.append(ops.set("/seen", 0))
                cluster.partition(["clients"], cluster.node_ids)
                await box.append(ops.set("/seen", 1))
                cluster.heal()
            async with other.agent("scout").lease(), agent.outbox(path) as box:
                await asyncio.sleep(10)
                assert box.queued and not box.is_online and not box.has_interference
                assert (await box.append(ops.set("/seen", 2))).seq is None
                await other.agent("scout").release_lease((await agent.describe_lease()).epoch)
                await online_again(box)
            assert (await agent.read()).state == {"seen": 2}

    await asyncio.to_thread(run, scenario)
