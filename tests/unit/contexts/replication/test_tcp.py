"""Edits between nodes over the separate TCP connection: in order, once, and with fallback to the gRPC stream."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import pytest

from tallystick._common.frames import FrameConnection, open_frames
from tallystick._generated import peer_pb2, worker_pb2
from tallystick.testing.wait import eventually
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.replication.outgoing_stream import ContextLink
from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.grpc_setup import CONTEXT_LINK_METHOD, PEER_SERVICE
from tallystick_node.peers.identity import to_metadata
from tallystick_node.peers.limits import FRAME_BYTES
from tallystick_node.peers.refusals import refusal_of
from tallystick_node.peers.tcp import ACCEPTED
from tests.unit.contexts.replication.helpers import DOCUMENT, Doc, ExchangeNode, FakeDocuments, exchanging, update
from tests.unit.contexts.replication.test_exchange import connect
from tests.unit.peers.helpers import DEADLINE_S, Authority, Relay, local, read_credentials

NOWHERE = "127.0.0.1:1"


def link_of(node: ExchangeNode, peer_id: str) -> ContextLink:
    link = node.exchange._peers[peer_id].link
    assert link is not None
    return link


async def acknowledged(node: ExchangeNode, number: int) -> None:
    await node.documents.until(lambda: ("b", DOCUMENT, number) in node.documents.acks)


@asynccontextmanager
async def relayed(relay: Relay, documents: FakeDocuments | None = None) -> AsyncIterator[ExchangeNode]:
    """Node b, whose port for frames is found behind a relay; that for gRPC is not."""
    async with relay.open() as endpoint, exchanging("b", documents, tcp=True, advertised=endpoint) as b:
        relay.target_port = b.tcp_port
        yield b


async def test_edits_go_over_tcp_in_order_and_once() -> None:
    async with exchanging("a", tcp=True) as a, exchanging("b", tcp=True) as b:
        connect(a, b)
        a.documents.edit(update(1, 0, "0"))
        await acknowledged(a, 1)
        for clock in range(1, 500):
            a.documents.edit(update(1, clock, str(clock)))
            if clock % 7 == 0:
                await asyncio.sleep(0)
        await acknowledged(a, 500)
        assert b.documents.doc().words == {1: [str(clock) for clock in range(500)]}
        assert b.exchange.counters.pushes == 500
        counters = link_of(a, "b").counters
        assert (counters.connects, counters.tcp_connects) == (1, 1)
        assert b.exchange._servicer._streams.of("a").acks_to is not None


async def test_an_invalid_acknowledgement_ends_the_connection_and_the_next_one_works() -> None:
    async with exchanging("a") as a, exchanging("b", tcp=True) as b:
        connect(a, b)
        await acknowledged(a, a.documents.edit(update(1, 0, "0")))
        b.exchange._servicer._streams.of("a").acks_to.send(b"\xff\xff\xff", at_once=True)
        await acknowledged(a, a.documents.edit(update(1, 1, "1")))
        assert link_of(a, "b").counters.tcp_connects == 2


@pytest.mark.parametrize("names_port", [False, True])
async def test_a_node_without_a_port_that_can_be_reached_is_sent_edits_over_grpc(names_port: bool) -> None:
    async with exchanging("a", tcp=True) as a, exchanging("b", tcp=names_port, advertised=NOWHERE) as b:
        connect(a, b)
        for clock in range(20):
            await acknowledged(a, a.documents.edit(update(1, clock, str(clock))))
        assert link_of(a, "b").counters.tcp_connects == 0
        await b.documents.until(lambda: "a" in b.exchange.connected)
        number = b.documents.edit(update(2, 0, "back"))
        await b.documents.until(lambda: ("a", DOCUMENT, number) in b.documents.acks)
        assert link_of(b, "a").counters.tcp_connects == 1


async def test_what_a_connection_lost_within_a_frame_is_fetched_by_the_next_one() -> None:
    relay = Relay()
    async with exchanging("a") as a, relayed(relay) as b:
        connect(a, b)
        await acknowledged(a, a.documents.edit(update(1, 0, "0")))
        relay.left_bytes = 10_000
        for clock in range(1, 6):
            last = a.documents.edit(update(1, clock, str(clock) * 4000))
            await asyncio.sleep(0)
        await acknowledged(a, last)
        assert a.is_like(b)
        assert link_of(a, "b").counters.tcp_connects == 2


class Slow(FakeDocuments):
    """Its merges wait while the gate is closed."""

    def __init__(self) -> None:
        super().__init__()
        self.gate = asyncio.Event()
        self.gate.set()

    async def merge(self, document: ContextId, merge: worker_pb2.Merge) -> worker_pb2.Merged:
        await self.gate.wait()
        return await super().merge(document, merge)


@pytest.mark.slow
async def test_no_more_is_read_while_edits_wait_to_be_merged() -> None:
    """What a slow worker has not merged stays with the sender, which bounds it, and the connection holds."""
    documents = Slow()
    async with exchanging("a") as a, exchanging("b", documents, tcp=True) as b:
        connect(a, b)
        await acknowledged(a, a.documents.edit(update(1, 0, "0")))
        documents.gate.clear()
        stream = b.exchange._servicer._streams.of("a")
        assert stream is not None
        for clock in range(1, 14):  # less than the sender drops
            last = a.documents.edit(update(1, clock, "x" * 500_000))
            await asyncio.sleep(0.01)
        sizes = [len(each) for each in stream.frames._queue]
        assert sum(size > 500_000 for size in sizes) <= 3
        assert sum(sizes[2:]) < 1_000_000  # The read that makes it pause can also bring several small frames.
        documents.gate.set()
        await acknowledged(a, last)
        assert a.is_like(b)
        assert link_of(a, "b").counters.connects == 1


class Raw:
    """A stream of edits of node a, whose frames the test sends itself, on either way."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        method: grpc.aio.StreamStreamMultiCallable[bytes, peer_pb2.ContextReply] = channel.stream_stream(
            f"/{PEER_SERVICE}/{CONTEXT_LINK_METHOD}", None, peer_pb2.ContextReply.FromString
        )
        self.call = method(None, metadata=to_metadata(local("a")))
        self.ended = asyncio.Event()
        self.frames: asyncio.Queue[bytes] = asyncio.Queue()
        self.connection = FrameConnection(FRAME_BYTES, self.frames.put_nowait, lambda _why: self.ended.set())

    async def open(self, port: int) -> None:
        accepted = await self.call.read()
        assert isinstance(accepted, peer_pb2.ContextReply)
        await open_frames(self.connection, "127.0.0.1", port, accepted.frames_ticket)

    async def refused(self) -> Refusal | None:
        try:
            async with asyncio.timeout(DEADLINE_S):
                while isinstance(await self.call.read(), peer_pb2.ContextReply):
                    pass
        except grpc.aio.AioRpcError as error:
            return refusal_of(error)
        return None


