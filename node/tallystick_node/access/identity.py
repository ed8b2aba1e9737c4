"""The identity of a caller."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from tallystick_node.access import limits
from tallystick_node.core.limits import ACTOR_BYTES

CERTIFICATE: Final = "certificate"
CLIENT_SUFFIX: Final = ".client.tallystick"
"""End of the DNS name that a client's certificate has for its identity."""

_NAME: Final = re.compile(rf"[^:*{{\x00-\x1f\x7f]{{1,{limits.IDENTITY_CHARS}}}")


class Identity(NamedTuple):
    """A caller whose credential is valid.

    Attributes:
        name: as in a certificate or a static token, or `oidc:` and the subject of a JWT.
        by: the credential: `certificate`, `token:` and its id, or `jwt`.
        groups: those of a JWT, each with `group:` before it.
        expires_unix_ms: end of a token's validity; None if it has none.
    """

    name: str
    by: str = CERTIFICATE
    groups: tuple[str, ...] = ()
    expires_unix_ms: int | None = None

    @property
    def actor(self) -> str:
        """The name, cut to the size that is stored with a write."""
        return self.name.encode(errors="replace")[:ACTOR_BYTES].decode(errors="ignore")


class Credentials(NamedTuple):
    """The credentials of a connection or request, not checked yet.

    Attributes:
        certificate_name: result of `certificate_name`, or empty.
        token: the bearer token, or None.
        needs_token: the port admits nobody without a token, even if there are no rules.
    """

    certificate_name: str = ""
    token: str | None = None
    needs_token: bool = False

    def __repr__(self) -> str:
        return f"Credentials({self.certificate_name!r}, has_token={self.token is not None})"


def is_plain_name(name: str) -> bool:
    """Return whether a certificate or a static token may have this name: it cannot pass for a group or a pattern."""
    return _NAME.fullmatch(name) is not None


def certificate_name(dns_names: Iterable[str], common_names: Iterable[str]) -> str:
    """Return the identity in a certificate: of its name `<name>.client.tallystick`, else its common name.

    It is empty if there is none, or if it is not a plain name.
    """
    named = [name.removesuffix(CLIENT_SUFFIX) for name in dns_names if name.endswith(CLIENT_SUFFIX)]
    name = next(iter(named or common_names), "")
    return name if is_plain_name(name) else ""
