"""Verifies JWTs of one issuer, whose public keys come from a JWKS file or an https URL. Needs the extra `jwt`.

Errors never quote a token or its claims. Times are compared here and not by PyJWT, which only knows the node's clock.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import logging
import math
import threading
import time
import urllib.error
import urllib.request
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Final, NamedTuple

import jwt

from tallystick._common.call_limits import TOKEN_CHARS
from tallystick._common.text_files import decode_text
from tallystick.errors import Denied
from tallystick_node.access import limits
from tallystick_node.access.authentication import behind, expired, unauthenticated
from tallystick_node.access.identity import Identity
from tallystick_node.access.limits import IDENTITY_CHARS

log: Final = logging.getLogger(__name__)

_OPTIONS: Final[Any] = {
    "require": ["exp", "iss", "aud", "sub"],
    **dict.fromkeys(("verify_exp", "verify_nbf", "verify_iat", "verify_sub", "verify_jti"), False),
}
_LAST_S: Final = 253_402_214_400
"""Later times count as this one, in the year 9999."""

_ALGORITHMS: Final = {
    ("RSA", None): "RS256",
    ("EC", "P-256"): "ES256",
    ("OKP", "Ed25519"): "EdDSA",
    ("OKP", "Ed448"): "EdDSA",
}
ALGORITHMS: Final = frozenset(_ALGORITHMS.values())
_NO_KEY: Final = f"it has no valid key for {', '.join(sorted(ALGORITHMS))}, so all JWTs are refused"
_ACCEPT: Final = "application/jwk-set+json, application/json"
"""The API server of Kubernetes has only the first type, and most issuers only the second."""
_PUBLIC: Final = ("kty", "crv", "n", "e", "x", "y")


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
            except jwt.PyJWTError, ValueError, RecursionError:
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
    except jwt.PyJWTError, ValueError, RecursionError:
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


class Key(NamedTuple):
    """A public key. Its type decides the algorithm, never a token."""

    kid: object
    algorithm: str
    public: jwt.PyJWK


class IssuerKeys:
    """The last key set that could be read. `run` keeps it current.

    Attributes:
        version: grows when the set changes; 0 before the first one.
        problem: why the last attempt to read it failed, or empty.
    """

    def __init__(self, source: str) -> None:
        self.keys: tuple[Key, ...] = ()
        self.version = 0
        self.problem = ""
        self._source = source
        self._is_url = source.lower().startswith("https://")
        self._data: bytes | None = None
        self._asked_s = -math.inf
        self._wanted = asyncio.Event()
        self._is_read = asyncio.Event()

    @property
    def alarm(self) -> str:
        """Why the keys are missing or may be outdated; empty if they are not, and before the first attempt."""
        return self.problem or (_NO_KEY if self.version and not self.keys else "")

    def ask_again(self) -> bool:
        """Have the set read soon, unless that was asked for lately. Return whether a read is to come or running."""
        pause_s = limits.KEYS_AGAIN_S if self._is_url else limits.KEYS_FILE_EVERY_S
        if self._is_read.is_set() and time.monotonic() >= self._asked_s + pause_s:
            self._asked_s = time.monotonic()
            self._is_read.clear()
            self._wanted.set()
        return not self._is_read.is_set()

    async def wait(self) -> None:
        """Wait briefly for the read that was asked for."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limits.KEYS_WAIT_S):
                await self._is_read.wait()

    async def run(self) -> None:
        """Read the set now, at intervals, and when asked to."""
        while True:
            self._wanted.clear()
            await self._refresh()
            if not self._wanted.is_set():  # else this read began before the request
                self._is_read.set()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._pause_s()):
                    await self._wanted.wait()

    def _pause_s(self) -> float:
        if not self._is_url:
            return limits.KEYS_FILE_EVERY_S
        if self.problem:
            return limits.KEYS_AGAIN_S if self.version else limits.KEYS_FIRST_EVERY_S
        return limits.KEYS_URL_EVERY_S

    async def _refresh(self) -> None:
        try:
            async with asyncio.timeout(limits.KEYS_FETCH_S):
                data = await self._read_on_thread()
            if data != self._data:
                self.keys, self._data = parse_keys(data), data
                self.version += 1
        except (OSError, ValueError, http.client.HTTPException) as error:
            problem = str(error)[:200] or type(error).__name__
            if problem != self.problem:
                log.warning("jwt_keys cannot be used", extra={"event": "jwt_keys_failed", "why": problem})
            self.problem = problem
            return
        if data is self._data and not self.keys:
            log.warning("jwt_keys cannot be used", extra={"event": "jwt_keys_failed", "why": _NO_KEY})
        elif self.problem or data is self._data:
            log.info("read jwt_keys", extra={"event": "jwt_keys_read", "keys": len(self.keys)})
        self.problem = ""

    async def _read_on_thread(self) -> bytes:
        """Use a daemon thread: the node's pool has disk work, and a slow issuer must not delay the node's exit."""
        result: Future[bytes] = Future()
        result.set_running_or_notify_cancel()

        def read() -> None:
            try:
                result.set_result(_fetch(self._source) if self._is_url else _read_file(self._source))
            except Exception as error:  # noqa: BLE001 - raised in the task that waits
                result.set_exception(error)

        threading.Thread(target=read, name="jwt keys", daemon=True).start()
        return await asyncio.wrap_future(result)


