"""Clients that `mixed` runs beside each other.

    newest.py use            the new client: all that was added since 0.1.0, once; extend it with each addition
    newest.py merge          the new client while a node is old: merges as before, and deletes nothing in a transaction
    newest.py watch FILE     the old client: watches a namespace from its beginning until a line comes in; FILE gets what
                             it was told of
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from pathlib import Path

import tallystick
from tallystick import ops

ENDPOINTS = os.environ["TALLYSTICK_ENDPOINTS"]
NAMESPACE = "mixed"


async def use() -> None:
    """What the old client must get along with."""
    async with tallystick.connect(ENDPOINTS, namespace=NAMESPACE, timeout_s=15) as client:
        agent = client.agent("newest")
        done = await agent.append(ops.set("/n", 1))
        assert done.revision.group
        (status, *_) = [each.status for each in await client.statuses() if each.status is not None]
        assert status.cluster_version >= 3, status
        done = await agent.append(ops.increment("/n"), checkpoint="counted", metadata={"n": 2})
        assert done.checkpoint is not None and done.checkpoint.seq == done.seq
        for names in (["paid", "payer"], ["payer", "paid"]):
            async with client.transaction(idempotency_key="pay") as team:
                for name in names:
                    team.agent(name).append(ops.increment("/n", 1 if name == "paid" else -1))
        assert team.result.replayed
        forked = await client.fork_team("pa", "middle", team.result.parts[1].revision)
        assert [each.fork_seq for each in forked] == [1, 1], forked
        receipt = await agent.step("pay-7", lambda: "r-7", change=lambda receipt: ops.set("/receipt", receipt))
        assert receipt == "r-7" and (await agent.read()).state["receipt"] == "r-7"
        with contextlib.suppress(tallystick.Invalid):
            await agent.step("pay-8", lambda: "r-8", change=ops.delete("/missing"))
        assert await agent.step("pay-8", lambda: "r-9", change=ops.set("/receipt", "r-8")) == "r-8"
        async with agent.lease() as lease:
            await lease.release(is_done=True)
        assert await merge_again(client.agent("merged-new")) == {"n": 1, "m": 1}
        await remove_and_copy(client)
        await agent.append(ops.set("/last", True))


async def remove_and_copy(client: tallystick.Client) -> None:
    """The commands of peer version 3."""
    agent = client.agent("thread/1")
    for name in ("first", "second"):
        await agent.append(ops.increment("/n"), checkpoint=name)
    await agent.delete_checkpoint("first")
    await agent.copy_to("thread/2")
    async with client.transaction() as team:
        team.agent(agent).delete()
    assert await client.team("thread/").delete() == 1


async def merge() -> None:
    """Merges are not recorded yet, so what was deleted since comes back, as in the old version."""
    async with tallystick.connect(ENDPOINTS, namespace=NAMESPACE, timeout_s=15) as client:
        assert await merge_again(client.agent("merged-old")) == {"n": 1, "gone": 1, "m": 1}
        try:
            async with client.transaction(timeout_s=3) as team:
                team.agent("half").append(ops.set("/n", 1))
                team.delete_prefix("merged-")
        except tallystick.Unavailable as error:
            assert error.reason is tallystick.Reason.BEHIND, error
        assert await client.agent("half").get_state() == {} and await client.agent("merged-old").get_state()


async def merge_again(agent: tallystick.Agent) -> object:
    """Merges a branch twice, and undoes and repeats the second merge. Returns the state."""
    await agent.append(ops.set("/n", 1))
    branch = await agent.fork("branch")
    await branch.append(ops.set("/gone", 1))
    await agent.history.merge("branch")
    await agent.append(ops.delete("/gone"))
    await branch.append(ops.set("/m", 1))
    await agent.history.merge("branch")
    await agent.history.undo()
    assert (await agent.read()).state == {"n": 1}
    await agent.history.merge("branch")
    return (await agent.read()).state


async def watch(path: str) -> None:
    """Ends with an error if the watch does."""
    told: list[str] = []

    async def follow() -> None:
        async with contextlib.aclosing(client.watch(after=tallystick.Revision(1, 0))) as events:
            async for event in events:
                told.append(type(event).__name__)
                Path(path).write_text(json.dumps(told))

    async with tallystick.connect(ENDPOINTS, namespace=NAMESPACE, timeout_s=15) as client:
        watching = asyncio.create_task(follow())
        over = asyncio.create_task(asyncio.to_thread(sys.stdin.readline))
        await asyncio.wait({watching, over}, return_when=asyncio.FIRST_COMPLETED)
        if watching.done():
            await watching
        watching.cancel()


if __name__ == "__main__":
    asyncio.run(watch(sys.argv[2]) if sys.argv[1] == "watch" else {"use": use, "merge": merge}[sys.argv[1]]())
