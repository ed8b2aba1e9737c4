"""Several writers, large sessions, odd values, and the cost of calls."""

import asyncio
import random

import pytest
from google.adk.errors import StaleSessionError
from google.adk.errors.already_exists_error import AlreadyExistsError
from google.adk.events import Event
from google.adk.sessions import Session
from google.genai import types

import tallystick
from tallystick import RetentionPolicy
from tallystick.integrations.google_adk import TallystickSessionService, _sessions
from tests.integrations.google_adk.harness import create, delete, event, get, listed, texts
from tests.integrations.run_secrets import MARK, VALUE, run_with_secret


@pytest.fixture
def small_pages(monkeypatch):
    """Three short events fill a page."""
    monkeypatch.setattr(_sessions, "PAGE_BYTES", 900)


@pytest.fixture
def answers(client, monkeypatch):
    """The sizes of the answers to the client's reads."""
    sizes, read = [], client._calls.read

    async def counted(*arguments, **options):
        answer = await read(*arguments, **options)
        sizes.append(answer.ByteSize())
        return answer

    monkeypatch.setattr(client._calls, "read", counted)
    return sizes


def after_the_head(monkeypatch, action):
    """Runs an action once, between the read of a session's head and that of its events."""
    read_head = _sessions.read_head

    async def interrupted(*arguments):
        monkeypatch.setattr(_sessions, "read_head", read_head)
        found = await read_head(*arguments)
        await action()
        return found

    monkeypatch.setattr(_sessions, "read_head", interrupted)


async def names(client):
    return [each.name async for each in client.agents()]


async def logs(client):
    return b"".join([each.raw for name in await names(client) async for each in client.agent(name).log(raw=True)])


async def test_of_two_writers_one_succeeds(service, other):
    made = await asyncio.gather(create(service), create(other), return_exceptions=True)
    assert sum(isinstance(each, AlreadyExistsError) for each in made) == 1
    objects = {"a": (service, await get(service)), "b": (other, await get(other))}
    appends = [by.append_event(session, event(text, {"user:" + text: 1})) for text, (by, session) in objects.items()]
    results = await asyncio.gather(*appends, return_exceptions=True)
    assert {type(each) for each in results} == {Event, StaleSessionError}
    stored = await get(service)
    (winner,) = texts(stored)
    assert stored.state == {"user:" + winner: 1}


async def test_concurrent_appends_to_one_object_keep_their_order(service):
    session = await create(service)
    await asyncio.gather(*(service.append_event(session, event(str(n), {"n": n})) for n in range(20)))
    assert texts(session) == [str(n) for n in range(20)]
    assert await get(service) == session
    assert not service._locks and not service._appends


async def test_a_cancelled_append_leaves_the_object_usable(service):
    session = await create(service)
    cancelled = asyncio.create_task(service.append_event(session, event("a")))
    await asyncio.sleep(0)
    cancelled.cancel()
    await service.flush()
    assert cancelled.cancelled() and texts(session) == ["a"]
    await service.append_event(session, event("b"))
    assert texts(await get(service)) == ["a", "b"]


async def test_an_object_of_a_deleted_session_cannot_write_to_its_successor(service, client):
    old = await create(service)
    await delete(service)
    await create(service)
    with pytest.raises(StaleSessionError):
        await service.append_event(old, event())
    assert await names(client) == ["adk/sessions/shop/ann/s"]


async def test_a_marker_of_another_service_counts_as_none(service):
    session = await create(service)
    session._storage_update_marker = "2030-01-02T00:00:00"
    await service.append_event(session, event())
    assert await get(service) == session


async def test_a_session_from_json_is_stale_after_an_event_with_an_earlier_timestamp(service):
    session = await create(service)
    await service.append_event(session, event("a", timestamp=5))
    copied = Session.model_validate_json(session.model_dump_json())
    await service.append_event(session, event("b", timestamp=4))
    with pytest.raises(StaleSessionError):
        await service.append_event(copied, event("c"))


async def test_a_rounded_update_time_does_not_make_a_copy_stale(service):
    session = await create(service)
    await service.append_event(session, event("a"))
    for has_marker in (True, False):
        session = session.model_copy(deep=True) if has_marker else Session.model_validate(session.model_dump())
        session.last_update_time -= 0.001
        await service.append_event(session, event("b"))
    assert texts(await get(service)) == ["a", "b", "b"]


