"""Finds the caller of a gRPC call, and gives it to the servicers with the call's context."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NoReturn

import grpc

from tallystick_node.access.guard import Guard, Principal
from tallystick_node.access.identity import Credentials, certificate_name
from tallystick_node.api.calls import Context, KnownContext

_AUTHORIZATION: Final = "authorization"


def principal_of(guard: Guard, context: Context) -> Principal:
    """Return the caller of a gRPC call, from its connection's certificate and its metadata."""
    auth = context.auth_context()
    name, needs_token = "", False
    if "x509_pem_cert" in auth:
        name = certificate_name(_texts(auth, "peer_dns"), _texts(auth, "x509_common_name"))
    else:
        needs_token = b"ssl" in auth.get("transport_security_type", ())
    return guard.caller(Credentials(name, _token(context), needs_token), context.peer())


def _texts(auth: Mapping[str, Iterable[bytes]], key: str) -> list[str]:
    return [bytes(value).decode("utf-8", "replace") for value in auth.get(key, ())]


def _token(context: Context) -> str | None:
    for key, value in context.invocation_metadata() or ():
        if key == _AUTHORIZATION and isinstance(value, str):
            scheme, _, token = value.partition(" ")
            if scheme.lower() == "bearer":
                return token.strip()
    return None


class GrpcContext(KnownContext):
    """The part of `grpc.aio.ServicerContext` that the services use, for a gRPC call of its own."""

    def __init__(self, guard: Guard, context: Context) -> None:
        self._context = context
        self.principal: Principal = principal_of(guard, context)

    def time_remaining(self) -> float | None:
        """Return the seconds until the deadline, or None if there is none."""
        return self._context.time_remaining()

    def peer(self) -> str:
        """Return the client's address."""
        return self._context.peer()

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        """Return the names in the client's certificate."""
        return self._context.auth_context()

    def invocation_metadata(self) -> Any:
        """Return the metadata of the call."""
        return self._context.invocation_metadata()

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        """End the call with a status."""
        await self._context.abort(code, details, trailing_metadata)
        raise AssertionError("abort raises")
