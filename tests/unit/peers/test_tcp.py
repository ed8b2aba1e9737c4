"""Peer messages over the separate TCP connection: in order, once, and with fallback to the gRPC stream."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import pytest

from tallystick._common.frames import FrameConnection, open_frames
from tallystick._generated.peer_pb2 import Frame, LinkStatus
from tallystick_node.host import frame_server
from tallystick_node.peers import tcp
from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.grpc_setup import PeerCredentials
from tallystick_node.peers.identity import certificate_name
from tallystick_node.peers.limits import FRAME_BYTES
from tallystick_node.peers.link import PeerLink
from tallystick_node.peers.send_queue import SendQueue
from tallystick_node.peers.tcp import IncomingTCP, address_of
from tallystick_node.runtime.real_host import RealHost
from tests.unit.peers.helpers import (
    DEADLINE_S,
    Authority,
    Incoming,
    Recorder,
    Relay,
    linked,
    local,
    numbered,
    read_credentials,
    serving,
    sized,
    watched_log,
)
from tests.unit.peers.test_refusals import RawLink, dialled
from tests.wait import until

NOWHERE = "127.0.0.1:1"


@asynccontextmanager
async def relayed(relay: Relay) -> AsyncIterator[Incoming]:
    """Node b, whose port for messages is found behind a relay; that for gRPC is not."""
    async with relay.open() as endpoint, serving("b", tcp=True, advertised=endpoint) as b:
        relay.target_port = b.tcp_port
        yield b


@pytest.mark.slow
async def test_a_connection_that_ends_within_a_frame_ends_the_link_and_the_next_one_begins_anew() -> None:
    relay, recorder = Relay(), Recorder()
    async with relayed(relay) as b, linked(local("a"), {"b": b.endpoint}, recorder) as links:
        await recorder.up("b")
        for number in range(3):
            links.send("b", numbered(number))
        await b.recorder.got("a", 3)
        relay.left_bytes = 30_000
        for number in range(3, 10):
            links.send("b", sized(number, 8_000))
        await recorder.down("b")
        await recorder.up("b", times=2)
        links.send("b", numbered(10))
        await b.recorder.until(lambda: 10 in b.recorder.received["a"])
        assert b.recorder.received["a"] == [0, 1, 2, 3, 4, 5, 10]
        assert links.counters["b"].tcp_connects == 2


async def test_what_waits_for_a_slow_peer_arrives_in_order() -> None:
    relay, recorder, count = Relay(), Recorder(), 4000
    async with relayed(relay) as b, linked(local("a"), {"b": b.endpoint}, recorder) as links:
        await recorder.up("b")
        relay.freeze()
        for number in range(count):
            links.send("b", sized(number, 5_000 if number < count / 2 else 10))
            if number % 50 == 0:
                await asyncio.sleep(0)
            if number == count * 3 // 4:
                relay.thaw()
        assert await b.recorder.got("a", count) == list(range(count))
        assert links.counters["b"].frames < count, "some had to wait, and were joined"


async def test_a_peer_that_reads_nothing_overflows() -> None:
    relay, recorder = Relay(), Recorder()
    async with relayed(relay) as b:
        link = PeerLink(local("a"), "b", b.endpoint, None, recorder, SendQueue(max_bytes=4_000_000), host=RealHost())
        running = asyncio.create_task(link.run())
        await recorder.up("b")
        tcp = link._tcp
        assert tcp is not None
        relay.freeze()
        for _ in range(200):  # 100 MB are more than any system buffers
            link.send(sized(1, 500_000))
            await asyncio.sleep(0)
        assert link.counters.overflows == 1
        await recorder.down("b")
        assert not tcp.connection.is_open
        relay.thaw()
        await recorder.up("b", times=2)
        running.cancel()
        await asyncio.wait({running})


async def test_who_is_removed_is_told_so_and_heard_no_more() -> None:
    recorder = Recorder()
    async with serving("b", tcp=True) as b, linked(local("a"), {"b": b.endpoint}, recorder) as links:
        await recorder.up("b")
        links.send("b", numbered(1))
        await b.recorder.got("a", 1)
        b.servicer.update(["b", "c"])
        links.send("b", numbered(2))
        await recorder.down("b")
        await recorder.until(lambda: ("removed", "b") in recorder.changes)
        assert b.recorder.received == {"a": [1]}


async def test_a_bad_frame_is_refused_by_name() -> None:
    recorder = Recorder()
    async with serving("b", tcp=True) as b, linked(local("a"), {"b": b.endpoint}, recorder) as links:
        await recorder.up("b")
        with watched_log() as log:
            tcp = links._links["b"]._tcp
            assert tcp is not None
            tcp.connection.send(b"\xff\xff")
            tcp.connection.send(Frame(messages=[numbered(9)]).SerializeToString())
            assert (await log.until("refused the connection of a peer"))["refusal"] == Refusal.BAD_FRAME
            assert "sent an invalid message" in str((await log.until("cannot connect to a peer"))["why"])
        await recorder.up("b", times=2)
        assert b.recorder.received == {}


@pytest.mark.parametrize("port", ["closed", "silent", "another service"])
async def test_where_tcp_is_not_to_be_had_messages_go_over_grpc(port: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "TCP_CONNECT_S", 0.2)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if port == "another service":
            writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        with contextlib.suppress(ConnectionError):
            await reader.read()
        writer.close()
        ended.set()

    ended, recorder = asyncio.Event(), Recorder()
    other = await asyncio.start_server(answer, "127.0.0.1", 0)
    endpoint = NOWHERE if port == "closed" else "127.0.0.1:{1}".format(*other.sockets[0].getsockname())
    async with other, serving("b", tcp=True, advertised=endpoint) as b:
        with watched_log() as log:
            async with linked(local("a"), {"b": b.endpoint}, recorder) as links:
                await recorder.up("b")
                logged = await log.until("messages to a peer go over gRPC: its TCP port cannot be reached")
                assert (logged["endpoint"], logged["peer_id"]) == (endpoint, "b") and logged["why"]
                for number in range(100):
                    links.send("b", numbered(number))
                assert await b.recorder.got("a", 100) == list(range(100))
                assert links.counters["b"].tcp_connects == 0
        if port != "closed":
            await asyncio.wait_for(ended.wait(), DEADLINE_S)


async def test_tcp_is_tried_again_at_the_next_dial() -> None:
    relay, recorder = Relay(1), Recorder()
    async with (
        relay.open() as endpoint,
        serving("b", tcp=True, advertised=endpoint) as b,
        linked(local("a"), {"b": b.endpoint}, recorder) as links,
    ):
        await recorder.up("b")
        assert links.transports == {"b": "grpc"}
        relay.target_port = b.tcp_port
        b.servicer.update(["b"])
        await recorder.down("b")
        b.servicer.update(["a", "b"])
        await recorder.up("b", times=2)
        assert links.transports == {"b": "tcp"}


async def _status(link: RawLink) -> LinkStatus:
    status = await link._call.read()
    assert isinstance(status, LinkStatus)
    return status


async def test_a_stream_whose_messages_come_both_ways_is_refused() -> None:
    async with serving("b", tcp=True) as b, dialled(b) as channel:
        for number, first in enumerate(("grpc", "tcp"), start=1):
            link, accepted = RawLink(channel), asyncio.Event()
            status = await _status(link)
            connection = FrameConnection(FRAME_BYTES, lambda _frame, accepted=accepted: accepted.set())
            await open_frames(connection, "127.0.0.1", b.tcp_port, status.frames_ticket)
            await asyncio.wait_for(accepted.wait(), DEADLINE_S)
            frame = Frame(messages=[numbered(number)])
            if first == "grpc":
                await link.send(frame)
                await b.recorder.got("a", number)
                connection.send(frame.SerializeToString())
            else:
                connection.send(frame.SerializeToString())
                await b.recorder.got("a", number)
                await link.send(frame)
            assert (await link.refused())[2]["refusal"] == Refusal.BAD_FRAME
            connection.abort("the test has ended")
        assert b.recorder.received == {"a": [1, 2]}


async def test_a_ticket_ends_with_its_stream_and_so_does_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frame_server, "TICKET_S", 10 * DEADLINE_S)
    async with serving("b", tcp=True) as b, dialled(b) as channel:
        older, ended = RawLink(channel), [asyncio.Event(), asyncio.Event()]
        tickets = [(await _status(older)).frames_ticket]
        connections = [
            FrameConnection(FRAME_BYTES, lambda _frame: None, lambda _why, each=each: each.set()) for each in ended
        ]
        newer = RawLink(channel)
        tickets.append((await _status(newer)).frames_ticket)
        await older.refused()
        port = b.servicer.frames_port
        assert port is not None
        await until(lambda: tickets[0] not in port.server._tickets, within_s=DEADLINE_S)
        for connection, ticket in zip(connections, tickets, strict=True):
            await open_frames(connection, "127.0.0.1", b.tcp_port, ticket)
        await asyncio.wait_for(ended[0].wait(), DEADLINE_S)
        connections[1].send(Frame(messages=[numbered(1)]).SerializeToString())
        await b.recorder.got("a", 1)
        newer._call.cancel()
        await asyncio.wait_for(ended[1].wait(), DEADLINE_S)


async def test_a_stream_ends_with_the_connection_that_brought_its_messages() -> None:
    async with serving("b", tcp=True) as b, dialled(b) as channel:
        link = RawLink(channel)
        connection = FrameConnection(FRAME_BYTES, lambda _frame: None)
        await open_frames(connection, "127.0.0.1", b.tcp_port, (await _status(link)).frames_ticket)
        connection.send(Frame(messages=[numbered(1)]).SerializeToString())
        connection.close()
        assert await asyncio.wait_for(link._call.code(), DEADLINE_S) == grpc.StatusCode.OK
        assert b.recorder.received == {"a": [1]}


async def test_who_gives_the_connection_up_unused_goes_on_over_grpc() -> None:
    async with serving("b", tcp=True) as b, dialled(b) as channel:
        link, accepted = RawLink(channel), asyncio.Event()
        connection = FrameConnection(FRAME_BYTES, lambda _frame: accepted.set())
        await open_frames(connection, "127.0.0.1", b.tcp_port, (await _status(link)).frames_ticket)
        await asyncio.wait_for(accepted.wait(), DEADLINE_S)
        port = b.servicer.frames_port
        assert port is not None
        connection.close()
        await until(lambda: not port.server._connections, within_s=DEADLINE_S)
        await link.send(Frame(messages=[numbered(1)]))
        assert await b.recorder.got("a", 1) == [1]


async def test_a_link_ends_with_its_connection_though_the_stream_goes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(IncomingTCP, "_closed", lambda _self, _reason: None)
    relay, recorder = Relay(), Recorder()
    async with relayed(relay) as b, linked(local("a"), {"b": b.endpoint}, recorder) as links:
        await recorder.up("b")
        relay.left_bytes = 1
        links.send("b", numbered(1))
        await recorder.up("b", times=2)


async def test_over_tls_nobody_gets_in_without_a_certificate(tmp_path: Path) -> None:
    authority = Authority()
    at_b, recorder = read_credentials(authority, "b", tmp_path), Recorder()
    async with serving("b", credentials=at_b, tcp=True) as b:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(tmp_path / "b-ca.pem")
        ended, port = asyncio.Event(), b.servicer.frames_port
        assert port is not None
        ticket = port.server.issue(lambda _connection: recorder.peer_connected("a"))
        connection = FrameConnection(FRAME_BYTES, lambda _frame: None, lambda _why: ended.set())
        with contextlib.suppress(OSError):  # in TLS 1.3 it shows after the handshake
            await open_frames(
                connection, "127.0.0.1", b.tcp_port, ticket, tls=context, server_name=certificate_name("b")
            )
            await asyncio.wait_for(ended.wait(), DEADLINE_S)
        assert recorder.changes == []


@pytest.mark.parametrize("named", ["b", "c"])
async def test_over_tls_the_port_must_be_the_peers(named: str, tmp_path: Path) -> None:
    """Where it shows the certificate of another node, messages go over gRPC."""
    authority = Authority()
    at_a, at_b, other = (read_credentials(authority, node_id, tmp_path) for node_id in ("a", "b", named))
    at_b, recorder = PeerCredentials(at_b.server, at_b.channel, other.tcp), Recorder()
    async with (
        serving("b", credentials=at_b, tcp=True) as b,
        linked(local("a"), {"b": b.endpoint}, recorder, at_a) as links,
    ):
        await recorder.up("b")
        links.send("b", numbered(1))
        assert await b.recorder.got("a", 1) == [1]
        assert links.transports == {"b": "tcp" if named == "b" else "grpc"}


def test_an_address_without_a_host_is_on_the_host_that_was_dialled() -> None:
    assert address_of(LinkStatus(frames_address=":7422"), "[::1]:7421") == "[::1]:7422"
    assert address_of(LinkStatus(frames_address="node-b:7422"), "10.0.0.1:7421") == "node-b:7422"
    assert address_of(LinkStatus(), "10.0.0.1:7421") == ""
