"""Refused peer streams get an error message and code, and none of their messages is delivered."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import grpc
import pytest
from google.rpc.error_details_pb2 import ErrorInfo
from google.rpc.status_pb2 import Status

from tallystick._generated.peer_pb2 import Frame, LinkStatus, RaftMessage
from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.grpc_setup import CHANNEL_OPTIONS, PeerCredentials, name_override, peer_credentials
from tallystick_node.peers.identity import PEER_VERSION, PeerIdentity
from tallystick_node.peers.limits import FRAME_BYTES
from tallystick_node.peers.refusals import DETAILS_KEY, PeerRefusedError
from tallystick_node.peers.servicer import PeerServicer
from tallystick_node.peers.streams import Stream
from tallystick_node.peers.tcp import IncomingTCP
from tests.unit.peers.helpers import (
    CLUSTER_ID,
    DEADLINE_S,
    Authority,
    Incoming,
    Recorder,
    linked,
    local,
    numbered,
    serving,
    sized,
    watched_log,
)


class RawLink:
    """A dialler that says what it is told to."""

    def __init__(self, channel: grpc.aio.Channel, **changed: str) -> None:
        said = {
            "tallystick-cluster-id": CLUSTER_ID,
            "tallystick-node-id": "a",
            "tallystick-incarnation": "1",
            "tallystick-data-id": "folder",
            "tallystick-peer-version": PEER_VERSION,
        }
        said.update({f"tallystick-{key.replace('_', '-')}": value for key, value in changed.items()})
        method: grpc.aio.StreamStreamMultiCallable[bytes, LinkStatus] = channel.stream_stream(
            "/tallystick.peer.v1.PeerService/Link", None, LinkStatus.FromString
        )
        self._call = method(None, metadata=tuple((key, value) for key, value in said.items() if value))

    async def accepted(self) -> None:
        async with asyncio.timeout(DEADLINE_S):
            status = await self._call.read()
        assert isinstance(status, LinkStatus) and status.node_id == "b"

    async def send(self, frame: Frame) -> None:
        await self._call.write(frame.SerializeToString())

    async def try_send(self, frame: Frame) -> None:
        """Send on a stream that may have been ended. After it gRPC may say INTERNAL, whatever the server said."""
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            await self.send(frame)

    async def refused(self) -> tuple[grpc.StatusCode, str, dict[str, str]]:
        """Wait for the end: status, sentence, metadata of the ErrorInfo."""
        async with asyncio.timeout(DEADLINE_S):
            code = await self._call.code()
            trailers = {str(key): value for key, value in await self._call.trailing_metadata()}
        details = trailers.get(DETAILS_KEY, b"")
        info = ErrorInfo()
        assert isinstance(details, bytes)
        status = Status.FromString(details)
        assert status.details, f"no ErrorInfo with {code}"
        status.details[0].Unpack(info)
        return code, await self._call.details(), {"reason": info.reason, **info.metadata}


@asynccontextmanager
async def dialled(b: Incoming) -> AsyncIterator[grpc.aio.Channel]:
    async with grpc.aio.insecure_channel(b.endpoint, CHANNEL_OPTIONS) as channel:
        yield channel


@pytest.mark.parametrize(
    ("changed", "refusal", "sentence"),
    [
        ({"cluster_id": "other"}, Refusal.OTHER_CLUSTER, f"This node belongs to cluster {CLUSTER_ID}, not to other."),
        ({"node_id": "z"}, Refusal.UNKNOWN_NODE, "Node z is not a member of the cluster of b."),
        ({"node_id": "b"}, Refusal.OWN_NODE_ID, "This node is itself b"),
        ({"peer_version": "2.0"}, Refusal.OTHER_VERSION, f"Node a speaks peer version 2.0, this node {PEER_VERSION}"),
        ({"data_id": ""}, Refusal.BAD_METADATA, "tallystick-data-id is missing"),
        ({"incarnation": "x"}, Refusal.BAD_METADATA, "tallystick-incarnation is not a number"),
        ({"incarnation": "-1"}, Refusal.BAD_METADATA, "tallystick-incarnation is not a number"),
        ({"node_id": ""}, Refusal.BAD_METADATA, "tallystick-node-id is missing"),
    ],
)
async def test_who_may_not_dial(changed: dict[str, str], refusal: Refusal, sentence: str) -> None:
    async with serving("b") as b, dialled(b) as channel:
        with watched_log() as log:
            await RawLink(channel, **changed).try_send(Frame(messages=[numbered(1)]))
            assert (await log.until("refused the connection of a peer"))["refusal"] == refusal
            code, details, info = await RawLink(channel, **changed).refused()
        assert (code, info["refusal"]) == (PeerRefusedError(refusal, "").code, refusal)
        assert sentence in details
        assert len(log.records) == 1, "a refused peer dials on and on; that is not logged again and again"
        assert b.servicer.counters.refused == {refusal: 2}
        assert (b.servicer.counters.accepted, b.recorder.received) == (0, {})


async def test_another_minor_version_is_welcome() -> None:
    async with serving("b") as b, dialled(b) as channel:
        await RawLink(channel, peer_version="1.99").accepted()


async def test_who_reads_an_older_version_than_the_cluster_uses_is_told_what_to_do() -> None:
    """Also a stream that was there before the version rose."""
    used = [8]
    async with serving("b", version=lambda: used[0]) as b, dialled(b) as channel:
        older, newer = RawLink(channel, peer_version="1.8"), RawLink(channel, node_id="c", peer_version="1.9")
        await older.accepted()
        await newer.accepted()
        assert b.servicer.versions == {"a": 8, "c": 9}
        used[0] = 9
        b.servicer.update(("a", "b", "c"))
        for link in (older, RawLink(channel, peer_version="1.8"), RawLink(channel, peer_version="1.x")):
            code, details, info = await link.refused()
            assert (code, info["refusal"]) == (grpc.StatusCode.FAILED_PRECONDITION, Refusal.OTHER_VERSION)
            assert "this cluster uses 1.9: install the version of tallystick" in details
        assert b.servicer.versions == {"c": 9}


async def test_peers_before_version_8_are_refused_while_the_data_has_an_older_version(monkeypatch) -> None:
    monkeypatch.setattr("tallystick_node.peers.servicer.NEWEST_VERSION", 7)
    async with serving("b", version=lambda: 1) as b, dialled(b) as channel:
        _, _, info = await RawLink(channel, peer_version="1.7").refused()
        assert info["refusal"] == Refusal.OTHER_VERSION
        with watched_log() as log:
            async with linked(local("a"), {"b": b.endpoint}, Recorder(), version=lambda: 1):
                assert "1.7" in str((await log.until("cannot connect to a peer"))["why"])


async def test_nothing_is_sent_to_a_peer_that_reads_an_older_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tallystick_node.peers.servicer.NEWEST_VERSION", 8)
    used, recorder = [8], Recorder()
    async with serving("b") as b, linked(local("a"), {"b": b.endpoint}, recorder, version=lambda: used[0]) as links:
        await recorder.up("b")
        with watched_log() as log:
            used[0] = 9
            links.update({"b": b.endpoint})
            await recorder.down("b")
            why = (await log.until("cannot connect to a peer"))["why"]
        assert "Node b supports peer version 1.8, but this cluster uses 1.9" in str(why)
        links.send("b", numbered(7))
        assert b.recorder.received == {}


@pytest.mark.slow(keep=1)
@pytest.mark.parametrize(
    ("frame", "refusal"),
    [
        (Frame(), Refusal.BAD_FRAME),
        (Frame(messages=[numbered(2), RaftMessage(term=3)]), Refusal.BAD_FRAME),
        (Frame(messages=[sized(2, FRAME_BYTES)]), Refusal.FRAME_TOO_LARGE),
    ],
    ids=["empty", "no body", "too large"],
)
async def test_a_bad_frame_ends_the_stream(frame: Frame, refusal: Refusal) -> None:
    async with serving("b") as b, dialled(b) as channel:
        link = RawLink(channel)
        await link.accepted()
        await link.send(Frame(messages=[numbered(1)]))
        with watched_log() as log:
            await link.send(frame)
            await link.try_send(Frame(messages=[numbered(9)]))
            assert (await log.until("refused the connection of a peer"))["refusal"] == refusal
        assert b.recorder.received == {"a": [1]}, "nothing of a bad frame, nothing after it"
        link = RawLink(channel)
        await link.accepted()
        await link.send(frame)
        code, _, info = await link.refused()
        assert (code, info["refusal"]) == (grpc.StatusCode.INVALID_ARGUMENT, refusal)
        assert b.servicer.counters.refused == {refusal: 2}
        again = RawLink(channel)
        await again.accepted()
        await again.send(Frame(messages=[numbered(10)]))
        assert await b.recorder.got("a", 2) == [1, 10]


@pytest.mark.parametrize("incarnation", ["1", "2"], ids=["later", "higher incarnation"])
async def test_a_newer_stream_supersedes_the_older(incarnation: str) -> None:
    async with serving("b") as b, dialled(b) as channel:
        older = RawLink(channel)
        await older.accepted()
        await older.send(Frame(messages=[numbered(1)]))
        await b.recorder.got("a", 1)
        newer = RawLink(channel, incarnation=incarnation)
        await newer.accepted()
        code, _, info = await older.refused()
        assert (code, info["refusal"]) == (grpc.StatusCode.ABORTED, Refusal.SUPERSEDED)
        await newer.send(Frame(messages=[numbered(2)]))
        assert await b.recorder.got("a", 2) == [1, 2]
        assert b.servicer.counters.accepted == 2


async def test_frames_that_a_superseded_stream_still_brings_are_ignored() -> None:
    async def frames() -> AsyncIterator[bytes]:
        yield Frame(messages=[numbered(1)]).SerializeToString()
        newer = servicer._admit(caller)
        assert isinstance(newer, Stream)
        yield Frame(messages=[numbered(2)]).SerializeToString()

    recorder, caller = Recorder(), PeerIdentity(CLUSTER_ID, "a", 1, PEER_VERSION, "folder")
    servicer = PeerServicer(local("b"), ("a", "b"), recorder, require_certificate=False)
    older = servicer._admit(caller)
    assert isinstance(older, Stream)
    await servicer._read(older, frames(), IncomingTCP(older, None, lambda data: servicer._take("a", data)))
    assert recorder.received == {"a": [1]}


async def test_an_older_incarnation_is_refused_even_when_the_newer_is_gone() -> None:
    async with serving("b") as b:
        async with dialled(b) as channel:
            await RawLink(channel, incarnation="5").accepted()
            code, _, info = await RawLink(channel, incarnation="4").refused()
            assert (code, info["refusal"]) == (grpc.StatusCode.FAILED_PRECONDITION, Refusal.OLD_INCARNATION)
        async with dialled(b) as channel:
            assert (await RawLink(channel, incarnation="4").refused())[2]["refusal"] == Refusal.OLD_INCARNATION
            await RawLink(channel, incarnation="5").accepted()


async def test_a_stopping_node_ends_its_streams_and_takes_no_more() -> None:
    async with serving("b") as b, dialled(b) as channel:
        link = RawLink(channel)
        await link.accepted()
        b.servicer.close()
        assert (await link.refused())[2] == {"reason": "STOPPING", "refusal": Refusal.STOPPING}
        assert (await RawLink(channel).refused())[2]["reason"] == "STOPPING"


def _credentials(authority: Authority, *names: str, ca_pem: bytes | None = None) -> PeerCredentials:
    return peer_credentials(ca_pem or authority.pem, *authority.issue(*names))


async def test_mutual_tls_connects_the_right_nodes() -> None:
    authority = Authority()
    a_shows, b_shows = (_credentials(authority, f"{i}.node.tallystick") for i in "ab")
    async with serving("b", credentials=b_shows) as b:
        recorder = Recorder()
        async with linked(local("a"), {"b": b.endpoint}, recorder, a_shows) as links:
            await recorder.up("b")
            links.send("b", numbered(1))
            assert await b.recorder.got("a", 1) == [1]


async def test_a_certificate_of_another_node_is_refused() -> None:
    authority = Authority()
    c_shows, b_shows = (_credentials(authority, f"{i}.node.tallystick") for i in "cb")
    async with serving("b", credentials=b_shows) as b:
        options = (*CHANNEL_OPTIONS, name_override("b"))
        async with grpc.aio.secure_channel(b.endpoint, c_shows.channel, options) as channel:
            with watched_log() as log:
                await RawLink(channel).try_send(Frame(messages=[numbered(1)]))
                await log.until("refused the connection of a peer")
            code, sentence, info = await RawLink(channel).refused()  # A send could hide the server's status.
        assert (code, info["refusal"]) == (grpc.StatusCode.PERMISSION_DENIED, Refusal.WRONG_CERTIFICATE)
        assert sentence == "The certificate of node a does not contain the name a.node.tallystick."
        assert b.recorder.received == {}


@pytest.mark.parametrize("wrong", ["server's name", "server's CA", "client's CA", "no TLS"])
async def test_what_does_not_get_through_the_handshake(wrong: str) -> None:
    authority, stranger = Authority(), Authority()
    a_shows: PeerCredentials | None = _credentials(authority, "a.node.tallystick")
    b_shows = _credentials(authority, "b.node.tallystick")
    if wrong == "server's name":
        b_shows = _credentials(authority, "c.node.tallystick")
    elif wrong == "server's CA":
        b_shows = _credentials(stranger, "b.node.tallystick", ca_pem=authority.pem)
    elif wrong == "client's CA":
        a_shows = _credentials(stranger, "a.node.tallystick", ca_pem=authority.pem)
    else:
        a_shows = None
    async with serving("b", credentials=b_shows) as b:
        recorder = Recorder()
        with watched_log() as log:
            async with linked(local("a"), {"b": b.endpoint}, recorder, a_shows) as links:
                logged = await log.until("cannot connect to a peer")
                assert str(logged["why"]).startswith(("UNAVAILABLE", "no answer"))
                assert links.counters["b"].connects == 0
        assert b.servicer.counters.accepted == 0
        assert recorder.changes == []
