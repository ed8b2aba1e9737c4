"""The parts that master keys in all services share: options of the setting, and repeated requests."""

from __future__ import annotations

import abc
import logging
import time
from collections.abc import Callable, Collection
from typing import Final
from urllib.parse import unquote

from tallystick._common.encryption.key_services import ServiceDownError, ServiceRefusedError
from tallystick_node.storage.encryption import limits
from tallystick_node.storage.encryption.errors import KeyUnavailableError, WrongKeyError

log: Final = logging.getLogger(__name__)

_FIRST_PAUSE_S: Final = 0.1
_LONGEST_PAUSE_S: Final = 5.0


class ServiceKey(abc.ABC):
    """A `MasterKey` in a service. An outage is tried again for `KEY_SERVICE_S`; a refusal is final.

    It waits on the calling thread, where Ctrl-C ends it. A node calls it on a thread that its exit doesn't wait for.
    """

    name: str

    def wrap(self, key: bytes) -> bytes:
        return self._with_retries(lambda: self._encrypt(key))

    def unwrap(self, wrapped: bytes) -> bytes:
        return self._with_retries(lambda: self._decrypt(wrapped))

    @abc.abstractmethod
    def _encrypt(self, key: bytes) -> bytes:
        """Make one attempt. Raises `ServiceError`."""

    @abc.abstractmethod
    def _decrypt(self, wrapped: bytes) -> bytes:
        """Make one attempt. Raises `ServiceError` or `WrongKeyError`."""

    def _wrong_key(self) -> WrongKeyError:
        return WrongKeyError(f"{self.name} is another key")

    def _with_retries(self, attempt: Callable[[], bytes]) -> bytes:
        deadline_s, pause_s = time.monotonic() + limits.KEY_SERVICE_S, _FIRST_PAUSE_S
        while True:
            try:
                return attempt()
            except ServiceRefusedError as error:
                raise KeyUnavailableError(f"cannot use {self.name}: {error}") from None
            except ServiceDownError as error:
                if (left_s := deadline_s - time.monotonic()) <= 0:
                    message = f"cannot use {self.name}: {error}; tried for {limits.KEY_SERVICE_S:g} s"
                    raise KeyUnavailableError(message) from None
                if pause_s == _FIRST_PAUSE_S:
                    extra = {"event": "waiting_for_key_service", "key": self.name, "why": str(error)}
                    log.warning("waiting for the key service", extra=extra)
            time.sleep(min(pause_s, left_s))
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)


def read_options(text: str, separator: str, allowed: Collection[str]) -> dict[str, str]:
    """Parse `name=value` pairs, and keep their `%` escapes. Raises ValueError without repeating any of the text."""
    options: dict[str, str] = {}
    for pair in filter(None, text.split(separator)):
        name, _, value = pair.partition("=")
        if name not in allowed or name in options or not value:
            raise ValueError(f"has an unknown, empty or repeated option; allowed are {', '.join(allowed)}")
        options[name] = value
    return options


def split_location(location: str, allowed: Collection[str]) -> tuple[str, dict[str, str]]:
    """Parse `KEY?name=value&name=value`. Raises ValueError."""
    key, _, query = location.partition("?")
    return key, {name: unquote(value) for name, value in read_options(query, "&", allowed).items()}
