"""Finds the identity for a caller's credentials."""

from __future__ import annotations

import hmac
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from tallystick.errors import TOKEN_HASH_CHARS, TOKEN_HASH_KEY, Denied, Reason, TallystickError
from tallystick_node.access.active_rules import ActiveRules
from tallystick_node.access.identity import Credentials, Identity
from tallystick_node.access.tokens import PREFIX, token_hash, token_id_of
from tallystick_node.config.values import NodeConfig

if TYPE_CHECKING:
    from tallystick_node.access.jwt_verifier import JwtVerifier


def _unix_ms() -> int:
    return time.time_ns() // 1_000_000


class ExpiredError(Denied):
    """A token is genuine, but has expired. `identity` is whose it was."""

    identity: Identity | None = None


class Authenticator:
    """Checks credentials against the active rules.

    Args:
        unix_ms: cluster time.
        jwts: None if the node accepts none.
    """

    def __init__(
        self, active: ActiveRules, unix_ms: Callable[[], int] = _unix_ms, jwts: JwtVerifier | None = None
    ) -> None:
        self.jwts: Final = jwts
        self._active = active
        self._unix_ms = unix_ms
        self._behind_at: int | None = None
        """Position of the rules when the last wait for newer ones failed."""

    @property
    def keys_version(self) -> int:
        """Changes with the keys for JWTs, after which their identities must be found again."""
        return 0 if self.jwts is None else self.jwts.keys.version

    def identify(self, credentials: Credentials) -> Identity | None:
        """Return the caller's identity; None if it has no credential, and the port needs none.

        A token takes precedence over a certificate, and an invalid one is refused in every mode. The result holds until
        `Identity.expires_unix_ms` or the next change of the rules or `keys_version`. The rules say if it is blocked.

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
            error.metadata[TOKEN_HASH_KEY] = sha256[:TOKEN_HASH_CHARS]
            raise

    async def catch_up(self, rules: Awaitable[object]) -> None:
        """Wait for the newest rules and keys before a refusal. If that fails, an unknown token may just be new."""
        try:
            await rules
        except TallystickError:
            self._behind_at = self._active.position
        else:
            self._behind_at = None
        if self.jwts is not None:
            await self.jwts.keys.wait()

    def _of_token(self, text: str, sha256: str) -> Identity:
        if self.jwts is not None and not text.startswith(PREFIX):
            return self.jwts.identify(text, sha256)
        token_id = token_id_of(text)
        if token_id is None:
            raise unauthenticated("unknown", "the token is incomplete, or it is a JWT and this node has no jwt_issuer")
        stored = self._active.rules.tokens.get(token_id)
        if stored is None and self._behind_at == self._active.position:
            raise behind("this node does not know the token, and cannot get the newest access rules")
        if stored is None or not hmac.compare_digest(stored.sha256, sha256):
            raise unauthenticated("unknown", "the token is not known: it was revoked, or is for another cluster")
        identity = Identity(stored.name, f"token:{token_id}", (), stored.expires_unix_ms)
        if stored.expires_unix_ms is not None and stored.expires_unix_ms <= self._unix_ms():
            raise expired(identity, "the token has expired; make a new one with `tallystick access token`")
        return identity


def make_authenticator(config: NodeConfig, active: ActiveRules, unix_ms: Callable[[], int]) -> Authenticator:
    """Return the authenticator of a node. With JWTs, the node must run `jwts.keys.run`."""
    if not (config.jwt_issuer and config.jwt_audience and config.jwt_keys):
        return Authenticator(active, unix_ms)
    from tallystick_node.access.jwt_verifier import IssuerKeys, JwtVerifier

    keys = IssuerKeys(config.jwt_keys)
    return Authenticator(
        active, unix_ms, JwtVerifier(keys, config.jwt_issuer, config.jwt_audience, config.jwt_groups_claim, unix_ms)
    )


def behind(message: str) -> Denied:
    """Return the error for a token that may be valid. The guard refuses it, and clients get `Unavailable`."""
    return Denied(message, reason=Reason.BEHIND, metadata={"why": "unknown"})


def expired(identity: Identity, message: str) -> ExpiredError:
    """Return the error for a token of this identity that has expired."""
    error = ExpiredError(message, reason=Reason.UNAUTHENTICATED, metadata={"why": "expired"})
    error.identity = identity
    return error


def unauthenticated(why: str, message: str) -> Denied:
    """Return the error for a caller without a valid identity. `why` is `none`, `unknown`, `expired` or `blocked`."""
    return Denied(message, reason=Reason.UNAUTHENTICATED, metadata={"why": why})
