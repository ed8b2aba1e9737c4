"""Check whether a caller may connect to this node."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final, cast

import grpc

from tallystick_node.peers.counters import Refusal
from tallystick_node.peers.identity import (
    PEER_VERSION,
    LocalNode,
    PeerEncryption,
    PeerIdentity,
    certificate_name,
    from_metadata,
    not_encrypted,
    too_old,
)
from tallystick_node.peers.limits import REMOVED_KEPT
from tallystick_node.peers.refusals import PeerRefusedError, RefusedCallers
from tallystick_node.versions import OLDEST_VERSION

_SAN_KEY = "x509_subject_alternative_name"


class PeerAdmission:
    """Checks callers by version, cluster, node id, membership, certificate and encryption.

    Attributes:
        plain_members: members that were not encrypted at their last call.

    Args:
        require_certificate: peers connect over TLS, and their certificates are checked.
        version: returns the minor peer version that the cluster uses. Nodes that read only older ones are refused.
    """

    def __init__(
        self,
        local: LocalNode,
        member_ids: Collection[str],
        *,
        require_certificate: bool,
        version: Callable[[], int] = lambda: OLDEST_VERSION,
    ) -> None:
        self._local = local
        self._version = version
        self._member_ids = frozenset(member_ids)
        self._removed: dict[str, None] = {}  # oldest first
        self._require_certificate = require_certificate
        self.refused_callers: Final = RefusedCallers()
        self.plain_members: Final[set[str]] = set()

    @property
    def has_tls(self) -> bool:
        """Whether each admitted caller uses TLS and has shown its certificate."""
        return self._require_certificate

    def update(self, member_ids: Collection[str]) -> None:
        """Set the members. Former ones are remembered as removed."""
        removed = self._member_ids.difference(member_ids)
        self._member_ids = frozenset(member_ids)
        self.plain_members.intersection_update(member_ids)
        for node_id in self._member_ids:
            self._removed.pop(node_id, None)
        self._removed.update(dict.fromkeys(sorted(removed)))
        while len(self._removed) > REMOVED_KEPT:
            del self._removed[next(iter(self._removed))]

    def check_member(self, node_id: str) -> PeerRefusedError | None:
        """Return the reason why a node is refused, or None if it is a member."""
        if node_id in self._member_ids:
            return None
        if node_id in self._removed:
            return PeerRefusedError(Refusal.REMOVED, f"Node {node_id} is no longer a member of this cluster.")
        return PeerRefusedError(
            Refusal.UNKNOWN_NODE, f"Node {node_id} is not a member of the cluster of {self._local.node_id}."
        )

    def check_caller(self, caller: PeerIdentity) -> PeerRefusedError | None:
        """Return the reason why an accepted stream must end, or None. Members and the version may have changed."""
        return self._check_version(caller) or self.check_member(caller.node_id)

    def _check_version(self, caller: PeerIdentity) -> PeerRefusedError | None:
        needed = max(self._version(), OLDEST_VERSION)
        if caller.minor_version < needed:
            return PeerRefusedError(Refusal.OTHER_VERSION, too_old(caller.node_id, caller.minor_version, needed))
        return None

    def check[QuestionT, AnswerT](
        self, context: grpc.aio.ServicerContext[QuestionT, AnswerT], *, members_only: bool = True
    ) -> PeerIdentity | PeerRefusedError:
        """Return the caller's identity, or the reason why it is refused."""
        try:
            caller = from_metadata(_metadata(context))
        except ValueError as error:
            return PeerRefusedError(Refusal.BAD_METADATA, f"The call does not identify the calling node: {error}.")
        refused = self._check_identity(caller)
        if refused is None and members_only:
            refused = self.check_member(caller.node_id)
        if refused is None and self._require_certificate:
            refused = _check_certificate(caller, context.auth_context())
        return refused or self._check_encryption(caller) or caller

    def _check_encryption(self, caller: PeerIdentity) -> PeerRefusedError | None:
        """Both sides check, since data also flows to the node that is called."""
        local = self._local
        if caller.node_id in self._member_ids and caller.encryption is PeerEncryption.OFF:
            self.plain_members.add(caller.node_id)
        else:
            self.plain_members.discard(caller.node_id)
        if local.encryption.refuses(caller.encryption):
            return PeerRefusedError(Refusal.NOT_ENCRYPTED, not_encrypted(caller.node_id, local.node_id))
        if caller.encryption.refuses(local.encryption):
            return PeerRefusedError(Refusal.NOT_ENCRYPTED, not_encrypted(local.node_id, caller.node_id))
        return None

    def _check_identity(self, caller: PeerIdentity) -> PeerRefusedError | None:
        local = self._local
        if not caller.speaks_our_version:
            return PeerRefusedError(
                Refusal.OTHER_VERSION,
                f"Node {caller.node_id} speaks peer version {caller.version}, this node {PEER_VERSION}: "
                "upgrade the older one.",
            )
        if caller.cluster_id != local.cluster_id:
            return PeerRefusedError(
                Refusal.OTHER_CLUSTER, f"This node belongs to cluster {local.cluster_id}, not to {caller.cluster_id}."
            )
        if caller.node_id == local.node_id:
            return PeerRefusedError(
                Refusal.OWN_NODE_ID,
                f"This node is itself {local.node_id}: two nodes have the same id, or an address is wrong.",
            )
        return self._check_version(caller)


def _metadata[QuestionT, AnswerT](
    context: grpc.aio.ServicerContext[QuestionT, AnswerT],
) -> Sequence[tuple[str, str | bytes]]:
    # gRPC's metadata are pairs, but its type stubs declare a mapping.
    return cast("Sequence[tuple[str, str | bytes]]", context.invocation_metadata() or ())


def _check_certificate(caller: PeerIdentity, auth_context: Mapping[str, Iterable[bytes]]) -> PeerRefusedError | None:
    name = certificate_name(caller.node_id)
    if name.encode() in auth_context.get(_SAN_KEY, ()):
        return None
    return PeerRefusedError(
        Refusal.WRONG_CERTIFICATE, f"The certificate of node {caller.node_id} does not contain the name {name}."
    )
