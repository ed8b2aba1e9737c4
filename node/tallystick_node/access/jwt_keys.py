"""The public keys of the issuer of JWTs, from a JWKS file or an https URL. Needs the extra `jwt`."""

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
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Final, NamedTuple

import jwt

from tallystick_node.access import token_limits as limits
from tallystick_node.config.text_files import decode_text

log: Final = logging.getLogger(__name__)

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


class Key(NamedTuple):
    """A public key. Its type decides the algorithm, never a token."""

    kid: object
    algorithm: str
    public: Any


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
    except (json.JSONDecodeError, RecursionError):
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
        public = jwt.PyJWK({name: members[name] for name in _PUBLIC if name in members}, algorithm).key
    except (KeyError, TypeError, ValueError, jwt.PyJWTError):
        return None
    if algorithm == "RS256" and public.key_size < limits.RSA_BITS:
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
