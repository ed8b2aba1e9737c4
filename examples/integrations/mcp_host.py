"""An MCP host with a scripted model, which corrects an agent's state and answers its question.

Run it with `python examples/integrations/mcp_host.py`. It needs the extra `mcp`, and no model or key.
"""

import asyncio
import json
import sys
import uuid
from pathlib import Path

from mcp import Client, StdioServerParameters
from mcp.client.stdio import stdio_client

import tallystick
from tallystick import ops

FOLDER = Path("agents").absolute()


async def book(agent: tallystick.Agent) -> None:
    """The agent: it plans a trip, and waits for approval."""
    await agent.append(ops.replace({"city": "Lisbon", "nights": 30}))
    answer = await agent.ask("Book the hotel?", id="hotel")
    print(f"the agent was answered: {answer}; it books {(await agent.read()).state}")


async def model(session: Client, agent: str) -> None:
    """The calls that a model makes for the request "make it three nights, and approve it"."""

    async def call(tool: str, **arguments: object) -> dict:
        result = await session.call_tool(tool, {"agent": agent, **arguments})
        print(f"{tool}: {result.content[0].text}")
        return json.loads(result.content[0].text)

    [question] = (await call("list_questions"))["questions"]
    seq = (await call("read_state"))["seq"]
    await call("append", operations=[{"op": "set", "path": "/nights", "value": 3}], expected_seq=seq)
    await call("diff_states", from_seq=seq)
    await call("answer_question", id=question["id"], tag=question["tag"], answer=True)


async def main() -> None:
    # The same as `tallystick mcp ...`, without depending on PATH.
    arguments = ["-m", "tallystick_node.cli", "mcp", "--endpoints", str(FOLDER), "--write", "--answer"]
    server = StdioServerParameters(command=sys.executable, args=arguments)
    async with tallystick.connect(FOLDER) as client, asyncio.TaskGroup() as tasks:
        agent = client.agent(f"trips/{uuid.uuid4().hex[:8]}")
        tasks.create_task(book(agent))
        async for _ in client.questions(agent=agent.name, follow=True):
            break
        async with Client(stdio_client(server)) as session:
            await model(session, agent.name)


if __name__ == "__main__":
    asyncio.run(main())
