"""Finds out whether TLS is the reason that a node does not answer: one side lacks it, or a certificate is refused.

In most of these cases gRPC only reports a closed connection. So this module opens another connection to the node.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from typing import Final

import tallystick
from tallystick._encryption.pem import load_pem
from tallystick_node.config.parsers import split_address

_TIMEOUT_S: Final = 2.0
_REFUSAL_S: Final = 0.5
"""How long a node may take to refuse a certificate, in seconds."""


async def tls_mismatch(endpoint: str, tls: tallystick.TLS | None, *, has_token: bool = False) -> str | None:
    """Return why a client with these certificates can't connect, or None if TLS is not the reason."""
    try:
        host, port = split_address(endpoint)
        context = _context(tls)
        async with asyncio.timeout(_TIMEOUT_S):
            refused = await _handshake(host, port, context)
    except ssl.SSLCertVerificationError as error:
        return f"{endpoint} has a certificate that --tls-ca does not verify: {error.verify_message}"
    except ssl.SSLError:  # the node does not use TLS
        return (
            None if tls is None else f"{endpoint} does not use TLS: leave out --tls-ca, or give the node certificates"
        )
    except (OSError, ValueError, TimeoutError):
        return None
    if tls is None:
        return f"{endpoint} uses TLS: give --tls-ca, --tls-cert and --tls-key"
    if tls.cert is None and has_token:
        return (
            f"{endpoint} requires a client certificate: with a token, use the node's token_address" if refused else None
        )
    if tls.cert is None:
        return f"{endpoint} requires a client certificate: give --tls-cert and --tls-key"
    return f"{endpoint} rejects the certificate of --tls-cert: {refused}" if refused else None


def _context(tls: tallystick.TLS | None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    if tls is None:  # only checks whether the node uses TLS; sends no data
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    else:
        load_pem(context, tls.ca, tls.cert, tls.key)
    return context


async def _handshake(host: str, port: int, context: ssl.SSLContext) -> str:
    """Connect, and return why the node closed the connection, or an empty text.

    With TLS 1.3 a node checks the client's certificate after the client has finished its handshake.
    """
    reader, writer = await asyncio.open_connection(host, port, ssl=context)
    try:
        async with asyncio.timeout(_REFUSAL_S):
            return "" if await reader.read(1) else "it closed the connection"
    except TimeoutError:
        return ""
    except ssl.SSLError as error:
        return (error.reason or str(error)).replace("_", " ").lower()
    except OSError:
        return "it closed the connection"
    finally:
        writer.close()
        with contextlib.suppress(OSError, TimeoutError):
            async with asyncio.timeout(_REFUSAL_S):
                await writer.wait_closed()
