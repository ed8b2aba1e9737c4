"""The behaviour that the SDK tests for its own stores. They run the same tests, which checks them."""

import asyncio

import pytest
from a2a.server.cluster import ConcurrentTaskModificationError, TaskVersion, VersionedDatabaseTaskStore
from a2a.server.context import ServerCallContext
from a2a.server.tasks import InMemoryTaskStore
from a2a.types import Artifact, ListTasksRequest, Message, Part, Role, Task
from a2a.utils.errors import InvalidParamsError
from a2a.utils.task import encode_page_token
from sqlalchemy.ext.asyncio import create_async_engine

from tallystick.integrations.a2a import TallystickTaskStore
from tests.integrations.a2a.harness import ANN, BOB, CANCELED, COMPLETED, WAITING, WORKING, save, task

FIVE = [
    task("a", WAITING, context_id="x", seconds=10),
    task("b", WORKING, context_id="y", seconds=10),
    task("c", WAITING, context_id="x", seconds=20),
    task("d", WORKING, context_id="y"),
    task("e", COMPLETED, context_id="x"),
]


@pytest.fixture(params=["tallystick", "memory"])
def make(request, client):
    return InMemoryTaskStore if request.param == "memory" else lambda **options: TallystickTaskStore(client, **options)


@pytest.fixture
def plain(make):
    return make()


@pytest.fixture
async def five(plain):
    await asyncio.gather(*(plain.save(each, ANN) for each in FIVE))
    return plain


@pytest.fixture(params=["tallystick", "sqlite"])
async def versioned(request, store, tmp_path):
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/tasks.db")
    yield store if request.param == "tallystick" else VersionedDatabaseTaskStore(engine)
    await engine.dispose()


def ids(page):
    return "".join(each.id for each in page.tasks)


async def test_a_task_is_saved_replaced_and_deleted(plain):
    assert await plain.get("t", ANN) is None
    for saved in (task(parts=["a", "b"]), task(state=COMPLETED, seconds=5), Task(id="t")):
        await plain.save(saved, ANN)
        assert await plain.get("t", ANN) == saved
    for _ in range(2):
        await plain.delete("t", ANN)
        assert await plain.get("t", ANN) is None


async def test_all_fields_come_back(plain):
    data = Part(metadata={"k": None})
    data.data.struct_value.update({"list": [1, "two", {"three": True}]})
    parts = [Part(text=""), Part(raw=b"\xff\0", filename="f", media_type="a/b"), Part(url="file:///f"), data]
    full = task(seconds=5)
    full.status.message.CopyFrom(Message(message_id="m2", role=Role.ROLE_AGENT, parts=parts))
    full.history.append(Message(message_id="m1", role=Role.ROLE_USER, parts=parts, reference_task_ids=["r"]))
    full.artifacts.extend([Artifact(artifact_id="a", name="n", parts=parts, metadata={"k": 1}), Artifact()])
    full.metadata.update({"nested": {"n": 1.5}})
    await plain.save(full, ANN)
    assert await plain.get("t", ANN) == full
    assert list((await plain.list(ListTasksRequest(), ANN)).tasks) == [full]


async def test_changes_of_an_object_are_not_stored_without_a_save(plain):
    saved = task()
    await plain.save(saved, ANN)
    saved.context_id = "changed"
    (await plain.get("t", ANN)).context_id = "changed"
    assert await plain.get("t", ANN) == task()


@pytest.mark.parametrize(
    ("params", "expected", "total"),
    [
        ({}, "cbaed", 5),
        ({"context_id": "none"}, "", 0),
        ({"context_id": "y"}, "bd", 2),
        ({"status": WORKING}, "bd", 2),
        ({"context_id": "x", "status": WAITING}, "ca", 2),
        ({"status_timestamp_after": {"seconds": 10}}, "cba", 3),
        ({"status_timestamp_after": {"seconds": 10, "nanos": 1}}, "c", 1),
        ({"status_timestamp_after": {}}, "cba", 3),
        ({"context_id": "x", "page_size": 1}, "c", 3),
        ({"page_size": 2, "page_token": encode_page_token("b")}, "ba", 5),
    ],
)
async def test_filters_and_order(five, params, expected, total):
    page = await five.list(ListTasksRequest(**params), ANN)
    assert (ids(page), page.total_size, page.page_size) == (expected, total, params.get("page_size", 50))
    assert bool(page.next_page_token) == (len(expected) < total)


