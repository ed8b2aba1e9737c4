"""Read a stream that a node sends until it fails, or until the node is cut off from a leader that others have."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeVar

import grpc

from tallystick._model.log import Consistency
from tallystick._rpc.call_limits import ASK_OTHERS_S, CUT_OFF_S
from tallystick._rpc.calls import Answer, AttemptError, Calls
from tallystick._rpc.cancellation import cancellations, raise_if_cancelled
from tallystick._rpc.endpoint import Endpoint
from tallystick._rpc.retry import ATTEMPT_S, Failure, failure_of
from tallystick.errors import Unavailable
from tallystick.v1 import state_pb2

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamMultiCallable

RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT", bound=Answer)


async def read_watch(
    calls: Calls,
    endpoint: Endpoint,
    method: Callable[[Endpoint], UnaryStreamMultiCallable[RequestT, ResponseT]],
    request: RequestT,
    response_type: type[ResponseT],
    *,
    metadata: Sequence[tuple[str, str]] = (),
) -> AsyncGenerator[ResponseT, None]:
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
            if _is_cut_off(response) and (other := await find_node_with_leader(calls, endpoint)) is not None:
                calls.endpoints.move_to(other)
                raise AttemptError(Failure(Unavailable(f"{endpoint.address} has no contact with the leader")))


def _is_cut_off(answer: Answer) -> bool:
    return answer.header.age_ms >= CUT_OFF_S * 1000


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
