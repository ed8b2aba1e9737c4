"""Protocol for what a node needs from its machine: clocks, randomness, disk, network and a thread for syncs.

`RealHost` implements it for a real machine; `tallystick_node.sim` runs the same node on a simulated one. A node reaches
clocks, randomness, disk and network only through its host, with four exceptions: SQLite writes its own files, locks and
TLS files come from the operating system, the supervisor of the document worker starts a process, and `asyncio` runs the
event loop and `asyncio.to_thread`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import grpc

if TYPE_CHECKING:
    from tallystick_node.consensus.sync_thread import SyncRunner
    from tallystick_node.contexts.interfaces import Documents
    from tallystick_node.storage.files import FileSystem
    from tallystick_node.storage.identity import Identity
    from tallystick_node.storage.state.database import Database


type Options = Sequence[tuple[str, int | str]]
"""Channel arguments of gRPC."""


class Host(Protocol):
    """Clocks, randomness, disk and network of one node."""

    @property
    def files(self) -> FileSystem:
        """File system of the node's data folder."""
        ...

    def clock(self) -> float:
        """Return monotonic seconds with an arbitrary start."""
        ...

    def consensus_clock(self) -> float:
        """Return monotonic seconds for heartbeats and elections: those of `clock`, less any that a simulation skips."""
        ...

    def unix_ms(self) -> int:
        """Return the wall clock, which may jump."""
        ...

    def uptime_s(self) -> float:
        """Return monotonic seconds that include the time asleep, where the system can count it."""
        ...

    @property
    def lease_clock(self) -> Callable[[], float] | None:
        """Clock of monotonic seconds that is known to count the time asleep, or None if the system has none."""
        ...

    def random_bytes(self, count: int) -> bytes:
        """Return cryptographically secure random bytes."""
        ...

    def open_syncer(self) -> SyncRunner:
        """Return the runner for journal syncs, which keeps them off the event loop."""
        ...

    def open_identity(self, folder: Path, *, cluster_id: str, node_id: str) -> Identity:
        """Open and lock a data folder. Raises the errors of `storage.identity.open_identity`."""
        ...

    def open_database(self, path: Path) -> Database:
        """Open the database of the state machine. Raises the errors of `Database.open`."""
        ...

    def open_documents(self, folder: Path, *, has_peers: bool) -> Documents:
        """Return the documents in a folder. They are available while their `run` runs."""
        ...

    def make_server(
        self,
        options: Options,
        *,
        max_concurrent_calls: int | None = None,
        interceptors: Sequence[grpc.aio.ServerInterceptor[Any, Any]] = (),
    ) -> grpc.aio.Server:
        """Return a gRPC server that is not started yet."""
        ...

    def open_channel(
        self, endpoint: str, credentials: grpc.ChannelCredentials | None, options: Options
    ) -> grpc.aio.Channel:
        """Return a gRPC channel, which connects on first use."""
        ...
