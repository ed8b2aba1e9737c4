"""The token of a client: read it, send it with each call, and read it again when a node refuses it.

A refusal names the start of the token's hash. So a call that was sent with an earlier token is simply repeated, and
many calls that fail together cause one read.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import math
import os
import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import partialmethod
from pathlib import Path
from typing import Any, Final

import grpc

from tallystick._common import call_limits as limits
from tallystick._common.text_files import decode_token
from tallystick.errors import TOKEN_HASH_CHARS, TOKEN_HASH_KEY, Invalid, TallystickError, Unavailable

type TokenLike = str | Path | Callable[[], str]


_FORM: Final = re.compile(r"[A-Za-z0-9._~+/=-]+")  # RFC 6750
_TRIAL_S: Final = 5.0
"""A token that is refused later than this after it was read may have worked meanwhile, for a watch without events."""
_EXPIRED_TRIAL_S: Final = 1.0
"""The same for an expired one, which nodes refuse without waiting for newer rules."""


class Token:
    """The current token of a client, for all its endpoints.

    Attributes:
        metadata: for calls; another object for each new token.

    Raises:
        Invalid: the text or the file has no token, or the file cannot be read.
    """

    def __init__(self, source: TokenLike) -> None:
        self.metadata: tuple[tuple[str, str], ...] = ()
        self._hash = ""
        self._source: Path | Callable[[], str] | None = None
        self._read_s = self._next_read_s = math.inf
        self._is_refused = self._is_on_trial = False
        self._calling: Future[TallystickError | None] | None = None
        if isinstance(source, str):
            if source.startswith(("/", "./", "../", "~/")):
                raise _invalid("token is the text of a token; give a file as pathlib.Path(...)")
            self._use(_checked(source, "token"))
        elif isinstance(source, os.PathLike):
            self._source = Path(source).expanduser().absolute()
            self._use(read_token(self._source))
        elif callable(source):
            self._source, self._next_read_s = source, 0.0
        else:
            raise _invalid(f"token is text, a Path or a function, not {type(source).__name__}")

    def is_due(self) -> bool:
        """Return whether `refresh` must run before the next call."""
        return time.monotonic() >= self._next_read_s

    async def refresh(self, timeout_s: float) -> TallystickError | None:
        """Read the token. Return the error for the attempt if there is none to send."""
        if isinstance(self._source, Path):
            return self.read()
        if self._calling is None or self._calling.done():
            calling = self._calling = Future()
            calling.set_running_or_notify_cancel()  # one caller's cancellation must not reach the others
            threading.Thread(
                target=lambda: calling.set_result(self.read()), name="tallystick token", daemon=True
            ).start()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                return await asyncio.wrap_future(self._calling)
        return Unavailable("the token function has not returned yet")

    def read(self) -> TallystickError | None:
        """Do as `refresh`, on this thread."""
        source = self._source
        if isinstance(source, Path):
            try:
                self._use(read_token(source))
            except Invalid as error:  # it may be being replaced
                if self._is_refused:
                    return Unavailable(f"the token was refused, and {error.message}")
                self._next_read_s = time.monotonic() + limits.TOKEN_FILE_S
        elif source is not None:
            try:
                text = source()
            except Exception as error:  # noqa: BLE001 - its text may have a secret, and its issuer may be back soon
                return Unavailable(f"the token function raised {type(error).__name__}")
            try:
                self._use(_checked(text, "the result of the token function"))
            except Invalid as error:
                return error
        return None

    def accepted(self) -> None:
        """Note that a node has answered."""
        self._is_on_trial = False

    def refused(self, metadata: Mapping[str, str]) -> bool:
        """Note a refusal, and return whether to repeat the call: not if the token was just read because of one."""
        if self._source is None:
            return False
        if metadata.get(TOKEN_HASH_KEY, self._hash) != self._hash:
            return True
        self._is_refused, self._next_read_s = True, 0.0
        trial_s = _EXPIRED_TRIAL_S if metadata.get("why") == "expired" else _TRIAL_S
        return not (self._is_on_trial and time.monotonic() < self._read_s + trial_s)

    def _use(self, text: str) -> None:
        metadata = (("authorization", f"Bearer {text}"),)
        if metadata != self.metadata or self._is_refused:
            self._read_s, self._is_on_trial, self._is_refused = time.monotonic(), self._is_refused, False
        if metadata != self.metadata:
            self.metadata, self._hash = metadata, hashlib.sha256(text.encode()).hexdigest()[:TOKEN_HASH_CHARS]
        self._next_read_s = time.monotonic() + limits.TOKEN_FILE_S if isinstance(self._source, Path) else math.inf


class TokenChannel:
    """A TLS channel whose calls have the current token. gRPC's call credentials would start a thread for each call."""

    def __init__(self, channel: grpc.aio.Channel, token: Token) -> None:
        self._channel = channel
        self._token = token

    def _method(self, kind: str, *method: object, **serializers: object) -> Callable[..., object]:
        plain = getattr(self._channel, kind)(*method, **serializers)

        def call(*request: object, metadata: Sequence[tuple[str, str]] = (), **options: Any) -> object:
            return plain(*request, metadata=(*metadata, *self._token.metadata), **options)

        return call

    unary_unary = partialmethod(_method, "unary_unary")
    unary_stream = partialmethod(_method, "unary_stream")
    stream_unary = partialmethod(_method, "stream_unary")
    stream_stream = partialmethod(_method, "stream_stream")


def read_token(path: Path) -> str:
    """Return the token in a file, in the forms in which editors and shells save it.

    Raises:
        Invalid: the file cannot be read, or has something else.
    """
    try:
        with path.open("rb") as file:
            data = file.read(4 * limits.TOKEN_CHARS)
    except OSError as error:
        is_token = path.name.startswith(("tly_", "eyJ"))
        name = "(it looks like a token, not a path)" if is_token else str(path)
        raise _invalid(f"the token file {name} cannot be read: {error.strerror}") from None
    return _checked(decode_token(data), f"the token file {path}")


def _checked(text: object, name: str) -> str:
    if not isinstance(text, str):
        if asyncio.iscoroutine(text):
            text.close()
        raise _invalid(f"{name} must be text, not {type(text).__name__}")
    text = text.strip()
    if not text:
        raise _invalid(f"{name} is empty")
    if len(text) > limits.TOKEN_CHARS:
        raise _invalid(f"{name} has more than {limits.TOKEN_CHARS} characters")
    if _FORM.fullmatch(text) is None:
        raise _invalid(f"{name} must be one token and nothing else: no quotes, spaces, comments or `Bearer`")
    return text


def _invalid(message: str) -> Invalid:
    return Invalid(message, metadata={"field": "token"})
