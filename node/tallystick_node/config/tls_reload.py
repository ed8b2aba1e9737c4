"""Lets a running node read its TLS files again. New connections use the new files, and open ones stay."""

from __future__ import annotations

import ssl
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, cast

import grpc

from tallystick._common.encryption.pem import read_pem


class TLSReload:
    """Everything of one node that is made of its TLS files. All of it is replaced together, or nothing."""

    def __init__(self) -> None:
        self._parts: list[Callable[[], Callable[[], None]]] = []

    def add[T](self, load: Callable[[], T], use: Callable[[T], None]) -> None:
        """Add a part: `load` reads the files and may raise, and `use` gets its result once all parts are loaded."""
        self._parts.append(lambda: partial(use, load()))

    def load(self) -> list[Callable[[], None]]:
        """Load all parts, on any thread, and return the functions that put them to use. Raise the first error."""
        return [load() for load in self._parts]

    def grpc_server(self, ca: Path | None, cert: Path, key: Path) -> grpc.ServerCredentials:
        """Return the credentials for one port. Without `ca`, clients need no certificate."""

        def load() -> grpc.ServerCertificateConfiguration:
            pair = (read_pem(key), read_pem(cert))
            return grpc.ssl_server_certificate_configuration([pair], None if ca is None else read_pem(ca))

        def fetch() -> grpc.ServerCertificateConfiguration | None:  # gRPC calls it on a thread, before each handshake
            try:
                return waiting.pop()
            except IndexError:
                return None

        waiting: deque[grpc.ServerCertificateConfiguration] = deque(maxlen=1)
        self.add(load, waiting.append)
        return grpc.dynamic_ssl_server_credentials(load(), cast("Any", fetch), ca is not None)  # the stubs lack None

    def server_context(self, first: ssl.SSLContext, load: Callable[[], ssl.SSLContext]) -> ssl.SSLContext:
        """Return `first`, which after a reload hands each handshake to a new context: a context cannot forget a CA."""

        def use(new: ssl.SSLContext) -> None:
            first.sni_callback = lambda connection, _name, _context: setattr(connection, "context", new)

        self.add(load, use)
        return first
