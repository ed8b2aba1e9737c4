"""Errors as clients get them, however long their texts are."""

from __future__ import annotations

import grpc
import pytest

from tallystick._connection.retry import failure_of
from tallystick.errors import Conflict, Invalid, Overloaded, TallystickError
from tallystick_node.api.calls import Context, abort, status_of

ERRORS = (
    Invalid("short", metadata={"path": "/a"}),
    Invalid("long " * 10_000),
    Conflict("é" * 5_000, metadata={"path": "x" * 9_000, "seq": "7"}),
    Overloaded("busy", metadata={str(n): "y" * 500 for n in range(20)}),
)


@pytest.mark.parametrize("error", ERRORS)
async def test_an_error_arrives_as_itself(error: TallystickError) -> None:
    """gRPC would replace one with longer trailers by RESOURCE_EXHAUSTED."""

    async def refuse(_request: bytes, context: Context) -> bytes:
        await abort(context, error)

    server = grpc.aio.server()
    handler = grpc.unary_unary_rpc_method_handler(refuse)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("t", {"Refuse": handler}),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            call = channel.unary_unary("/t/Refuse")
            for _ in range(3):
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await call(b"")
                found = failure_of(caught.value, writes=True, endpoint="n").error
                assert type(found) is type(error) and found.reason is error.reason
                assert found.message[:50] == error.message[:50] and found.metadata.keys() == error.metadata.keys()
    finally:
        await server.stop(None)


def test_a_short_error_is_sent_whole() -> None:
    error = Invalid("é" * 200, metadata={"path": "/" + "a" * 500})
    _, message, details = status_of(error)
    assert message == error.message and error.metadata["path"].encode() in details
