"""Unary calls over one shared connection: a gRPC stream, and TCP beside it."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import grpc
import pytest

from tallystick._common import call_limits
from tallystick._connection.call_stream import PATH
from tallystick._connection.retry import failure_of
from tallystick.errors import NotFound, Overloaded, Reason
from tallystick.v1 import calls_pb2
from tallystick_node.api import limits
from tests.unit.client.rpc import call_server
from tests.unit.client.rpc.call_server import TIMEOUT_S
from tests.wait import until


@pytest.fixture(params=["stream", "tcp"])
def serving(request, monkeypatch):
    """What makes a server and a client whose calls go over one of the two."""
    monkeypatch.setattr(call_limits, "FRAMES_FROM_CALL", 1)

    @asynccontextmanager
    async def connected(**options):
        async with call_server.serving(has_frames=request.param == "tcp", **options) as it:
            if request.param == "tcp" and options.get("has_streams", True):
                await call_server.over_tcp(it)
            yield it

    return connected


async def test_a_slow_call_holds_nobody_up(serving) -> None:
    async with serving() as it:
        slow = asyncio.ensure_future(it.call(b"wait", timeout=TIMEOUT_S))
        answers = await asyncio.gather(*(it.call(b"%d" % n, timeout=TIMEOUT_S) for n in range(200)))
        assert answers == [b"<%d>" % n for n in range(200)]
        assert not slow.done()
        it.echo.release.set()
        assert await slow == b"<wait>"


async def test_closing_lets_grpc_end_its_read_while_the_event_loop_runs(serving, monkeypatch) -> None:
    monkeypatch.setattr(call_limits, "CLOSE_S", TIMEOUT_S)
    async with serving() as it:
        waiting = asyncio.ensure_future(it.call(b"wait", timeout=TIMEOUT_S))
        await until(lambda: it.echo.waiting == 1)
        reading = it.channel._stream._reading
        await it.channel.close()
        assert reading.done()
        assert reading.cancelling() == 0  # A read whose task is cancelled stays pending in gRPC's thread.
        with pytest.raises(asyncio.CancelledError):
            await waiting


async def test_closing_an_idle_stream_waits_for_its_status(serving, monkeypatch) -> None:
    """After a cancel, gRPC may report the status when the event loop has closed, and then logs an error."""
    monkeypatch.setattr(call_limits, "END_S", TIMEOUT_S)
    async with serving() as it:
        await it.call(b"x", timeout=TIMEOUT_S)
        stream = it.channel._stream._stream
        await it.channel.close()
        assert await stream.code() is grpc.StatusCode.OK


async def test_a_large_answer_comes_in_parts_between_the_others(serving) -> None:
    async with serving() as it:
        large = asyncio.ensure_future(it.call(b"large", timeout=TIMEOUT_S))
        small = 0
        while not large.done():
            assert await it.call(b"x", timeout=TIMEOUT_S) == b"<x>"
            small += 1
        assert await large == b"large" * 1_000_000
        assert small > 1


async def test_an_error_is_what_a_call_of_its_own_would_get(serving) -> None:
    async with serving() as it:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await it.call(b"missing", timeout=TIMEOUT_S)
        failure = failure_of(caught.value, writes=True, endpoint="here")
        assert isinstance(failure.error, NotFound)
        assert failure.error.reason is Reason.AGENT_NOT_FOUND
        assert not failure.maybe_applied


async def test_the_node_hears_of_a_call_that_was_left_or_ran_out_of_time(serving) -> None:
    async with serving() as it:
        left = asyncio.ensure_future(it.call(b"wait", timeout=TIMEOUT_S))
        await until(lambda: it.echo.waiting == 1)
        left.cancel()
        await until(lambda: it.echo.cancelled == 1)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await it.call(b"wait", timeout=0.05)
        assert caught.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        await until(lambda: it.echo.cancelled == 2)
        assert await it.call(b"x", timeout=TIMEOUT_S) == b"<x>"


async def test_a_server_without_the_service_gets_calls_of_their_own(serving) -> None:
    async with serving(has_streams=False) as it:

        async def ask(request: bytes) -> bytes:
            while True:
                try:
                    return await it.call(request, timeout=TIMEOUT_S)
                except (
                    grpc.aio.AioRpcError
                ) as error:  # gRPC tells so if the refusal came before it had sent the request
                    if error.details() != "Internal error from Core":
                        raise

        answers = await asyncio.gather(*(ask(b"%d" % n) for n in range(20)))
        assert answers == [b"<%d>" % n for n in range(20)]
        assert sorted(it.echo.single) == sorted(b"%d" % n for n in range(20))  # each once


async def test_calls_on_a_stream_that_breaks_may_have_been_applied(serving) -> None:
    async with serving() as it:
        calls = [asyncio.ensure_future(it.call(b"wait", timeout=TIMEOUT_S)) for _ in range(3)]
        await until(lambda: it.echo.waiting == 3)
        await it.server.stop(None)
        for call in calls:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call
            assert failure_of(caught.value, writes=True, endpoint="here").maybe_applied
        await until(lambda: it.echo.cancelled == 3)


async def test_a_node_that_stops_answers_what_it_has_and_takes_no_more(serving) -> None:
    async with serving() as it:
        in_flight = asyncio.ensure_future(it.call(b"wait", timeout=TIMEOUT_S))
        await until(lambda: it.echo.waiting == 1)
        it.service.close()
        stopping = asyncio.ensure_future(it.server.stop(TIMEOUT_S))
        await asyncio.sleep(0.05)
        assert not stopping.done()
        it.echo.release.set()
        assert await in_flight == b"<wait>"
        async with asyncio.timeout(TIMEOUT_S / 2):  # it doesn't wait for its grace to pass
            await stopping


async def test_a_stopping_node_refuses_calls_that_were_sent_meanwhile(serving) -> None:
    async with serving() as it:
        in_flight = asyncio.ensure_future(it.call(b"wait", timeout=TIMEOUT_S))
        await until(lambda: it.echo.waiting == 1)
        late = asyncio.ensure_future(it.call(b"late", timeout=TIMEOUT_S))
        await asyncio.sleep(0)  # it is on its way, and the node has read nothing yet
        it.service.close()
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await late
        failure = failure_of(caught.value, writes=True, endpoint="here")
        assert failure.error.reason is Reason.STOPPING
        assert not failure.maybe_applied
        it.echo.release.set()
        assert await in_flight == b"<wait>"
        assert it.echo.single == [b"wait"]


async def test_calls_beyond_the_limit_are_refused_with_a_time_to_retry(serving) -> None:
    async with serving(max_calls=3) as it:
        calls = [asyncio.ensure_future(it.call(b"wait", timeout=TIMEOUT_S)) for _ in range(3)]
        await until(lambda: it.echo.waiting == 3)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await it.call(b"x", timeout=TIMEOUT_S)
        failure = failure_of(caught.value, writes=True, endpoint="here")
        assert isinstance(failure.error, Overloaded)
        assert failure.retry_after_s > 0
        assert not failure.maybe_applied
        it.echo.release.set()
        await asyncio.gather(*calls)
        assert await it.call(b"x", timeout=TIMEOUT_S) == b"<x>"
        assert not it.limit.is_reached("/test.Echo/Call")


async def test_calls_of_one_message_are_handled_together_with_an_outcome_each(serving) -> None:
    async with serving() as it:
        asked = [b"a%d" % n for n in range(limits.TOGETHER + 8)] + [b"missing"] * 2 + [b""]
        calls = [it.group(request, timeout=TIMEOUT_S) for request in asked]
        hasty = it.group(b"a-hasty", timeout=limits.TOGETHER_FROM_S / 2)
        answers = await asyncio.gather(*calls, hasty, return_exceptions=True)
        assert answers[: limits.TOGETHER + 8] == asked[: limits.TOGETHER + 8]
        assert [type(answer) for answer in answers[-4:-2]] == [grpc.aio.AioRpcError] * 2
        assert sorted(len(group) for group in it.echo.groups) == [2, 8, limits.TOGETHER]
        assert sorted(it.echo.single) == [b"", b"a-hasty"]  # no key; too little time to wait for others


async def test_an_idle_stream_ends_and_another_follows(serving, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_limits, "IDLE_S", 0.05)
    async with serving() as it:
        assert await it.call(b"x", timeout=TIMEOUT_S) == b"<x>"
        await until(lambda: not it.service._streams)
        assert await it.call(b"y", timeout=TIMEOUT_S) == b"<y>"


@pytest.mark.slow
async def test_a_client_with_thousands_of_calls_leaves_others_their_share(serving) -> None:
    async with serving(max_calls=300) as it, call_server.another_client(it) as other:
        greedy = [asyncio.ensure_future(it.call(b"wait", timeout=TIMEOUT_S)) for _ in range(3000)]
        await until(lambda: sum(call.done() for call in greedy) == 2700)  # refused
        waiting = [asyncio.ensure_future(other(b"wait", timeout=TIMEOUT_S)) for _ in range(150)]
        await until(lambda: it.echo.waiting == 450)
        with pytest.raises(grpc.aio.AioRpcError):
            await other(b"one too many", timeout=TIMEOUT_S)
        it.echo.release.set()
        assert await asyncio.gather(*waiting) == [b"<wait>"] * 150
        await asyncio.gather(*greedy, return_exceptions=True)
        assert await it.call(b"x", timeout=TIMEOUT_S) == b"<x>"
        assert (it.limit._calls, it.limit.clients) == (0, 0)


async def test_of_one_client_few_groups_run_at_once(serving) -> None:
    async with serving() as it, call_server.another_client(it, "Group") as other:
        greedy = [asyncio.ensure_future(it.group(b"wait", timeout=TIMEOUT_S)) for _ in range(640)]
        await until(lambda: len(it.echo.groups) == limits.GROUPS)
        assert await other(b"other", timeout=TIMEOUT_S) == b"<other>"  # it waits for none of them
        assert await it.group(b"another key", timeout=TIMEOUT_S) == b"<another key>"
        assert len(it.echo.groups) == limits.GROUPS
        it.echo.release.set()
        assert await asyncio.gather(*greedy) == [b"wait"] * 640
        assert sum(map(len, it.echo.groups)) == 640


async def test_calls_that_wait_for_a_group_can_be_left(serving) -> None:
    async with serving() as it:
        most = limits.GROUPS * limits.TOGETHER
        calls = [asyncio.ensure_future(it.group(b"wait%d" % n, timeout=TIMEOUT_S)) for n in range(most + 100)]
        await until(lambda: len(it.echo.groups) == limits.GROUPS)
        for call in calls[most:]:
            call.cancel()
        await asyncio.wait(calls[most:])
        assert await it.call(b"x", timeout=TIMEOUT_S) == b"<x>"  # the node has heard of it
        it.echo.release.set()
        assert await asyncio.gather(*calls[:most]) == [b"wait%d" % n for n in range(most)]
        assert len(it.echo.groups) == limits.GROUPS
        assert it.limit._calls == 0


@pytest.mark.slow(keep=1)
async def test_a_call_that_waited_until_little_time_is_left_is_handled_alone(serving, monkeypatch) -> None:
    monkeypatch.setattr(limits, "TOGETHER_FROM_S", TIMEOUT_S / 2)
    async with serving() as it:
        most = limits.GROUPS * limits.TOGETHER
        calls = [asyncio.ensure_future(it.group(b"wait", timeout=TIMEOUT_S)) for _ in range(most)]
        await until(lambda: len(it.echo.groups) == limits.GROUPS)
        calls += [asyncio.ensure_future(it.group(b"w%d" % n, timeout=TIMEOUT_S)) for n in range(3)]
        hasty = asyncio.ensure_future(it.group(b"w-hasty", timeout=TIMEOUT_S / 2 + 0.1))
        assert await it.call(b"x", timeout=TIMEOUT_S) == b"<x>"  # the node has them all
        await asyncio.sleep(0.15)
        it.echo.release.set()
        assert await hasty == b"<w-hasty>"
        await asyncio.gather(*calls)
        assert it.echo.groups[limits.GROUPS :] == [[b"w0", b"w1", b"w2"]]


@pytest.mark.slow
async def test_each_call_ends_at_its_own_deadline(serving) -> None:
    async with serving() as it:
        ended = []

        async def wait(timeout_s: float) -> None:
            with pytest.raises(grpc.aio.AioRpcError):
                await it.call(b"wait", timeout=timeout_s)
            ended.append(timeout_s)

        lasting = asyncio.ensure_future(it.call(b"wait", timeout=TIMEOUT_S))
        await asyncio.gather(*map(wait, (0.3, 0.1, 0.4, 0.2)))
        assert ended == [0.1, 0.2, 0.3, 0.4]
        it.echo.release.set()
        assert await lasting == b"<wait>"


async def test_groups_are_shared_between_the_clients_that_call(serving) -> None:
    async with serving() as it, call_server.another_client(it, "Group") as other:
        first = asyncio.ensure_future(other(b"wait", timeout=TIMEOUT_S))
        await until(lambda: it.echo.waiting or it.echo.single)
        greedy = [asyncio.ensure_future(it.group(b"wait", timeout=TIMEOUT_S)) for _ in range(640)]
        await until(lambda: len(it.echo.groups) == limits.GROUPS // 2)
        assert await it.call(b"x", timeout=TIMEOUT_S) == b"<x>"
        assert len(it.echo.groups) == limits.GROUPS // 2
        it.echo.release.set()
        assert await asyncio.gather(*greedy) == [b"wait"] * 640
        assert await first == b"<wait>"


async def test_a_second_call_of_one_id_is_refused(serving) -> None:
    async with serving() as it:
        first = asyncio.ensure_future(it.call(b"wait", timeout=TIMEOUT_S))
        await until(lambda: it.echo.waiting == 1)
        stream = it.channel._stream
        exchange = stream.choose_exchange()
        exchange.last_id -= 1
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await it.call(b"x", timeout=TIMEOUT_S)
        assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        first.cancel()
        await until(lambda: it.limit._calls == 0)


@pytest.mark.slow
async def test_no_calls_are_read_from_a_stream_whose_answers_are_not(monkeypatch) -> None:
    monkeypatch.setattr(limits, "MAX_RESULTS", 4)
    request, count = bytes(limits.PART_BYTES - 2), 400
    async with call_server.serving(has_frames=False) as it:
        stream = it.channel._channel.stream_stream(
            PATH, calls_pb2.CallsRequest.SerializeToString, calls_pb2.CallsResponse.FromString
        )()

        async def send() -> None:
            for number in range(count):
                call = calls_pb2.Call(id=number + 1, method="/test.Echo/Call", request=request, timeout_ms=60_000)
                await stream.write(calls_pb2.CallsRequest(calls=[call]))
            await stream.done_writing()

        sending, handled = asyncio.ensure_future(send()), -1
        while handled < len(it.echo.single) or not handled:
            handled = len(it.echo.single)
            await asyncio.sleep(0.3)
        assert handled < count
        answered = [result.id async for message in stream for result in message.results]
        await sending
        assert sorted(answered) == list(range(1, count + 1))


async def test_calls_get_a_new_stream_after_a_stray_cancel_of_its_writer() -> None:
    async with call_server.serving(has_frames=False) as it:
        await it.call(b"x", timeout=TIMEOUT_S)
        (writer,) = [task for task in asyncio.all_tasks() if task.get_coro().__qualname__ == "_CallStream._write"]
        writer.cancel()
        await asyncio.wait([writer])
        assert await it.call(b"y", timeout=TIMEOUT_S) == b"<y>"


@pytest.mark.parametrize("name", ["_CallStream._read", "_Stream._write"])
async def test_a_stray_cancel_at_either_end_fails_the_calls_as_undecided(serving, name) -> None:
    async with serving() as it:
        call = asyncio.create_task(it.call(b"wait", timeout=TIMEOUT_S))
        await until(lambda: it.echo.waiting)
        (task,) = [task for task in asyncio.all_tasks() if task.get_coro().__qualname__ == name]
        task.cancel()
        (error,) = await asyncio.gather(call, return_exceptions=True)
        assert isinstance(error, grpc.aio.AioRpcError)
        assert error.code() is grpc.StatusCode.UNAVAILABLE
        assert failure_of(error, writes=True, endpoint="node").maybe_applied
        await until(lambda: not it.service._streams)
        assert await it.call(b"y", timeout=TIMEOUT_S) == b"<y>"
