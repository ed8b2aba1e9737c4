"""Listings and watches show what the caller may read, and nothing else."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import aclosing

import pytest
import pytest_asyncio
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tallystick import Denied, RetentionPolicy, ops
from tallystick.v1 import (
    common_pb2,
    context_pb2,
    context_pb2_grpc,
    lease_pb2,
    lease_pb2_grpc,
    reads_pb2,
    reads_pb2_grpc,
    state_pb2,
    state_pb2_grpc,
)
from tests.cluster.harness.access import AccessCluster, grant

pytestmark = pytest.mark.asyncio(loop_scope="module")

QUESTIONS = "tallystick.questions/"
NAMES = sorted(
    {"ann", "ann/a", "ann2", "t", "tz", "tallystick.x", "u"}
    | {first + "".join(rest) for first in "ab" for size in range(3) for rest in itertools.product("a/", repeat=size)}
)
STORED = [name for number, name in enumerate(NAMES) if number % 5 != 3]
ASKERS = STORED[::2]

PATTERNS = st.lists(
    st.sampled_from([*NAMES, *(f"{name}*" for name in NAMES), "{me}", "{me}/*", "*", f"{QUESTIONS}*"]), max_size=5
)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory):
    async with AccessCluster(tmp_path_factory.mktemp("listings"), node_ids=("a",)) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(node):
    return await node.begin()


def matches(patterns, name):
    """The model."""
    filled = [pattern.replace("{me}", "ann") for pattern in patterns]
    return any(name.startswith(each[:-1]) if each.endswith("*") else name == each for each in filled)


async def paged(call, request, items_of, after_of):
    """All items of a listing. Each page but the last is full, and `more` is exact."""
    found = []
    while True:
        page = await call(request)
        items = list(items_of(page))
        assert items or not found
        found += items
        if not page.more:
            assert len(items) <= request.limit
            return found
        assert len(items) == request.limit
        request.MergeFrom(type(request)(after=after_of(items[-1])))


async def fill(admin):
    for name in STORED:
        agent = admin.agent(name)
        await agent.append(ops.set("/name", name))
        async with agent.lease(), (await agent.fork("side")).lease():
            await admin.create_context(name)
    for name, id_ in itertools.product(ASKERS, ("q1", "q2")):
        with pytest.raises(TimeoutError):
            await admin.agent(name).ask("?", id=id_, timeout_s=0)
    async with admin.agent(STORED[0]).pause():
        pass


async def replay(channel, namespace, prefix, start):
    """The events up to a new one of the context `zz`, or of a question of the agent `zz`."""
    request = state_pb2.WatchRequest(namespace=namespace, after=start, agent_prefix=prefix or None)
    call, events = state_pb2_grpc.StateServiceStub(channel).Watch(request), []
    async for response in call:
        for event in response.events:
            if event.context.name == "zz" or event.agent.agent.endswith("/last"):
                call.cancel()
                return events
            events.append((event.agent.agent, event.context.name))
    raise AssertionError("the watch has ended")


@pytest.mark.long
async def test_listings_and_watches_agree_with_a_model(cluster):
    namespace = cluster.namespace
    async with (
        cluster.connect() as admin,
        cluster.connect_as("ann") as ann,
        cluster.channel("ann", cluster.endpoint("a")) as channel,
    ):
        state = state_pb2_grpc.StateServiceStub(channel)
        await cluster.set_rules(grant("ann", "read", namespace))
        start = (await state.ListAgents(state_pb2.ListAgentsRequest(namespace=namespace))).header.revision
        await fill(admin)
        owners = {
            info.name: (await admin.agent(info.name).read()).state["question"]["agent"]
            async for info in admin.agents(prefix=QUESTIONS)
        }
        await admin.create_context("zz")
        with pytest.raises(TimeoutError):
            await admin.agent("zz").ask("?", id="last", timeout_s=0)
        every_event = await replay(channel, namespace, "", start)

        async def check(agents, contexts, answers, prefix, after, limit):
            await cluster.set_rules(
                grant("ann", "read", namespace, agents=[*agents, "zz"], contexts=[*contexts, "zz"]),
                grant("ann", "answer", namespace, agents=[*answers, "zz"]),
                grant("ann", ["write", "delete"], namespace),
                grant("ann", "read", "other"),
            )
            asked = {"namespace": namespace, "prefix": prefix, "limit": limit}

            def expected(patterns):
                return [name for name in STORED if name.startswith(prefix) and name > after and matches(patterns, name)]

            def plain(names):
                hidden = ("zz", QUESTIONS, "tallystick.pauses/") if "*" in agents else ("zz",)
                return [name for name in names if not name.startswith(hidden)]

            async def list_agents(**fields):
                request = state_pb2.ListAgentsRequest(**fields)
                listed = await paged(state.ListAgents, request, lambda page: page.agents, lambda info: info.agent.agent)
                return [info.agent.agent for info in listed]

            assert plain(await list_agents(**asked, after=after)) == expected(agents)

            request = context_pb2.ListContextsRequest(**asked, after=after)
            call = context_pb2_grpc.ContextServiceStub(channel).ListContexts
            listed = await paged(call, request, lambda page: page.contexts, lambda info: info.context.name)
            assert plain(info.context.name for info in listed) == expected(contexts)

            request = lease_pb2.ListLeasesRequest(**asked, after=common_pb2.AgentRef(agent=after, branch="side"))
            call = lease_pb2_grpc.LeaseServiceStub(channel).ListLeases
            listed = await paged(call, request, lambda page: page.leases, lambda info: info.agent)
            assert plain(info.agent.agent for info in listed) == sorted(2 * expected(agents))

            request, names = reads_pb2.ListStatesRequest(**asked, after=after), []
            while True:
                page = await reads_pb2_grpc.ReadServiceStub(channel).ListStates(request)
                names += [each.agent for each in page.states]
                request.after = page.next_after
                if not page.next_after:
                    break
                assert len(page.states) == limit
            assert plain(names) == expected(agents)

            overview = await ann.overview(prefix=prefix, after=after, limit=limit)
            counted = [name for name in STORED if name.startswith(prefix) and matches(agents, name)]
            waiting = sum(name in ASKERS for name in counted)
            assert overview.counts["idle"] == len(counted) - waiting
            assert overview.counts["waiting"] == waiting + "zz".startswith(prefix)
            assert plain(each.name for each in overview.agents) == expected(agents)[:limit]

            questions = [name for name, owner in owners.items() if matches(agents + answers, owner)]
            listed = await list_agents(namespace=namespace, prefix=QUESTIONS, limit=limit)
            assert [name for name in listed if not name.endswith("/last")] == questions
            assert sorted([each.agent async for each in ann.questions()]) == sorted([*map(owners.get, questions), "zz"])
            assert sorted(agent for agent, _ in await replay(channel, namespace, QUESTIONS, start)) == questions

            assert await replay(channel, namespace, "", start) == [
                (agent, context)
                for agent, context in every_event
                if (
                    matches(contexts, context)
                    if context
                    else "*" in agents or (agent in STORED and matches(agents, agent))
                )
            ]

        loop = asyncio.get_running_loop()

        @settings(max_examples=50, deadline=None, database=None, suppress_health_check=list(HealthCheck))
        @given(
            PATTERNS,
            PATTERNS,
            PATTERNS,
            st.just("") | st.sampled_from(NAMES),
            st.just("") | st.sampled_from(NAMES),
            st.integers(1, 4),
        )
        def examples(agents, contexts, answers, prefix, after, limit):
            asyncio.run_coroutine_threadsafe(check(agents, contexts, answers, prefix, after, limit), loop).result(60)

        await asyncio.to_thread(examples)


async def test_namespaces_are_those_with_a_grant_to_read(cluster):
    base = cluster.namespace
    for suffix in ("-a", "-ab", "-b1", "-b2", "-c", "-d"):
        async with cluster.connect(base + suffix) as admin:
            await (admin.create_context("x") if suffix == "-b2" else admin.agent("x").append(ops.set("/n", 1)))
    await cluster.set_rules(
        grant("ann", "read", f"{base}-a", agents=["x"]),
        grant("ann", "read", f"{base}-b*"),
        grant("ann", "write", f"{base}-c"),
        grant("ann", "read", f"{base}-empty"),
    )
    async with cluster.channel("ann", cluster.endpoint("a")) as channel, cluster.connect_as("bob") as bob:
        for limit in (1, 2, 3, 4):
            call, request = (
                state_pb2_grpc.StateServiceStub(channel).ListNamespaces,
                state_pb2.ListNamespacesRequest(limit=limit),
            )
            assert await paged(call, request, lambda page: page.namespaces, str) == [
                f"{base}-{end}" for end in ("a", "b1", "b2")
            ]
        assert [name async for name in bob.namespaces()] == []
        for listing in (bob.agents(), bob.states(), bob.leases(), bob.contexts(), bob.watch(), bob.questions()):
            with pytest.raises(Denied, match="lacks the right `read` to anything in namespace"):
                await anext(listing)


async def test_a_grant_with_many_names_lists_them_all(cluster):
    names = [f"n{number:04}" for number in range(600)]
    await cluster.set_rules(grant("ann", "read", cluster.namespace, agents=names))
    async with cluster.connect() as admin, cluster.connect_as("ann") as ann:
        for name in (names[0], "n0000x", names[300], names[-1]):
            await admin.agent(name).append(ops.set("/n", 1))
        assert [info.name async for info in ann.agents()] == [names[0], names[300], names[-1]]


async def test_a_dry_run_filters_nothing(cluster):
    await cluster.set_rules(grant("ann", "read", cluster.namespace, agents=["a"]), mode="log")
    async with cluster.connect() as admin, cluster.connect_as("ann") as ann:
        start = (await admin.agent("a").append(ops.set("/n", 1))).revision
        async with admin.agent("b").lease():
            await admin.create_context("c")
        await admin.agent("b").append(ops.set("/n", 1))
        assert [info.name async for info in ann.agents()] == [each.name async for each in ann.states()] == ["a", "b"]
        assert [info.agent async for info in ann.leases()] == ["b"]
        assert [info.name async for info in ann.contexts()] == ["c"]
        async with aclosing(ann.watch(after=start)) as events:
            assert (await anext(events)).agent == "b"


async def test_an_open_watch_follows_its_grant(cluster):
    async def may_read(*agents):
        await cluster.set_rules(grant("ann", "read", cluster.namespace, agents=list(agents)))

    await may_read("a")
    async with cluster.connect() as admin, cluster.connect_as("ann") as ann, asyncio.timeout(30):
        start = (await admin.agent("start").append(ops.set("/n", 1))).revision

        async def seen(*written):
            for name in written:
                await admin.agent(name).append(ops.set("/n", 1))
            return (await anext(events)).agent

        async with aclosing(ann.watch(after=start)) as events:
            assert await seen("b", "a") == "a"
            await may_read("a", "b")
            assert await seen("c", "b") == "b"
            await may_read("c")
            assert await seen("a", "b", "c") == "c"
            await cluster.set_rules()
            with pytest.raises(Denied):
                await seen("c")


async def test_events_of_the_namespace_follow_the_rights_of_their_reads(cluster):
    namespace = cluster.namespace
    await cluster.set_rules(grant("ann", "read", namespace, agents=["*"]), grant("bob", "read", namespace))
    async with cluster.connect() as admin, asyncio.timeout(30):
        start = (await admin.agent("a").append(ops.set("/n", 1))).revision
        await admin.team().checkpoint("all")
        await admin.team().delete_checkpoint("all")
        await admin.create_context("plan")
        await admin.schemas.register("event note", {"type": "object"})
        await admin.retention.set(RetentionPolicy())
        await admin.agent("a").append(ops.set("/n", 2))
        kinds = {}
        for name, count in (("ann", 3), ("bob", 6)):
            async with cluster.connect_as(name) as client, aclosing(client.watch(after=start)) as events:
                kinds[name] = [type(await anext(events)).__name__ for _ in range(count)]
    assert kinds["ann"] == kinds["bob"][3:]
    assert kinds["ann"][-1] == "MutationEvent"


async def test_the_cursor_passes_hidden_events(cluster):
    await cluster.set_rules(grant("ann", "read", cluster.namespace, agents=["a"]))
    async with cluster.connect() as admin, cluster.channel("ann", cluster.endpoint("a")) as channel:
        first, last = [(await admin.agent("b").append(ops.set("/n", n))).revision for n in (1, 2)]
        after = common_pb2.Revision(group=first.group, position=first.position)
        call = state_pb2_grpc.StateServiceStub(channel).Watch(
            state_pb2.WatchRequest(namespace=cluster.namespace, after=after), timeout=30
        )
        response = await call.read()
        call.cancel()
    assert not response.events
    assert response.cursor.position >= last.position
