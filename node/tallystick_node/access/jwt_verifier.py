"""Verifies JWTs of one issuer. Needs the extra `jwt`.

Errors never quote a token or its claims. Times are compared here and not by PyJWT, which only knows the node's clock.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final

import jwt

from tallystick._rpc.call_limits import TOKEN_CHARS
from tallystick.errors import Denied
from tallystick_node.access import token_limits as limits
from tallystick_node.access.authentication import behind, expired, unauthenticated
from tallystick_node.access.identity import Identity
from tallystick_node.access.jwt_keys import ALGORITHMS, IssuerKeys
from tallystick_node.access.limits import IDENTITY_CHARS

_OPTIONS: Final[Any] = {
    "require": ["exp", "iss", "aud", "sub"],
    **dict.fromkeys(("verify_exp", "verify_nbf", "verify_iat", "verify_sub", "verify_jti"), False),
}
_LAST_S: Final = 253_402_214_400
"""Later times count as this one, in the year 9999."""


class JwtVerifier:
    """Finds the identities of JWTs, and keeps them until they expire or the keys change."""

    def __init__(
        self, keys: IssuerKeys, issuer: str, audience: str, groups_claim: str, unix_ms: Callable[[], int]
    ) -> None:
        self.keys: Final = keys
        self._issuer = issuer
        self._audience = audience
        self._groups_claim = groups_claim
        self._unix_ms = unix_ms
        self._verified: OrderedDict[str, Identity] = OrderedDict()
        self._keys_version = 0

    def identify(self, text: str, sha256: str) -> Identity:
        """Return the identity in a JWT. Raises as `Authenticator.identify`."""
        if self._keys_version != self.keys.version:
            self._keys_version = self.keys.version
            self._verified.clear()
        identity = self._verified.pop(sha256, None) or self._identity(self._claims(text))
        if (identity.expires_unix_ms or 0) <= self._unix_ms():
            raise expired(identity, "the JWT has expired")
        self._verified[sha256] = identity
        if len(self._verified) > limits.JWTS_IN_MEMORY:
            self._verified.popitem(last=False)
        return identity

    def _claims(self, text: str) -> dict[str, Any]:
        algorithm, kid = _header(text)
        fitting = [key for key in self.keys.keys if key.algorithm == algorithm and kid in (None, key.kid)]
        for key in fitting:
            try:
                return jwt.decode(text, key.public, [key.algorithm], options=_OPTIONS, audience=self._audience)
            except jwt.InvalidSignatureError:
                continue
            except jwt.MissingRequiredClaimError as error:
                raise _invalid(f"it has no `{error.claim}`") from None
            except jwt.InvalidAudienceError:
                raise _invalid("its `aud` is not the node's jwt_audience") from None
            except (jwt.PyJWTError, ValueError, RecursionError):
                raise _invalid("it cannot be read") from None
        if self.keys.ask_again() or (self.keys.problem and not fitting):  # some issuers reuse the id of a key
            raise behind("this node lacks the key of the JWT, and has not been able to read jwt_keys again")
        raise _invalid("its signature is wrong" if fitting else "its key is not in jwt_keys")

    def _identity(self, claims: dict[str, Any]) -> Identity:
        if claims["iss"] != self._issuer:
            raise _invalid("its `iss` is not the node's jwt_issuer")
        subject = claims["sub"]
        if not _is_name(subject):
            raise _invalid(f"its `sub` must be text of 1 to {IDENTITY_CHARS} printable characters")
        if "nbf" in claims and _time_ms(claims, "nbf") > self._unix_ms() + limits.JWT_LEEWAY_S * 1000:
            raise _invalid("its `nbf` is in the future")
        groups = tuple(dict.fromkeys(f"group:{name}" for name in _groups(claims, self._groups_claim)))
        return Identity(f"oidc:{subject}", "jwt", groups, _time_ms(claims, "exp") + limits.JWT_LEEWAY_S * 1000)


def _header(text: str) -> tuple[str, object]:
    """Return the algorithm and the id of the key."""
    if len(text) > TOKEN_CHARS:
        raise _invalid(f"it has more than {TOKEN_CHARS} characters")
    try:
        header = jwt.get_unverified_header(text)
    except (jwt.PyJWTError, ValueError, RecursionError):
        raise _invalid("it cannot be read") from None
    algorithm = header.get("alg")
    if not isinstance(algorithm, str) or algorithm not in ALGORITHMS:
        raise _invalid(f"its algorithm is not one of {', '.join(sorted(ALGORITHMS))}")
    return algorithm, header.get("kid")


def _time_ms(claims: dict[str, Any], name: str) -> int:
    value = claims[name]
    if type(value) is not int and not (type(value) is float and math.isfinite(value)):
        raise _invalid(f"its `{name}` is not a number")
    return int(min(max(value, 0), _LAST_S) * 1000)


def _groups(claims: dict[str, Any], claim: str) -> list[str]:
    """Return the texts in a claim. If there is none of this name, dots lead into objects: `realm_access.roles`."""
    value: Any = claims
    for part in [claim] if claim in claims else claim.split("."):
        value = value.get(part) if isinstance(value, dict) else None
    return [name for name in (value if isinstance(value, list) else [value]) if _is_name(name)]


def _is_name(value: object) -> bool:
    return isinstance(value, str) and 0 < len(value) <= IDENTITY_CHARS and value.isprintable()


def _invalid(why: str) -> Denied:
    return unauthenticated("unknown", f"the JWT is not valid: {why}")
