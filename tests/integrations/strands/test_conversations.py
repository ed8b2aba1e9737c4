"""Sessions as people read them."""

from tests.integrations.conversations import conversation, lines
from tests.integrations.strands.test_agents import agent_of


async def test_a_snapshot_is_shown_as_messages(storage, client):
    agent, _ = agent_of(storage)
    result = {"toolUseId": "c", "status": "success", "content": [{"text": "Found"}, {"json": {"n": 1}}]}
    agent.messages += [
        {"role": "user", "content": [{"text": "Look"}]},
        {"role": "assistant", "content": [{"toolUse": {"toolUseId": "c", "name": "find", "input": {}}}]},
        {"role": "user", "content": [{"toolResult": result}]},
    ]
    await agent.invoke_async("And?")
    (name,) = [each.name async for each in client.agents()]
    assert await lines(client, name) == [
        "user: Look",
        "tool call (find): {}",
        'tool result: Found\n{"n": 1}',
        "user: And?",
        "assistant: messages so far: 4",
    ]
    await storage.write("notes.json", b"{}")
    assert await conversation(client, "strands/notes.json") is None
