"""Use cases of the access document: read and replace it."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from tallystick.errors import Invalid
from tallystick_node.access.active_rules import ActiveRules
from tallystick_node.access.identity import Identity
from tallystick_node.access.permissions import Policy
from tallystick_node.access.rules import Mode, Rules, check_size, parse_rules
from tallystick_node.core import limits
from tallystick_node.core.access import AccessEvent, AccessResult, SetAccess
from tallystick_node.encoding.fingerprints import with_key
from tallystick_node.services.replicated_log import Consistency, ReadOptions, ReplicatedLog
from tallystick_node.storage.state.access import SqlAccessTables

log: Final = logging.getLogger(__name__)

ACCESS_VERSION: Final = 3
"""Version of the cluster that reads `SetAccess`."""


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


class AccessService:
    """Reads and replaces the access document. The guard decides who may.

    Args:
        version: returns the newest version that every member reads.
    """

    def __init__(
        self,
        replicated: ReplicatedLog,
        stored: SqlAccessTables,
        active: ActiveRules,
        clock_ms: Callable[[], int],
        version: Callable[[], int],
    ) -> None:
        self.active: Final = active
        self._log = replicated
        self._stored = stored
        self._clock_ms = clock_ms
        self._version = version

    async def get(self, timeout_s: float) -> AccessEvent:
        """Return the newest document.

        Raises:
            Unavailable: no majority answered.
        """
        await self._log.ready(ReadOptions(Consistency.LINEARIZABLE, 0, timeout_s))
        return self._log.read_or_stop(self._stored.current)

    async def set(self, sender: Identity, document: bytes, expected: int, key: str, timeout_s: float) -> int:
        """Replace the document at the position `expected`, and return the position of the new one.

        Raises:
            Invalid: the document is too large or not valid, or would leave its sender without the right `admin`.
            Conflict: `ACCESS_CONFLICT`, another document is the current one.
            Unavailable: `BEHIND`, a member has an older version; or as `ReplicatedLog.propose`.
            Undecided: it may have been replaced; retry with the same key.
        """
        check_size(document)
        rules = parse_rules(document)
        self._check_stays_admin(sender, rules)
        actor = sender.name.encode(errors="replace")[: limits.ACTOR_BYTES].decode(errors="ignore")
        command = with_key(SetAccess(self._clock_ms(), rules.encode(), expected, actor), key)
        await self._log.wait_version(ACCESS_VERSION, "access control", timeout_s)
        return (await self._log.submit(command, timeout_s, AccessResult)).position

    def _check_stays_admin(self, sender: Identity, rules: Rules) -> None:
        kind, _, token_id = sender.by.partition(":")
        if kind == "token" and rules.tokens.get(token_id) != self.active.rules.tokens.get(token_id):
            why = f"they remove or change the token {token_id} of this call; use another token or a certificate"
        elif not Policy(rules, self.active.admins).permissions(sender).is_admin:
            why = f"{sender.name!r} would not have the right `admin`; let another administrator make this change"
        else:
            return
        raise Invalid(f"these rules would lock you out: {why}", metadata={"field": "document", "path": ""})
