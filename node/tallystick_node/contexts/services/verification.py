"""Checks whether all voters have identical documents, by their stored digests and by their content.

- Digests cover ids and deletions. The same ids can have different content, above all after a compaction, so the
  content of compacted documents is always compared. That of the others is compared up to a limit, unless the check is
  deep: each must be loaded for it.
- Nothing is changed, and edits in transit are not waited for: while agents edit, nodes may differ briefly.
- A voter that does not answer counts as different.
- Remaining copies of deleted documents are ignored, since they are about to be removed.
- A check of one namespace reveals nothing about others, neither digests nor document counts. Its documents are listed
  on one node; the digests of other nodes are derived from that list and the differences found.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import Final

from msgspec import Struct, field

from tallystick._generated import peer_pb2
from tallystick.errors import TallystickError
from tallystick.v1 import context_pb2
from tallystick_node.contexts.interfaces import Comparison
from tallystick_node.contexts.services.document_comparison import (
    Compare,
    Difference,
    find_differences,
    list_documents,
    root_of,
)
from tallystick_node.contexts.services.registry import ContextRegistry
from tallystick_node.core.contexts import FIRST_EPOCH, ContextRecord

DIFFERENT_REPORTED: Final = 100
"""Differing contexts named in an answer."""
DIFFERENT_FOUND: Final = 1000
"""Differing documents searched for between two nodes."""
LOOKED_AT_ONCE: Final = 8
"""Documents compared by content at the same time."""
READ_UNASKED: Final = 200
"""Documents that were never compacted and whose content is compared, in a check that is not deep."""
LISTED_AT_ONCE: Final = 500
"""Documents processed before other tasks of the event loop may run."""
NOTHING: Final = bytes(16)
"""Digest of an empty set of documents."""

type _Differing = tuple[ContextRecord, Difference]


class VerificationResult(Struct):
    """Result of a check. `different` has at most `DIFFERENT_REPORTED` contexts."""

    nodes: list[context_pb2.NodeDigest] = field(default_factory=list)
    equal: bool = False
    different: list[ContextRecord] = field(default_factory=list)


class ReplicaVerification:
    """Compares the documents of all voters.

    Args:
        node_id: id of this node.
        voters: returns the ids of the current voters.
    """

    def __init__(
        self, registry: ContextRegistry, compare: Comparison, *, node_id: str, voters: Callable[[], frozenset[str]]
    ) -> None:
        self._registry = registry
        self._compare = compare
        self._node_id = node_id
        self._voters = voters

    async def one(self, record: ContextRecord) -> VerificationResult:
        """Compare one document by digest and content."""
        found = VerificationResult()
        replies = await self._of_all(record)
        for node_id, reply in replies:
            node = context_pb2.NodeDigest(node_id=node_id)
            if isinstance(reply, peer_pb2.DocumentDigest):
                node.digest, node.documents = reply.digest, int(reply.digest != NOTHING)
            else:
                node.error = str(reply)
            found.nodes.append(node)
        found.equal = _are_equal(replies)
        found.different = [] if found.equal else [record]
        return found

    async def all(self, namespace: str, *, deep: bool) -> VerificationResult:
        """Compare all documents, or those of a namespace. `deep` compares the content of each."""
        found = VerificationResult()
        answering: dict[str, Compare] = {}
        for node_id in self._in_order():
            node = context_pb2.NodeDigest(node_id=node_id)
            compare = self._asking(node_id)
            try:
                node.digest, node.documents = await root_of(compare)
                answering[node_id] = compare
            except TallystickError as error:
                node.error = str(error)
            found.nodes.append(node)
        is_whole = len(answering) == len(found.nodes)
        differing = await self._differing(answering, found.nodes, namespace)
        different: dict[bytes, ContextRecord] = {}
        if is_whole:
            different = {record.guid: record for some in differing.values() for record, _ in some}
        if namespace:
            await self._restrict(found.nodes, answering, differing, namespace)
        if is_whole:
            async for record in self._differing_by_content(namespace, deep=deep):
                different[record.guid] = record
        found.equal = is_whole and not different
        found.different = list(different.values())[:DIFFERENT_REPORTED]
        return found

    async def _differing(
        self, answering: Mapping[str, Compare], nodes: Sequence[context_pb2.NodeDigest], namespace: str
    ) -> dict[str, list[_Differing]]:
        """Return the documents in which each node differs from the first one that answers."""
        found: dict[str, list[_Differing]] = {node_id: [] for node_id in answering}
        reported = {node.node_id: (node.digest, node.documents) for node in nodes}
        first_id = next(iter(answering), "")
        for node_id, compare in answering.items():
            if reported[node_id] == reported[first_id]:
                continue
            for each in await find_differences(answering[first_id], compare, DIFFERENT_FOUND, random.Random(0)):
                record = self._registry.info_by_guid(each.document.guid)
                if record is not None and namespace in ("", record.namespace):
                    found[node_id].append((record, each))
        return found

    async def _restrict(
        self,
        nodes: Sequence[context_pb2.NodeDigest],
        answering: Mapping[str, Compare],
        differing: Mapping[str, Sequence[_Differing]],
        namespace: str,
    ) -> None:
        """Replace digests and counts of nodes by those of a namespace."""
        if not answering:
            return
        whole, documents = await self._held_in(namespace, next(iter(answering.values())))
        for node in nodes:
            if node.node_id not in answering:
                continue
            digest, count = whole, documents
            for _, each in differing[node.node_id]:
                digest ^= int.from_bytes(each.ours, "big") ^ int.from_bytes(each.theirs, "big")
                count += bool(each.theirs) - bool(each.ours)
            node.digest, node.documents = digest.to_bytes(16, "big"), count

    async def _held_in(self, namespace: str, compare: Compare) -> tuple[int, int]:
        """Return digest and number of a node's documents in a namespace."""
        digest = documents = 0
        for part in range(16):
            for number, (document, each) in enumerate((await list_documents(compare, [bytes([part])])).items()):
                record = self._registry.info_by_guid(document.guid)
                if record is not None and record.namespace == namespace:
                    digest ^= int.from_bytes(each, "big")
                    documents += 1
                if not number % LISTED_AT_ONCE:
                    await asyncio.sleep(0)
        return digest, documents

    async def _differing_by_content(self, namespace: str, *, deep: bool) -> AsyncIterator[ContextRecord]:
        after_guid = b""
        read = itertools.count()
        while True:
            page = self._registry.all_documents(after_guid)
            records = [
                record
                for record in page.items
                if namespace in ("", record.namespace)
                and (deep or record.epoch > FIRST_EPOCH or next(read) < READ_UNASKED)
            ]
            for begin in range(0, len(records), LOOKED_AT_ONCE):
                some = records[begin : begin + LOOKED_AT_ONCE]
                replies = await asyncio.gather(*(self._of_all(record) for record in some))
                for record, of_record in zip(some, replies, strict=True):
                    if not _are_equal(of_record):
                        yield record
            if not page.more:
                return
            after_guid = page.items[-1].guid
            await asyncio.sleep(0)

    async def _of_all(self, record: ContextRecord) -> list[tuple[str, peer_pb2.DocumentDigest | TallystickError]]:
        """Ask each voter for its digests of a document."""
        asked = self._in_order()
        replies = await asyncio.gather(*(document_of(self._asking(node_id), record.guid) for node_id in asked))
        return list(zip(asked, replies, strict=True))

    def _in_order(self) -> list[str]:
        """Return the voters, this node first."""
        return sorted(self._voters(), key=lambda node_id: (node_id != self._node_id, node_id))

    def _asking(self, node_id: str) -> Compare:
        return lambda request: self._compare(node_id, request)


async def document_of(compare: Compare, guid: bytes) -> peer_pb2.DocumentDigest | TallystickError:
    """Return a node's digests of one document, or the error."""
    try:
        reply = await compare(peer_pb2.CompareContextsRequest(guid=guid))
    except TallystickError as error:
        return error
    return reply.documents[0] if reply.documents else peer_pb2.DocumentDigest(digest=NOTHING)


def _are_equal(replies: Iterable[tuple[str, peer_pb2.DocumentDigest | TallystickError]]) -> bool:
    found = {
        (reply.id.epoch, reply.digest, reply.content_digest) if isinstance(reply, peer_pb2.DocumentDigest) else None
        for _, reply in replies
    }
    return len(found) == 1 and None not in found
