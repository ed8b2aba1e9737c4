"""The parts of the local cluster that need no nodes: links, waiting, and what is refused before anything starts."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from itertools import permutations

import pytest

from tallystick.testing.link_rules import CLIENT_ENDS_MAX, End
from tallystick.testing.local_cluster import LocalCluster
from tallystick.testing.network import CLIENTS, LocalNetwork
from tallystick.testing.node_process import LocalClusterError
from tallystick.testing.ports import FreeAddresses
from tallystick.testing.proxy import OutgoingProxy, Proxy
from tallystick.testing.sync_cluster import SyncLocalCluster
from tallystick.testing.wait import eventually

WITHIN_S = 5.0


def _links() -> LocalNetwork:
    addresses = {node_id: f"127.0.0.1:{number}" for number, node_id in enumerate("abcd", start=1)}
    return LocalNetwork(addresses, addresses, FreeAddresses())


def _cut(links: LocalNetwork) -> set[str]:
    """The ways that are held, as `from>to`."""
    held = set()
    for (opener, node), proxy in links._links.items():
        if proxy.forth.is_cut:
            held.add(f"{opener.place}>{node.place}")
        if opener.place != CLIENTS:
            assert proxy.back.is_cut == proxy.forth.is_cut
        elif proxy.back.is_cut:
            held.add(f"{node.place}>{CLIENTS}")
    return held


def _between(*groups: Sequence[str]) -> set[str]:
    pairs = permutations(groups, 2)
    return {f"{source}>{target}" for ours, theirs in pairs for source in ours for target in theirs}


@pytest.mark.parametrize(
    ("groups", "expected"),
    [
        ([["a"], ["b", "c", "d"]], _between("a", "bcd")),
        ([["a"]], _between("a", "bcd")),
        ([["a"], ["b"]], _between("a", "b", "cd")),
        ([["a", CLIENTS], ["b", "c", "d"]], _between(["a", CLIENTS], "bcd")),
        ([[CLIENTS]], _between([CLIENTS], "abcd")),
        ([["a", "b", "c", "d"]], set()),
    ],
)
async def test_a_partition_cuts_what_runs_between_groups(groups: list[list[str]], expected: set[str]) -> None:
    links = _links()
    links.partition(groups)
    assert _cut(links) == expected
    links.heal()
    assert _cut(links) == set()


async def test_a_cut_is_one_way() -> None:
    links = _links()
    links.cut("a", "b")
    links.cut(CLIENTS, "a")
    links.cut("b", CLIENTS)
    assert _cut(links) == {"a>b", f"{CLIENTS}>a", f"b>{CLIENTS}"}


async def test_links_come_and_go_with_their_node() -> None:
    links, fewer = _links(), _links()
    ports = FreeAddresses()
    await links.add("e", next(ports), next(ports))
    links.partition([["a", "e"]])
    assert _cut(links) == _between(["a", "e"], "bcd")
    await links.remove("e")
    await fewer.remove("d")
    fewer.partition([["a"]])
    assert _cut(fewer) == _between("a", "bc")
    with pytest.raises(ValueError, match="is not one of"):
        fewer.cut("a", "d")
    await links.stop()


class _Far:
    """Two servers, each of which says its address, and an outgoing proxy that leads to the first alone."""

    def __init__(self) -> None:
        self.ports = FreeAddresses()
        self.addresses = (next(self.ports), next(self.ports))
        self.link = Proxy("", self.addresses[0])
        self.proxy = OutgoingProxy(next(self.ports), {self.addresses[0]: self.link})

    async def ask(self, request: bytes) -> bytes:
        reader, writer = await asyncio.open_connection(*self.proxy.listen.split(":"))
        writer.write(request)
        try:
            return await asyncio.wait_for(reader.read(), WITHIN_S)
        except ConnectionResetError:
            return b""
        finally:
            writer.close()


@contextlib.asynccontextmanager
async def _far() -> AsyncIterator[_Far]:
    async def greet(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write("{}:{}".format(*writer.get_extra_info("sockname")).encode())
        writer.close()

    far = _Far()
    servers = [await asyncio.start_server(greet, *address.split(":")) for address in far.addresses]
    await far.proxy.start()
    try:
        yield far
    finally:
        await far.proxy.stop()
        await far.link.stop()
        for server in servers:
            server.close()


async def test_an_outgoing_proxy_connects_to_the_node_that_is_asked_for() -> None:
    async with _far() as far:
        assert not far.proxy.was_used
        target = far.addresses[0]
        answer = await far.ask(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n".encode())
        assert answer == f"HTTP/1.1 200 OK\r\n\r\n{target}".encode()
        assert far.proxy.was_used


async def test_an_outgoing_proxy_refuses_what_is_no_node() -> None:
    async with _far() as far:
        assert await far.ask(f"CONNECT {far.addresses[1]} HTTP/1.1\r\n\r\n".encode()) == b""
        assert await far.ask(f"GET {far.addresses[0]} HTTP/1.1\r\n\r\n".encode()) == b""
        assert await far.ask(b"x" * 100_000) == b""


async def test_an_outgoing_proxy_stops_while_a_request_is_incomplete() -> None:
    async with _far() as far:
        asked = asyncio.create_task(far.ask(b"CONNECT "))

        async def has_come() -> bool:
            return far.proxy.was_used

        await eventually(has_come, within_s=WITHIN_S, what="the connection is there")
        await far.proxy.stop()
        assert await asked == b""


@pytest.mark.slow
def test_no_two_clusters_get_the_same_port() -> None:
    program = """
