"""Finds out which request crashed the document worker, so that it is not sent again.

- After a crash, the documents of all running requests are suspected. Requests for a suspected document are sent one at
  a time, after a probe that only reads the document.
- If the worker crashes on a single request, that request is refused: an update permanently, other requests for
  `QUESTION_S`. If it crashes on the probe, the document is refused with CONTEXT_DAMAGED until it is removed.
- If the crash may have another cause, such as SIGKILL or a disk error, the request is refused only after `STRIKES`
  crashes.
- A document is no longer suspected after enough successful requests.
- An update is identified by its SHA-256, independent of its sender and of chunks; other requests by their content
  without id, times and author.
- All tables are limited: the oldest entries are removed, and a document can be suspected again.
"""

from __future__ import annotations

import enum
import hashlib
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol

from msgspec import Struct

from tallystick._generated.peer_pb2 import ContextId
from tallystick._generated.worker_pb2 import Request, Stage
from tallystick.errors import Invalid, Reason, TallystickError, Unavailable
from tallystick_node.contexts.worker.limits import (
    CAREFUL_REQUESTS,
    CONVICTED,
    QUARANTINED_PER_DOCUMENT,
    QUESTION_S,
    STAGED,
    STRIKES,
    SUSPECTS,
)

_HARMLESS: Final = frozenset({"part", "stage", "list_documents", "stop", "copy_database"})
"""Requests that read and write no document."""


class _Sum(Protocol):
    def update(self, data: bytes, /) -> None: ...

    def digest(self) -> bytes: ...


class ChunkedUpdateHashes:
    """SHA-256 of updates that were uploaded in chunks. Beyond `STAGED`, the oldest are removed."""

    def __init__(self) -> None:
        self._sums: OrderedDict[int, _Sum] = OrderedDict()

    def add(self, stage: Stage) -> None:
        """Add a chunk that is sent to the worker."""
        if stage.drop:
            self._sums.pop(stage.handle, None)
            return
        found = self._sums.setdefault(stage.handle, hashlib.sha256())
        found.update(stage.data)
        if len(self._sums) > STAGED:
            self._sums.popitem(last=False)

    def of(self, handle: int) -> bytes | None:
        """Return the SHA-256 of an upload so far, or None if it is unknown."""
        found = self._sums.get(handle)
        return None if found is None else found.digest()

    def clear(self) -> None:
        """Remove all hashes, since the worker with the uploads has ended."""
        self._sums.clear()


def is_harmless(request: Request) -> bool:
    """Whether a request reads and writes no document."""
    return request.WhichOneof("body") in _HARMLESS


def document_of(request: Request) -> ContextId | None:
    """Return the document of a request, or None if it concerns several or none. The epoch may be missing."""
    kind = request.WhichOneof("body")
    if kind is None or kind in _HARMLESS:
        return None
    if kind == "forget":
        return ContextId(guid=request.forget.guid)
    if kind == "squash":
        return ContextId(guid=request.squash.guid)
    if kind == "ranges":
        return ContextId(guid=request.ranges.compare.guid) if request.ranges.compare.guid else None
    found = getattr(request, kind).id
    return found if isinstance(found, ContextId) and found.guid else None


def request_hash(request: Request, staged: ChunkedUpdateHashes) -> bytes:
    """Return the SHA-256 that identifies a request."""
    if request.WhichOneof("body") == "merge":
        return _sum_of_update(request, staged)
    question = Request()
    question.CopyFrom(request)
    question.ClearField("id")
    if question.HasField("restore"):
        question.restore.ClearField("writer")
        question.restore.ClearField("edit")
        question.restore.ClearField("now_unix_ms")
    elif question.HasField("start_epoch"):
        question.start_epoch.ClearField("now_unix_ms")
    return hashlib.sha256(b"question " + question.SerializeToString(deterministic=True)).digest()


def _sum_of_update(request: Request, staged: ChunkedUpdateHashes) -> bytes:
    merge = request.merge
    if merge.WhichOneof("from") == "staged":
        return staged.of(merge.staged) or hashlib.sha256(f"staged {merge.staged}".encode()).digest()
    return hashlib.sha256(merge.update).digest()


class SendMode(enum.Enum):
    """How a request must be sent."""

    NONE = enum.auto()
    PROBE_FIRST = enum.auto()
    ALONE = enum.auto()


class Kind(enum.Enum):
    """Kind of a crash cause."""

    UPDATE = "update"
    QUESTION = "question"
    DOCUMENT = "document"


class CrashCause(Struct, frozen=True):
    """Update, request or document that crashed the worker."""

    kind: Kind
    sum: bytes
    document: ContextId
    request: Request


class _Suspicion(Struct):
    document: ContextId
    left: int
    needs_probe: bool = True
    strikes: int = 0


