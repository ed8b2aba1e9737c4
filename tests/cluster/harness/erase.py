"""An agent with a planted text in each kind of its data."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress

from tallystick import ops

KINDS = (
    *("state", "stored-state", "event", "cause", "key", "checkpoint", "metadata", "call", "step", "result", "turn"),
    *("payload", "branch", "branch-key", "team", "question"),
)


async def plant(client, name, secret):
    """Store `<secret>:<kind>` for each of `KINDS`."""
    agent, text = client.agent(name), {kind: f"{secret}:{kind}" for kind in KINDS}

    async def effect():
        return text["result"]

    await agent.append(ops.set("/stored", text["stored-state"]))
    await asyncio.gather(*(agent.append(ops.increment("/n")) for _ in range(130)))  # enough for a stored state
    await agent.append(ops.set("/text", text["state"]), cause=text["cause"], idempotency_key=text["key"])
    await agent.record("note", text["event"])
    await agent.checkpoint(text["checkpoint"], metadata={"of": text["metadata"]}, pending_calls=[text["call"]])
    await agent.step(text["step"], effect)
    async with agent.turn(note=text["turn"]):
        content = os.urandom(100_000) + 100 * text["payload"].encode()
        await agent.append(ops.set("/file", await client.payloads.put(content)))
    await (await agent.fork("side")).record("note", text["branch"])
    await (await agent.fork("dropped")).delete_branch(idempotency_key=text["branch-key"])
    await client.team().checkpoint(f"of-{name}", agents=[name], metadata={"of": text["team"]})
    asking = asyncio.ensure_future(agent.ask(text["question"], id="open"))
    async with asyncio.timeout(30):
        while not [each async for each in client.questions(agent=name)]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    asking.cancel()
    with suppress(asyncio.CancelledError):
        await asking
