"""The storage under agents of Strands, with a scripted model."""

import threading

import psutil
import pytest
from strands import Agent
from strands.session import SnapshotSessionManager
from strands.vended_memory_stores.file_memory_store import FileMemoryStore

import tallystick.sync
from examples.integrations.strands_session import CountingModel
from tallystick.integrations.strands import TallystickStorage

pytestmark = pytest.mark.long


def agent_of(storage, **options):
    session = SnapshotSessionManager("s", storage=storage, **options)
    return Agent(model=CountingModel(), session_manager=session, callback_handler=None), session


async def test_a_session_is_continued_restored_and_deleted(storage, twin, client):
    agent, _ = agent_of(storage, snapshot_trigger=lambda **_: True)
    agent.state.set("order", 7)
    await agent.invoke_async("one")
    await agent.invoke_async("two")
    again, session = agent_of(twin)
    assert (again.messages, again.state.get("order")) == (agent.messages, 7)
    first, _ = await session.list_snapshot_ids(again)
    await session.restore_snapshot(again, snapshot_id=first)
    assert "messages so far: 3" in str(await again.invoke_async("two again"))
    await session.delete_session()
    assert [agent async for agent in client.agents()] == []


async def test_a_view_takes_the_place_of_the_default_prefix(storage):
    agent, _ = agent_of(storage.namespace("team"))
    await agent.invoke_async("one")
    assert [key.split("/")[:2] for key in await storage.list()] == [["team", "s"]]


async def test_memory_stores_find_only_their_own_entries(storage, twin):
    await FileMemoryStore(name="ann", storage=storage).add("Prefers green tea")
    await FileMemoryStore(name="bob", storage=storage).add("Prefers black tea")
    found = await FileMemoryStore(name="ann", storage=twin).search("tea")
    assert [entry.content for entry in found] == ["Prefers green tea"]


def test_blocking_calls_leave_no_connections_or_threads_behind(endpoints, namespace, caplog):
    """Strands makes a new event loop for each call."""
    with TallystickStorage(endpoints, namespace=namespace) as storage:
        agent, _ = agent_of(storage, save_latest_on="message")
        for _ in range(3):
            agent("early")
        files, threads = psutil.Process().num_fds(), threading.active_count()
        for _ in range(15):
            agent("late")
        assert psutil.Process().num_fds() <= files + 6
        assert threading.active_count() <= threads + 3
        assert agent_of(storage)[0].messages == agent.messages
    assert "Event loop is closed" not in caplog.text


async def test_a_blocking_client_serves_an_agent_that_is_made_in_a_coroutine(endpoints, namespace):
    with tallystick.sync.connect(endpoints, namespace=namespace) as client:
        await agent_of(TallystickStorage(client))[0].invoke_async("one")
        assert len(agent_of(TallystickStorage(client))[0].messages) == 2


def test_a_second_process_continues_the_session_on_a_folder(run_example):
    assert run_example("integrations/strands_session.py", "./agents") == "messages so far: 1\n"
    assert run_example("integrations/strands_session.py", "./agents") == "messages so far: 3\n"


def test_the_page(run_page):
    run_page("docs/integrations/strands.md")
