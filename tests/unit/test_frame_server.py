"""Frames over real connections: whole, in order, within their limits, and only with a ticket."""

import asyncio
import os
import socket
import sys

import pytest

from tallystick._common import frames
from tallystick._common.frames import FrameConnection, is_silent_by, open_frames
from tallystick_node.host import frame_server
from tallystick_node.host.frame_server import FrameServer
from tests.wait import until

HOST = "127.0.0.1"
LIMIT = 4 * 1024 * 1024


class End:
    """One end of a connection, with what it received."""

    def __init__(self):
        self.frames = []
        self.closed = asyncio.get_running_loop().create_future()
        self.connection = FrameConnection(LIMIT, self.frames.append, self.closed.set_result)

    def accept(self, connection):
        self.connection = connection
        connection.receive, connection.closed = self.frames.append, self.closed.set_result


@pytest.fixture
async def server():
    server = FrameServer(LIMIT, os.urandom)
    await server.start(HOST, 0, None)
    yield server
    await server.close()


async def connect(server):
    here, there = End(), End()
    await open_frames(here.connection, HOST, server.port, server.issue(there.accept))
    return here, there


async def test_frames_of_any_size_arrive_whole_and_in_order_both_ways(server):
    here, there = await connect(server)
    sent = [os.urandom(size) for size in (0, 1, 3, 4, 5, 70_000, 1_000_000, LIMIT, 2)]
    for frame in sent:
        here.connection.send(frame)
    await until(lambda: len(there.frames) == len(sent))
    assert there.frames == sent
    for frame in sent:
        there.connection.send(frame)
    await until(lambda: len(here.frames) == len(sent))
    assert here.frames == sent


async def test_frames_that_arrive_byte_by_byte_are_put_together(server):
    there = End()
    ticket = server.issue(there.accept)
    _, writer = await asyncio.open_connection(HOST, server.port)
    for frame in (ticket, b"one", b"", b"two"):
        for byte in len(frame).to_bytes(4, "little") + frame:
            writer.write(bytes([byte]))
            await asyncio.sleep(0)
    await until(lambda: len(there.frames) == 3)
    assert there.frames == [b"one", b"", b"two"]
    writer.close()


async def test_a_frame_over_the_limit_ends_the_connection(server):
    here, there = await connect(server)
    here.connection.send(b"before")
    here.connection.send(bytes(LIMIT + 1))
    async with asyncio.timeout(20):
        assert "the maximum is" in await there.closed
        await here.closed
    assert there.frames == [b"before"]
    assert not here.connection.is_open


async def test_half_a_frame_is_never_received(server):
    there = End()
    ticket = server.issue(there.accept)
    _, writer = await asyncio.open_connection(HOST, server.port)
    writer.write(len(ticket).to_bytes(4, "little") + ticket + (10).to_bytes(4, "little") + b"12345")
    await writer.drain()
    writer.close()
    async with asyncio.timeout(20):
        await there.closed
    assert there.frames == []


async def test_a_ticket_is_good_once(server):
    there, again = End(), End()
    ticket = server.issue(there.accept)
    await open_frames(End().connection, HOST, server.port, ticket)
    await until(lambda: there.connection.is_open)
    await open_frames(again.connection, HOST, server.port, ticket)
    async with asyncio.timeout(20):
        await again.closed


async def test_a_connection_without_a_good_ticket_is_closed(server, monkeypatch):
    here = End()
    await open_frames(here.connection, HOST, server.port, b"0" * 16)
    async with asyncio.timeout(20):
        await here.closed
    monkeypatch.setattr(frame_server, "TICKET_S", 0.05)
    reader, writer = await asyncio.open_connection(HOST, server.port)
    async with asyncio.timeout(20):
        assert await reader.read() == b""
    writer.close()


async def test_before_its_ticket_a_connection_may_bring_no_large_frame(server):
    reader, writer = await asyncio.open_connection(HOST, server.port)
    writer.write((17).to_bytes(4, "little"))
    async with asyncio.timeout(20):
        assert await reader.read() == b""
    writer.close()


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
async def test_a_server_for_all_addresses_of_ipv6_takes_ipv4_too():
    server = FrameServer(LIMIT, os.urandom)
    await server.start("::", 0, None)
    for host in (HOST, "::1"):
        there = End()
        await open_frames(End().connection, host, server.port, server.issue(there.accept))
        await until(lambda there=there: there.connection.is_open)
    await server.close()


