"""Periodically compares this node's documents with those of a peer, and requests the edits that this node lacks.

- Each node requests only what it lacks itself; since both do so, their copies converge.
- A document differs for as long as its edits are in transit. So edits are requested only if it differs twice in a row,
  if it is missing here, in the first comparison after a connect or an error, or if very many documents differ.
- An error ends one comparison, not the stream; the next one retries.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from typing import Final, Protocol

import grpc

from tallystick._common.cancellation import raise_if_cancelled
from tallystick._generated.peer_pb2 import CompareContextsReply, CompareContextsRequest
from tallystick.errors import Reason, TallystickError, Unavailable
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.replication.limits import COMPARE_EVERY_S, COMPARE_TIMEOUT_S, COMPARED_DOCUMENTS
from tallystick_node.contexts.services.document_comparison import Compare, find_differences
from tallystick_node.host import periodic
from tallystick_node.peers.grpc_setup import COMPARE_METHOD, PEER_SERVICE
from tallystick_node.peers.identity import LocalNode, to_metadata
from tallystick_node.peers.refusals import describe

_log: Final = logging.getLogger(__name__)


class DiffRequester(Protocol):
    """Stream of a peer, on which this node requests missing edits."""

    def ask(self, document: ContextId) -> None:
        """Request the edits that this node lacks of a document."""
        ...


class AntiEntropy:
    """Comparison with one peer.

    Attributes:
        rounds: number of completed comparisons.
        asked: number of documents whose edits were requested.

    Args:
        ours, theirs: send a request to this node and to the peer.
        stream: returns the peer's stream to this node, or None if there is none.
        epoch_of: returns the epoch of a document in the registry; 0 if it does not exist.
    """

    def __init__(
        self,
        ours: Compare,
        theirs: Compare,
        stream: Callable[[], DiffRequester | None],
        epoch_of: Callable[[bytes], int],
        rng: random.Random,
    ) -> None:
        self._ours = ours
        self._theirs = theirs
        self._stream = stream
        self._epoch_of = epoch_of
        self._rng = rng
        self._differed: frozenset[ContextId] | None = None
        self._last: DiffRequester | None = None
        self.rounds = 0
        self.asked = 0

    async def run(self) -> None:
        """Compare at intervals until cancelled."""
        while True:
            await periodic.sleep(COMPARE_EVERY_S * self._rng.uniform(0.75, 1.25))
            try:
                await self.compare()
            except TallystickError as error:
                self._differed = None
                _log.debug("could not compare documents", extra={"event": "compare_failed", "why": str(error)})

    async def compare(self) -> int:
        """Compare once; return the number of documents whose edits were requested.

        Raises:
            TallystickError: this node or the peer did not answer.
        """
        stream = self._stream()
        if stream is None or stream is not self._last:
            self._differed = None
        self._last = stream
        if stream is None:
            return 0
        found = await find_differences(self._ours, self._theirs, COMPARED_DOCUMENTS, self._rng)
        self.rounds += 1
        differing = frozenset(difference.document for difference in found if difference.theirs)
        absent = {difference.document for difference in found if not difference.ours}
        before, self._differed = self._differed, differing
        if before is None or len(found) >= COMPARED_DOCUMENTS:
            before = differing
        wanted = [document for document in sorted(differing) if document in before or document in absent]
        for document in wanted:
            if self._epoch_of(document.guid) == document.epoch:
                stream.ask(document)
                self.asked += 1
        return len(wanted)


class Comparer:
    """Client of `PeerService.CompareContexts` of one peer."""

    def __init__(self, local: LocalNode, peer_id: str, channel: grpc.aio.Channel) -> None:
        self._local = local
        self._peer_id = peer_id
        self._method: grpc.aio.UnaryUnaryMultiCallable[CompareContextsRequest, CompareContextsReply] = (
            channel.unary_unary(
                f"/{PEER_SERVICE}/{COMPARE_METHOD}",
                CompareContextsRequest.SerializeToString,
                CompareContextsReply.FromString,
            )
        )

    async def __call__(self, request: CompareContextsRequest) -> CompareContextsReply:
        """Send a request and return the reply.

        Raises:
            Unavailable: UNREACHABLE, the peer did not answer or refused.
        """
        call = self._method(request, timeout=COMPARE_TIMEOUT_S, metadata=to_metadata(self._local), wait_for_ready=False)
        try:
            return await call
        except grpc.aio.AioRpcError as error:
            raise_if_cancelled()
            why = f"cannot compare documents with node {self._peer_id}: {describe(error)}"
            raise Unavailable(why, reason=Reason.UNREACHABLE) from error
        finally:
            call.cancel()
