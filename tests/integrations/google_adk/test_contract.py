"""The behaviour that ADK tests for its own services. Its SQLite service runs the same tests, which checks them."""

import time
from datetime import UTC, datetime
from unittest.mock import patch

import pytest
from google.adk.errors import StaleSessionError
from google.adk.errors.already_exists_error import AlreadyExistsError
from google.adk.errors.session_not_found_error import SessionNotFoundError
from google.adk.events import Event, EventActions
from google.adk.events.event_actions import EventCompaction
from google.adk.sessions import BaseSessionService, Session, base_session_service
from google.adk.sessions.sqlite_session_service import SqliteSessionService
from google.genai import types
from pydantic import BaseModel

from tests.integrations.google_adk.harness import create, delete, event, get, listed, said, texts

# Older versions of the SQLite service differ from today's: they merge nested values, for example.
REFERENCE = ["sqlite"] if hasattr(BaseSessionService, "append_events") else []


@pytest.fixture(params=["tallystick", *REFERENCE])
def sessions(request, service, tmp_path):
    return service if request.param == "tallystick" else SqliteSessionService(str(tmp_path / "sessions.db"))


async def test_a_session_is_created_read_and_deleted(sessions):
    assert await get(sessions) is None
    before = time.time()
    made = await create(sessions, None, {"size": 2})
    assert (made.app_name, made.user_id, made.state, made.events) == ("shop", "ann", {"size": 2}, [])
    assert before <= made.last_update_time <= time.time()
    assert await get(sessions, made.id) == made
    for _ in range(2):
        await delete(sessions, made.id)
        assert await get(sessions, made.id) is None


async def test_blank_ids_are_replaced_and_padded_ids_are_trimmed(sessions):
    assert len({(await create(sessions, blank)).id for blank in (None, "", "  ")} - {""}) == 3
    assert (await create(sessions, " s\n")).id == "s"
    assert (await get(sessions, "s")).id == "s"


async def test_a_second_creation_is_refused_and_changes_nothing(sessions):
    await create(sessions, "s", {"n": 1})
    with pytest.raises(AlreadyExistsError):
        await create(sessions, "s", {"n": 2, "app:n": 2, "user:n": 2})
    assert (await get(sessions)).state == {"n": 1}


async def test_users_and_apps_have_sessions_of_their_own(sessions):
    await sessions.append_event(await create(sessions), event())
    for where in ({"user": "bob"}, {"app": "bank"}):
        assert await get(sessions, **where) is None
        await create(sessions, **where)
        assert (await get(sessions, **where)).events == []
        await delete(sessions, **where)
    assert texts(await get(sessions)) == ["hello"]


async def test_each_scope_of_state_reaches_its_sessions(sessions):
    first = await create(sessions, "s", {"app:a": 1, "user:a": 2, "a": 3, "temp:a": 4})
    await sessions.append_event(first, event(delta={"app:b": 5, "user:b": 6, "b": 7}))
    app, user = {"app:a": 1, "app:b": 5}, {"user:a": 2, "user:b": 6}
    assert (await get(sessions)).state == first.state == app | user | {"a": 3, "b": 7}
    assert (await create(sessions, "next")).state == app | user
    assert (await create(sessions, user="bob")).state == app
    assert (await create(sessions, app="bank")).state == {}
    await delete(sessions)
    assert (await get(sessions, "next")).state == app | user


async def test_the_state_of_a_user_is_read_without_a_session(sessions):
    assert await sessions.get_user_state(app_name="shop", user_id="ann") == {}
    session = await create(sessions, "s", {"user:n": 1, "own": 1, "app:n": 1})
    await sessions.append_event(session, event(delta={"user:n": 2, "user:user:x": {"y": 1}}))
    assert await sessions.get_user_state(app_name="shop", user_id="ann") == {"n": 2, "user:x": {"y": 1}}
    assert await sessions.get_user_state(app_name="shop", user_id="bob") == {}
    assert await sessions.get_user_state(app_name="bank", user_id="ann") == {}


async def test_temporary_state_stays_in_the_object(sessions):
    session = await create(sessions)
    returned = await sessions.append_event(session, event(delta={"temp:draft": "x", "kept": 1}))
    assert session.state == {"temp:draft": "x", "kept": 1}
    stored = await get(sessions)
    assert stored.state == stored.events[0].actions.state_delta == returned.actions.state_delta == {"kept": 1}