async def test_a_batch_is_stored_whole_or_not_at_all(service):
    session, old = await create(service), await get(service)
    batch = [event("a", {"n": 1, "user:n": 1}), event("-", partial=True), event("b", {"n": 2, "temp:n": 2})]
    assert await service.append_events(session, batch) == batch
    with pytest.raises(StaleSessionError):
        await service.append_events(old, [event("c"), event("d")])
    stored = await get(service)
    assert (texts(stored), stored.state) == (["a", "b"], {"n": 2, "user:n": 1})
    assert session.state == stored.state | {"temp:n": 2}


async def test_an_event_is_not_stored_if_its_shared_state_is_refused(service, client):
    session = await create(service)
    async with client.agent("adk/apps/shop").lease():
        with pytest.raises(tallystick.StaleOwner):
            await service.append_event(session, event(delta={"app:n": 1, "user:n": 1, "n": 1}))
    assert await get(service) == session
    assert (session.events, session.state) == ([], {})


async def test_temporary_state_is_in_no_log(service, client):
    session = await create(service, "s", {"temp:a": "secret"})
    await service.append_event(session, event("public", {"temp:b": "secret"}))
    written = await logs(client)
    assert b"public" in written and b"secret" not in written


async def test_deletion_removes_all_pages_of_that_session_only(service, client, small_pages):
    neighbour = await create(service, "s2")
    await service.append_event(neighbour, event())
    before = await names(client)
    session = await create(service)
    for _ in range(8):
        await service.append_event(session, event())
    assert len(await names(client)) >= len(before) + 3
    await delete(service)
    assert await names(client) == before


async def test_selections_across_pages_with_timestamps_in_any_order(service, small_pages):
    session = await create(service)
    stamps = [1, 9, 2, 3, 3, 1, 0, 8, 4, 5, 2]
    for n, stamp in enumerate(stamps):
        await service.append_event(session, event(str(n), timestamp=stamp))
        session = await get(service, num_recent_events=0) if n % 2 else session
    for after in (None, 3, 8, 9, 10):
        matching = [str(n) for n, stamp in enumerate(stamps) if after is None or stamp >= after]
        for count in (None, 1, 4, 20):
            found = await get(service, after_timestamp=after, num_recent_events=count)
            assert texts(found) == (matching[-count:] if count else matching), (after, count)


@pytest.mark.parametrize(("count", "expected"), [(None, ["a", "b"]), (1, ["b"])])
async def test_a_read_leaves_out_events_that_came_after_its_state(service, monkeypatch, count, expected):
    session = await create(service)
    await service.append_events(session, [event("a"), event("b", {"n": 1})])
    after_the_head(monkeypatch, lambda: service.append_event(session, event("c", {"n": 2})))
    found = await get(service, num_recent_events=count)
    assert (texts(found), found.state) == (expected, {"n": 1})


async def test_a_session_that_is_replaced_during_a_read_is_missing(service, monkeypatch):
    async def replace():
        await delete(service)
        await service.append_event(await create(service), event("new"))

    await service.append_event(await create(service), event("old"))
    after_the_head(monkeypatch, replace)
    assert await get(service) is None


async def test_a_missing_page_is_an_error(service, client):
    await service.append_event(await create(service), event())
    await client.team("adk/events/").delete()
    with pytest.raises(tallystick.NotFound):
        await get(service)


async def test_retention_removes_no_events(service, client):
    session = await create(service)
    for n in range(4):
        await service.append_event(session, event(str(n), {"user:n": n}))
    await client.retention.set(RetentionPolicy(max_mutations=1))
    assert sum([done.mutations async for done in client.retention.run()]) > 0
    await service.append_event(session, event())
    assert await get(service) == session


async def test_three_megabytes_in_an_event_and_in_state(service, other):
    picture = types.Part.from_bytes(data=random.Random(1).randbytes(3_000_000), mime_type="image/png")
    session = await create(service, "s", {"user:text": "x" * 3_000_000})
    await service.append_event(session, Event(author="user", content=types.Content(parts=[picture])))
    assert await get(other) == session


