"""The tool that reads a framework's thread or session."""

from tallystick import ops


def test_messages_come_newest_first_in_pages_and_a_large_one_in_parts(host, client, name):
    texts = [f"message {n}" for n in range(7)] + ["é" * 12_000]
    items = [{f"{n:012}": {"role": "user", "content": text}} for n, text in enumerate(texts)]
    client.agent(name).append(ops.replace({"items": items, "count": len(items)}))

    first, *others = host.items("read_conversation", "messages", agent=name, limit=3)

    assert [(each["role"], each["text"]) for each in others] == [("user", text) for text in texts[-2::-1]]
    assert (first["omitted"], first["skip"]) == (["text"], 0)
    assert "".join(page["value"] for page in host.pages("read_conversation", agent=name, offset=0)) == texts[-1]


def test_another_agent_is_no_conversation(host, client, name):
    for state in ({"items": ["tea"], "count": 1}, {"token": 1, "checkpoint": [], "thread": ""}, {"head": 7}, [1]):
        client.agent(name).append(ops.replace(state))
        assert "read_state" in host.error("read_conversation", agent=name)["message"]