@pytest.mark.parametrize("scope", ["", "user:", "app:"])
async def test_a_delta_replaces_values_whole_and_keeps_none(sessions, scope):
    session = await create(sessions, "s", {scope + "a": {"x": 1}, scope + "b": 1})
    delta = {scope + "a": {"y": None}, scope + "b": None}
    await sessions.append_event(session, event(delta=delta))
    assert (await get(sessions)).state == delta


async def test_values_that_are_not_json_are_converted(sessions):
    class Size(BaseModel):
        width: int

    session = await create(sessions)
    delta = {"when": datetime(2030, 1, 2, tzinfo=UTC), "user:size": Size(width=3), "call": len}
    await sessions.append_event(session, event(delta=delta))
    state = (await get(sessions)).state
    assert (state["when"], state["user:size"]) == ("2030-01-02T00:00:00Z", {"width": 3})
    assert "len" in state["call"]


async def test_a_partial_event_is_not_stored(sessions):
    session = await create(sessions)
    partial = event(delta={"a": 1, "app:a": 1}, partial=True)
    assert await sessions.append_event(session, partial) is partial
    assert await get(sessions) == session
    assert (session.events, session.state) == ([], {})


async def test_all_fields_of_an_event_come_back(sessions, service):
    # Unlike ADK's other services, that for SQLite never moves the time of a session back.
    timestamp = 1_700_000_000.123456 if sessions is service else 4_000_000_000.123456
    session = await create(sessions)
    call = types.Part.from_function_call(name="add", args={"b": None, "a": [1.0, 2]})
    call.thought_signature = b"\xfb\xff\x00"
    full = Event(
        author="clerk",
        invocation_id="i",
        branch="root.clerk",
        content=types.Content(role="model", parts=[types.Part.from_bytes(data=b"\xff\xfe", mime_type="a/b"), call]),
        actions=EventActions(
            artifact_delta={"file": 0},
            transfer_to_agent="cashier",
            escalate=True,
            agent_state={"step": 1},
            compaction=EventCompaction(start_timestamp=1, end_timestamp=2, compacted_content=said("summary")),
        ),
        long_running_tool_ids={"one", "two"},
        partial=False,
        turn_complete=True,
        interrupted=True,
        error_code="code",
        error_message="message",
        grounding_metadata=types.GroundingMetadata(search_entry_point=types.SearchEntryPoint(sdk_blob=b"\x80")),
        usage_metadata=types.GenerateContentResponseUsageMetadata(total_token_count=2),
        citation_metadata=types.CitationMetadata(),
        input_transcription=types.Transcription(text="in", finished=True),
        custom_metadata={"key": "value"},
        output={"total": 3},
        timestamp=timestamp,
    )
    await sessions.append_event(session, full)
    assert await get(sessions) == session
    assert (session.events, session.last_update_time) == ([full], full.timestamp)


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ({}, "12345"),
        ({"num_recent_events": 3}, "345"),
        ({"num_recent_events": 9}, "12345"),
        ({"num_recent_events": 0}, ""),
        ({"after_timestamp": 4}, "45"),
        ({"after_timestamp": 0}, "12345"),
        ({"after_timestamp": 50}, ""),
        ({"after_timestamp": 4, "num_recent_events": 3}, "45"),
        ({"after_timestamp": 2, "num_recent_events": 1}, "5"),
    ],
)
async def test_a_config_selects_events_and_the_state_stays_whole(sessions, config, expected):
    session = await create(sessions)
    for n in range(1, 6):
        await sessions.append_event(session, event(str(n), {f"k{n}": n}, timestamp=n))
    found = await get(sessions, **config)
    assert ("".join(texts(found)), len(found.state)) == (expected, 5)
    await sessions.append_event(found, event("6"))
    assert "".join(texts(await get(sessions))) == "123456"


async def test_lists_have_state_and_no_events_and_are_ordered_by_update(sessions):
    assert await listed(sessions) == await listed(sessions, "ann") == []
    first = await create(sessions, "a", {"n": 1, "app:n": [0], "user:n": "ann"})
    await create(sessions, "c", {"n": 2, "user:n": "annie"}, user="annie")
    await create(sessions, "b", {"n": 3})
    await create(sessions, "d", app="shopping")
    await sessions.append_event(first, event())
    everyone = await listed(sessions)
    assert [(each.user_id, each.id, each.events, each.state) for each in everyone] == [
        ("annie", "c", [], {"n": 2, "app:n": [0], "user:n": "annie"}),
        ("ann", "b", [], {"n": 3, "app:n": [0], "user:n": "ann"}),
        ("ann", "a", [], {"n": 1, "app:n": [0], "user:n": "ann"}),
    ]
    assert await listed(sessions, "ann") == everyone[1:]
    assert await listed(sessions, "") == []


