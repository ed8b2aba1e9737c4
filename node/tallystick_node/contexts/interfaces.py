"""Interfaces between the parts of shared contexts: document worker, replication and presence."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from msgspec import Struct

from tallystick._generated import peer_pb2, worker_pb2
from tallystick.v1 import context_pb2
from tallystick_node.contexts.ids import ContextId


class WorkerStatus(Struct, frozen=True):
    """State of the document worker.

    Attributes:
        pid: process id; 0 if there is no process.
        restarts: how often the worker was restarted after a crash.
        set_aside: quarantined updates, requests and documents that crashed the worker.
        requests: requests without a response.
        request_bytes: size of these requests.
        is_idle: the worker was not needed yet, and starts with the first request.
    """

    pid: int = 0
    restarts: int = 0
    set_aside: int = 0
    requests: int = 0
    request_bytes: int = 0
    is_idle: bool = False


type OnEarly = Callable[[worker_pb2.Response], None]


class DocumentWorker(Protocol):
    """Answers requests about the documents of this node, usually in a separate process (`worker.supervisor`)."""

    @property
    def is_up(self) -> bool:
        """Whether requests are accepted at the moment."""
        ...

    async def ask(self, request: worker_pb2.Request, on_early: OnEarly | None = None) -> worker_pb2.Response:
        """Send a request and return its response. Requests are handled in order; `request.id` is set here.

        Args:
            on_early: for a merge: may be called with the response before it is on disk. Early and final responses
                arrive in the order of the update log. If an error follows, the early response is void.

        Raises:
            Refused: the response contains an error.
            Unavailable: WORKER_DOWN, the worker crashed or is starting; a merge may have been stored, and can be
                repeated safely. CONTEXT_DAMAGED, the document cannot be read.
            Overloaded: too many requests are waiting, or the disk is full.
        """
        ...


class Documents(DocumentWorker, Protocol):
    """A document worker that can be run and monitored."""

    @property
    def status(self) -> WorkerStatus:
        """Return the state of the worker."""
        ...

    async def run(self) -> None:
        """Keep the worker running until cancelled; then answer the accepted requests and stop it.

        Raises:
            StorageError: the documents cannot be opened, and the node must stop.
        """
        ...


class LogCoverage(Protocol):
    """What this node has stored of other nodes' update logs."""

    def holds(self, node_id: str, document: ContextId, number: int, log: bytes = b"", /) -> bool:
        """Whether the update log `log` of a node is stored here up to `number`, as far as is known."""
        ...

    async def catch_up(self, node_id: str, document: ContextId, number: int, log: bytes = b"", /) -> None:
        """Ask that node for missing edits, and return once its log is stored here up to `number`. Has no timeout."""
        ...


class NoCoverage:
    """`LogCoverage` of a node without peers."""

    def holds(self, node_id: str, document: ContextId, number: int, log: bytes = b"") -> bool:
        """Return False."""
        del node_id, document, number, log
        return False

    async def catch_up(self, node_id: str, document: ContextId, number: int, log: bytes = b"") -> None:
        """Wait until cancelled."""
        del node_id, document, number, log
        await asyncio.get_running_loop().create_future()


class Comparison(Protocol):
    """Compares documents with any node of the cluster, including this one."""

    async def __call__(
        self, node_id: str, request: peer_pb2.CompareContextsRequest, /
    ) -> peer_pb2.CompareContextsReply:
        """Return the response of a node.

        Raises:
            Unavailable: UNREACHABLE, the node does not answer; for this node, as `DocumentWorker.ask`.
        """
        ...


class LocalDocuments(Protocol):
    """The documents of this node, as replication uses them: the hub."""

    async def ask(self, guid: bytes, request: worker_pb2.Request) -> worker_pb2.Response:
        """Send a request about a document, after all committed changes of it. Raises as `DocumentWorker.ask`."""
        ...

    async def merge(self, document: ContextId, merge: worker_pb2.Merge) -> worker_pb2.Merged:
        """Validate, merge and store an update. Calls reach the worker in order.

        Raises:
            Refused: the update is invalid or exceeds a limit.
            Unavailable: WORKER_DOWN, it is unknown whether the update was merged; OVERLOADED, CONTEXT_DAMAGED.
        """
        ...

    def record_ack(self, peer_id: str, document: ContextId, number: int, whole: int) -> None:
        """Record that a peer has stored the edits it received up to `number`, and the complete log up to `whole`."""
        ...


class LocalPresence(Protocol):
    """Presence of clients in all documents: the hub's `Presence`."""

    def set(self, guid: bytes, states: Iterable[context_pb2.PresenceState], *, is_local: bool) -> None:
        """Update the presence of clients. Raises `Refused` if it exceeds a limit."""
        ...

    def local_states(self) -> Sequence[tuple[bytes, Sequence[context_pb2.PresenceState]]]:
        """Return the presence of clients connected to this node, by document."""
        ...
