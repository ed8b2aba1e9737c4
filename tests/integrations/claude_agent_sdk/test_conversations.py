"""Transcripts as people read them."""

from tests.integrations.conversations import conversation, lines

MAIN = "claude/p/transcripts/s/main"


async def test_a_transcript_with_a_tool_is_shown_as_messages(store, client):
    contents = [
        ("user", "List the files"),
        ("assistant", [{"type": "text", "text": "Sure."}, {"type": "tool_use", "name": "Bash", "input": {"c": "ls"}}]),
        ("user", [{"type": "tool_result", "content": [{"type": "text", "text": "a.txt"}]}]),
    ]
    for number, (role, content) in enumerate(contents):
        entry = {"type": role, "uuid": str(number), "message": {"role": role, "content": content}}
        await store.append({"project_key": "p", "session_id": "s"}, [entry, {"type": "tag"}])

    wanted = ["user: List the files", "assistant: Sure.", 'tool call (Bash): {"c": "ls"}', "tool result: a.txt"]
    assert (await lines(client, MAIN), await lines(client, MAIN, seq=3)) == (wanted, wanted[:1])
    await client.agent(MAIN).compact(before=3)
    assert await lines(client, MAIN) == wanted[1:]
    assert "retention" in (await conversation(client, MAIN)).note