async def test_a_stale_object_stores_nothing(sessions):
    old = await create(sessions)
    await sessions.append_event(await get(sessions), event("first"))
    with pytest.raises(StaleSessionError, match="stale"):
        await sessions.append_event(old, event("second", {"a": 1, "app:a": 1, "user:a": 1}))
    stored = await get(sessions)
    assert (texts(stored), stored.state, old.events, old.state) == (["first"], {}, [], {})


async def test_one_writer_is_not_stale_with_equal_timestamps(sessions):
    session = await create(sessions)
    for text in "abc":
        await sessions.append_event(session, event(text, timestamp=7))
    assert sorted(texts(await get(sessions))) == ["a", "b", "c"]


async def test_a_change_of_shared_state_makes_no_other_session_stale(sessions):
    one, two = await create(sessions, "one"), await create(sessions, "two")
    await sessions.append_event(one, event(delta={"user:a": 1, "app:a": 1}))
    await sessions.append_event(two, event(delta={"user:b": 2, "app:a": 2}))
    assert (await get(sessions, "one")).state == {"user:a": 1, "user:b": 2, "app:a": 2}


async def test_a_session_from_json_is_accepted_while_it_is_current(sessions):
    session = await create(sessions)
    for text in "ab":
        before = session.model_dump_json()
        session = Session.model_validate_json(before)
        await sessions.append_event(session, event(text))
        with pytest.raises(StaleSessionError):
            await sessions.append_event(Session.model_validate_json(before), event("late"))
    bare = Session.model_validate_json((await get(sessions, num_recent_events=0)).model_dump_json())
    await sessions.append_event(bare, event("c"))
    assert texts(await get(sessions)) == ["a", "b", "c"]


async def test_an_append_does_not_create_a_session(sessions):
    deleted = await create(sessions)
    await delete(sessions)
    for session in (deleted, Session(id="s", app_name="shop", user_id="ann")):
        with pytest.raises(SessionNotFoundError):
            await sessions.append_event(session, event())
    assert await get(sessions) is None


needs_pages = pytest.mark.skipif(
    not hasattr(BaseSessionService, "list_sessions_advanced"), reason="pages came with ADK 2.18"
)


@needs_pages
async def test_pages_begin_with_the_newest_session(sessions):
    async def page(user=None, **config):
        config = base_session_service.ListSessionsConfig(**config)
        found = await sessions.list_sessions_advanced(app_name="shop", user_id=user, config=config)
        return "".join(each.id for each in found.sessions), found.next_page_token

    assert await page(page_size=1) == ("", None)
    for user, name in [("ann", "a"), ("ann", "b"), ("ann", "c"), ("bob", "d")]:
        await create(sessions, name, user=user)
    assert await page() == await page(page_size=4) == ("dcba", None)
    assert await page("ann", page_size=3) == ("cba", None)
    first, token = await page(page_size=2)
    await create(sessions, "e")
    await delete(sessions, "c")
    assert (first, await page(page_token=token)) == ("dc", ("ba", None))
    for user, wrong in [("ann", token), (None, "nonsense"), (None, "W10=")]:
        with pytest.raises(ValueError, match="token"):
            await page(user, page_token=wrong)


@needs_pages
async def test_next_pages_need_no_new_list_and_equal_those_of_another_service(service, other):
    def page(sessions, token=None):
        config = base_session_service.ListSessionsConfig(page_size=2, page_token=token)
        return sessions.list_sessions_advanced(app_name="shop", config=config)

    made = {name: await create(service, name, {"name": name, "user:n": 1, "app:n": 2}) for name in "abcdefgh"}
    token, pages = (await page(service)).next_page_token, []
    await service.append_event(made["e"], event())
    await delete(service, "c")
    with patch.object(service, "list_sessions", wraps=service.list_sessions) as listing:
        while token:
            own = await page(service, token)
            assert own.sessions == (await page(other, token)).sessions
            pages.append("".join(each.id for each in own.sessions))
            token = own.next_page_token
    assert (pages, listing.call_count) == (["fd", "ba"], 0)
