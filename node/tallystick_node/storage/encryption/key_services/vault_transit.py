"""`vault:MOUNT/KEY?address=...&token_file=...&ca=...&namespace=...`: a key of Vault's transit engine."""

from __future__ import annotations

import base64
import logging
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tallystick._common.encryption.key_services import (
    VAULT_PATH,
    ServiceError,
    ServiceRefusedError,
    VaultAnswer,
    VaultService,
)
from tallystick_node.storage.encryption.key_services.service_key import ServiceKey, split_location
from tallystick_node.storage.encryption.limits import KEY_REQUEST_S, TOKEN_CHECK_S

log: Final = logging.getLogger(__name__)

_WRONG_KEY: Final = ("message authentication failed", "invalid ciphertext", "decryption error")
_REFUSALS: Final = {
    "key not found": "Vault has no such key; `vault write -f MOUNT/keys/KEY` creates one",
    "no handler for route": "Vault has no engine at this path; check the mount and the namespace",
    "too old": "the key's min_decryption_version is above the version that is needed; lower it",
    "missing 'context'": "the key must not be a derived one",
}
"""By parts of Vault's messages, which are not shown since they may repeat the request."""
_NO_CIPHERTEXT: Final = "vault:v1:AAAA"


class VaultTransitKey(ServiceKey):
    """It needs `update` on `MOUNT/encrypt/KEY` and `MOUNT/decrypt/KEY`. Raises ValueError for another location."""

    def __init__(self, location: str, environment: Mapping[str, str]) -> None:
        path, options = split_location(location, ("address", "token_file", "ca", "namespace"))
        self._mount, _, self._key = path.rpartition("/")
        if not self._mount or not VAULT_PATH.fullmatch(path):
            raise ValueError("must name the engine and the key, such as vault:transit/tallystick")
        self.name = f"vault:{path}"
        self._service = VaultService(
            options.get("address"),
            token=Path(options["token_file"]) if "token_file" in options else None,
            ca=options.get("ca"),
            namespace=options.get("namespace"),
            environment=environment,
        )
        self.token = _VaultToken(self._service)

    def _encrypt(self, key: bytes) -> bytes:
        # Encrypting would create a key whose name is misspelled, if the token may. Decrypting doesn't.
        if "key not found" in (probe := self._request("decrypt", ciphertext=_NO_CIPHERTEXT)).errors:
            raise _refusal(probe)
        answer = self._request("encrypt", plaintext=base64.b64encode(key).decode())
        if "ciphertext" not in answer.data:
            raise _refusal(answer)
        return str(answer.data["ciphertext"]).encode()

    def _decrypt(self, wrapped: bytes) -> bytes:
        answer = self._request("decrypt", ciphertext=wrapped.decode(errors="replace"))
        if "plaintext" in answer.data:
            return base64.b64decode(answer.data["plaintext"])
        raise self._wrong_key() if any(part in answer.errors for part in _WRONG_KEY) else _refusal(answer)

    def _request(self, operation: str, **body: str) -> VaultAnswer:
        return self._service.request("POST", f"{self._mount}/{operation}/{self._key}", KEY_REQUEST_S, body)


def _refusal(answer: VaultAnswer) -> ServiceRefusedError:
    other = f"Vault refused the request (HTTP {answer.status}); the key must be an encryption key of a transit engine"
    return ServiceRefusedError(next((text for part, text in _REFUSALS.items() if part in answer.errors), other))


class _VaultToken:
    """Renews a periodic token, which is made for that. Of any other token that expires, it only warns.

    The node needs its token only at its next start, so an expiry would go unnoticed.
    """

    def __init__(self, service: VaultService) -> None:
        self._service = service
        self._wait_s = TOKEN_CHECK_S
        self._is_failing = False

    def keep_alive(self, stopped: threading.Event) -> None:
        """Block until `stopped` is set, or nothing is left to do."""
        while self._check() and not stopped.wait(self._wait_s):
            pass

    def _check(self) -> bool:
        """Return whether the token has to be checked again."""
        try:
            token = self._service.request("GET", "auth/token/lookup-self", KEY_REQUEST_S).data
            ends = token.get("expire_time")
            if not ends:
                return False
            period_s = token.get("period")
            if not isinstance(period_s, int) or period_s <= 0 or token.get("explicit_max_ttl"):
                log.warning(
                    "Vault's token expires, and this node cannot start after that unless it is renewed or replaced",
                    extra={"event": "vault_token_expires", "expires": str(ends)},
                )
                return False
            self._wait_s = min(period_s / 4, TOKEN_CHECK_S)
            if self._service.request("POST", "auth/token/renew-self", KEY_REQUEST_S, {}).errors:
                raise ServiceRefusedError("Vault refused to renew the token")
        except ServiceError as error:
            if not self._is_failing:
                log.warning(
                    "Vault's token cannot be checked or renewed, so the next start of this node may fail",
                    extra={"event": "vault_token_not_renewed", "why": str(error)},
                )
            self._is_failing = True
        else:
            self._is_failing = False
        return True
