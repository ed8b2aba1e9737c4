"""Several writers, differences, large tasks, odd values, and the stream of events."""

import asyncio
import random
from contextlib import aclosing

import pytest
from a2a.server.cluster import ConcurrentTaskModificationError, TaskVersion, VersionedEvent
from a2a.types import Artifact, ListTasksRequest, Message, Part, Task, TaskArtifactUpdateEvent

import tallystick
from tallystick import RetentionPolicy
from tallystick.integrations.a2a import TallystickTaskStore, _stores, _tasks
from tests.integrations.a2a.harness import ANN, BOB, COMPLETED, WORKING, caller, log_bytes, save, task


def chunk(text):
    return TaskArtifactUpdateEvent(task_id="t", artifact=Artifact(artifact_id="a", parts=[Part(text=text)]))


def edit(changed, rng):
    """Changes a task in one of the ways that a difference has to express."""
    artifact = rng.choice(changed.artifacts) if changed.artifacts else changed.artifacts.add()
    text = str(rng.random())
    rng.choice(
        [
            lambda: artifact.parts.add(text=text),
            lambda: artifact.parts.add(),
            lambda: artifact.parts.insert(0, Part(text=text)),
            lambda: artifact.parts and artifact.parts.pop(),
            lambda: artifact.metadata.update({"n": text}),
            lambda: changed.artifacts.add(artifact_id=text),
            lambda: changed.artifacts.pop(0),
            lambda: changed.history.add(message_id=text),
            lambda: changed.history and changed.history.pop(0),
            lambda: changed.metadata.update({text: 1}),
            lambda: changed.metadata.SetInParent(),
            lambda: changed.ClearField(rng.choice(["metadata", "status", "history"])),
            lambda: setattr(changed.status, "state", rng.choice([WORKING, COMPLETED])),
            lambda: None,
        ]
    )()


async def test_of_two_writers_one_succeeds(store, other):
    version = TaskVersion.MISSING
    for n in range(2):
        drafts = [task(parts=[f"a{n}"]), task(parts=[f"b{n}"])]
        saves = [save(by, each, version) for by, each in zip((store, other), drafts, strict=True)]
        results = await asyncio.gather(*saves, return_exceptions=True)
        assert {type(each) for each in results} == {TaskVersion, ConcurrentTaskModificationError}
        stored = await other.get("t", ANN)
        version = stored.version
        assert stored.task == drafts[results.index(version)]


async def test_a_version_of_a_deleted_task_does_not_fit_its_successor(store, other):
    old = await save(store, task(parts=["old"]))
    await other.delete("t", ANN)
    new = await save(other, task(parts=["new"]))
    with pytest.raises(ConcurrentTaskModificationError):
        await save(store, task(parts=["old", "more"]), old)
    await save(store, task(parts=["old", "more"]), new)
    assert (await other.get("t", ANN)).task == task(parts=["old", "more"])


async def test_a_version_of_another_kind_of_store_is_refused(store):
    with pytest.raises(TypeError, match="not from a Tallystick store"):
        await save(store, task(), TaskVersion(3))


