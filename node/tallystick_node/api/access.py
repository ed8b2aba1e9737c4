"""Implements `tallystick.v1.AccessService`."""

from __future__ import annotations

from dataclasses import replace

from tallystick.errors import Compacted
from tallystick.v1 import access_pb2, access_pb2_grpc
from tallystick_node.access.authentication import unauthenticated
from tallystick_node.access.identity import Identity
from tallystick_node.access.rules import ANYONE, Rules
from tallystick_node.api import calls
from tallystick_node.api.calls import Context
from tallystick_node.api.headers import Headers, position_of, revision
from tallystick_node.core.access import changed_meanwhile
from tallystick_node.core.json_values import canonical_json
from tallystick_node.services.access import AccessService


class AccessServicer(calls.Servicer, access_pb2_grpc.AccessServiceServicer):
    """Implements `tallystick.v1.AccessService`. The guard admits only callers with an identity, so none without TLS."""

    add_to = access_pb2_grpc.add_AccessServiceServicer_to_server

    def __init__(self, service: AccessService, headers: Headers) -> None:
        self._service = service
        self._headers = headers

    @calls.unary
    async def GetAccess(self, _request: access_pb2.GetAccessRequest, context: Context) -> access_pb2.GetAccessResponse:
        found = await self._service.get(calls.timeout_s(context))
        return access_pb2.GetAccessResponse(
            header=self._headers.make(),
            document=found.document,
            revision=revision(found.position),
            actor=found.actor,
            time_unix_ms=found.time_unix_ms,
        )

    @calls.unary
    async def SetAccess(self, request: access_pb2.SetAccessRequest, context: Context) -> access_pb2.SetAccessResponse:
        sender = _identity(context)
        try:
            expected = position_of(request.expected)
        except Compacted:  # it was read before a restore
            raise changed_meanwhile() from None
        position = await self._service.set(
            sender, request.document, expected, request.idempotency_key, calls.timeout_s(context)
        )
        return access_pb2.SetAccessResponse(header=self._headers.make(), revision=revision(position))

    @calls.unary
    async def WhoAmI(self, _request: access_pb2.WhoAmIRequest, context: Context) -> access_pb2.WhoAmIResponse:
        caller, active = _identity(context), self._service.active
        names = {caller.name, *caller.groups, ANYONE}
        own = tuple(replace(grant, to=()) for grant in active.rules.grants if not names.isdisjoint(grant.to))
        return access_pb2.WhoAmIResponse(
            header=self._headers.make(),
            name=caller.name,
            by=caller.by,
            groups=caller.groups,
            expires_unix_ms=None if caller.expires_unix_ms is None else min(caller.expires_unix_ms, 2**63),
            mode=active.rules.mode,
            is_admin=active.policy.permissions(caller).is_admin,
            grants=canonical_json(Rules(grants=own).to_json()["grants"]),
        )


def _identity(context: Context) -> Identity:
    caller = calls.principal(context)
    if caller is None or caller.identity is None:
        raise unauthenticated("none", "this call needs an identity")
    return caller.identity
