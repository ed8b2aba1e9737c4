"""The TLS of a running node: the credentials of its ports and links, and their reload."""

from __future__ import annotations

import logging
import ssl
from functools import partial

import grpc

from tallystick_node.config.tls_files import check_tls_files
from tallystick_node.config.tls_reload import TLSReload
from tallystick_node.config.values import ConfigError, TLSConfig
from tallystick_node.peers.certificates import Certificates
from tallystick_node.peers.grpc_setup import PeerCredentials, mutual_context, read_peer_credentials

log = logging.getLogger(__name__)


class NodeTLS:
    """Makes the credentials of the ports, and replaces all of them if the files have changed.

    Args:
        peers: the credentials that the links share. They are changed in place.
    """

    def __init__(self, node_id: str, files: TLSConfig, peers: PeerCredentials, certificates: Certificates) -> None:
        self._node_id, self._files = node_id, files
        self.parts = TLSReload()
        self.parts.add(partial(certificates.load, files), certificates.use)
        self.parts.add(self._load_for_peers, peers.connect_with)
        self._passed_self_test = not peers.self_test(node_id)
        peers.server = self.parts.grpc_server(files.peer_ca, files.peer_cert, files.peer_key)
        if peers.tcp is not None:
            load = partial(mutual_context, ssl.PROTOCOL_TLS_SERVER, files.peer_ca, files.peer_cert, files.peer_key)
            self.parts.server_context(peers.tcp.server, load)

    def for_clients(self, *, needs_certificate: bool) -> grpc.ServerCredentials:
        """Return the credentials of one gRPC port for clients."""
        return self.parts.grpc_server(self._files.ca if needs_certificate else None, self._files.cert, self._files.key)

    def follow_for_clients(self, context: ssl.SSLContext) -> ssl.SSLContext:
        """Return the context of the TCP port for clients, which from now on follows each reload."""
        load = partial(mutual_context, ssl.PROTOCOL_TLS_SERVER, self._files.ca, self._files.cert, self._files.key)
        return self.parts.server_context(context, load)

    def reload(self) -> None:
        """Read the files again. If any of them is bad, log that and keep all of the old ones."""
        try:
            check_tls_files(self._files)
            self.parts.reload()
        except (ConfigError, OSError, ValueError) as error:
            log.error(
                "the TLS files cannot be used: the node keeps those that it has, but correct them before it restarts",
                extra={"event": "tls_reload_failed", "why": str(error)},
            )
        else:
            log.info("the TLS files were read again, and new connections use them", extra={"event": "tls_reloaded"})

    def _load_for_peers(self) -> PeerCredentials:
        files = self._files
        new = read_peer_credentials(files.peer_ca, files.peer_cert, files.peer_key)
        # A node may trust other CAs than its own, or have no peers. Then the old files failed this test too.
        if self._passed_self_test and (why := new.self_test(self._node_id)):
            raise ValueError(f"nodes that trust {files.peer_ca} would refuse {files.peer_cert}: {why}")
        return new
