"""The methods of a session, on three nodes."""

import asyncio
import uuid

import pytest
from agents.memory import Session, SessionSettings

from tallystick import Agent, Conflict, Invalid, ops, quote
from tallystick.integrations._stores import attempts, session_items
from tallystick.integrations.openai_agents import TallystickSessions

NODES = 3


def said(*texts):
    return [{"role": "user", "content": str(text)} for text in texts]


def before_appends(monkeypatch, other_writer, times=1):
    """Lets another writer come between a read and the append that depends on it."""
    append, left = Agent.append, [times]

    async def late(self, *operations, **options):
        if left[0] and operations[0].kind == "delete":
            left[0] -= 1
            await other_writer()
        return await append(self, *operations, **options)

    monkeypatch.setattr(Agent, "append", late)


async def test_items_come_back_in_order_and_are_popped_from_the_end(session, twin):
    assert isinstance(session, Session)
    await session.add_items(said(1, 2))
    await twin.add_items(said(2))
    assert await twin.get_items() == said(1, 2, 2)
    assert [await session.pop_item() for _ in range(4)] == [*said(2, 2, 1), None]
    await session.add_items(said(3))
    assert await twin.get_items() == said(3)
    assert [await twin.pop_item()] == said(3)


async def test_an_unused_session_is_empty_and_stores_nothing(session, client):
    await session.add_items([])
    await session.clear_session()
    assert (await session.get_items(), await session.get_items(3), await session.pop_item()) == ([], [], None)
    assert (await session.get_run_state(), await session.pop_run_state()) == (None, None)
    assert [agent async for agent in client.agents()] == []


async def test_limits(sessions, session):
    await session.add_items(said(1, 2, 3))
    assert session.session_settings == SessionSettings()
    for limit, wanted in [(1, [3]), (2, [2, 3]), (3, [1, 2, 3]), (2**70, [1, 2, 3]), (0, []), (-1, [])]:
        assert await session.get_items(limit) == said(*wanted)
    for settings in (SessionSettings(limit=1), {"limit": 1}):
        limited = sessions.session("s", session_settings=settings)
        assert limited.session_settings == SessionSettings(limit=1)
        assert (await limited.get_items(), await limited.get_items(2)) == (said(3), said(2, 3))


async def test_any_text_is_an_id_and_clearing_leaves_other_sessions(sessions):
    ids = ["", "a", "A", "a/b", "a/", "../a", "ü😀", "\ud83d", "a'; --\0", "x" * 1000, "x" * 1000 + "y"]
    for number, each in enumerate(ids):
        await sessions.session(each).add_items(said(number))
    await sessions.session("a").clear_session()
    for number, each in enumerate(ids):
        assert sessions.session(each).session_id == each
        assert await sessions.session(each).get_items() == ([] if each == "a" else said(number))


async def test_prefixes_share_a_namespace_and_a_client_stays_open(client, session):
    async with TallystickSessions(client, prefix="other/") as others:
        await others.session("s").add_items(said(1))
    assert await session.get_items() == []
    assert [agent.name async for agent in client.agents()] == ["other/s"]


async def test_large_and_unusual_items_are_unchanged(session, twin):
    items = [
        *said("こんにちは 😀 \0 \"'\\", "\ud83d", "x" * 3_000_000),
        {"type": "custom", "data": {"$payload": "a" * 64, "size_bytes": 1}, "number": 2**70, "none": None},
        {},
    ]
    await session.add_items(items)
    assert await twin.get_items() == items
    assert [await twin.pop_item() for _ in items] == items[::-1]


async def test_4000_items_are_added_in_one_mutation(session, client):
    items = said(*[f"{number:04}" * 100 for number in range(4000)])
    await session.add_items(items)
    assert await session.get_items() == items
    assert (await client.agent(session.agent_name).read(path="/count")).seq == 1


@pytest.mark.long
async def test_a_session_goes_on_beyond_the_size_of_a_state(session, twin, client):
    large = said("y" * 100_000)
    items = said(*[f"{number:03}" * 20_000 for number in range(300)])
    await session.add_items(large)
    for start in range(0, 260, 10):
        await session.add_items(items[start : start + 10])
    await asyncio.gather(*((session, twin)[n % 2].add_items(items[260:270]) for n in range(4)))  # each finds it full
    wanted = large + items[:260] + items[260:270] * 4

    assert await twin.get_items() == wanted
    assert await twin.get_items(200) == wanted[-200:]
    agent = client.agent(session.agent_name)
    await agent.compact()
    assert len((await agent.read(path="/blocks/0")).state.popitem()[1]["payloads"]) == 1
    await session.clear_session()
    assert [each async for each in client.agents()] == []


