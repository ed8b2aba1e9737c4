"""Calls over the separate TCP connection: no call is lost if it is refused, broken or unreachable."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl

import grpc
import pytest

from tallystick._common import call_limits
from tallystick._connection import call_stream
from tallystick._connection.retry import failure_of
from tallystick._connection.tls import TLS, ssl_context
from tallystick_node.api.call_dispatch import CallDispatch
from tallystick_node.api.call_stream import FrameCalls, server_context
from tests.unit.client.rpc.call_server import TIMEOUT_S, over_tcp, serving
from tests.unit.client.rpc.test_tls import self_signed
from tests.wait import until

pytestmark = pytest.mark.usefixtures("from_the_first_call")


@pytest.fixture
def from_the_first_call(monkeypatch):
    monkeypatch.setattr(call_limits, "FRAMES_FROM_CALL", 1)


async def answers(it) -> None:
    """Calls are answered, whatever they go over."""
    called = [it.call(b"%d" % n, timeout=TIMEOUT_S) for n in range(20)]
    assert await asyncio.gather(*called) == [b"<%d>" % n for n in range(20)]


async def test_calls_stay_on_grpc_where_the_port_cannot_be_reached() -> None:
    with socket.socket() as closed:  # bound, and nobody listens
        closed.bind(("127.0.0.1", 0))
        async with serving(advertised=f"127.0.0.1:{closed.getsockname()[1]}") as it:
            await answers(it)
            await until(lambda: it.channel._no_frames_until_s)
            await answers(it)
            assert it.channel._stream._frames is None


async def test_another_program_behind_the_port_gets_no_calls(monkeypatch) -> None:
    monkeypatch.setattr(call_limits, "FRAMES_OPEN_S", 0.2)
    heard = bytearray()

    async def listen(reader, writer) -> None:
        while data := await reader.read(1000):
            heard.extend(data)
        writer.close()

    async with await asyncio.start_server(listen, "127.0.0.1", 0) as other:
        port = other.sockets[0].getsockname()[1]
        async with serving(advertised=f"127.0.0.1:{port}") as it:
            await answers(it)
            await until(lambda: heard)
            await answers(it)
            await until(lambda: it.channel._no_frames_until_s)
            await answers(it)
            assert len(heard) == 4 + 16  # the ticket


async def test_a_node_without_the_port_keeps_calls_on_grpc() -> None:
    async with serving(has_frames=False) as it:
        await answers(it)
        assert it.channel._stream._frames is None
        assert not it.channel._no_frames_until_s


async def test_calls_on_a_connection_that_breaks_may_have_been_applied() -> None:
    async with serving() as it:
        await over_tcp(it)
        stream = it.channel._stream
        calls = [asyncio.ensure_future(it.call(b"wait", timeout=TIMEOUT_S)) for _ in range(3)]
        await until(lambda: it.echo.waiting == 3)
        stream._frames._connection.abort("cut by the test")
        for call in calls:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call
            assert failure_of(caught.value, writes=True, endpoint="here").maybe_applied
        await until(lambda: it.echo.cancelled == 3)
        await answers(it)
        assert it.channel._stream is not stream  # the stream ended with it
        await until(lambda: len(it.service._streams) == 1)
        assert it.channel._no_frames_until_s  # it broke so soon that gRPC is better for a while


async def test_each_side_ends_the_calls_when_the_other_does_not(monkeypatch) -> None:
    async with serving() as it:
        await over_tcp(it)
        call = asyncio.ensure_future(it.call(b"wait", timeout=TIMEOUT_S))
        await until(lambda: it.echo.waiting == 1)
        with monkeypatch.context() as patched:
            patched.setattr(call_stream._CallStream, "end", lambda _stream: None)
            it.channel._stream._frames._connection.abort("cut by the test")
            await until(lambda: it.echo.cancelled == 1)  # though the stream stays
        with pytest.raises(grpc.aio.AioRpcError):
            await call
    async with serving() as it:
        await over_tcp(it)
        call = asyncio.ensure_future(it.call(b"wait", timeout=TIMEOUT_S))
        await until(lambda: it.echo.waiting == 1)
        monkeypatch.setattr(FrameCalls, "end", lambda _calls: None)
        await it.server.stop(None)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call
        assert caught.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_calls_go_on_when_the_connection_breaks_under_load() -> None:
    async with serving() as it:
        await over_tcp(it)
        outcomes = []

        async def caller(number: int) -> None:
            for n in range(60):
                request = b"%d-%d" % (number, n)
                try:
                    outcomes.append((request, await it.call(request, timeout=TIMEOUT_S)))
                except grpc.aio.AioRpcError as error:
                    outcomes.append((request, error.code()))

        callers = asyncio.gather(*map(caller, range(16)))
        await until(lambda: len(outcomes) > 100)
        it.channel._stream._frames._connection.abort("cut by the test")
        await callers
        assert len(outcomes) == 16 * 60
        assert all(answer in (grpc.StatusCode.UNAVAILABLE, b"<" + request + b">") for request, answer in outcomes)
        assert len(it.echo.single) == len(set(it.echo.single))  # none is sent twice
        assert sum(answer is grpc.StatusCode.UNAVAILABLE for _, answer in outcomes) <= 16


def contexts(folder, server_ca, client_ca) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Of a server and a client that have certificates, and believe these."""
    (server_cert, server_key), (client_cert, client_key) = self_signed(), self_signed()
    files = {"ca": server_ca or client_cert, "cert": server_cert, "key": server_key}
    for name, text in files.items():
        (folder / name).write_bytes(text)
    server = server_context(folder / "ca", folder / "cert", folder / "key")
    client = ssl_context(TLS(ca=client_ca or server_cert, cert=client_cert, key=client_key))
    assert server is not None and client is not None
    return server, client


