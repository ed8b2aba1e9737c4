"""Read certificates and keys in the forms in which editors, shells and secret stores save PEM. Nodes use it too."""

from __future__ import annotations

import contextlib
import re
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tallystick._common.system import IS_LINUX, memory_file

type Source = str | Path | bytes
"""The path of a file, or its content."""

_BLOCK: Final = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----((?:(?!-----).)*)-----END \1-----", re.DOTALL)
_COMMENT: Final = re.compile(rb"#[^\r\n]*")
_NOT_ASCII: Final = bytes([0, *range(128, 256)])
"""PEM is ASCII: without these bytes it has no byte order marks and is no longer UTF-16, also in joined files."""


def read_pem(source: Source) -> bytes:
    """Return the PEM blocks in the form that every TLS library reads; empty if there are none.

    Raises:
        OSError: the file cannot be read.
    """
    data = source if isinstance(source, bytes) else Path(source).read_bytes()
    return b"".join(
        b"-----BEGIN %b-----\n%b\n-----END %b-----\n" % (label, b"\n".join(body.split()), label)
        for label, body in _BLOCK.findall(_COMMENT.sub(b"", data.translate(None, _NOT_ASCII)))
    )


def is_encrypted(pem: bytes) -> bool:
    """Return whether a private key needs a passphrase."""
    return b"BEGIN ENCRYPTED " in pem or b",ENCRYPTED" in pem


def load_pem(context: ssl.SSLContext, ca: Source, cert: Source | None, key: Source | None) -> None:
    """Make a context trust a CA and present a certificate.

    Raises:
        OSError: a file cannot be read or used (`ssl.SSLError`).
    """
    context.load_verify_locations(cadata=read_pem(ca).decode() or "\n")  # an empty text would be a ValueError
    if cert is not None and key is not None:
        with _file(cert) as cert_path, _file(key) as key_path:
            context.load_cert_chain(cert_path, key_path, password="")  # without it, OpenSSL asks at the terminal


@contextlib.contextmanager
def _file(source: Source) -> Iterator[str | Path]:
    """Yield the path of a file with this PEM, since Python reads keys only from files. No key is written to disk."""
    pem = read_pem(source)
    if not isinstance(source, bytes) and (not IS_LINUX or Path(source).read_bytes() == pem):
        yield source
    else:
        with memory_file(pem) as path:
            yield path