async def test_a_session_larger_than_a_state_is_read_whole_or_in_part(client, answers):
    service = TallystickSessionService(client)
    session = await create(service)
    for start in range(0, 300, 12):
        await service.append_events(session, [event(f"{n:60000}", timestamp=n) for n in range(start, start + 12)])
    answers.clear()
    assert await get(service) == session
    assert sum(answers) > 16 * 1024 * 1024
    for config, most_bytes in (({"num_recent_events": 2}, 150_000), ({"after_timestamp": 298}, 3_000_000)):
        answers.clear()
        assert (await get(service, **config)).events == session.events[-2:]
        assert sum(answers) < most_bytes


async def test_an_append_reads_nothing_and_its_size_does_not_grow(client, answers):
    service = TallystickSessionService(client)
    session = await create(service)

    async def cost():
        before = len(await logs(client))
        answers.clear()
        await service.append_event(session, event(delta={"n": 1}))
        assert answers == []
        return len(await logs(client)) - before

    first = await cost()
    await service.append_events(session, [event() for _ in range(2000)])
    assert await cost() < first * 1.2


async def test_a_list_takes_a_few_calls_for_many_sessions(client, answers):
    service = TallystickSessionService(client)
    await asyncio.gather(*(create(service, "s", {"user:n": n, "app:all": []}, user=f"u{n}") for n in range(60)))
    answers.clear()
    found = await listed(service)
    assert len(answers) == 3
    assert {each.user_id: each.state["user:n"] for each in found} == {f"u{n}": n for n in range(60)}
    assert found[0].state["app:all"] is not found[1].state["app:all"]


async def test_any_text_is_an_id(endpoints, namespace):
    ids = ["a", "a/b", "a/b/c", "ü 😀", "@2F", "x" * 1000, "x" * 1000 + "y", "\0"]
    keys = [(each, each, each) for each in ids] + [("", "", "s"), ("a", "a/b", "c"), ("a", "a", "b/c")]
    async with TallystickSessionService(endpoints, namespace=namespace, prefix="p" * 40) as service:
        for n, (app, user, session_id) in enumerate(keys):
            await service.append_event(await create(service, session_id, user=user, app=app), event(str(n)))
        for n, (app, user, session_id) in enumerate(keys):
            assert texts(await get(service, session_id, user=user, app=app)) == [str(n)]
            found = sorted((app, each.user_id, each.id) for each in await listed(service, user, app))
            assert found == sorted(key for key in keys if key[:2] == (app, user))
    with pytest.raises(tallystick.Invalid, match="prefix"):
        TallystickSessionService(endpoints, prefix="p" * 41)


async def test_any_key_and_value_stays_data(service):
    reference = {"$payload": "0" * 64, "size_bytes": 1}
    odd = {"": 0, "a/~b": 2**70, "-": reference, "k" * 2000: 1, "user:": {"$tallystick.json": "1"}, **reference}
    session = await create(service, "s", odd)
    await service.append_event(session, event(delta=odd | {f"key{n}": n for n in range(500)}, custom_metadata=odd))
    assert await get(service) == session


async def test_the_order_of_members_is_kept(service):
    """A prompt that is built from the same session must be the same text, or a model's cache misses."""
    session = await create(service)
    await service.append_event(session, event(delta={"cart": {"z": 1, "a": 2}}, custom_metadata={"z": 1, "a": 2}))
    stored = await get(service)
    assert list(stored.state["cart"]) == list(stored.events[0].custom_metadata) == ["z", "a"]


async def test_prefixes_keep_services_apart(client):
    await create(TallystickSessionService(client, prefix="one/"), "s", {"app:n": 1})
    assert (await create(TallystickSessionService(client, prefix="two/"))).state == {}


async def test_each_event_is_stored_once_when_the_leader_is_killed(service, cluster):
    session, leader = await create(service), await asyncio.to_thread(cluster.wait_for_leader)
    appends = [asyncio.create_task(service.append_event(session, event(str(n), {"user:n": n}))) for n in range(40)]
    await appends[3]
    await asyncio.to_thread(cluster.kill, leader)
    try:
        await asyncio.gather(*appends)
    finally:
        await asyncio.to_thread(cluster.start, leader)
    assert texts(await get(service)) == [str(n) for n in range(40)]


async def test_the_secrets_of_the_calling_run_are_redacted(service, client, endpoints, namespace, monkeypatch):
    session, said = await create(service), event(VALUE, {"key": VALUE})
    await run_with_secret(endpoints, namespace, monkeypatch, lambda _agent: service.append_event(session, said))
    written = await logs(client)
    assert MARK.encode() in written and VALUE.encode() not in written
