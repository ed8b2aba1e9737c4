"""Puts the guard before each method of a gRPC server."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, cast

import grpc

from tallystick.errors import Denied, TallystickError
from tallystick_node.access.active_rules import RECHECK
from tallystick_node.access.audit.log import OK
from tallystick_node.access.guard import CANCELLED, Admission, Guard, Principal, Requirement
from tallystick_node.api import calls
from tallystick_node.api.call_methods import Method, Together
from tallystick_node.api.calls import Context, KnownContext
from tallystick_node.api.guard.callers import GrpcContext
from tallystick_node.api.guard.groups import guard_together
from tallystick_node.api.guard.rights import RIGHTS, Row
from tallystick_node.api.guard.streams import GuardedStream


class GuardedMethods:
    """Adds services to a gRPC server, each method behind the guard. The generated code takes it for the server.

    Attributes:
        unary: the guarded unary methods by path, for connections that carry calls.
    """

    def __init__(self, server: Any, guard: Guard) -> None:
        self._server = server
        self._guard = guard
        self.unary: dict[str, Method] = {}

    def add_generic_rpc_handlers(self, _handlers: Sequence[grpc.GenericRpcHandler[Any, Any]]) -> None:
        """Do nothing: the generated code passes the same methods to `add_registered_method_handlers`."""

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        """Add a service's methods to the server."""
        guarded = {name: self._guarded(f"/{service}/{name}", name, handler) for name, handler in handlers.items()}
        self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, guarded),))
        self._server.add_registered_method_handlers(service, guarded)

    def together(self, methods: Mapping[str, Together]) -> dict[str, Together]:
        """Return the ways to handle calls together, by path, behind the guard."""
        return {
            path: guard_together(path.rpartition("/")[2], RIGHTS[path].requirement, together)
            for path, together in methods.items()
        }

    def _guarded(self, path: str, name: str, handler: Any) -> Any:
        row, parse, serialize = RIGHTS.get(path), handler.request_deserializer, handler.response_serializer
        if handler.unary_unary is not None:
            handle = _without_row if row is None else self._unary(name, row.requirement, handler.unary_unary)
            self.unary[path] = Method(handle, parse, serialize)
            return grpc.unary_unary_rpc_method_handler(handle, parse, serialize)
        if handler.unary_stream is not None:
            handle = _without_row if row is None else self._stream(name, row, handler.unary_stream, has_messages=False)
            return grpc.unary_stream_rpc_method_handler(handle, parse, serialize)
        if row is None or handler.stream_stream is None:
            return grpc.stream_stream_rpc_method_handler(_without_row, parse, serialize)
        handle = self._stream(name, row, handler.stream_stream, has_messages=True)
        return grpc.stream_stream_rpc_method_handler(handle, parse, serialize)

    def _unary(
        self, name: str, requirement: Requirement, method: Callable[[Any, Any], Awaitable[Any]]
    ) -> Callable[[Any, Any], Awaitable[Any]]:
        guard = self._guard

        async def handle(request: Any, context: Any) -> Any:
            known = context if isinstance(context, KnownContext) else GrpcContext(guard, context)
            call = Admission(cast("Principal", known.principal), name, requirement, request)
            result = CANCELLED
            try:
                try:
                    await call.admit()
                except TallystickError as error:
                    await calls.abort(known, error)
                RECHECK.set(call.recheck)  # each call has a task of its own
                response = await method(request, known)
                result = OK
            finally:
                call.end(known.reason or result)
            return response

        return handle

    def _stream(
        self, name: str, row: Row, method: Callable[[Any, Any], Any], *, has_messages: bool
    ) -> Callable[[Any, Any], Awaitable[Any]]:
        async def handle(request: Any, context: Context) -> None:
            await GuardedStream(self._guard, context, name, row).serve(method, request, has_messages=has_messages)

        return handle


async def _without_row(_request: Any, context: Any) -> Any:
    await calls.abort(context, Denied("nobody may call this method: the table of rights has no row for it"))
