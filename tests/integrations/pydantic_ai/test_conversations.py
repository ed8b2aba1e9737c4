"""The results of tools, as programs and people read them."""

from pydantic_ai import Agent, Conversation, ModelRequest, ToolReturnPart
from pydantic_ai.models.test import TestModel

from tests.integrations.conversations import lines


async def test_bytes_in_the_result_of_a_tool_come_back_as_bytes(store, twin):
    results = [b"\xff\xfe\0", {"rows": [{"raw": b"\xfb"}, "-w=="], "tallystick_bytes": b""}, "tallystick_bytes"]
    parts = [ToolReturnPart("read", each, f"c{n}", metadata=[b"m"]) for n, each in enumerate(results)]
    await store.save(Conversation(conversation_id="c", messages=[ModelRequest(parts=parts)]))
    await twin.fork("c", new_conversation_id="fork")
    for name in ("c", "fork"):
        assert (await twin.load(name)).messages[0].parts == parts


async def test_numbers_that_json_lacks_come_back_as_they_were(store, twin):
    results = [float("nan"), {"rows": [float("-inf"), None, b"\xfb"], "tallystick_numbers": float("inf")}]
    parts = [ToolReturnPart("read", each, f"c{n}") for n, each in enumerate(results)]
    await store.save(Conversation(conversation_id="c", messages=[ModelRequest(parts=parts)]))
    assert repr([each.content for each in (await twin.load("c")).messages[0].parts]) == repr(results)


async def test_a_run_with_a_tool_is_shown_as_messages(store, client):
    def stock() -> dict:
        return {"tea": 3}

    agent = Agent(TestModel(custom_output_text="Three."), tools=[stock], system_prompt="Be brief.")
    await store.save(await agent.run("Tea?", conversation=Conversation(conversation_id="c")))
    assert await lines(client, "pydantic-ai/conversations/c") == [
        "system: Be brief.",
        "user: Tea?",
        "tool call (stock): {}",
        'tool result (stock): {"tea": 3}',
        "assistant: Three.",
    ]
