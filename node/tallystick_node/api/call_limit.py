"""Limits how many calls a node serves at the same time.

A refused call gets a reason and a delay for its retry. gRPC's own limit gives neither, so it is set higher and applies
only to extreme load.

- A gRPC stream counts while it is open. Of a connection that carries calls, each running call counts.
- A client on such a connection is served up to its share of the limit, even if others have used it up. So up to twice
  the limit can run.
- Health checks and calls about the node itself are always served, so that a busy node does not seem to be down.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from typing import Any, Final, NoReturn

import grpc

from tallystick.errors import Overloaded
from tallystick_node.api.calls import Context, abort

log = logging.getLogger(__name__)

_LOG_EVERY_S: Final = 60.0

_ALWAYS: Final = ("/grpc.health.v1.Health/", "/tallystick.v1.ClusterService/", "/tallystick.v1.CallService/")


class CallLimit(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]  # it is generic in the stubs alone
    """Counts and limits the calls of one server.

    Attributes:
        clients: connections with running calls.
        refused: calls refused since the start.
    """

    def __init__(self, max_calls: int) -> None:
        self._max_calls = max_calls
        self._calls = 0
        self.clients = 0
        self.refused = 0
        self._logged_s = -math.inf

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[grpc.RpcMethodHandler[Any, Any]]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> grpc.RpcMethodHandler[Any, Any]:
        """Count a call, or refuse it. The task that runs this also serves the call, so both end together."""
        handler = await continuation(handler_call_details)
        if handler is None or handler_call_details.method.startswith(_ALWAYS):
            return handler
        if self.is_reached(handler_call_details.method):
            # The request is read before the refusal, because some clients report a reset stream as a cancelled call.
            if handler.request_streaming:
                return grpc.stream_stream_rpc_method_handler(self._refuse)
            return grpc.unary_unary_rpc_method_handler(self._refuse)
        task = asyncio.current_task()
        if task is not None:
            self.add()
            task.add_done_callback(lambda _: self.remove())
        return handler

    def is_reached(self, method: str, in_flight: int | None = None) -> bool:
        """Return whether a call of this method must be refused.

        Args:
            in_flight: running calls of the same client, or None if unknown.
        """
        if self._calls < self._max_calls or method.startswith(_ALWAYS):
            return False
        return in_flight is None or in_flight >= self._max_calls // max(1, self.clients)

    def add(self) -> None:
        """Count a call that starts."""
        self._calls += 1

    def remove(self) -> None:
        """Remove a call that has ended."""
        self._calls -= 1

    def refusal(self) -> Overloaded:
        """Count a refused call, and return its error. Clients retry silently, so refusals are logged once a minute."""
        self.refused += 1
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._logged_s + _LOG_EVERY_S:
            self._logged_s = now_s
            log.warning(
                "calls are refused, since max_concurrent_calls is reached; each open watch counts as a call",
                extra={"event": "calls_refused", "limit": self._max_calls, "refused": self.refused},
            )
        return Overloaded(
            f"this node already serves {self._max_calls} calls, the maximum (max_concurrent_calls)",
            advice="Make fewer calls at once, or raise that setting. Each open watch counts as a call.",
        )

    async def _refuse(self, _request: object, context: Context) -> NoReturn:
        await abort(context, self.refusal())