from tallystick.testing.ports import FreeAddresses
ports = FreeAddresses()
print(*(next(ports) for _ in range(60)), flush=True)
input()
"""
    others = [
        subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        for _ in range(3)
    ]
    try:
        here = [FreeAddresses() for _ in range(60)]  # of 200 blocks: some draw the same at first
        drawn = [next(ports) for ports in here]
        for other in others:
            assert other.stdout is not None
            drawn += other.stdout.readline().split()
        assert len(drawn) == 60 + 3 * 60 and len(set(drawn)) == len(drawn)
    finally:
        for other in others:
            other.communicate("\n")


def test_ports_are_free_again_when_a_cluster_has_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another process may take a free port at once, so this looks at the socket that held it."""
    made: list[socket.socket] = []

    class Recorded(socket.socket):
        def bind(self, address) -> None:
            super().bind(address)
            made.append(self)

    ports = FreeAddresses()
    with monkeypatch.context() as patch:
        patch.setattr(socket, "socket", Recorded)
        next(ports)
    (holder,) = [each for each in made if each.fileno() != -1]
    with socket.socket() as probe, pytest.raises(OSError, match="in use"):
        probe.bind(("127.0.0.1", holder.getsockname()[1]))
    ports.close()
    assert holder.fileno() == -1


@pytest.mark.parametrize("groups", [[["a", "x"]], [["a"], ["a"]], ["ab"]])
async def test_a_wrong_partition_cuts_nothing(groups: list[list[str]]) -> None:
    links = _links()
    with pytest.raises(ValueError, match=r"x|named twice|list of names"):
        links.partition(groups)
    assert _cut(links) == set()


@pytest.mark.parametrize(("source", "target"), [("a", "x"), ("x", "a"), ("a", "a"), (CLIENTS, CLIENTS)])
async def test_a_link_that_is_not_there_cannot_be_cut(source: str, target: str) -> None:
    with pytest.raises(ValueError, match=r"is not one of|itself"):
        _links().cut(source, target)


class _Echo:
    """A server that remembers what came, and the proxy before it."""

    def __init__(self) -> None:
        ports = FreeAddresses()
        self.address = next(ports)
        self.heard = b""
        self.proxy = Proxy(next(ports), self.address)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(100):
                self.heard += data
                writer.write(data)
        writer.close()

    async def has_heard(self, expected: bytes) -> None:
        async def look() -> bool:
            return self.heard == expected

        await eventually(look, within_s=WITHIN_S, what=f"{expected!r} arrives")


@contextlib.asynccontextmanager
async def _echo() -> AsyncIterator[tuple[_Echo, asyncio.StreamReader, asyncio.StreamWriter]]:
    echo = _Echo()
    host, _, port = echo.address.rpartition(":")
    server = await asyncio.start_server(echo.serve, host, int(port))
    await echo.proxy.start()
    try:
        reader, writer = await asyncio.open_connection(*echo.proxy.listen.split(":"))
        writer.write(b"1")
        assert await asyncio.wait_for(reader.read(100), WITHIN_S) == b"1"
        yield echo, reader, writer
        writer.close()
    finally:
        await echo.proxy.stop()
        server.close()


async def test_what_is_held_back_on_the_way_out_arrives_late() -> None:
    async with _echo() as (echo, reader, writer):
        echo.proxy.cut(back=False)
        writer.write(b"2")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reader.read(100), 0.1)
        assert echo.heard == b"1"
        echo.proxy.heal()
        assert await asyncio.wait_for(reader.read(100), WITHIN_S) == b"2"


async def test_what_is_held_back_on_the_way_home_has_happened() -> None:
    async with _echo() as (echo, reader, writer):
        echo.proxy.cut(forth=False)
        writer.write(b"2")
        await echo.has_heard(b"12")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reader.read(100), 0.1)
        echo.proxy.heal()
        assert await asyncio.wait_for(reader.read(100), WITHIN_S) == b"2"