def parse_keys(data: bytes) -> tuple[Key, ...]:
    """Return the keys of a JWKS that can verify `ALGORITHMS`. Others are skipped, as RFC 7517 asks.

    Raises:
        ValueError: it is not a JWKS, or exceeds a limit.
    """
    if len(data) > limits.KEYS_BYTES:
        raise ValueError(f"it has more than {limits.KEYS_BYTES} bytes")
    try:
        document = json.loads(decode_text(data))
    except json.JSONDecodeError, RecursionError:
        raise ValueError("it is not JSON") from None
    listed = document.get("keys") if isinstance(document, dict) else None
    if not isinstance(listed, list):
        raise ValueError('it has no list "keys"; use the jwks_uri of the issuer')  # noqa: TRY004
    keys = tuple(key for each in listed if isinstance(each, dict) and (key := _key(each)) is not None)
    if len(keys) > limits.KEYS:
        raise ValueError(f"it has more than {limits.KEYS} keys")
    return keys


def _key(members: dict[str, Any]) -> Key | None:
    try:
        algorithm = _ALGORITHMS[members["kty"], members.get("crv")]
        if members.get("use", "sig") != "sig" or members.get("alg", algorithm) != algorithm:
            return None
        public = jwt.PyJWK({name: members[name] for name in _PUBLIC if name in members}, algorithm)
    except KeyError, TypeError, ValueError, jwt.PyJWTError:
        return None
    if algorithm == "RS256" and public.key.key_size < limits.RSA_BITS:
        return None
    return Key(members.get("kid"), algorithm, public)


def _read_file(path: str) -> bytes:
    with Path(path).open("rb") as file:
        return file.read(limits.KEYS_BYTES + 1)


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """A redirect could lead to plain HTTP, or to a host that the operator did not name."""

    def redirect_request(self, *_: object, **__: object) -> None:
        return None


def _fetch(url: str) -> bytes:
    ends_s, data = time.monotonic() + limits.KEYS_FETCH_S, bytearray()
    opener = urllib.request.build_opener(_NoRedirects)
    opener.addheaders = [("User-Agent", "tallystick"), ("Accept", _ACCEPT)]  # some refuse Python's name
    try:
        with opener.open(url, timeout=limits.KEYS_FETCH_S) as response:
            while len(data) <= limits.KEYS_BYTES and (part := response.read1(65536)):
                if time.monotonic() > ends_s:
                    raise TimeoutError
                data += part
    except urllib.error.HTTPError as error:
        error.close()
        raise ValueError(f"the issuer answered with status {error.code}") from None
    return bytes(data)
