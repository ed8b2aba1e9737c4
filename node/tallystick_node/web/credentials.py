"""The credentials of an HTTP request: its client certificate, and a token in a header or a WebSocket subprotocol."""

from __future__ import annotations

from typing import Any, Final

from websockets.datastructures import Headers

from tallystick_node.access.identity import certificate_name

SUBPROTOCOL: Final = "yjs"

_OFFERED: Final = "Sec-WebSocket-Protocol"
_BEARER: Final = "bearer."


def take_token(headers: Headers) -> str | None:
    """Return the token, and remove it from the subprotocols: errors of the handshake would quote it."""
    offered = [name.strip() for value in headers.get_all(_OFFERED) for name in value.split(",")]
    if tokens := [name.removeprefix(_BEARER) for name in offered if name.startswith(_BEARER)]:
        del headers[_OFFERED]
        if SUBPROTOCOL in offered:
            headers[_OFFERED] = SUBPROTOCOL
        return tokens[0]
    for value in headers.get_all("Authorization"):
        scheme, _, token = value.partition(" ")
        if scheme.lower() == "bearer":
            return token.strip()
    return None


def name_in(certificate: dict[str, Any]) -> str:
    """Return the identity in a result of `ssl.SSLObject.getpeercert`, or an empty text."""
    return certificate_name(
        (name for kind, name in certificate.get("subjectAltName", ()) if kind == "DNS"),
        (value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"),
    )