class CrashTracker:
    """Decides which requests are refused, and which are sent one at a time.

    Args:
        clock: monotonic time in seconds.
        updates: hashes of updates that were quarantined before the node started.
    """

    def __init__(self, clock: Callable[[], float], updates: Iterable[bytes] = ()) -> None:
        self._clock = clock
        self.staged = ChunkedUpdateHashes()
        self._suspicions: OrderedDict[bytes, _Suspicion] = OrderedDict()
        self._updates: OrderedDict[bytes, None] = OrderedDict.fromkeys(updates)
        self._queries: OrderedDict[bytes, float] = OrderedDict()
        self._documents: OrderedDict[bytes, float | None] = OrderedDict()
        """Time until which documents are refused; None: until they are removed."""
        self._quarantined_counts: Counter[bytes] = Counter()

    def refusal(self, request: Request) -> TallystickError | None:
        """Return the error for a request that must not be sent, or None."""
        document = document_of(request)
        if document is not None and self._is_refused(document, request):
            return Unavailable(
                "reading this document crashed the document worker; this node refuses it until another "
                "node sends a valid copy",
                reason=Reason.CONTEXT_DAMAGED,
            )
        is_merge = request.WhichOneof("body") == "merge"
        if not (self._updates if is_merge else self._queries) or is_harmless(request):
            return None
        found = request_hash(request, self.staged)
        if is_merge:
            if found in self._updates:
                return Invalid(
                    "merging this update crashed the document worker; it was quarantined",
                    reason=Reason.MALFORMED_UPDATE,
                    metadata={"sha256": found.hex()},
                )
        elif (until_s := self._queries.get(found)) is not None:
            if self._clock() < until_s:
                return Unavailable("this request crashed the document worker", reason=Reason.CONTEXT_DAMAGED)
            del self._queries[found]
        return None

    def send_mode(self, request: Request) -> SendMode:
        """Return how a request must be sent."""
        suspicion = self._suspicion_of(request)
        if suspicion is None or request.HasField("forget"):
            return SendMode.NONE
        return SendMode.PROBE_FIRST if suspicion.needs_probe else SendMode.ALONE

    def probe_of(self, request: Request) -> Request:
        """Return a request that makes the worker read the document."""
        probe = Request()
        suspicion = self._suspicion_of(request)
        if suspicion is not None:
            probe.diff.id.CopyFrom(suspicion.document)
        return probe

    def on_sent(self, request: Request) -> None:
        """Record that a request is sent."""
        if request.HasField("stage"):
            self.staged.add(request.stage)
        elif request.HasField("forget"):
            self._documents.pop(request.forget.guid, None)
            self._quarantined_counts.pop(request.forget.guid, None)

    def on_success(self, request: Request, *, is_probe: bool = False) -> None:
        """Record that a request got a response, even an error."""
        suspicion = self._suspicion_of(request)
        if suspicion is None:
            return
        suspicion.strikes = 0
        if request.HasField("forget"):
            del self._suspicions[suspicion.document.guid]
            return
        if is_probe:
            suspicion.needs_probe = False
            return
        suspicion.left -= 1
        if suspicion.left <= 0:
            del self._suspicions[suspicion.document.guid]

    def on_crash(
        self, in_flight: Sequence[Request], *, was_alone: bool, is_probe: bool, is_own_doing: bool
    ) -> CrashCause | None:
        """Record a crash, and return its cause if it was identified.

        Args:
            in_flight: the first requests without a response.
            was_alone: the request was sent alone, because its document is suspected.
            is_probe: that request was a probe.
            is_own_doing: only the worker itself can have caused the crash.
        """
        suspicion = self._suspicion_of(in_flight[0]) if was_alone and in_flight else None
        cause = None
        if suspicion is not None:
            suspicion.strikes += 1
            if is_own_doing or suspicion.strikes >= STRIKES:
                suspicion.strikes = 0
                cause = self._identify_cause(in_flight[0], suspicion, is_probe=is_probe)
        else:
            self._suspect(in_flight)
        self.staged.clear()
        return cause

    def _is_refused(self, document: ContextId, request: Request) -> bool:
        if document.guid not in self._documents or request.HasField("forget"):
            return False
        until_s = self._documents[document.guid]
        if until_s is not None and self._clock() >= until_s:
            del self._documents[document.guid]
            return False
        return True

    def _suspicion_of(self, request: Request) -> _Suspicion | None:
        if not self._suspicions:
            return None
        document = document_of(request)
        return None if document is None else self._suspicions.get(document.guid)

    def _suspect(self, in_flight: Sequence[Request]) -> None:
        for request in in_flight:
            document = document_of(request)
            if document is None or request.HasField("forget"):
                continue
            suspicion = self._suspicions.get(document.guid)
            if suspicion is None:
                suspicion = _Suspicion(document, CAREFUL_REQUESTS)
                _put(self._suspicions, document.guid, suspicion, SUSPECTS)
            suspicion.left += 1
            suspicion.needs_probe = True
            if document.epoch:
                suspicion.document = document

    def _identify_cause(self, request: Request, suspicion: _Suspicion, *, is_probe: bool) -> CrashCause:
        document = suspicion.document
        if is_probe:
            _put(self._documents, document.guid, None, CONVICTED)
            self._suspicions.pop(document.guid, None)
            return CrashCause(Kind.DOCUMENT, b"", document, request)
        found = request_hash(request, self.staged)
        if not request.HasField("merge"):
            _put(self._queries, found, self._clock() + QUESTION_S, CONVICTED)
            return CrashCause(Kind.QUESTION, found, document, request)
        _put(self._updates, found, None, CONVICTED)
        suspicion.needs_probe = True  # the document is read again, as the crash left it
        self._quarantined_counts[document.guid] += 1
        if self._quarantined_counts[document.guid] >= QUARANTINED_PER_DOCUMENT:
            _put(self._documents, document.guid, self._clock() + QUESTION_S, CONVICTED)
            del self._quarantined_counts[document.guid]
        if len(self._quarantined_counts) > CONVICTED:
            self._quarantined_counts.clear()
        return CrashCause(Kind.UPDATE, found, document, request)


def _put[V](table: OrderedDict[bytes, V], key: bytes, value: V, most: int) -> None:
    table[key] = value
    table.move_to_end(key)
    while len(table) > most:
        table.popitem(last=False)