@pytest.fixture
def make_room(client, session, monkeypatch):
    """Does what a full state does, with blocks of two items."""
    monkeypatch.setattr(session_items, "BLOCK_ITEMS", 2)
    return lambda: session_items._make_room(client, session.agent_name)


async def test_items_in_blocks_are_read_popped_and_followed_by_new_ones(session, twin, make_room):
    items = [*said(0, "x" * 100_000, 2), {"$payload": "odd"}, *said(4, 5, 6, 7, 8)]
    await session.add_items(items)
    await make_room()
    while items:
        for limit in (None, 1, 3, len(items), len(items) + 1):
            assert await twin.get_items(limit) == items[-(limit or 0) :]
        assert await session.pop_item() == items.pop()
        if len(items) == 3 and items[-1] != said("new")[0] and not await session.get_run_state():
            await session.save_run_state({"added": True})
            items += said("new", "newer")
            await session.add_items(items[-2:])
            await make_room()
    assert (await session.pop_item(), await session.get_items()) == (None, [])
    await session.add_items(said(1))
    assert [await session.pop_item()] == said(1)


async def test_the_payload_of_an_item_in_a_block_stays_referenced(session, client, make_room):
    await session.add_items(said("x" * 100_000, 1))
    await make_room()
    await client.agent(session.agent_name).compact()
    assert [payload.references > 0 async for payload in client.payloads.list()] == [True, True]


async def test_items_that_changed_meanwhile_do_not_move_to_a_block(session, twin, make_room, monkeypatch):
    async def refill():
        await twin.clear_session()
        await twin.add_items(said("c", "d"))

    await session.add_items(said("a", "b"))
    before_appends(monkeypatch, refill)
    with pytest.raises(Invalid):
        await make_room()
    assert await session.get_items() == said("c", "d")


async def test_sessions_are_listed_with_their_whole_ids(sessions, client, monkeypatch):
    monkeypatch.setattr("tallystick.integrations.openai_agents._sessions._PAGE", 2)
    ids = ["", "ann@example.org", "a/b", "tenant:" + "é" * 40, "\ud83d" * 100]
    for each in ids:
        await sessions.session(each).add_items(said(1))
    await sessions.session("p" * 300).save_run_state({})
    await TallystickSessions(client, prefix="openai-agents/other/").session("o" * 300).add_items(said(1))
    assert sorted([each async for each in sessions.session_ids()]) == sorted([*ids, "p" * 300])


async def test_a_session_with_only_a_hash_of_its_id_is_listed_by_a_stand_in(sessions, client):
    name = "openai-agents/" + quote("x" * 300, max_chars=186)
    await client.agent(name).append(ops.append("/items", {"0" * 12: said(1)[0]}), ops.increment("/count"))
    (stand_in,) = [each async for each in sessions.session_ids()]
    await sessions.session(stand_in).add_items(said(2))
    await sessions.session("x" * 300).add_items(said(3))
    assert await sessions.session(stand_in).get_items() == said(1, 2, 3)
    assert [each async for each in sessions.session_ids()] == ["x" * 300]


async def test_a_uuid_or_a_number_is_an_id_and_closing_a_session_leaves_it_usable(sessions):
    for each in (uuid.uuid4(), 7):
        await sessions.session(each).add_items(said(each))
        sessions.session(each).close()
        await sessions.session(each).close()
        assert await sessions.session(str(each)).get_items() == said(each)
    with pytest.raises(Invalid, match="not NoneType"):
        sessions.session(None)


async def test_an_item_that_is_not_json_stores_none_of_its_call(session):
    with pytest.raises(Invalid):
        await session.add_items([*said(1), {"content": object()}])
    assert await session.get_items() == []


async def test_clearing_removes_the_data(session, client):
    await session.add_items(said("secret", "x" * 100_000))
    await session.save_run_state({"large": "y" * 100_000})
    await session.clear_session()
    assert [agent async for agent in client.agents()] == []
    assert [payload.references async for payload in client.payloads.list()] == [0, 0]
    assert await session.get_run_state() is None


