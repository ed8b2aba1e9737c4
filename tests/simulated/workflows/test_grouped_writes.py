"""Writes that arrive together share a proposal, whatever their methods, and each gets its own answer."""

from __future__ import annotations

import asyncio

import tallystick
from tallystick import ops
from tallystick.errors import Reason
from tallystick_node.encoding.commands import decode_commands
from tallystick_node.services.replicated_log import ReplicatedLog
from tests.simulated.agents.test_reads_cost import recorded
from tests.simulated.workflows.harness import simulated


@tallystick.workflow
async def echo_in_group(agent, value):
    return value


@simulated()
async def test_starts_and_appends_share_a_proposal_and_have_answers_of_their_own(cluster, client, monkeypatch):
    await client.agent("taken").start(echo_in_group, 0, id="once")
    proposed = recorded(monkeypatch, ReplicatedLog, "propose")
    *runs, appended, reused, conflict, timed = await asyncio.gather(
        *(client.agent(f"a{number}").start(echo_in_group, number) for number in range(3)),
        client.agent("b").append(ops.set("/n", 1)),
        client.agent("taken").start(echo_in_group, 1, id="once"),
        client.agent("c").append(ops.set("/n", 1), expected_seq=7),
        client.agent("d").start(echo_in_group, 3, timeout=60),  # It waits for the cluster's time.
        return_exceptions=True,
    )
    assert sorted(len(decode_commands(data)) for _, data, _ in proposed) == [1, 6]
    assert (appended.seq, reused.reason, conflict.reason) == (1, Reason.KEY_REUSED, Reason.SEQ_CONFLICT)
    async with client.worker(echo_in_group):
        assert [await run.result() for run in (*runs, timed)] == [0, 1, 2, 3]
