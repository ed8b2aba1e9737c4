"""Reconciliations that meet a lease of another, an earlier branch or retention, and rebases of many entries."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from tallystick import Agent, Client, Undecided, ops
from tallystick.outbox import Fate, ReconcileReport
from tallystick.outbox.log_client import LogClient
from tallystick.outbox.reconciler import OnInterference
from tallystick.testing import SimCluster
from tests.simulated.agents.test_outbox import everywhere, fates


async def simulated(scenario: Callable[[Client, Agent], Awaitable[None]]) -> None:
    async def with_client(cluster: SimCluster) -> None:
        async with cluster.connect(timeout_s=30.0) as client:
            await client.agent("a").append(ops.set("/log", []))
            await scenario(client, client.agent("a"))

    def run() -> None:
        with SimCluster(nodes=1, seed=1) as cluster:
            cluster.run(with_client)

    await asyncio.to_thread(run)


async def queue(agent: Agent, path: Path, *numbers: int) -> None:
    async with agent.outbox(path) as box:
        await box.go_offline()
        for number in numbers:
            await box.append(ops.append("/log", number))


async def reconcile(agent: Agent, path: Path, how: OnInterference = "branch") -> ReconcileReport:
    async with agent.outbox(path) as box:
        return await box.reconcile(on_interference=how)


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize("how", ["branch", "rebase", "refuse"])
async def test_a_restored_file_finds_its_entries_while_another_holds_the_lease(
    tmp_path: Path, how: OnInterference
) -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        path, copy = tmp_path / "a.outbox", tmp_path / "copy"
        await queue(agent, path, 1, 2)
        shutil.copy(path, copy)
        await agent.record("note")  # the entries then get another key, which the copy does not have
        first = await reconcile(agent, path)
        async with client.agent("a").lease():
            again = await reconcile(agent, copy, how)
        assert [(each.seq, each.branch) for each in again.settled] == [(each.seq, "") for each in first.settled]
        assert await everywhere(client, "a") == [1, 2]

    await simulated(scenario)


async def test_a_restored_file_finds_its_entries_behind_a_part_that_retention_removed(tmp_path: Path) -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        path, copy = tmp_path / "a.outbox", tmp_path / "copy"
        await queue(agent, path, 1, 2)
        shutil.copy(path, copy)
        other = await agent.append(ops.set("/other", "x"))
        await reconcile(agent, path, "rebase")
        await agent.append(ops.set("/log", []))
        await agent.compact(before=other.seq)
        assert fates(await reconcile(agent, copy, "rebase")) == [Fate.REBASED] * 2
        assert (await agent.read()).state == {"log": [], "other": "x"}

    await simulated(scenario)


@pytest.mark.slow
async def test_each_reconciliation_at_one_seq_gets_a_branch(tmp_path: Path) -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        path, copy = tmp_path / "a.outbox", tmp_path / "copy"
        async with client.agent("a").lease():
            for number in (1, 2, 3):
                await queue(agent, path, number)
                shutil.copy(path, copy)
                report = await reconcile(agent, path)
                assert fates(report) == [Fate.BRANCHED]
                assert (await agent.on_branch(report.branch).read()).state == {"log": [number]}
            assert (await reconcile(agent, copy)).settled == report.settled
        assert await everywhere(client, "a") == [1, 2, 3]

    await simulated(scenario)


async def test_a_restored_file_leaves_a_branch_that_has_entries_which_it_does_not_know(tmp_path: Path) -> None:
    async def scenario(client: Client, agent: Agent) -> None:
        path, copy = tmp_path / "a.outbox", tmp_path / "copy"
        await queue(agent, path, 1)
        shutil.copy(path, copy)
        await queue(agent, path, 2)
        await agent.append(ops.set("/other", "x"))
        await reconcile(agent, path)
        await queue(agent, copy, 3)
        report = await reconcile(agent, copy)
        assert (await agent.on_branch(report.branch).read()).state == {"log": [1, 3]}
        assert await everywhere(client, "a") == [1, 2, 3]

    await simulated(scenario)


async def test_a_copy_from_before_a_second_branch_finds_its_entries_there(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unheard(line: LogClient, branch: str, seq: int, timeout_s: float | None) -> LogClient:
        raise Undecided("the network is down")

    async def scenario(client: Client, agent: Agent) -> None:
        path, copy = tmp_path / "a.outbox", tmp_path / "copy"
        async with client.agent("a").lease():
            await queue(agent, path, 1)
            await reconcile(agent, path)
            await queue(agent, path, 2)
            with monkeypatch.context() as patch:
                patch.setattr(LogClient, "fork", unheard)
                with pytest.raises(Undecided):
                    await reconcile(agent, path)
            shutil.copy(path, copy)
            second = await reconcile(agent, path)
            await queue(agent, copy, 3)
            assert (await reconcile(agent, copy)).branch == second.branch
        assert (await agent.on_branch(second.branch).read()).state == {"log": [2, 3]}
        assert await everywhere(client, "a") == [1, 2, 3]

    await simulated(scenario)


@pytest.mark.parametrize("interrupts", [False, True])
async def test_a_rebase_sends_entries_together_and_refuses_only_the_one_in_conflict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, interrupts: bool
) -> None:
    send, sent = LogClient.send, list[bytes]()

    async def scenario(client: Client, agent: Agent) -> None:
        async def counted(line: LogClient, attempt: bytes, timeout_s: float | None) -> int:
            sent.append(attempt)
            if interrupts and len(sent) == 2:  # the first was the append without changes
                await agent.append(ops.set("/meanwhile", "x"))
            return await send(line, attempt, timeout_s)

        async with agent.outbox(tmp_path / "a.outbox") as box:
            await box.go_offline()
            for number in range(11):
                await box.append(ops.set("/both", "mine") if number == 5 else ops.append("/log", number))
            await agent.append(ops.set("/both", "theirs"))
            monkeypatch.setattr(LogClient, "send", counted)
            report = await box.reconcile(on_interference="rebase")
            assert fates(report) == [Fate.REBASED] * 5 + [Fate.REFUSED] + [Fate.REBASED] * 5
        assert len(sent) == (8 if interrupts else 3)
        seqs = {each.seq: each.operations[0].value async for each in agent.log()}
        assert [seqs[each.seq] for each in report.settled if each.seq] == [0, 1, 2, 3, 4, 6, 7, 8, 9, 10]

    await simulated(scenario)