async def test_with_tls_both_sides_show_a_certificate(tmp_path) -> None:
    async with serving(tls=contexts(tmp_path, None, None)) as it:
        await over_tcp(it)
        await answers(it)


@pytest.mark.parametrize("side", [0, 1])
async def test_a_certificate_of_another_ca_keeps_calls_on_grpc(tmp_path, side) -> None:
    other = [None, None]
    other[side], _ = self_signed()
    async with serving(tls=contexts(tmp_path, *other)) as it:
        await answers(it)
        await until(lambda: it.channel._no_frames_until_s)
        await answers(it)
        assert it.channel._stream._frames is None


def test_a_key_that_needs_a_password_is_not_asked_for_at_the_terminal() -> None:
    certificate, _ = self_signed()
    assert ssl_context(TLS(ca=certificate, cert=certificate, key=b"no key")) is None
    assert ssl_context(TLS(ca=b"no certificate")) is None


@pytest.mark.slow
async def test_a_client_that_reads_no_answers_is_not_read_from(monkeypatch) -> None:
    async with serving() as it:
        await over_tcp(it)
        connection = it.channel._stream._frames._connection
        connection.pause_reading()
        calls = [asyncio.ensure_future(it.call(b"large", timeout=TIMEOUT_S)) for _ in range(20)]
        await until(lambda: len(it.echo.single) == 20)
        await asyncio.sleep(0.1)
        more = asyncio.ensure_future(it.call(os.urandom(8), timeout=TIMEOUT_S))
        await asyncio.sleep(0.1)
        assert len(it.echo.single) == 20
        connection.resume_reading()
        assert await asyncio.gather(*calls) == [b"large" * 1_000_000] * 20
        await more


async def test_a_stray_cancel_of_the_writer_on_the_node_ends_the_connection() -> None:
    def writers():
        return [task for task in asyncio.all_tasks() if task.get_coro().__qualname__ == "FrameCalls._flush_later"]

    async with serving() as it:
        await over_tcp(it)
        connection = it.channel._stream._frames._connection
        connection.pause_reading()
        calls = asyncio.gather(*(it.call(b"large", timeout=TIMEOUT_S) for _ in range(8)), return_exceptions=True)
        await until(lambda: any(task.cancel() for task in writers()))
        connection.resume_reading()
        assert (await calls)[-1].code() is grpc.StatusCode.UNAVAILABLE
        await answers(it)


async def test_many_calls_of_one_pass_are_sent_in_several_messages(monkeypatch) -> None:
    async with serving() as it:
        await over_tcp(it)
        sizes, start = [], CallDispatch.start

        def count(self, message):
            sizes.append(len(message.calls))
            start(self, message)

        monkeypatch.setattr(CallDispatch, "start", count)
        monkeypatch.setattr(call_limits, "MESSAGE_CALLS", 8)
        await answers(it)
        assert sizes == [8, 8, 4]
