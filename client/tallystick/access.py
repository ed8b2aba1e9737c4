"""The access rules of a cluster: `client.access`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import orjson

from tallystick._connection.calls import Calls
from tallystick._model.json import JSONLike, encode
from tallystick._model.log import Consistency, Revision, revision, revision_message
from tallystick.v1 import access_pb2


@dataclass(frozen=True, slots=True)
class AccessRules:
    """The access document of a cluster, and its last change.

    Attributes:
        document: None if the cluster has no rules. It is a copy that you may change.
        revision: pass it to `Access.set` as `expected`. Its position is 0 if there never were rules.
        actor, time_unix_ms: author and cluster time of the last change.
    """

    document: dict[str, Any] | None = field(repr=False)
    revision: Revision
    actor: str
    time_unix_ms: int


@dataclass(frozen=True, slots=True)
class Caller:
    """The identity of a client, and its rights.

    Attributes:
        by: the credential: `certificate`, `token:` and its id, or `jwt`.
        groups: those of a JWT, each with `group:` before it.
        expires_unix_ms: end of a token's validity; None if it has none.
        mode: of the rules: `off`, `log` (a dry run) or `enforce`.
        is_admin: by a grant, or by the node's setting `access_admins`.
        grants: those of the access document that apply to it, without their `to`.
    """

    name: str
    by: str
    groups: tuple[str, ...]
    expires_unix_ms: int | None
    mode: str
    is_admin: bool
    grants: tuple[dict[str, Any], ...]


class Access:
    """The access rules of the cluster. Created by `Client.access`; holds no connection."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def get(self, *, timeout_s: float | None = None) -> AccessRules:
        """Return the newest access document and its revision.

        Raises:
            Denied: there is a document that does not give this client the right `admin`, or it has no identity.
            Unavailable: no majority answered; with `BEHIND`, the nodes run a version without access rules.
        """
        answer = await self._calls.read(
            lambda node: node.access.GetAccess,
            access_pb2.GetAccessRequest(),
            consistency=Consistency.LINEARIZABLE,
            timeout_s=timeout_s,
        )
        document = orjson.loads(answer.document) if answer.document else None
        return AccessRules(document, revision(answer.revision), answer.actor, answer.time_unix_ms)

    async def set(
        self,
        document: Mapping[str, JSONLike],
        *,
        expected: Revision,
        idempotency_key: str | None = None,
        timeout_s: float | None = None,
    ) -> Revision:
        """Replace the access document, and return its revision. From then on, no write is committed under older rules.

        Example:
            rules = await client.access.get()
            rules.document["blocked"].append("planner-7")
            await client.access.set(rules.document, expected=rules.revision)

        Args:
            expected: the revision that `get` returned.

        Raises:
            Conflict: `ACCESS_CONFLICT`, the rules have changed since: read them again.
            Invalid: the document is not valid (`metadata["path"]` is the place), or would leave this client without the
                right `admin`.
            Denied: this client does not have the right `admin`, or has no identity, as without TLS.
            Unavailable: nothing happened; with `BEHIND`, a node still runs a version without access rules.
            Undecided: it may have been replaced: repeat the call with `metadata["idempotency_key"]`.
        """
        key = self._calls.key(idempotency_key)
        request = access_pb2.SetAccessRequest(
            document=encode(dict(document)), expected=revision_message(expected), idempotency_key=key
        )
        answer = await self._calls.write(lambda node: node.access.SetAccess, request, key=key, timeout_s=timeout_s)
        self._calls.session.saw(answer.revision)
        return revision(answer.revision)

    async def whoami(self, *, timeout_s: float | None = None) -> Caller:
        """Return the identity of this client and its grants. It needs no right, and no majority of the nodes.

        Raises:
            Denied: `UNAUTHENTICATED`, this client has no valid identity, as without TLS, or is blocked.
        """
        answer = await self._calls.read(
            lambda node: node.access.WhoAmI,
            access_pb2.WhoAmIRequest(),
            consistency=Consistency.LINEARIZABLE,  # asks the leader, which has the newest rules
            timeout_s=timeout_s,
        )
        expires_unix_ms = answer.expires_unix_ms if answer.HasField("expires_unix_ms") else None
        grants = tuple(
            {name: value for name, value in each.items() if name != "to"} for each in orjson.loads(answer.grants)
        )
        return Caller(
            answer.name, answer.by, tuple(answer.groups), expires_unix_ms, answer.mode, answer.is_admin, grants
        )
