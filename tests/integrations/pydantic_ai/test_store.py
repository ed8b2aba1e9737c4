"""Saving, loading, branching, forking, listing and deleting, on three nodes."""

import dataclasses

import pytest
from pydantic_ai import Agent, BinaryContent, Conversation, DeferredToolRequests, ModelRequest, ToolReturnPart
from pydantic_ai.conversation_store import ConversationConflict, ConversationEntry, ConversationRecord
from pydantic_ai.models.test import TestModel as ScriptedModel

import tallystick
from tallystick.integrations.pydantic_ai import TallystickConversationStore, _entries
from tests.cluster.harness.docs import blocks
from tests.integrations.pydantic_ai.conftest import HAS_ADAPTER
from tests.integrations.pydantic_ai.conversations import extend, said, saved, texts


async def everything(client):
    """All that the logs of the namespace hold, as text."""
    logs = [mutation async for agent in client.agents() async for mutation in client.agent(agent.name).log()]
    return b"".join(operation.value_json for mutation in logs for operation in mutation.operations).decode()


async def test_runs_continue_a_conversation_and_store_each_message_once(store, twin):
    agent = Agent(ScriptedModel())
    agent.tool_plain(lambda: {"b": 1, "a": 2}, name="look")
    first = await agent.run("one", conversation=Conversation(conversation_id="c"))
    entries = await store.save(first)
    assert await twin.load("c") == first.conversation
    second = await agent.run("two", conversation=await twin.load("c"))
    entries += await twin.save(second)
    assert await store.load("c") == second.conversation
    assert await store.load_entries("c") == entries
    assert (await store.load("c")).usage.tool_calls == 1
    assert await store.load("unknown") is None


async def test_a_window_is_loaded_and_continued(store, twin):
    await saved(store, "1", "2", "3")
    await extend(store, "4")
    for limit, wanted in [(0, ""), (1, "4"), (3, "234"), (4, "1234"), (2**70, "1234")]:
        assert texts(await twin.load("c", limit=limit)) == list(wanted)


async def test_a_rewritten_history_is_a_branch_that_can_be_taken_again(store, twin):
    original = await saved(store, "1", "2", "3")
    messages = [original.messages[0], *said("summary")]
    assert len(await store.save(Conversation(conversation_id="c", messages=messages, revision=original.revision))) == 1
    await extend(store, "4")
    await extend(store, "5")
    assert texts(await twin.load("c")) == ["1", "summary", "4", "5"]
    record = await twin.read_record("c")
    await twin.branch("c", from_entry=record.branches[0], expected_revision=record.revision)
    assert texts(await store.load("c", limit=2)) == ["2", "3"]  # not in the two newest saves
    await extend(store, "6")
    assert texts(await twin.load("c")) == ["1", "2", "3", "6"]


async def test_a_branch_copies_no_message(store, client):
    original = await saved(store, "first message", "second message")
    await store.branch("c", at=1, expected_revision=original.revision)
    assert (await everything(client)).count("first message") == 1


async def test_a_fork_outlives_its_source_and_keeps_only_its_own_messages(store, twin, client):
    await saved(store, "kept", "private", scope="ann")
    entries = await store.load_entries("c")
    await store.fork("c", at=1, new_conversation_id="f")
    assert (await store.fork("c", at=0, new_conversation_id="empty")).messages == []
    with pytest.raises(ConversationConflict):
        await store.fork("c", new_conversation_id="f")
    await twin.delete("c")
    assert await store.load_entries("f", scope="ann") == entries[:1]
    await extend(twin, "more", name="f")
    assert texts(await store.load("f")) == ["kept", "more"]
    assert "kept" in await everything(client)
    assert "private" not in await everything(client)


async def test_deleting_removes_the_data(store, client):
    await saved(store, "secret", "x" * 100_000, scope="ann")
    await store.delete("c", scope="bob")
    assert await store.load("c", scope="bob") is None
    (entry, _) = await store.load_entries("c", scope="ann")
    await store.delete("c", scope="ann")
    await store.delete("c")
    assert [agent async for agent in client.agents()] == []
    assert [payload.references async for payload in client.payloads.list()] == [0]
    with pytest.raises(KeyError):
        await store.read_entry(entry.id)


async def test_an_entry_is_found_by_its_id_alone(store, twin):
    await saved(store, "other", name="a")
    await saved(store, "1", "2", "3")
    entries = await store.load_entries("c")
    assert await twin.read_entry(entries[1].id) == entries[1]
    assert await twin.read_history(entries[1].id) == entries[:2]
    await store.fork("c", new_conversation_id="f")
    await store.delete("c")
    assert await twin.read_entry(entries[0].id) == entries[0]  # it remembers the deleted conversation


async def test_the_methods_of_the_framework_never_search_all_conversations(store, twin, monkeypatch):
    monkeypatch.setattr(tallystick.Client, "states", None)
    monkeypatch.setattr(_entries, "REMEMBERED", 4)
    for name in "abcde":
        await saved(store, "1", "2", "3", name=name)
        loaded = await twin.load(name)
        await twin.branch(name, at=2, expected_revision=loaded.revision)
        await store.fork(name, at=1)
        await store.fork(name, from_entry=(await twin.read_record(name)).branches[0])
    assert len(store._histories._agents) == 4


