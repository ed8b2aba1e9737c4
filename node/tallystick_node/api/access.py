"""Implements `tallystick.v1.AccessService`: reads and replaces the access document. The guard decides who may."""

from __future__ import annotations

import logging
from copy import replace
from typing import Final

from tallystick.errors import Compacted, Invalid
from tallystick.v1 import access_pb2, access_pb2_grpc
from tallystick_node.access.active_rules import ActiveRules
from tallystick_node.access.authentication import unauthenticated
from tallystick_node.access.identity import Identity
from tallystick_node.access.permissions import Policy
from tallystick_node.access.rules import ANYONE, Mode, Rules, check_size, parse_rules
from tallystick_node.api import calls
from tallystick_node.api.calls import Context
from tallystick_node.api.headers import Headers, position_of, revision
from tallystick_node.core import limits
from tallystick_node.core.access import AccessResult, SetAccess, changed_meanwhile
from tallystick_node.core.json_values import canonical_json
from tallystick_node.encoding.fingerprints import with_key
from tallystick_node.services.replicated_log import ReplicatedLog
from tallystick_node.storage.state.queries import StateQueries

log: Final = logging.getLogger(__name__)


class AccessServicer(calls.StoreServicer, access_pb2_grpc.AccessServiceServicer):
    """Implements `tallystick.v1.AccessService`. The guard admits only callers with an identity, so none without TLS."""

    add_to = access_pb2_grpc.add_AccessServiceServicer_to_server

    def __init__(self, log: ReplicatedLog, reads: StateQueries, headers: Headers, active: ActiveRules) -> None:
        super().__init__(log, reads, headers)
        self._active = active

    @calls.unary
    async def GetAccess(self, _request: access_pb2.GetAccessRequest, context: Context) -> access_pb2.GetAccessResponse:
        await self._log.catch_up(calls.timeout_s(context))
        found = self._log.read_or_stop(self._reads.access.current)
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
        timeout_s = calls.timeout_s(context)
        check_size(request.document)
        rules = parse_rules(request.document)
        self._check_stays_admin(sender, rules)
        actor = sender.name.encode(errors="replace")[: limits.ACTOR_BYTES].decode(errors="ignore")
        command = with_key(SetAccess(self._log.unix_ms(), rules.encode(), expected, actor), request.idempotency_key)
        done = await self._log.submit(command, timeout_s, AccessResult)
        return access_pb2.SetAccessResponse(header=self._headers.make(), revision=revision(done.position))

    @calls.unary
    async def WhoAmI(self, _request: access_pb2.WhoAmIRequest, context: Context) -> access_pb2.WhoAmIResponse:
        caller, active = _identity(context), self._active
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

    def _check_stays_admin(self, sender: Identity, rules: Rules) -> None:
        kind, _, token_id = sender.by.partition(":")
        if kind == "token" and rules.tokens.get(token_id) != self._active.rules.tokens.get(token_id):
            why = f"they remove or change the token {token_id} of this call; use another token or a certificate"
        elif not Policy(rules, self._active.admins).permissions(sender).is_admin:
            why = f"{sender.name!r} would not have the right `admin`; let another administrator make this change"
        else:
            return
        raise Invalid(f"these rules would lock you out: {why}", metadata={"field": "document", "path": ""})


def report_missing_tls(active: ActiveRules) -> None:
    """On a node without TLS: log an error now and after each change, if the rules are enforced."""

    def report() -> None:
        if active.rules.mode is Mode.ENFORCE:
            log.error(
                "this node serves nobody: access rules are enforced, and without TLS no caller has an identity. "
                "Start it with tls_ca, tls_cert and tls_key",
                extra={"event": "access_without_tls"},
            )

    report()
    active.subscribe(report)


def _identity(context: Context) -> Identity:
    caller = calls.principal(context)
    if caller is None or caller.identity is None:
        raise unauthenticated("none", "this call needs an identity")
    return caller.identity
