"""The audit log of a running node: the event loop queues calls, and a thread writes their lines."""

from __future__ import annotations

import errno
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from tallystick.errors import Reason, Unavailable
from tallystick_node.access.audit import limits
from tallystick_node.access.audit.files import FOLDER_NAME, HEAD_NAME, file_name
from tallystick_node.access.audit.lines import Call, Details, call_body, cut, event_body
from tallystick_node.access.audit.writer import ChainWriter
from tallystick_node.access.identity import Identity
from tallystick_node.config.values import NodeConfig
from tallystick_node.storage.errors import StorageError

log: Final = logging.getLogger(__name__)
log.setLevel(logging.INFO)  # heads are evidence, and are logged whatever `log_level` says

OK: Final = "OK"
"""`result` of a call that succeeded. That of others is the reason of their error."""

_REFUSED: Final = Reason.AUDIT_FAILED.value
_ENTRY_BYTES: Final = 300
"""Size of a queued line without its texts, roughly."""
_NAME_BYTES: Final = 8
_NOT_OPEN: Final = "it is not open"


def open_audit(config: NodeConfig) -> AuditLog | None:
    """Return the audit log of a node, not started yet; None if `audit` is off."""
    if not config.audit:
        return None
    writer = ChainWriter(
        config.audit_folder or config.data_folder / FOLDER_NAME,
        config.data_folder / HEAD_NAME,
        cluster_id=config.cluster_id,
        node_id=config.node_id,
        kept_bytes=config.audit_kept_bytes,
    )
    return AuditLog(writer)


