"""Event streams of the HTTP API have each event once, from a few watches on the node."""

import asyncio
from contextlib import AsyncExitStack

import pytest

import tallystick
from tallystick import ops
from tallystick.http import limits
from tallystick.http.sharing import ReadQueue
from tallystick.http.watches import Watches
from tests.cluster.harness.cluster import Cluster
from tests.support.http_api import events, http_client, refusal, served
from tests.wait import until


async def count_up(agent, times, padding=""):
    for _ in range(times):
        await agent.append(ops.increment("/n"), ops.set("/padding", padding))


async def test_a_reader_that_keeps_reconnecting_gets_each_event_once(http, client):
    async with events(http, "events", agent="t/a") as stream:
        last_id = await stream.next_id()  # A reader that loses its connection before any event has an id too.
    writing = asyncio.gather(count_up(client.agent("t/a"), 120), count_up(client.agent("t/ab"), 120))
    seen = []
    while len(seen) < 120:
        async with events(http, "events", last_id, agent="t/a") as stream:
            seen += await stream.take(6)
        last_id = stream.last_id
    await writing

    assert [(event["type"], event["agent"], event["seq"]) for event in seen] == [
        ("mutation", "t/a", seq) for seq in range(1, 121)
    ]


async def test_streams_get_only_their_own_events_from_a_shared_watch(http, client):
    await client.agent("t/a").append(ops.set("/n", 0))
    revision = (await http.get("agents/t%2Fa/state")).json()["revision"]
    filters = ({"agent": "t/a"}, {"prefix": "t/a"}, {"prefix": "t"}, {})
    async with AsyncExitStack() as stack:
        streams = [await stack.enter_async_context(events(http, "events", after=revision, **each)) for each in filters]
        for name in ("u", "tt", "t/b", "t/ab"):
            await client.agent(name).append(ops.set("/n", 1))
        await client.agent("t/a").delete()
        found = [
            [event["agent"] for event in await each.take(n)] for each, n in zip(streams, (1, 2, 4, 5), strict=True)
        ]

    assert found == [["t/a"], ["t/ab", "t/a"], ["tt", "t/b", "t/ab", "t/a"], ["u", "tt", "t/b", "t/ab", "t/a"]]


async def test_a_slow_reader_catches_up_from_the_node(client, monkeypatch):
    monkeypatch.setattr(limits, "UNSENT_BYTES", 1000)
    watches, frames = Watches(client._calls, client.namespace, ReadQueue()), asyncio.Queue(1)
    following = asyncio.create_task(watches.follow("a", "", None, frames.put))
    await frames.get()
    await count_up(client.agent("a"), 30, "x" * 300)
    (subscription,) = watches._shared[""].by_agent["a"]
    await until(lambda: subscription._has_ended, "the reader is too slow")
    assert subscription._size_bytes < 2000

    seen = []
    while len(seen) < 30:
        seen += [int(part.split(b",")[0]) for part in (await frames.get()).split(b'"seq":')[1:]]
    following.cancel()
    await asyncio.wait([following])
    assert (seen, watches._shared) == (list(range(1, 31)), {})


async def test_a_cursor_that_cannot_be_resumed_is_refused(http, client):
    here = (await client.agent("a").append(ops.set("/n", 0))).revision

    assert refusal(await http.get(f"events?after={here.group + 1}.{here.position}")) == (410, "COMPACTED")
    assert refusal(await http.get("events?after=yesterday")) == (400, "INVALID_REQUEST")
    assert refusal(await http.get("events?agent=")) == (400, "INVALID_REQUEST")
    assert refusal(await http.get("events?agent=a b")) == (400, "INVALID_NAME")


async def test_streams_beyond_the_limit_are_refused(http, monkeypatch):
    monkeypatch.setattr(limits, "OPEN_STREAMS", 1)
    async with events(http, "events"):
        refused = await http.get("events")
        assert (await http.get("agents")).status_code == 200
    assert (refusal(refused), refused.headers["retry-after"]) == ((503, "OVERLOADED"), "1")


@pytest.mark.long
async def test_more_streams_than_a_node_has_places_survive_its_death(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "CATCH_UPS", 4)
    monkeypatch.setattr(limits, "SHARED_WATCHES", 2)
    async with AsyncExitStack() as stack:
        flags = ["--max-concurrent-calls=24"]
        cluster = await stack.enter_async_context(Cluster(tmp_path, node_ids=["a"], contexts=False, flags=flags))
        client = await stack.enter_async_context(cluster.connect(timeout_s=60))
        url = await stack.enter_async_context(served(tallystick.http.create_app(client, allow=lambda *_: True)))
        http = await stack.enter_async_context(http_client(url))
        names = [f"{number}/a" for number in range(40)]
        streams = [await stack.enter_async_context(events(http, "/v1/events", agent=name)) for name in names]

        cluster.kill("a")
        await cluster.start("a")
        for name in names:
            await count_up(client.agent(name), 2)

        for name, stream in zip(names, streams, strict=True):
            assert [(event["agent"], event["seq"]) for event in await stream.take(2)] == [(name, 1), (name, 2)]


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(limits, "START_S", 0.3)


async def test_without_a_node_a_call_gets_503_and_a_stream_an_event(tmp_path, impatient):
    async with Cluster(tmp_path, node_ids=["a"], contexts=False) as cluster, cluster.connect(timeout_s=0.3) as client:
        cluster.kill("a")
        async with served(tallystick.http.create_app(client, allow=lambda *_: True)) as url, http_client(url) as http:
            refused = await http.get("/v1/agents")
            async with events(http, "/v1/events") as stream:  # `EventSource` would give up at a 503.
                (problem,) = await stream.take()

    assert (refused.status_code, refused.headers["retry-after"]) == (503, "1")
    assert "127.0.0.1" not in refused.text
    assert (problem["event"], problem["status"], stream.last_id) == ("problem", 503, None)