async def test_conversations_are_listed_by_scope_newest_first(store, twin):
    for name, scope in [("a", "ann"), ("b", "anna"), ("c", "ann"), ("d", None), ("e", "")]:
        await saved(store, "1", name=name, scope=scope)
    await extend(store, "2", name="a")

    async def listed(**options):
        return "".join(record.conversation_id for record in await twin.list_conversations(**options))

    assert [await listed(), await listed(limit=2), await listed(limit=0)] == ["aedcb", "ae", ""]
    assert [await listed(scope="ann"), await listed(scope=""), await listed(scope="an")] == ["ac", "e", ""]
    record = await store.read_record("a")
    assert await twin.list_conversations(limit=1) == [record]
    await store.write_record(dataclasses.replace(record, scope="anna"), expected_revision=record.revision)
    assert [await listed(scope="ann"), await listed(scope="anna")] == ["c", "ab"]


async def test_details_change_without_a_new_revision_and_outlast_a_save(store, twin):
    conversation = await saved(store, "1")
    before = await store.read_record("c")
    metadata = {"model": None, "data": {"$payload": "a" * 64, "size_bytes": 1}, "large": "x" * 2_000_000}
    await twin.update("c", title="Title", expected_title=None)
    updated = await twin.update("c", metadata=metadata)
    assert updated == dataclasses.replace(before, title="Title", metadata=metadata)
    assert await store.list_conversations() == [updated]
    with pytest.raises(ConversationConflict):
        await store.write_details("c", {"title": "x"}, expected_revision=before.revision, expected={"title": None})
    with pytest.raises(NotImplementedError):
        await store.write_details("c", {"scope": "x"}, expected_revision=before.revision)
    await store.save(conversation)
    cleared = await twin.update("c", metadata=None)
    assert (cleared.title, cleared.metadata, cleared.revision) == ("Title", None, conversation.revision)


async def test_any_text_is_an_id_or_a_scope(store, twin):
    names = ["", "a", "A", "a/b", "../a", "ü😀", "0@none", "x" * 1000, "x" * 1000 + "y"]
    for name in names:
        await saved(store, name, name=name, scope=name)
    for name in names:
        assert texts(await twin.load(name)) == [name]
        assert [record.conversation_id for record in await twin.list_conversations(scope=name)] == [name]


async def test_large_and_unusual_values_are_unchanged(store, twin):
    result = {"z": 2**70, "a": {"$payload": "a" * 64, "size_bytes": 1}}
    messages = [
        *said([BinaryContent(bytes(range(256)) * 12_000, media_type="application/pdf")]),
        ModelRequest(parts=[ToolReturnPart("look", result, "call")]),
    ]
    waiting = DeferredToolRequests(metadata={"call": result})
    conversation = Conversation(conversation_id="c", messages=messages, deferred_tool_requests=waiting)
    await store.save(conversation)
    loaded = await twin.load("c")
    assert loaded == conversation
    assert list(loaded.messages[1].parts[0].content) == ["z", "a"]
    await twin.fork("c", new_conversation_id="f")
    forked = await store.load("f")
    assert (forked.messages, forked.deferred_tool_requests) == (messages, waiting)


async def test_a_record_that_continues_from_a_missing_entry_is_refused(store, client):
    entry = ConversationEntry(parent_id="missing", message=said("1")[0])
    for head_id, entries in [("missing", []), (entry.id, [entry])]:
        record = ConversationRecord(conversation_id="c", head_id=head_id)
        with pytest.raises(ConversationConflict):
            await store.write_record(record, new_entries=entries, expected_revision=None)
    assert [agent async for agent in client.agents()] == []


async def test_a_save_of_a_long_conversation_costs_as_much_as_an_early_one(store, client, monkeypatch):
    read, transferred = tallystick.Agent.read, []

    async def measured(self, **options):
        snapshot = await read(self, **options)
        transferred.append(len(repr(snapshot.state)))
        return snapshot

    async def turn():
        before = sum([agent.log_size_bytes async for agent in client.agents()])
        transferred.clear()
        await extend(store, "q" * 300, "a" * 300)
        return sum([agent.log_size_bytes async for agent in client.agents()]) - before, sum(transferred)

    monkeypatch.setattr(tallystick.Agent, "read", measured)
    await saved(store, "first")
    await turn()
    early = await turn()
    for _ in range(20):
        await extend(store, *["x" * 300] * 50)
    await turn()
    assert await turn() == pytest.approx(early, abs=64)


@pytest.mark.long
async def test_20000_messages_are_saved_at_once(store):
    await saved(store, *map(str, range(20_000)))
    assert texts(await store.load("c", limit=1)) == ["19999"]


async def test_prefixes_share_a_namespace(store, client):
    await saved(TallystickConversationStore(client, prefix="other/"), "1")
    assert (await store.load("c"), await store.list_conversations()) == (None, [])


def test_an_approval_is_given_by_a_second_process_on_a_folder(run_example):
    first = run_example("integrations/pydantic_ai_approval.py", "./agents")
    assert first == "refund waits for approval: run this program again\n"
    second = run_example("integrations/pydantic_ai_approval.py", "./agents")
    assert second == "refunding order 7\nOrder 7 is refunded.\nthe conversation has 4 messages\n"


@pytest.mark.skipif(not HAS_ADAPTER, reason="the page begins with the adapter")
def test_the_page(run_page):
    run_page("docs/integrations/pydantic-ai.md")


@pytest.mark.long
@pytest.mark.skipif(not HAS_ADAPTER, reason="the program uses the adapter")
def test_the_program_of_the_readme(run_example, tmp_path):
    (text,) = (block.text for block in blocks("README.md") if block.file == "bot.py")
    (tmp_path / "bot.py").write_text(text)
    assert "success" in run_example(tmp_path / "bot.py")


@pytest.mark.skipif(HAS_ADAPTER, reason="this version is new enough")
def test_the_adapter_says_which_version_it_needs():
    with pytest.raises(ImportError, match=r"TallystickDurability needs Pydantic AI 2\.82"):
        from tallystick.integrations.pydantic_ai import TallystickDurability  # noqa: F401
