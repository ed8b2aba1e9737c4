"""Watch committed events, each once and in order.

A watch resumes at another node when its node fails, or is cut off from a leader that others have. Only a refusal or the
optional timeout ends it. Other streams from a node use `NodeStream` or `StreamErrors` in the same way.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Self

import grpc

from tallystick._common.call_limits import ASK_OTHERS_S, CUT_OFF_S
from tallystick._common.cancellation import cancellations, raise_if_cancelled
from tallystick._connection.calls import Answer, AttemptError, Calls
from tallystick._connection.endpoint import Endpoint
from tallystick._connection.retry import ATTEMPT_S, Failure, Retry, failure_of
from tallystick._model import convert
from tallystick._model.events import (
    Event,
)
from tallystick._model.log import Consistency, Revision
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
            await calls.ready(endpoint, ATTEMPT_S)
            call = endpoint.state.Watch(request, metadata=convert.READS)
            with NodeStream(calls, endpoint, call) as stream:
                while True:
                    response = await stream.read(state_pb2.WatchResponse)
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
    while True:
        calls.check_open()
        endpoint = await _reconnect(calls, retry) if retry else _to_follow(calls)
        try:
            await calls.ready(endpoint, ATTEMPT_S)
            with NodeStream(calls, endpoint, method(endpoint)(request, metadata=())) as stream:
                while True:
                    response = await stream.read(response_type)
                    retry = None
                    endpoint.succeeded()
                    calls.session.saw_header(response.header)
                    yield response
        except AttemptError as attempt:
            retry = retry or Retry(math.inf, calls.runtime.rng, outages=calls.outages)
            await _pause(calls, endpoint, retry, attempt.failure)


def _to_follow(calls: Calls) -> Endpoint:
    return calls.endpoints.for_leader(calls.runtime.clock())  # A follower applies a commit later.


async def _reconnect(calls: Calls, retry: Retry) -> Endpoint:
    """Return an endpoint that can be reached. Only one stream of a client looks for it at a time."""
    async with calls.reconnecting:
        while True:
            calls.check_open()
            endpoint = _to_follow(calls)
            try:
                await calls.ready(endpoint, ATTEMPT_S)
            except AttemptError as attempt:
                await _pause(calls, endpoint, retry, attempt.failure)
            else:
                return endpoint


async def _pause(calls: Calls, endpoint: Endpoint, retry: Retry, failure: Failure) -> None:
    calls.failed(endpoint, failure)
    await asyncio.sleep(retry.after(failure, calls.runtime.clock()))


async def current_revision(calls: Calls, namespace: str) -> Revision:
    """Return the current revision, read from the leader."""
    request = state_pb2.ListAgentsRequest(
        namespace=namespace, options=calls.session.read_options(Consistency.LINEARIZABLE), limit=1
    )
    answer = await calls.read(
        lambda node: node.state.ListAgents, request, consistency=Consistency.LINEARIZABLE, timeout_s=None
    )
    return convert.revision(answer.header.revision)


class StreamErrors:
    """Raises failures of a stream that is read within the block as `AttemptError`, and cancels it at the end."""

    def __init__(self, calls: Calls, endpoint: Endpoint, call: Any) -> None:
        self._calls, self._endpoint, self._call = calls, endpoint, call
        self._cancellations = cancellations()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self._call.cancel()
        if isinstance(error, grpc.aio.AioRpcError):
            raise_if_cancelled(self._cancellations)
            raise AttemptError(failure_of(error, writes=False, endpoint=self._endpoint.address)) from error
        if isinstance(error, asyncio.CancelledError):
            self._calls.raise_if_closed(writes=False)


class NodeStream(StreamErrors):
    """The messages of one node. Such a stream ends only by failing."""

    _is_cut_off = False

    async def read[ResponseT: Answer](self, response_type: type[ResponseT]) -> ResponseT:
        """Return the next message. Raises `AttemptError` at the end, or if another node has a leader and this not."""
        calls, endpoint = self._calls, self._endpoint
        if self._is_cut_off and (other := await _replacement(calls, endpoint)) is not None:
            calls.endpoints.move_to(other)
            raise AttemptError(Failure(Unavailable(f"{endpoint.address} has no contact with the leader")))
        response = await self._call.read()
        if not isinstance(response, response_type):
            raise AttemptError(Failure(Unavailable(f"{endpoint.address} ended the watch")))
        self._is_cut_off = _is_cut_off(response)
        return response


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
