"""`vault:MOUNT/KEY?address=...&token_file=...&ca=...&namespace=...`: a key of Vault's transit engine."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tallystick._key_services import VAULT_PATH, ServiceRefusedError, VaultAnswer, VaultService
from tallystick_node.storage.encryption.key_services.service_key import ServiceKey, split_location
from tallystick_node.storage.encryption.key_services.vault_token import VaultToken
from tallystick_node.storage.encryption.limits import KEY_REQUEST_S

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
        self.token = VaultToken(self._service)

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