class AuditLog:
    """Takes a line for each call. `check` and `record` belong to one thread, that of the event loop.

    Example:
        audit.check()
        response = await serve(request)
        audit.record(identity, "10.0.0.7", "Append", "crm", ("planner-1",), OK, 0.0011, 812)
    """

    def __init__(self, writer: ChainWriter) -> None:
        self._writer = writer
        self._queue: deque[tuple[Call, int]] = deque()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="audit", daemon=True)  # a disk may hang forever
        # Each of these is changed by one thread only, so they need no lock. By the event loop:
        self._queued_bytes = self._lost = self._refused = self._streams = 0
        # By the writing thread:
        self._written_bytes = self._lost_written = self._refused_written = 0
        self._batch: list[tuple[bytes, int]] = []
        self._failure = _NOT_OPEN
        self._stalled_at_s = math.inf
        self._sync_at_s = self._head_at_s = 0.0

    def start(self) -> None:
        """Open the folder and start the thread. On a full disk the log starts as failed, and is retried.

        Raises:
            StorageError: the folder is that of another node, or cannot be used. The message says what to do.
        """
        try:
            self._writer.open()
            self._failure = ""
        except StorageError:
            self._writer.close()
            raise
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                self._writer.close()
                raise StorageError(
                    f"the audit log cannot be written to {self._writer.folder}: {error}. Correct that, or set another "
                    "audit_folder"
                ) from error
            self._fail(error)
        self._thread.start()

    def close(self) -> None:
        """Write and sync the queued lines, log the head, and unlock the folder. Blocks for at most `CLOSE_S`."""
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join(limits.CLOSE_S)
            if self._thread.is_alive():
                self._log_unwritten()

    @property
    def alarm(self) -> str:
        """The reason why calls are refused, for the alarm `AUDIT_FAILED`; empty while the log works."""
        if self._failure:
            return self._failure
        if self._queued_bytes - self._written_bytes >= limits.QUEUE_BYTES:
            return "too many lines wait for the disk"
        if time.monotonic() > self._stalled_at_s:
            return f"the disk has not answered for {limits.STALL_S:g} s"
        return ""

    def check(self) -> None:
        """Call this before a call is served.

        Raises:
            Unavailable: `AUDIT_FAILED`: the log cannot be written, or its queue is full.
        """
        if why := self.alarm:
            self._refused += 1
            raise Unavailable(f"this node cannot write its audit log: {why}", reason=Reason.AUDIT_FAILED)

    def record(
        self,
        identity: Identity | None,
        source: str,
        call: str,
        namespace: str,
        names: Sequence[str],
        result: str,
        duration_s: float,
        rules: int,
        details: Details | None = None,
    ) -> None:
        """Queue the line of a call that has ended. It never raises or waits. Texts need not be valid or short.

        Args:
            source: the caller's address.
            names: the agents or contexts that the call names.
            result: `OK`, or the reason of the error. Calls that `check` refused are only counted.
            rules: position of the access rules that the call was checked against.
            details: further members of the line, such as those of `refusal`.
        """
        chars = len(source) + len(call) + len(namespace)
        for name in names:
            chars += len(name) + _NAME_BYTES
        if chars > limits.TEXT_CHARS:  # cut here, since the queue must not hold megabytes of a request
            if len(names) > limits.NAMES_PER_LINE:
                details = {**(details or {}), "more_names": len(names) - limits.NAMES_PER_LINE}
            source, call, namespace = cut(source), cut(call), cut(namespace)
            names = [cut(name) for name in names[: limits.NAMES_PER_LINE]]
            chars = min(chars, limits.TEXT_CHARS * (len(names) + 3))
        if result == _REFUSED and not (details and "stream" in details):
            return
        if self._queued_bytes - self._written_bytes >= 2 * limits.QUEUE_BYTES:
            self._lost += 1
            return
        entry = (time.time(), identity, source, call, namespace, tuple(names), result, duration_s, rules, details)
        self._queued_bytes += chars + _ENTRY_BYTES
        self._queue.append((entry, chars + _ENTRY_BYTES))

    def open_stream(
        self,
        identity: Identity | None,
        source: str,
        call: str,
        namespace: str,
        names: Sequence[str],
        rules: int,
        details: Details | None = None,
    ) -> AuditedStream:
        """Queue the first line of a stream that was admitted. A stream that is refused has one line, of `record`."""
        self._streams += 1
        opened: Details = {"stream": "opened", "id": self._streams, **(details or {})}
        self.record(identity, source, call, namespace, names, OK, 0.0, rules, opened)
        stream = AuditedStream(self, self._streams, identity, source, call)
        stream.add_names(namespace, names)
        return stream

    # The writing thread.

    def _run(self) -> None:
        try:
            while not self._stopping.wait(limits.RETRY_EVERY_S if self._failure else limits.WRITE_EVERY_S):
                self._try_write_queued(is_last=False)
            self._try_write_queued(is_last=True)
        except Exception:
            log.exception("the thread of the audit log failed", extra={"event": "audit_bug"})
        finally:
            self._failure = _NOT_OPEN
            self._writer.close()
        self._log_head()
        self._log_unwritten()

    def _try_write_queued(self, *, is_last: bool) -> None:
        try:
            self._write_queued(is_last=is_last)
        except (OSError, StorageError) as error:
            self._fail(error)
        else:
            if self._failure:
                log.warning("the audit log is written again", extra={"event": "audit_works"})
            self._failure = ""
        self._stalled_at_s = math.inf

    def _write_queued(self, *, is_last: bool) -> None:
        """Write the lines that are queued now. A sync that failed stays due."""
        self._expect_progress()
        self._writer.open()
        for _ in range(len(self._queue) // limits.BATCH_LINES + 2):
            self._write_batch()
            if time.monotonic() >= self._sync_at_s:
                self._sync()
        self._write_counts()
        if is_last:
            self._writer.write([event_body("stopped", {})])
            self._sync()
        elif time.monotonic() >= self._head_at_s:
            self._log_head()

    def _write_batch(self) -> None:
        """Write the lines that are left from a failure, or else the next ones."""
        if not self._batch:
            taken = (self._queue.popleft() for _ in range(min(len(self._queue), limits.BATCH_LINES)))
            self._batch = [(call_body(call), size_bytes) for call, size_bytes in taken]
        while self._batch:
            self._expect_progress()
            count = self._writer.write([body for body, _ in self._batch])
            self._written_bytes += sum(size_bytes for _, size_bytes in self._batch[:count])
            del self._batch[:count]

    def _write_counts(self) -> None:
        lost, refused = self._lost, self._refused
        if lost > self._lost_written:
            self._writer.write([event_body("lines_lost", {"count": lost - self._lost_written})])
            extra = {"event": "audit_lines_lost", "count": lost - self._lost_written}
            log.error("the queue of the audit log had no space for some lines", extra=extra)
            self._lost_written = lost
        if refused > self._refused_written:
            self._writer.write([event_body("calls_refused", {"count": refused - self._refused_written})])
            self._refused_written = refused

    def _sync(self) -> None:
        self._expect_progress()
        self._writer.sync()
        self._sync_at_s = time.monotonic() + limits.SYNC_EVERY_S

    def _expect_progress(self) -> None:
        self._stalled_at_s = time.monotonic() + limits.STALL_S

    def _fail(self, error: OSError | StorageError) -> None:
        """Refuse calls. Callers learn the cause, and only the node's log has paths."""
        why = (error.strerror or "an error of the disk") if isinstance(error, OSError) else "its folder cannot be used"
        if why != self._failure:
            extra = {"event": "audit_failed", "folder": str(self._writer.folder), "why": str(error)}
            log.error("the audit log cannot be written: calls are refused", extra=extra)
        self._failure = why

    def _log_head(self) -> None:
        self._head_at_s = time.monotonic() + limits.HEAD_EVERY_S
        head, file, _ = self._writer.synced
        if head.n:
            extra = {"event": "audit_head", "head": head.h, "n": head.n, "file": file_name(file)}
            log.info("head of the audit log", extra=extra)

    def _log_unwritten(self) -> None:
        if count := len(self._queue) + len(self._batch) + self._lost - self._lost_written:
            extra = {"event": "audit_lines_lost", "count": count}
            log.error("the node stops with lines that are not in the audit log", extra=extra)


def refusal(reason: str, *, is_dry_run: bool, right: str = "", why: str = "") -> Details:
    """Return the details of a call that the rules refuse, or would refuse if this were not a dry run.

    Args:
        right, why: as in the metadata of `DENIED` and `UNAUTHENTICATED`.
    """
    details = {"would_refuse": str(reason) if is_dry_run else "", "right": str(right), "why": why}
    return {name: value for name, value in details.items() if value}


class AuditedStream:
    """An open stream, until `end` queues its second line. Both lines have the same `id`.

    Attributes:
        received, sent: numbers of messages, which the caller counts.
        details: further members of the second line.
    """

    def __init__(self, audit: AuditLog, stream_id: int, identity: Identity | None, source: str, call: str) -> None:
        self.received = self.sent = 0
        self.details: Details = {}
        self._audit: AuditLog | None = audit
        self._id = stream_id
        self._caller = (identity, source, call)
        self._opened_s = time.monotonic()
        self._namespace = ""
        self._names: dict[str, None] = {}
        self._more_names = 0

    def add_names(self, namespace: str, names: Iterable[str]) -> None:
        """Note the names in a message. Those of a second namespace are written as `NAMESPACE NAME`."""
        self._namespace = self._namespace or cut(namespace)
        for name in names:
            text = cut(name if namespace == self._namespace else f"{cut(namespace)} {name}")
            if len(self._names) < limits.NAMES_PER_LINE:
                self._names[text] = None
            elif text not in self._names:
                self._more_names += 1

    def end(self, result: str, rules: int) -> None:
        """Queue the second line. Further calls do nothing."""
        audit, self._audit = self._audit, None
        if audit is None:
            return
        more = {"more_names": self._more_names} if self._more_names else {}
        counts: Details = {"stream": "ended", "id": self._id, "received": self.received, "sent": self.sent}
        details, duration_s = {**counts, **more, **self.details}, time.monotonic() - self._opened_s
        audit.record(*self._caller, self._namespace, tuple(self._names), result, duration_s, rules, details)