async def test_delayed_data_keeps_its_order_and_arrives_before_the_end_of_its_connection() -> None:
    async with _echo() as (echo, _, writer):
        echo.proxy.forth.set(is_cut=False, delay_s=(0.0, 0.05))
        for number in range(50):
            writer.write(bytes([number]))
            await asyncio.sleep(0.001)
        writer.write_eof()
        await echo.has_heard(b"1" + bytes(range(50)))


async def test_delayed_data_waits_for_a_later_cut_and_not_for_a_delay_that_has_ended() -> None:
    async with _echo() as (echo, reader, writer):
        echo.proxy.forth.set(is_cut=False, delay_s=(3600, 3600))
        writer.write(b"2")
        for _ in range(2):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(reader.read(100), 0.1)
            echo.proxy.forth.set(is_cut=True)
        await asyncio.to_thread(echo.proxy.heal)
        assert await asyncio.wait_for(reader.read(100), WITHIN_S) == b"2"


async def test_a_silent_link_passes_nothing_and_resets_its_connections_at_the_end() -> None:
    async with _echo() as (echo, reader, writer):
        echo.proxy.silence()
        echo.proxy.heal()
        writer.write(b"2")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reader.read(100), 0.1)
        await echo.proxy.wake()
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.wait_for(reader.read(100), WITHIN_S) == b""
        assert echo.heard == b"1"


async def test_a_silent_link_does_not_refuse_connections_to_a_node_that_is_gone() -> None:
    ports = FreeAddresses()
    proxy = Proxy(next(ports), next(ports))
    await proxy.start()
    proxy.silence()
    reader, writer = await asyncio.open_connection(*proxy.listen.split(":"))
    try:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reader.read(100), 0.1)
    finally:
        writer.close()
        await proxy.stop()


async def test_a_link_is_silent_until_both_its_nodes_have_power() -> None:
    links = _links()
    links.silence("a")
    links.silence("b")
    await links.wake("a")
    silent = {(one.place, other.place) for (one, other), link in links._links.items() if link.forth.is_silent}
    assert silent == {(CLIENTS, "b"), *(pair for pair in permutations("abcd", 2) if "b" in pair)}
    await links.stop()


def test_a_delay_concerns_one_direction_of_both_links_of_two_nodes() -> None:
    links = _links()
    with links.changing() as rules:
        rules.delay("a", "b", 2, 1)
        for most_s, least_s in ((1, 2), (-1, 0), (float("nan"), 0), (float("inf"), 0)):
            with pytest.raises(ValueError, match="least_s <= most_s"):
                rules.delay("a", "b", most_s, least_s)
    of_a, of_b = links._links[End("a"), End("b")], links._links[End("b"), End("a")]
    assert (of_a.forth.delay_s, of_a.back.delay_s, of_b.forth.delay_s, of_b.back.delay_s) == (
        (1, 2),
        None,
        None,
        (1, 2),
    )


def test_names_and_places_of_clients_are_checked() -> None:
    cluster = LocalCluster()
    with pytest.raises(ValueError, match="the place 'x' is not one of clients, a, b, c"):
        cluster.connect(place="x")
    for number in (*range(CLIENT_ENDS_MAX), 0):
        cluster.connect(name=f"client {number}")
    with pytest.raises(ValueError, match="at most 100 names"):
        cluster.connect(name="one more")


async def test_who_waits_in_vain_is_told_what_for() -> None:
    async def never() -> None:
        return None

    with pytest.raises(AssertionError, match=r"timed out after 0\.05 s waiting for: the moon"):
        await eventually(never, within_s=0.05, what="the moon")


@pytest.mark.parametrize("nodes", [0, 10, (), ("a", "a"), ("a", CLIENTS)])
def test_impossible_clusters(nodes: int | Sequence[str]) -> None:
    with pytest.raises(ValueError, match="nodes"):
        LocalCluster(nodes)


def test_a_cluster_that_is_not_open_says_so() -> None:
    with pytest.raises(LocalClusterError, match="not running"):
        LocalCluster().sync().heal()


def test_the_blocking_cluster_has_all_of_the_asyncio_one() -> None:
    other = {"sync", "links", "nodes"}  # what is not for users, or needs no twin
    for name, member in inspect.getmembers(LocalCluster):
        if name.startswith("_") or name in other:
            continue
        twin = getattr(SyncLocalCluster, name)
        if callable(member):
            assert list(inspect.signature(member).parameters) == list(inspect.signature(twin).parameters), name


@pytest.mark.slow
def test_the_plugin_loads_nothing_that_starts_nodes() -> None:
    code = "import sys, tallystick.testing.pytest_plugin as p; print([m for m in sys.modules if 'testing.' in m])"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60).stdout
    assert "tallystick.testing.pytest_plugin" in loaded
    assert not any(name in loaded for name in ("local_cluster", "local_processes", "sync_cluster", "pytest_async"))
