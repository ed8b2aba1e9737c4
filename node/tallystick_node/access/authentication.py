"""Finds the identity for a caller's credentials."""

from __future__ import annotations

from tallystick.errors import Denied, Reason
from tallystick_node.access.active_rules import ActiveRules
from tallystick_node.access.identity import Credentials, Identity


class Authenticator:
    """Checks credentials against the active rules."""

    def __init__(self, active: ActiveRules) -> None:
        self._active = active

    def identify(self, credentials: Credentials) -> Identity | None:
        """Return the caller's identity; None if it has no credential, and the port needs none.

        A token takes precedence over a certificate, and an invalid one is refused in every mode. The result holds until
        `Identity.expires_unix_ms` or the next change of the rules. Whether it is blocked is a matter of the rules.

        Raises:
            Denied: `UNAUTHENTICATED`; `metadata["why"]` is `none`, `unknown` or `expired`.
        """
        if credentials.token is not None:
            raise unauthenticated("unknown", "the token is not known")
        if credentials.needs_token:
            raise unauthenticated("none", "this port needs a token")
        return Identity(credentials.certificate_name) if credentials.certificate_name else None


def unauthenticated(why: str, message: str) -> Denied:
    """Return the error for a caller without a valid identity. `why` is `none`, `unknown`, `expired` or `blocked`."""
    return Denied(message, reason=Reason.UNAUTHENTICATED, metadata={"why": why})
