"""Calls of several connections that are handled together."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from tallystick.v1 import calls_pb2
from tallystick_node.api import limits
from tallystick_node.api.call_dispatch import CallDispatch, CallLimit, Methods
from tallystick_node.api.calls import Method, Together
from tests.unit.client.rpc.call_server import Echo, group_key
from tests.wait import until

PATH = "/test.Echo/Group"


class Connection:
    """A client's connection without its transport."""

    def __init__(self, methods: Methods, name: str) -> None:
        caller = SimpleNamespace(peer=name, auth_context={}, metadata=(), principal=None)
        self.calls = CallDispatch(methods, caller, lambda: None)
        self.name = name
        self.sent = 0

    def send(self, *requests: bytes, timeout_ms: int = 60_000) -> None:
        message = calls_pb2.CallsRequest()
        for request in requests:
            self.sent += 1
            message.calls.add(id=self.sent, method=PATH, request=request, timeout_ms=timeout_ms)
        self.calls.start(message)

    async def answers(self, count: int) -> list[bytes]:
        """The next responses, in the order of their calls."""
        results: dict[int, bytes] = {}
        complete = 0
        while complete < count:
            await until(lambda: self.calls.has_results)
            for result in self.calls.next_message().results:
                results[result.id] = results.get(result.id, b"") + result.response
                complete += not result.more
        return [results[call_id] for call_id in sorted(results)]


class Peers(Echo):
    """Also records whose calls were handled together."""

    def __init__(self) -> None:
        super().__init__()
        self.peers: list[list[str]] = []
        self.groups_cancelled = 0

    async def together(self, requests, contexts):
        self.peers.append([context.peer() for context in contexts])
        try:
            return await super().together(requests, contexts)
        except asyncio.CancelledError:
            self.groups_cancelled += 1
            raise


@pytest.fixture
async def node():
    echo, limit = Peers(), CallLimit(100_000)
    together = Together(group_key, echo.together)
    methods = Methods({PATH: Method(echo.handle, bytes, bytes)}, {PATH: together}, limit)
    yield SimpleNamespace(echo=echo, limit=limit, methods=methods, connect=lambda name: Connection(methods, name))
    echo.release.set()
    await until(lambda: not methods.groups._queues)
    assert (limit._calls, limit.clients) == (0, 0)


async def test_calls_that_arrive_together_are_handled_together(node) -> None:
    a, b, c = map(node.connect, "abc")
    a.send(b"x1", b"x2", b"missing")
    b.send(b"x3")
    c.send(b"x4", b"x5")
    assert await a.answers(3) == [b"x1", b"x2", b""]
    assert await b.answers(1) == [b"x3"]
    assert await c.answers(2) == [b"x4", b"x5"]
    assert node.echo.groups == [[b"x1", b"x2", b"x3", b"x4", b"x5"]]
    assert node.echo.peers == [["a", "a", "b", "c", "c"]]
    assert node.echo.single == [b"missing"]


async def test_only_the_first_single_call_of_an_idle_node_waits_for_no_group(node) -> None:
    clients = [*map(node.connect, "abc")]
    for each in clients:
        each.send(b"x")
    assert [await each.answers(1) for each in clients] == [[b"<x>"], [b"x"], [b"x"]]
    assert node.echo.peers == [["b", "c"]]


async def test_calls_whose_key_names_the_client_are_not_mixed(node) -> None:
    a, b = map(node.connect, "ab")
    a.send(b"own1", b"own2")
    b.send(b"own3", b"own4")
    assert await a.answers(2) + await b.answers(2) == [b"own1", b"own2", b"own3", b"own4"]
    assert node.echo.peers == [["a", "a"], ["b", "b"]]


async def test_clients_take_turns(node) -> None:
    greedy, *others = map(node.connect, "abcd")
    greedy.send(*[b"x"] * 1000)
    for each in others:
        each.send(b"x")
    for each in others:
        assert await each.answers(1) == [b"x"]
    assert {"b", "c", "d"} <= set(node.echo.peers[0])
    await greedy.answers(1000)


async def test_calls_of_a_busy_client_do_not_delay_others(node) -> None:
    greedy, other = map(node.connect, "ab")
    greedy.send(*[b"wait"] * 2000)
    await until(lambda: len(node.echo.groups) == limits.GROUPS)
    other.send(b"wait", b"wait")
    await until(lambda: len(node.echo.groups) == limits.GROUPS + 1)
    assert node.echo.peers[-1] == ["b", "b"]
    node.echo.release.set()
    assert await greedy.answers(2000) == [b"wait"] * 2000
    assert await other.answers(2) == [b"wait"] * 2


async def test_a_group_ends_only_when_all_its_connections_have(node) -> None:
    a, b = map(node.connect, "ab")
    a.send(b"wait1", b"wait2")
    b.send(b"wait3")
    await until(lambda: node.echo.groups)
    a.calls.cancel()
    await asyncio.sleep(0)
    assert not node.echo.groups_cancelled
    node.echo.release.set()
    assert await b.answers(1) == [b"wait3"]
    assert not a.calls.has_results
    node.echo.release.clear()
    a, b = map(node.connect, "ab")
    a.send(b"wait1", b"wait2")
    b.send(b"wait3")
    await until(lambda: len(node.echo.groups) == 2)
    a.calls.cancel()
    b.calls.cancel()
    await until(lambda: node.echo.groups_cancelled == 1)


async def test_a_connection_that_ends_takes_its_waiting_calls_with_it(node) -> None:
    a, b = map(node.connect, "ab")
    a.send(b"x1", b"x2")
    b.send(b"x3", b"x4")
    a.calls.cancel()
    assert await b.answers(2) == [b"x3", b"x4"]
    assert node.echo.groups == [[b"x3", b"x4"]]


async def test_a_group_has_at_most_so_many_bytes(node) -> None:
    a, b = map(node.connect, "ab")
    large = b"x" * (limits.TOGETHER_BYTES // 2)
    a.send(large, large, large)
    b.send(large, b"x")
    assert await a.answers(3) == [large] * 3
    assert await b.answers(2) == [large, b"x"]
    assert all(sum(map(len, group[:-1])) < limits.TOGETHER_BYTES for group in node.echo.groups)
    assert len(node.echo.groups) + len(node.echo.single) > 1


async def test_a_call_with_little_time_does_not_wait_for_others(node) -> None:
    a, b = map(node.connect, "ab")
    a.send(b"x1", timeout_ms=int(limits.TOGETHER_FROM_S * 1000) - 1)
    b.send(b"x2", b"x3")
    assert await a.answers(1) == [b"<x1>"]
    assert await b.answers(2) == [b"x2", b"x3"]
    assert node.echo.groups == [[b"x2", b"x3"]]