async def test_the_last_save_wins_after_any_edits_by_two_stores(client, store):
    rng, changed = random.Random(1), task()
    writers = [TallystickTaskStore(client), TallystickTaskStore(client)]
    for n in range(120):
        edit(changed, rng)
        await writers[n // 9 % 2].save(changed, ANN)
        assert (await store.get("t", ANN)).task == changed, n


async def test_a_chunk_costs_the_same_in_a_short_and_in_a_long_task(client):
    costs = []
    for length in (1, 2000):
        growing = task(str(length), parts=["x" * 20] * length)
        await TallystickTaskStore(client).save(growing, ANN)
        continuing = TallystickTaskStore(client)
        await continuing.get(growing.id, ANN)
        before = await log_bytes(client)
        for _ in range(5):
            growing.artifacts[0].parts.add(text="y" * 20)
            await continuing.save(growing, ANN)
        costs.append(await log_bytes(client) - before)
    assert costs[1] < costs[0] * 1.2 < 2000


async def test_a_slow_read_does_not_make_the_next_save_store_the_whole_task(store, client, monkeypatch):
    long, read = task(parts=["x" * 20_000]), _tasks.read
    versions = [await save(store, long)]

    async def overtaken(*arguments):
        stored = await read(*arguments)
        versions.append(await save(store, long, versions[-1]))
        return stored

    monkeypatch.setattr(_tasks, "read", overtaken)
    await store.get("t", ANN)
    before = await log_bytes(client)
    await save(store, long, versions[-1])
    assert await log_bytes(client) - before < 1000


async def test_replaced_content_does_not_pile_up_in_the_state(client):
    for n in range(20):
        plain = TallystickTaskStore(client)
        await plain.get("t", ANN)
        await plain.save(task(parts=[f"{n:40000}"]), ANN)
    assert len(str(await client.agent("a2a/ann/t").get_state())) < 450_000


async def test_a_task_grows_beyond_the_size_of_a_state(store, other):
    rng, growing = random.Random(1), task(parts=["start"])
    version = await save(store, growing)
    for size, count in ((3_000_000, 1), (15_000_000, 1), (40_000, 30), (3_000_000, 1)):
        growing.artifacts[0].parts.extend(Part(raw=rng.randbytes(size)) for _ in range(count))
        version = await save(store, growing, version)
    assert (await other.get("t", ANN)).task == growing


async def test_the_memory_for_tasks_is_limited(store, other, monkeypatch):
    monkeypatch.setattr(_tasks, "KNOWN_BYTES", 5000)
    versions = [await save(store, task(str(n))) for n in range(10)]
    assert 0 < len(store._tasks._known) < 5
    await save(store, task("0", COMPLETED), versions[0])
    assert "a2a/ann/0" not in store._tasks._known
    assert (await other.get("0", ANN)).task == task("0", COMPLETED)


async def test_any_text_is_an_id_or_an_owner(client):
    plain = TallystickTaskStore(client, prefix="p" * 40)
    texts = ["", "a", "a/b", "ü 😀", "x" * 1000, "x" * 1000 + "y"]
    pairs = [(each, each) for each in texts] + [("a", "b/a/b")]
    for owner, task_id in pairs:
        await plain.save(task(task_id, context_id=owner), caller(owner))
    for owner, task_id in pairs:
        assert await plain.get(task_id, caller(owner)) == task(task_id, context_id=owner)
        page = await plain.list(ListTasksRequest(), caller(owner))
        assert {(each.context_id, each.id) for each in page.tasks} == {each for each in pairs if each[0] == owner}
    with pytest.raises(tallystick.Invalid, match="prefix"):
        TallystickTaskStore(client, prefix="p" * 41)


async def test_values_that_json_lacks_or_that_look_like_references_are_kept(store, other):
    odd = Task.FromString(task(seconds=253402300799).SerializeToString() + b"\xf8\x07\x01")  # with an unknown field
    odd.metadata.update({"$payload": "0" * 64, "size_bytes": 1, "infinite": float("inf")})
    await save(store, odd)
    (found,) = (await other.list(ListTasksRequest(), ANN)).tasks
    assert found.SerializeToString(deterministic=True) == odd.SerializeToString(deterministic=True)


async def test_a_list_leaves_out_tasks_that_stop_matching_while_it_reads(client, monkeypatch):
    plain, read_all = TallystickTaskStore(client), _stores._read_all
    await asyncio.gather(*(plain.save(task(f"{n:02}"), ANN) for n in range(12)))

    async def late(*arguments):
        await plain.delete("11", ANN)
        await plain.save(task("10", COMPLETED), ANN)
        return await read_all(*arguments)

    monkeypatch.setattr(_stores, "_read_all", late)
    page = await plain.list(ListTasksRequest(status=WORKING), ANN)
    assert [int(each.id) for each in page.tasks] == list(reversed(range(10)))


async def test_retention_keeps_a_task_and_deletion_removes_it(store, other, client):
    version = await save(store, task(parts=["a"]))
    version = await save(store, task(parts=["a", "b"]), version, chunk("b"))
    await client.retention.set(RetentionPolicy(max_mutations=1))
    assert sum([done.mutations async for done in client.retention.run()]) > 0
    stored = await other.get("t", ANN)
    assert (stored.task, stored.version) == (task(parts=["a", "b"]), version)
    await store.delete("t", ANN)
    assert [each async for each in client.agents()] == []


async def test_a_subscriber_gets_earlier_and_later_events_until_the_deletion(store, other, monkeypatch):
    monkeypatch.setattr(_stores, "BATCH", 3)
    version = start = await save(store, task(), event=task())
    expected = []

    async def write(saved, event):
        nonlocal version
        version = await save(store, saved, version, event)
        expected.extend([VersionedEvent(event, version)] if event else [])

    await write(task(parts=["a"]), task(parts=["a"]))
    await write(task(parts=["a", "b"]), None)
    await write(task(parts=["c"]), chunk("c"))
    await write(task(), Message(message_id="m"))
    async with asyncio.timeout(60), aclosing(other.event_stream.subscribe("t", after=start, context=ANN)) as events:
        assert [await anext(events) for _ in range(3)] == expected
        for text in ("d", "e" * 3_000_000):
            waiting = asyncio.ensure_future(anext(events))
            await save(store, task(text[0]), event=chunk("another task"))
            await write(task(), chunk(text))
            assert await waiting == expected[-1]
        await store.delete("t", ANN)
        await save(store, task())
        assert [each async for each in events] == []


async def test_a_subscriber_gets_no_events_of_another_owner(store):
    events = store.event_stream.subscribe("t", after=TaskVersion.MISSING, context=BOB)
    async with asyncio.timeout(60), aclosing(events):
        waiting = asyncio.ensure_future(anext(events))
        version = await save(store, task(), event=chunk("for ann"))
        await save(store, task(), event=chunk("for bob"), context=BOB)
        assert (await waiting).event == chunk("for bob")
        assert [each async for each in store.event_stream.subscribe("t", after=version, context=caller("cy"))] == []


async def test_each_chunk_is_stored_and_followed_once_when_the_leader_is_killed(store, other, cluster):
    texts, leader = [str(n) for n in range(40)], await asyncio.to_thread(cluster.wait_for_leader)

    async def write(version):
        for n, text in enumerate(texts, 1):
            version = await save(store, task(parts=texts[:n]), version, chunk(text))

    start = await save(store, task())
    writing = asyncio.create_task(write(start))
    async with asyncio.timeout(120), aclosing(other.event_stream.subscribe("t", after=start, context=ANN)) as events:
        followed = [await anext(events)]
        await asyncio.to_thread(cluster.kill, leader)
        try:
            await writing
            followed += [await anext(events) for _ in texts[1:]]
        finally:
            await asyncio.to_thread(cluster.start, leader)
    assert [each.event for each in followed] == list(map(chunk, texts))
    assert (await other.get("t", ANN)).task == task(parts=texts)