@pytest.mark.parametrize("size", [1, 2, 5])
async def test_pages_and_their_tokens_are_those_of_the_sdk(five, size):
    reference = InMemoryTaskStore()
    for each in FIVE:
        await reference.save(each, ANN)
    params = ListTasksRequest(page_size=size)
    for _ in range(0, 5, size):
        page = await five.list(params, ANN)
        assert page == await reference.list(params, ANN)
        params.page_token = page.next_page_token
    assert params.page_token == ""


async def test_a_token_outlives_its_task(five):
    token = (await five.list(ListTasksRequest(page_size=2), ANN)).next_page_token
    await five.delete("b", ANN)
    assert ids(await five.list(ListTasksRequest(page_token=token), ANN)) == "aed"


@pytest.mark.parametrize("token", ["invalid", encode_page_token("unknown")])
async def test_a_wrong_token_is_refused(five, token):
    with pytest.raises(InvalidParamsError):
        await five.list(ListTasksRequest(page_token=token), ANN)


async def test_a_list_follows_updates(five):
    await five.save(task("a", COMPLETED, context_id="x", seconds=30), ANN)
    await five.save(task("b", WORKING, context_id="z", seconds=10), ANN)
    assert ids(await five.list(ListTasksRequest(status=COMPLETED), ANN)) == "ae"
    assert ids(await five.list(ListTasksRequest(context_id="z"), ANN)) == "b"


async def test_owners_see_only_their_tasks(plain):
    await plain.save(task(), ANN)
    for stranger in (BOB, ServerCallContext()):
        assert await plain.get("t", stranger) is None
        assert (await plain.list(ListTasksRequest(), stranger)).total_size == 0
        await plain.save(task(state=COMPLETED), stranger)
        await plain.delete("t", stranger)
    assert await plain.get("t", ANN) == task()


async def test_a_resolver_chooses_the_owner(make):
    shared = make(owner_resolver=lambda context: "everyone")
    await shared.save(task(), ANN)
    assert await shared.get("t", BOB) == task()


async def test_versions_ascend_and_a_stale_one_is_refused(versioned):
    versions = [TaskVersion.MISSING]
    for n in range(11):
        versions.append(await save(versioned, task(seconds=n), versions[-1]))
        assert versions[-1].is_after(versions[-2]) and not versions[-2].is_after(versions[-1])
    for stale in (versions[0], versions[-2]):
        with pytest.raises(ConcurrentTaskModificationError):
            await save(versioned, task(state=COMPLETED), stale)
    stored = await versioned.get("t", ANN)
    assert (stored.task, stored.version) == (task(seconds=10), versions[-1])


async def test_a_version_does_not_bring_a_deleted_task_back(versioned):
    version = await save(versioned, task())
    await versioned.delete("t", ANN)
    with pytest.raises(ConcurrentTaskModificationError):
        await save(versioned, task(), version)
    assert await versioned.get("t", ANN) is None


async def test_a_cancellation_needs_no_current_version(versioned):
    old = await save(versioned, task())
    current = await save(versioned, task(state=WAITING), old)
    assert (await save(versioned, task(state=CANCELED), old)).is_after(current)
    with pytest.raises(ConcurrentTaskModificationError):
        await save(versioned, task(state=COMPLETED), current)
    assert (await versioned.get("t", ANN)).task.status.state == CANCELED


@pytest.mark.parametrize("states", [[], [COMPLETED], [WORKING, COMPLETED], [WORKING, CANCELED]])
async def test_a_missing_or_finished_task_is_not_cancelled(versioned, states):
    version = TaskVersion.MISSING
    for state in states:
        version = await save(versioned, task(state=state), version)
    before = await versioned.get("t", ANN)
    with pytest.raises(ConcurrentTaskModificationError):
        await save(versioned, task(state=CANCELED), version)
    assert await versioned.get("t", ANN) == before