async def test_the_calls_of_two_writers_do_not_mix(session, twin):
    await asyncio.gather(*((session, twin)[n % 2].add_items(said(n, n, n)) for n in range(20)))
    items = await session.get_items()
    assert items == said(*[item["content"] for item in items[::3] for _ in range(3)])
    assert sorted(int(item["content"]) for item in items[::3]) == list(range(20))


async def test_each_item_is_popped_by_one_of_many_callers(session, twin):
    await session.add_items(said(*range(12)))
    popped = await asyncio.gather(*((session, twin)[n % 2].pop_item() for n in range(14)))
    assert sorted(int(item["content"]) for item in popped if item) == list(range(12))
    assert await session.get_items() == []


async def test_a_pop_takes_an_item_that_was_added_meanwhile(session, twin, monkeypatch):
    await session.add_items(said(1))
    before_appends(monkeypatch, lambda: twin.add_items(said(2)))
    assert [await session.pop_item()] == said(2)
    assert await session.get_items() == said(1)


@pytest.mark.parametrize("refill", [[], ["new"]])
async def test_a_pop_notices_that_the_session_was_cleared_meanwhile(session, twin, monkeypatch, refill):
    async def clear():
        await twin.clear_session()
        await twin.add_items(said(*refill))  # the log ends at the same seq again

    await session.add_items(said("old"))
    before_appends(monkeypatch, clear)
    assert await session.pop_item() == (said(*refill) or [None])[0]
    assert await session.get_items() == []


async def test_a_pop_gives_up_when_others_always_come_first(session, twin, monkeypatch):
    await session.add_items(said(1))
    monkeypatch.setattr(attempts, "ATTEMPTS", 3)
    before_appends(monkeypatch, lambda: twin.add_items(said(2)), times=100)
    with pytest.raises(Conflict, match="each of 3 attempts"):
        await session.pop_item()
    assert await session.get_items() == said(1, 2, 2, 2)


async def test_a_cancelled_write_has_finished_when_the_caller_continues(session):
    adding = asyncio.create_task(session.add_items(said("x" * 100_000)))
    await asyncio.sleep(0)
    adding.cancel()
    with pytest.raises(asyncio.CancelledError):
        await adding
    assert len(await session.get_items()) == 1


async def test_a_run_state_is_replaced_read_and_popped_by_one_caller(session, twin):
    state = {"z": 1, "a": 2}
    await session.save_run_state({"large": "x" * 3_000_000})
    assert await twin.get_run_state() == {"large": "x" * 3_000_000}
    await session.save_run_state(state)
    assert repr(await twin.get_run_state()) == repr(state)
    assert (await session.get_items(), await session.pop_item()) == ([], None)
    popped = await asyncio.gather(*((session, twin)[n % 2].pop_run_state() for n in range(6)))
    assert [each for each in popped if each is not None] == [state]
    assert await session.get_run_state() is None


async def test_a_run_state_that_was_replaced_meanwhile_is_not_resumed(session, twin, monkeypatch):
    await session.save_run_state({"pause": 1})
    before_appends(monkeypatch, lambda: twin.save_run_state({"pause": 2}))
    assert await session.pop_run_state() == {"pause": 2}


async def test_a_turn_of_a_long_session_costs_as_much_as_an_early_one(session, client, monkeypatch):
    read, transferred = Agent.read, []

    async def measured(self, **options):
        snapshot = await read(self, **options)
        transferred.append(len(repr(snapshot.state)))
        return snapshot

    async def turn():
        (before,) = [agent async for agent in client.agents()]
        await session.add_items(said("q" * 300, "a" * 300))
        await session.get_items(2)
        (after,) = [agent async for agent in client.agents()]
        assert after.seq == before.seq + 1
        return after.log_size_bytes - before.log_size_bytes

    monkeypatch.setattr(Agent, "read", measured)
    await session.add_items(said(0))
    early = await turn()
    for _ in range(4):
        await session.add_items(said(*["x" * 300] * 1000))
    assert await turn() <= early + 16
    assert transferred == [transferred[0]] * 2


async def test_each_item_is_stored_once_when_the_leader_is_killed(cluster, session):
    leader = await asyncio.to_thread(cluster.wait_for_leader)
    await session.add_items(said(0))
    killing = asyncio.create_task(asyncio.to_thread(cluster.kill, leader))
    try:
        for number in range(1, 20):
            await session.add_items(said(number, "popped"))
            assert [await session.pop_item()] == said("popped")
        await killing
        assert await session.get_items() == said(*range(20))
    finally:
        await killing
        await asyncio.to_thread(cluster.start, leader)
