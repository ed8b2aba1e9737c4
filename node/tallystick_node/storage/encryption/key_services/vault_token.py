"""Keeps a node's token for Vault alive. The node needs it only at its next start, so an expiry would go unnoticed."""

from __future__ import annotations

import logging
import threading
from typing import Final

from tallystick._key_services import ServiceError, ServiceRefusedError, VaultService
from tallystick_node.storage.encryption.limits import KEY_REQUEST_S, TOKEN_CHECK_S

log: Final = logging.getLogger(__name__)


class VaultToken:
    """Renews a periodic token, which is made for that. Of any other token that expires, it only warns."""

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
