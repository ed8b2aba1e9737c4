"""Writers of one conversation at the same time."""

import asyncio

import pytest
from pydantic_ai.conversation_store import ConversationConflict

from tallystick.teams.transaction import TeamTransaction
from tests.integrations.pydantic_ai.conversations import extend, said, saved, texts

NODES = 3


@pytest.fixture
def before_the_next_write(monkeypatch):
    """Lets another writer come between a store's last read and its transaction."""
    send, waiting = TeamTransaction._send, []

    async def late(self):
        if waiting:
            await waiting.pop()()
        return await send(self)

    monkeypatch.setattr(TeamTransaction, "_send", late)
    return waiting.append


async def test_one_of_many_saves_succeeds_and_the_others_store_nothing(store, twin, client):
    await saved(store, "first")
    copies = [await store.load("c") for _ in range(8)]
    for number, copy in enumerate(copies):
        copy.messages += said(f"writer {number}")
    saves = [(store, twin)[number % 2].save(copy) for number, copy in enumerate(copies)]
    outcomes = await asyncio.gather(*saves, return_exceptions=True)
    (winner,) = [copy for copy, end in zip(copies, outcomes, strict=True) if not isinstance(end, ConversationConflict)]
    assert await twin.load("c") == winner
    assert [agent.seq async for agent in client.agents()] == [2, 2]


async def test_a_new_conversation_conflicts_with_one_created_meanwhile(store, twin, before_the_next_write):
    before_the_next_write(lambda: saved(twin, "theirs"))
    with pytest.raises(ConversationConflict) as caught:
        await saved(store, "mine")
    assert caught.value.conversation_id == "c"
    assert texts(await store.load("c")) == ["theirs"]
    assert len(await store.list_conversations()) == 1


async def test_a_save_keeps_a_title_that_was_set_meanwhile(store, twin, before_the_next_write):
    await saved(store, "1")
    before_the_next_write(lambda: twin.update("c", title="Title"))
    await extend(store, "2")
    assert ((await twin.read_record("c")).title, texts(await twin.load("c"))) == ("Title", ["1", "2"])


async def test_an_update_undoes_no_save_and_no_other_update(store, twin, before_the_next_write):
    await saved(store, "1")
    before_the_next_write(lambda: extend(twin, "2"))
    await store.update("c", metadata={"a": 1})
    before_the_next_write(lambda: twin.update("c", title="By the user"))
    with pytest.raises(ConversationConflict):
        await store.update("c", title="By a model", expected_title=None)
    record = await store.read_record("c")
    assert (record.title, record.metadata, texts(await store.load("c"))) == ("By the user", {"a": 1}, ["1", "2"])


@pytest.mark.parametrize("write", ["save", "details", "delete"])
@pytest.mark.parametrize("meanwhile", ["saved", "deleted", "created again"])
async def test_a_write_conflicts_with_a_change_after_its_read(store, twin, before_the_next_write, write, meanwhile):
    async def change():
        await (extend(twin, "new") if meanwhile == "saved" else twin.delete("c"))
        if meanwhile == "created again":
            await saved(twin, "new")  # its log ends at the same seq as the old one's

    old = await saved(store, "old")
    before_the_next_write(change)
    writes = {
        "save": lambda: extend(store, "stale"),
        "details": lambda: store.write_details("c", {"title": "stale"}, expected_revision=old.revision),
        "delete": lambda: store.delete_record("c", expected_revision=old.revision),
    }
    with pytest.raises(ConversationConflict):
        await writes[write]()
    left = [(record.title, texts(await twin.load("c"))) for record in await twin.list_conversations()]
    assert left == {"saved": [(None, ["old", "new"])], "deleted": [], "created again": [(None, ["new"])]}[meanwhile]


async def test_a_conversation_that_is_deleted_while_it_loads_is_missing(store, twin, monkeypatch):
    read_history = store.read_history

    async def late(*arguments, **options):
        await twin.delete("c")
        return await read_history(*arguments, **options)

    await saved(store, "1")
    monkeypatch.setattr(store, "read_history", late)
    assert await store.load("c") is None


async def test_each_save_is_stored_once_when_the_leader_is_killed(cluster, store):
    leader = await asyncio.to_thread(cluster.wait_for_leader)
    await saved(store, "0")
    killing = asyncio.create_task(asyncio.to_thread(cluster.kill, leader))
    try:
        for number in range(1, 15):
            await extend(store, str(number))
        await killing
        assert texts(await store.load("c")) == list(map(str, range(15)))
    finally:
        await killing
        await asyncio.to_thread(cluster.start, leader)
