"""Finds the identity for a caller's credentials."""

from __future__ import annotations

import hmac
import time
from collections.abc import Awaitable, Callable

from tallystick._rpc.token import HASH_CHARS, HASH_KEY
from tallystick.errors import Denied, Reason, TallystickError
from tallystick_node.access.active_rules import ActiveRules
from tallystick_node.access.identity import Credentials, Identity
from tallystick_node.access.tokens import token_hash, token_id_of


def _unix_ms() -> int:
    return time.time_ns() // 1_000_000


class Authenticator:
    """Checks credentials against the active rules.

    Args:
        unix_ms: cluster time.
    """

    def __init__(self, active: ActiveRules, unix_ms: Callable[[], int] = _unix_ms) -> None:
        self._active = active
        self._unix_ms = unix_ms
        self._behind_at: int | None = None
        """Position of the rules when the last wait for newer ones failed."""

    def identify(self, credentials: Credentials) -> Identity | None:
        """Return the caller's identity; None if it has no credential, and the port needs none.

        A token takes precedence over a certificate, and an invalid one is refused in every mode. The result holds until
        `Identity.expires_unix_ms` or the next change of the rules. Whether it is blocked is a matter of the rules.

        Raises:
            Denied: `UNAUTHENTICATED`; `metadata["why"]` is `none`, `unknown` or `expired`. Or `BEHIND`: the token
                may be valid, but this node cannot find out, so clients try another one.
        """
        if credentials.token is None:
            if credentials.needs_token:
                raise unauthenticated("none", "this port needs a token")
            return Identity(credentials.certificate_name) if credentials.certificate_name else None
        sha256 = token_hash(credentials.token)
        try:
            return self._of_token(credentials.token, sha256)
        except Denied as error:  # a client that rotates tokens must know which one is meant
            metadata = {**error.metadata, HASH_KEY: sha256[:HASH_CHARS]}
            raise Denied(error.message, reason=error.reason, metadata=metadata) from None

    async def catch_up(self, rules: Awaitable[object]) -> None:
        """Wait for the newest rules before a refusal. If that fails, a token that is not in them may just be new."""
        try:
            await rules
        except TallystickError:
            self._behind_at = self._active.position
        else:
            self._behind_at = None

    def _of_token(self, text: str, sha256: str) -> Identity:
        token_id = token_id_of(text)
        if token_id is None:
            raise unauthenticated("unknown", "this is not a token of `tallystick access token`; is it complete?")
        stored = self._active.rules.tokens.get(token_id)
        if stored is None and self._behind_at == self._active.position:
            raise behind("this node does not know the token, and cannot get the newest access rules")
        if stored is None or not hmac.compare_digest(stored.sha256, sha256):
            raise unauthenticated("unknown", "the token is not known: it was revoked, or is for another cluster")
        if stored.expires_unix_ms is not None and stored.expires_unix_ms <= self._unix_ms():
            raise unauthenticated("expired", "the token has expired; make a new one with `tallystick access token`")
        return Identity(stored.name, f"token:{token_id}", (), stored.expires_unix_ms)


def behind(message: str) -> Denied:
    """Return the error for a token that may be valid. The guard refuses it, and clients get `Unavailable`."""
    return Denied(message, reason=Reason.BEHIND, metadata={"why": "unknown"})


def unauthenticated(why: str, message: str) -> Denied:
    """Return the error for a caller without a valid identity. `why` is `none`, `unknown`, `expired` or `blocked`."""
    return Denied(message, reason=Reason.UNAUTHENTICATED, metadata={"why": why})
