"""Watch committed events, each once and in order.

A watch resumes at another node when its node fails, or is cut off from a leader that others have. Only a refusal or the
optional timeout ends it. Other streams from a node use `read_watch` and `stream_errors` in the same way.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager, nullcontext
from typing import TYPE_CHECKING

import grpc

from tallystick._model import convert
from tallystick._model.events import (
    Event,
)
from tallystick._model.log import Consistency, Revision
from tallystick._rpc.call_limits import ASK_OTHERS_S, CUT_OFF_S
from tallystick._rpc.calls import Answer, AttemptError, Calls
from tallystick._rpc.cancellation import cancellations, raise_if_cancelled
from tallystick._rpc.endpoint import Endpoint
from tallystick._rpc.retry import ATTEMPT_S, Failure, Retry, failure_of
from tallystick.errors import Unavailable
from tallystick.v1 import state_pb2

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamMultiCallable


async def watch(
    calls: Calls, request: state_pb2.WatchRequest, after: Revision | None, timeout_s: float | None
) -> AsyncGenerator[Event]:
    """Yield events until the watch is closed or refused. `request` has no cursor yet."""
    async with aclosing(watch_with_progress(calls, request, after, timeout_s)) as items:
        async for item in items:
            if not isinstance(item, Revision):
                yield item


async def watch_with_progress(
    calls: Calls, request: state_pb2.WatchRequest, after: Revision | None, timeout_s: float | None
) -> AsyncGenerator[Event | Revision]:
    """Yield events, and between them each revision up to which a node has sent all that match."""
    # The starting point is fixed before the first stream, so that no event is missed if that stream fails.
    cursor = Cursor(after if after is not None else await current_revision(calls, request.namespace))
    retry: Retry | None = None
    while True:
        calls.check_open()
        endpoint = calls.endpoints.for_any(calls.runtime.clock())
        request.after.CopyFrom(convert.revision_message(cursor.after))
        try:
            stream = read_watch(
                calls,
                endpoint,
                lambda node: node.state.Watch,
                request,
                state_pb2.WatchResponse,
                metadata=convert.READS,
            )
            async with aclosing(stream) as responses:
                async for response in responses:
                    retry = None
                    endpoint.succeeded()
                    for event in map(convert.event, response.events):
                        if cursor.moves_to(event.revision):  # else an earlier stream has yielded it
                            calls.saw_event(event)
                            yield event
                    if response.HasField("cursor"):
                        cursor.moves_to(convert.revision(response.cursor))
                        yield cursor.after
        except AttemptError as attempt:
            calls.failed(endpoint, attempt.failure)
            if retry is None:
                retry = Retry(calls.runtime.clock() + (math.inf if timeout_s is None else timeout_s), calls.runtime.rng)
            await asyncio.sleep(retry.after(attempt.failure, calls.runtime.clock()))


async def follow[RequestT, ResponseT: Answer](
    calls: Calls,
    method: Callable[[Endpoint], UnaryStreamMultiCallable[RequestT, ResponseT]],
    request: RequestT,
    response_type: type[ResponseT],
) -> AsyncGenerator[ResponseT]:
    """Yield the messages of a stream. If its node fails, `request` is sent to another, as it is by then."""
    retry: Retry | None = None

    async def pause(failure: Failure) -> None:
        nonlocal retry
        calls.failed(endpoint, failure)
        retry = retry or Retry(math.inf, calls.runtime.rng, outages=calls.outages)
        await asyncio.sleep(retry.after(failure, calls.runtime.clock()))

    while True:
        async with calls.reconnecting if retry else nullcontext():
            while True:
                calls.check_open()
                endpoint = calls.endpoints.for_leader(calls.runtime.clock())  # A follower applies a commit later.
                try:
                    if retry:
                        await calls.ready(endpoint, ATTEMPT_S)
                    break
                except AttemptError as attempt:
                    await pause(attempt.failure)
        try:
            async with aclosing(read_watch(calls, endpoint, method, request, response_type)) as responses:
                async for response in responses:
                    retry = None
                    endpoint.succeeded()
                    calls.session.saw_header(response.header)
                    yield response
        except AttemptError as attempt:
            await pause(attempt.failure)


async def current_revision(calls: Calls, namespace: str) -> Revision:
    """Return the current revision, read from the leader."""
    request = state_pb2.ListAgentsRequest(
        namespace=namespace, options=calls.session.read_options(Consistency.LINEARIZABLE), limit=1
    )
    answer = await calls.read(
        lambda node: node.state.ListAgents, request, consistency=Consistency.LINEARIZABLE, timeout_s=None
    )
    return convert.revision(answer.header.revision)


async def read_watch[RequestT, ResponseT: Answer](
    calls: Calls,
    endpoint: Endpoint,
    method: Callable[[Endpoint], UnaryStreamMultiCallable[RequestT, ResponseT]],
    request: RequestT,
    response_type: type[ResponseT],
    *,
    metadata: Sequence[tuple[str, str]] = (),
) -> AsyncGenerator[ResponseT]:
    """Yield the messages of one node.

    Raises:
        AttemptError: always, since a stream ends only by failing.
    """
    await calls.ready(endpoint, ATTEMPT_S)
    call = method(endpoint)(request, metadata=metadata)
    with stream_errors(calls, endpoint, call):
        while True:
            response = await call.read()
            if not isinstance(response, response_type):
                raise AttemptError(Failure(Unavailable(f"{endpoint.address} ended the watch")))
            yield response
            if _is_cut_off(response) and (other := await _replacement(calls, endpoint)) is not None:
                calls.endpoints.move_to(other)
                raise AttemptError(Failure(Unavailable(f"{endpoint.address} has no contact with the leader")))


async def _replacement(calls: Calls, endpoint: Endpoint) -> Endpoint | None:
    """Do `find_node_with_leader` once for all streams that learn together that their node is cut off."""
    async with calls.reconnecting:
        if endpoint.replacement[0] <= calls.runtime.clock():
            found = await find_node_with_leader(calls, endpoint)
            endpoint.replacement = (calls.runtime.clock() + ASK_OTHERS_S, found)
        return endpoint.replacement[1]


async def ask_for_contact(calls: Calls, endpoint: Endpoint, timeout_s: float) -> bool:
    """Return whether a node has contact with a leader. Raises `AttemptError` if it does not answer."""
    request = state_pb2.ListNamespacesRequest(options=calls.session.read_options(Consistency.LOCAL), limit=1)
    answer = await calls.once(
        endpoint, lambda node: node.state.ListNamespaces, request, timeout_s=timeout_s, writes=False
    )
    return not _is_cut_off(answer)


async def find_node_with_leader(calls: Calls, current: Endpoint) -> Endpoint | None:
    """Return another endpoint whose node has a leader. Without one, the current stream is as good as any."""

    async def has_leader(endpoint: Endpoint) -> bool:
        try:
            return await ask_for_contact(calls, endpoint, ASK_OTHERS_S)
        except AttemptError:
            return False

    others = [endpoint for endpoint in calls.endpoints.all() if endpoint is not current]
    return next(itertools.compress(others, await asyncio.gather(*map(has_leader, others))), None)


@contextmanager
def stream_errors(calls: Calls, endpoint: Endpoint, call: grpc.aio.Call) -> Iterator[None]:
    """Raise failures of a stream that is read within the block as `AttemptError`, and cancel the stream at its end."""
    before = cancellations()
    try:
        yield
    except grpc.aio.AioRpcError as rpc:
        raise_if_cancelled(before)
        raise AttemptError(failure_of(rpc, writes=False, endpoint=endpoint.address)) from rpc
    except asyncio.CancelledError:
        calls.raise_if_closed(writes=False)
        raise
    finally:
        call.cancel()


class Cursor:
    """The position of a watch, after which the next stream starts."""

    def __init__(self, after: Revision) -> None:
        self.after = after

    def moves_to(self, revision: Revision) -> bool:
        """Move to a revision and return True, unless it was seen before. Revisions of another group are always new."""
        if revision.group == self.after.group and revision.position <= self.after.position:
            return False
        self.after = revision
        return True


def _is_cut_off(answer: Answer) -> bool:
    return answer.header.age_ms >= CUT_OFF_S * 1000
