"""The certificates of a client: read them, notice their renewal, and find why nodes would refuse them."""

from __future__ import annotations

import contextlib
import ssl
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

import grpc

from tallystick._common.encryption.pem import Source, is_encrypted, load_pem, read_pem
from tallystick.errors import Invalid


@dataclass(frozen=True, slots=True)
class TLS:
    """Certificates of the client. Each is PEM: a path, or the content as bytes.

    Files are read again for each new connection, so a running program uses renewed certificates.

    Attributes:
        ca: the CA that signed the nodes' certificates.
        cert: the client's own certificate, with its chain.
        key: the private key of `cert`; give both or neither.
    """

    ca: str | Path | bytes
    cert: str | Path | bytes | None = None
    key: str | Path | bytes | None = field(default=None, repr=False)

    def credentials(self) -> grpc.ChannelCredentials:
        """Read the files, and return the credentials for gRPC.

        Raises:
            Invalid: only one of `cert` and `key` is given, or a file has no certificate or key.
            OSError: a file cannot be read.
        """
        return _read(self).credentials()


@dataclass(frozen=True, slots=True, repr=False)
class _Content:
    ca: bytes
    cert: bytes | None = None
    key: bytes | None = None

    def credentials(self) -> grpc.ChannelCredentials:
        return grpc.ssl_channel_credentials(self.ca, self.key, self.cert)


class Certificates:
    """The last readable content of a client's TLS files, for all its endpoints. Raises as `TLS.credentials`.

    Attributes:
        credentials: for gRPC; another object after each renewal.
        context: for connections without gRPC: see `ssl_context`.
    """

    def __init__(self, tls: TLS) -> None:
        self._tls = tls
        self._use(_read(tls))

    def refresh(self) -> None:
        """Read the files again. While one is missing or incomplete, as during a renewal, the old content stays."""
        with contextlib.suppress(OSError, Invalid):
            content = _read(self._tls)
            if content != self._content:
                self._use(content)

    def problem(self, now: datetime) -> str:
        """Return why no connection can work with these certificates, or an empty text."""
        from cryptography import x509  # slow to import, and only needed after a failure
        from cryptography.exceptions import UnsupportedAlgorithm
        from cryptography.hazmat.primitives.serialization import load_pem_private_key

        tls, content = self._tls, self._content
        with contextlib.suppress(ValueError, x509.InvalidVersion, UnsupportedAlgorithm):  # gRPC may still accept them
            ends = max(each.not_valid_after_utc for each in x509.load_pem_x509_certificates(content.ca))
            if ends < now:
                return f"the CA in {_name('ca', tls.ca)} expired on {_date(ends)}; renew it"
            if content.cert is None or content.key is None:
                return ""
            own, name = x509.load_pem_x509_certificate(content.cert), _name("cert", tls.cert)
            if own.not_valid_after_utc < now:
                return f"the certificate {name} expired on {_date(own.not_valid_after_utc)}; renew it"
            if now < own.not_valid_before_utc:
                return f"the certificate {name} is not valid before {_date(own.not_valid_before_utc)}; check the clock"
            key = load_pem_private_key(content.key, None, unsafe_skip_rsa_key_validation=True)  # only compared
            if key.public_key() != own.public_key():
                return f"{_name('key', tls.key)} is not the key of the certificate {name}"
        return ""

    def _use(self, content: _Content) -> None:
        self._content = content
        self.credentials = content.credentials()
        self.context = ssl_context(self._tls)


def ssl_context(tls: TLS) -> ssl.SSLContext | None:
    """Return the certificates for connections without gRPC, or None if Python's TLS cannot use them.

    That is the case for certificates that gRPC refuses too, and outside Linux for a key given as bytes.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        load_pem(context, tls.ca, tls.cert, tls.key)
    except OSError:
        return None
    return context


def _read(tls: TLS) -> _Content:
    if tls.cert is None and tls.key is None:
        return _Content(_read_checked("ca", tls.ca))
    if tls.cert is None or tls.key is None:
        raise Invalid("TLS needs a certificate and its key, or neither", metadata={"field": "tls"})
    return _Content(_read_checked("ca", tls.ca), _read_checked("cert", tls.cert), _read_checked("key", tls.key))


def _read_checked(part: str, source: Source) -> bytes:
    """Raise `Invalid` for data without a certificate or key, at which gRPC ends the process."""
    kind = "private key" if part == "key" else "certificate"
    pem = read_pem(source)
    if f"{kind.upper()}-----".encode() not in pem:
        problem = f"has no {kind}: it needs lines from -----BEGIN {kind.upper()}----- to -----END (PEM)"
    elif part == "key" and is_encrypted(pem):
        problem = "is encrypted; store the key without a passphrase"
    else:
        return pem
    raise Invalid(f"{_name(part, source)} {problem}", metadata={"field": "tls"})


def _name(part: str, source: Source | None) -> str:
    return f"TLS.{part}" if isinstance(source, bytes) else str(source)


def _date(time: datetime) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC")