def pushed(clock: int, *, reads_acks: bool = False) -> bytes:
    push = peer_pb2.ContextPush(id=DOCUMENT.to_proto(), number=clock + 1, update=update(1, clock, str(clock)))
    return peer_pb2.ContextFrame(pushes=[push], reads_acks=reads_acks).SerializeToString()


@pytest.mark.parametrize("reads_acks", [False, True])
async def test_acknowledgements_return_over_tcp_only_on_request_and_other_replies_never(reads_acks: bool) -> None:
    async with (
        exchanging("b", tcp=True) as b,
        grpc.aio.insecure_channel(b.endpoint) as channel,
        asyncio.timeout(DEADLINE_S),
    ):
        raw = Raw(channel)
        await raw.open(b.tcp_port)
        assert await raw.frames.get() == ACCEPTED
        raw.connection.send(pushed(0, reads_acks=reads_acks))
        reply = peer_pb2.ContextReply.FromString(await raw.frames.get()) if reads_acks else await raw.call.read()
        assert [ack.number for ack in reply.acks] == [1]
        raw.connection.send(pushed(5, reads_acks=reads_acks))  # its predecessors are missing
        reply = await raw.call.read()
        assert (len(reply.acks), len(reply.behind)) == (0, 1)
        assert raw.frames.empty()
        replies = b.exchange._servicer._streams.of("a").replies
        replies.ack(DOCUMENT, 2)
        replies.behind(DOCUMENT, b"both are due at once")
        assert [each.state_vector for each in (await raw.call.read()).behind] == [b"both are due at once"]


@pytest.mark.parametrize("wrong", ["bad frame", "both ways", "superseded", "removed"])
async def test_a_stream_that_is_refused_ends_with_its_connection_and_brings_nothing_more(wrong: str) -> None:
    async with exchanging("b", tcp=True) as b, grpc.aio.insecure_channel(b.endpoint) as channel:
        raw = Raw(channel)
        await raw.open(b.tcp_port)
        raw.connection.send(pushed(0))
        await b.documents.until(lambda: b.documents.doc().words == {1: ["0"]})
        expected = Refusal.BAD_FRAME
        match wrong:
            case "bad frame":
                raw.connection.send(b"\xff\xff\xff")
            case "both ways":
                await raw.call.write(pushed(1))
            case "superseded":
                newer, expected = Raw(channel), Refusal.SUPERSEDED
                await newer.open(b.tcp_port)
            case "removed":
                expected = Refusal.REMOVED
                b.servicer.update(["b"])
                b.exchange.update({})
        if wrong != "both ways":  # else it may arrive first
            raw.connection.send(pushed(1))
        assert await raw.refused() is expected
        await asyncio.wait_for(raw.ended.wait(), DEADLINE_S)
        assert b.documents.docs == {DOCUMENT: Doc({1: ["0"]}, set(), 1)}


async def test_over_tls_edits_go_over_tcp(tmp_path: Path) -> None:
    authority = Authority()
    at_a, at_b = (read_credentials(authority, name, tmp_path) for name in "ab")
    async with exchanging("a", credentials=at_a, tcp=True) as a, exchanging("b", credentials=at_b, tcp=True) as b:
        connect(a, b)
        await acknowledged(a, a.documents.edit(update(1, 0, "x")))

        async def is_connected() -> bool:
            return "a" in b.exchange.connected

        await eventually(is_connected, within_s=DEADLINE_S, what="b is connected")
        assert link_of(a, "b").counters.tcp_connects == link_of(b, "a").counters.tcp_connects == 1
