"""Implements `Host` for a real machine."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import grpc

from tallystick._common.channels import open_channel
from tallystick_node.config.key_settings import key_variables
from tallystick_node.consensus.sync_thread import SyncThread
from tallystick_node.contexts.documents.sql_schema import FILE_NAME
from tallystick_node.host.interface import Options
from tallystick_node.host.system import UPTIME_COUNTS_SLEEP, uptime_s
from tallystick_node.storage import limits
from tallystick_node.storage.encryption.database_keys import keys_for
from tallystick_node.storage.files import RealFiles
from tallystick_node.storage.identity import open_identity
from tallystick_node.storage.state.database import Database

if TYPE_CHECKING:
    from tallystick_node.consensus.sync_thread import SyncRunner
    from tallystick_node.contexts.interfaces import Documents
    from tallystick_node.storage.files import FileSystem
    from tallystick_node.storage.identity import Identity

_SECRET_VARIABLES: Final = frozenset(
    {"TALLYSTICK_STORE_KEY", "VAULT_TOKEN", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"}
)
"""They lead to a master key. The worker parses what clients send, and needs none of them."""
_SERVICE_PREFIXES: Final = ("AWS_", "VAULT_")


class RealHost:
    """Clocks, randomness, disk and network of the machine. The methods are documented in `Host`.

    Databases and documents get the keys with which their folder is open (`encrypted_databases`).

    Args:
        key_settings: the node's master keys, such as `env:NAME`. The document worker doesn't get their variables.
    """

    def __init__(self, key_settings: Iterable[str | None] = ()) -> None:
        of_services = (name for name in os.environ if name.startswith(_SERVICE_PREFIXES))
        self._hidden_variables = _SECRET_VARIABLES.union(of_services, key_variables(*key_settings))
        self.files: FileSystem = RealFiles()
        self.lease_clock = uptime_s if UPTIME_COUNTS_SLEEP else None

    clock = consensus_clock = staticmethod(time.monotonic)
    uptime_s = staticmethod(uptime_s)

    def unix_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def random_bytes(self, count: int) -> bytes:
        return os.urandom(count)

    def open_syncer(self) -> SyncRunner:
        return SyncThread()

    def open_identity(self, folder: Path, *, cluster_id: str, node_id: str) -> Identity:
        return open_identity(folder, cluster_id=cluster_id, node_id=node_id)

    def open_database(self, path: Path) -> Database:
        return Database.open(path, waiting_commands=limits.WAITING_COMMANDS)

    def open_documents(self, folder: Path, *, has_peers: bool) -> Documents:
        from tallystick_node.contexts.worker.supervisor import Supervisor
        from tallystick_node.contexts.worker.worker_process import WorkerSubprocess

        return Supervisor(
            folder,
            has_peers=has_peers,
            clock=self.clock,
            unix_ms=self.unix_ms,
            make_child=partial(WorkerSubprocess, hidden_variables=self._hidden_variables),
            data_keys=keys_for(folder / FILE_NAME),
        )

    def make_server(
        self,
        options: Options,
        *,
        max_concurrent_calls: int | None = None,
        interceptors: Sequence[grpc.aio.ServerInterceptor[Any, Any]] = (),
    ) -> grpc.aio.Server:
        return grpc.aio.server(
            options=options, maximum_concurrent_rpcs=max_concurrent_calls, interceptors=list(interceptors) or None
        )

    def open_channel(
        self, endpoint: str, credentials: grpc.ChannelCredentials | None, options: Options
    ) -> grpc.aio.Channel:
        return open_channel(endpoint, credentials, options)