async def test_a_host_with_several_addresses_has_one_port(monkeypatch):
    resolve = asyncio.get_running_loop().getaddrinfo

    async def both(_host, port, **options):
        return [info for host in (HOST, "127.0.0.2") for info in await resolve(host, port, **options)]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", both)
    server = FrameServer(LIMIT, os.urandom)
    await server.start("node-a", 0, None)
    monkeypatch.undo()
    for host in (HOST, "127.0.0.2"):
        there = End()
        await open_frames(End().connection, host, server.port, server.issue(there.accept))
        await until(lambda there=there: there.connection.is_open)
    await server.close()


async def test_connections_without_a_ticket_are_limited(server, monkeypatch):
    monkeypatch.setattr(frame_server, "MAX_WAITING", 2)
    first = [await asyncio.open_connection(HOST, server.port) for _ in range(2)]
    reader, third = await asyncio.open_connection(HOST, server.port)
    async with asyncio.timeout(20):
        assert await reader.read() == b""
    for writer in (third, first[0][1], first[1][1]):
        writer.close()
    await until(lambda: server._waiting == 0)
    await connect(server)


async def test_who_writes_faster_than_the_other_end_reads_can_wait(server):
    here, there = await connect(server)
    await until(lambda: there.connection.is_open)
    there.connection.pause_reading()
    sent = 0
    while not here.connection.is_full:
        here.connection.send(bytes(100_000))
        sent += 1
        await asyncio.sleep(0)
    waiting = asyncio.create_task(here.connection.writable())
    await asyncio.sleep(0.05)
    assert not waiting.done()
    there.connection.resume_reading()
    async with asyncio.timeout(20):
        await waiting
    await until(lambda: len(there.frames) == sent)


async def test_a_server_that_closes_ends_its_connections():
    server = FrameServer(LIMIT, os.urandom)
    await server.start(HOST, 0, None)
    here, there = await connect(server)
    await until(lambda: there.connection.is_open)
    async with asyncio.timeout(20):
        await server.close()
        await here.closed
        assert await there.closed == "the node is stopping"


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have no option for it")
async def test_a_program_that_does_not_read_keeps_its_connection(server):
    here, there = await connect(server)
    await until(lambda: there.connection.is_open)
    for end in (here, there):
        end.connection.set_timeouts(0.3)
    there.connection.pause_reading()
    for _ in range(20):  # more than the buffers of both ends have room for
        here.connection.send(bytes(1_000_000))
    await asyncio.sleep(1.5)
    assert here.connection.is_full
    assert not here.closed.done()
    there.connection.resume_reading()
    await until(lambda: len(there.frames) == 20)


@pytest.mark.parametrize(
    ("info", "silent"),
    [
        # Linux 6.1, TCP_INFO: the other machine has vanished, after 1.2 and 2.2 s without an answer
        ("010200020007aa01e01c0300000000000080000018020000" + 28 * "00" + "28050000c0040000", (True, False)),
        ("010200040007aa01e01c0300000000000080000018020000" + 28 * "00" + "18090000b0080000", (True, True)),
        # it answered all probes, the last one 2.4 s ago, and its program reads nothing
        ("010000000507aa00802c0300000000000080000018020000" + 28 * "00" + "1825000070090000", (False, False)),
        # it vanished after that
        ("010200020507aa00802c0300000000000080000018020000" + 28 * "00" + "a8380000001d0000", (True, True)),
    ],
)
def test_a_silent_machine_is_told_from_a_program_that_does_not_read(info, silent):
    assert (is_silent_by(bytes.fromhex(info), 1), is_silent_by(bytes.fromhex(info), 2)) == silent


async def test_a_connection_to_a_silent_machine_ends(server, monkeypatch):
    here, there = await connect(server)
    here.connection.set_timeouts(0.2)
    monkeypatch.setattr(frames, "_is_silent", lambda _socket, silent_s: silent_s == 0.2)
    async with asyncio.timeout(20):
        assert await here.closed == "the other machine has not answered for 0.2 s"
        await there.closed
