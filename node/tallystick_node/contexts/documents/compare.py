"""Answers `CompareContexts`: digests of ranges of documents, or of single documents.

Documents without content are not stored and do not count. Damaged documents are listed with an empty digest, so they
differ from every other copy.
"""

from __future__ import annotations

import hashlib

from tallystick._generated import peer_pb2
from tallystick.errors import Invalid, Reason
from tallystick_node.contexts.documents import limits as own
from tallystick_node.contexts.documents.database import DocumentDatabase
from tallystick_node.contexts.documents.digest_ranges import NIBBLES, DigestRanges, span
from tallystick_node.contexts.documents.document_cache import DocumentCache
from tallystick_node.contexts.documents.to_json import render
from tallystick_node.contexts.ids import ContextId
from tallystick_node.contexts.updates import state_vectors

_LAST_NIBBLE = 15


class Comparer:
    """Answers comparisons from a document cache and the digests of its ranges."""

    def __init__(self, database: DocumentDatabase, cache: DocumentCache, digests: DigestRanges) -> None:
        self._database = database
        self._cache = cache
        self._digests = digests

    def compare(self, request: peer_pb2.CompareContextsRequest) -> peer_pb2.CompareContextsReply:
        """Return digests of ranges, a list of documents, or one document.

        Raises:
            Invalid: a prefix is malformed, or there are too many.
            Unavailable: CONTEXT_DAMAGED, for a request for one document.
        """
        if request.guid:
            return self._compare_document(request.guid, skips_content=request.skips_content)
        prefixes = list(request.prefixes) or [b""]
        if len(prefixes) > own.PREFIXES or any(
            len(prefix) > NIBBLES or any(nibble > _LAST_NIBBLE for nibble in prefix) for prefix in prefixes
        ):
            raise Invalid(
                f"at most {own.PREFIXES} prefixes of at most {NIBBLES} nibbles are allowed",
                reason=Reason.INVALID_REQUEST,
            )
        self._cache.update_digests()
        if request.list:
            return self._list_documents(prefixes, request.after_guid)
        reply = peer_pb2.CompareContextsReply()
        for prefix in prefixes:
            if len(prefix) < NIBBLES:
                for part, digest, documents in self._digests.below(prefix):
                    reply.ranges.add(prefix=part, digest=digest, documents=documents)
        return reply

    def _compare_document(self, guid: bytes, *, skips_content: bool) -> peer_pb2.CompareContextsReply:
        loaded = self._cache.find(guid)
        reply = peer_pb2.CompareContextsReply()
        if loaded is not None and skips_content:  # Each edit of a run asks this, so it must not read all deletions.
            digest = state_vectors.digest(guid, loaded.id.epoch, loaded.vector, {})
            reply.documents.add(id=loaded.id.to_proto(), digest=digest + loaded.crdt.deletes_checksum().to_bytes(16))
        elif loaded is not None:
            digest = loaded.take_digest()
            self._digests.set_digest(guid, digest)
            content = hashlib.sha256(render(loaded.crdt)).digest()
            reply.documents.add(id=loaded.id.to_proto(), digest=digest, content_digest=content)
        return reply

    def _list_documents(self, prefixes: list[bytes], after_guid: bytes) -> peer_pb2.CompareContextsReply:
        found: dict[ContextId, bytes] = {}
        for prefix in prefixes:
            some = self._database.in_buckets(*span(prefix), after_guid, own.DOCUMENTS_PAGE + 1)
            found.update((document, self._digest_of(document, stored)) for document, stored in some)
        reply = peer_pb2.CompareContextsReply(more=len(found) > own.DOCUMENTS_PAGE)
        for document in sorted(found)[: own.DOCUMENTS_PAGE]:
            reply.documents.add(id=document.to_proto(), digest=found[document])
        return reply

    def _digest_of(self, document: ContextId, stored: bytes | None) -> bytes:
        loaded = self._cache.peek(document.guid)
        return (loaded.row.digest if loaded is not None else stored) or b""
