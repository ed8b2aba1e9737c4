"""A pycrdt document with local transactions, updates from other replicas, and undo.

- Updates from others are applied in transactions of their own, never inside a local one.
- Each local transaction produces one update, passed to `on_local` in order.
- pycrdt has no rollback: if a transaction raises, its edits are undone, and the update contains both. Other replicas
  see no change.
- pycrdt has one transaction at a time. If another task edits while a transaction is open, pycrdt's is closed, and the
  next edit opens another one. So a transaction has several parts.
- After a failed update the document is unusable until `replace` installs another one, with a new writer id.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from types import TracebackType
from typing import Final, NamedTuple, NoReturn

import pycrdt
from msgspec import Struct, field

from tallystick._connection.calls import check_may_write
from tallystick._connection.for_run import record_unchecked
from tallystick._model.json import JSON
from tallystick.causality.read_tracker import caller_thread
from tallystick.contexts.change_events import ChangeCollector
from tallystick.contexts.changes import Change, differences
from tallystick.contexts.limits import UPDATE_BYTES
from tallystick.contexts.typed_document import Document, SharedType, content_of, convert_panics
from tallystick.contexts.undo import Part, Undo
from tallystick.contexts.views.kinds import RESERVED, root_key
from tallystick.contexts.views.root import reserved_root
from tallystick.errors import Corrupt, Invalid, Reason, Unavailable

LOCAL: Final = "tallystick.local"
REMOTE: Final = "tallystick.remote"
NO_WRITER: Final = 2
"""Client id of a document that can't be edited yet."""


class LocalEdit(NamedTuple):
    """A local edit.

    Attributes:
        update: the edit in Yjs's update format v1.
        writer: writer id of the edit.
        cause: reason recorded with the edit.
        changes: what it changed; empty if changes are not observed.
        is_committing: whether pycrdt is still inside the transaction, so that nothing can be edited yet.
    """

    update: bytes
    writer: int
    cause: str
    changes: tuple[Change, ...] = ()
    is_committing: bool = False


class Replica:
    """A document and its writer id. Both are empty until `replace` is called.

    Args:
        on_local: called with each local edit.
        check: called before a local edit starts; raises if edits are not allowed.
        unix_ms: returns the time in milliseconds since 1970.
    """

    def __init__(
        self, on_local: Callable[[LocalEdit], None], check: Callable[[], None], unix_ms: Callable[[], int]
    ) -> None:
        self._on_local, self._check, self._unix_ms = on_local, check, unix_ms
        self._open: list[OpenTransaction] = []
        self._active: OpenTransaction | None = None
        self._inner: AbstractContextManager[object] | None = None
        self._parts: list[Part] | None = None
        self._causes: list[str] = []
        self._made: list[bytes] = []
        self._changes: list[Change] = []
        self._is_remote = False
        self._is_broken = False
        self._writer: int | None = None
        self._watcher: ChangeCollector | None = None
        self.has_finished = False  # whether transactions have ended whose edits wait for another one that is open
        self.ended = asyncio.Event()  # set while no local transaction is open
        self._take(Document(NO_WRITER))

    @property
    def writer(self) -> int:
        """Writer id of the document.

        Raises:
            Unavailable: it has none.
        """
        if self._writer is None:
            raise Unavailable("cannot edit without a writer id. Open the context in a `with` or `async with` block")
        return self._writer

    @property
    def has_writer(self) -> bool:
        """Whether there is a writer id, so that the document can be edited."""
        return self._writer is not None

    @property
    def is_editing(self) -> bool:
        """Whether a local transaction is open. Updates of others can't be applied then."""
        return bool(self._open)

    @property
    def is_in_transaction(self) -> bool:
        """Whether the current task is in a local transaction."""
        return bool(self._open) and _transaction_of_task(self._open) is not None

    @property
    def open_causes(self) -> list[str]:
        """The causes of the open transactions."""
        return [opened.cause for opened in self._open]

    @property
    def is_broken(self) -> bool:
        """Whether the document failed to apply an update and needs `replace`."""
        return self._is_broken

    def replace(self, writer: int | None, updates: Iterable[bytes]) -> list[Change]:
        """Replace the document by one with this content, under a writer id that was never used.

        Returns:
            What changed, if changes are observed.

        Raises:
            Corrupt: the content can't be applied; the old document stays.
        """
        doc = Document(NO_WRITER if writer is None else writer)
        for update in updates:
            with convert_panics():
                doc.apply_update(update)
        for name, root in self.doc.typed.items():
            doc.get(name, type=type(root))
        is_watched = self._watcher is not None
        old = self.to_json() if is_watched else None
        self.close()
        self._writer, self._is_broken = writer, False
        self._take(doc)
        if not is_watched:
            return []
        self.watch()
        return list(differences(old, self.to_json()))

    def transaction(self, cause: str = "") -> AbstractContextManager[None]:
        """Open a local transaction, or join the one that this task is in. If the block raises, its edits are undone.

        Transactions of several tasks may be open at once, each with its own edits. Their edits are reported together
        when the last one ends, since the ids of one writer have no gaps.

        Raises:
            Unavailable: there is no writer id.
            Corrupt: the document failed to apply an update.
        """
        return _LocalEdit(self, cause)

    def enter(self, cause: str) -> OpenTransaction | None:
        """Open a transaction and return it for `leave`; return None inside another one. Used by `_LocalEdit`."""
        inside = _transaction_of_task(self._open) if self._open else None
        if inside is not None:
            self._continue(inside)
            return None
        self._check_editable()
        opened = _enter_transaction(cause)
        self._open.append(opened)
        self.ended.clear()
        try:
            self._continue(opened)
        except BaseException:
            self._on_transaction_left(opened)
            raise
        return opened

    def leave(self, opened: OpenTransaction, error: BaseException | None) -> None:
        """Close a transaction; undo its edits if there was an error."""
        try:
            if type(error).__name__ == "PanicException":
                self._on_panic(error)
            self._pause()
            size_bytes = sum(part.size_bytes for part in opened.parts)
            if error is not None or size_bytes > UPDATE_BYTES:
                self._roll_back(opened)
            elif opened.parts:
                self._undo.push(opened.parts)
            if error is None and size_bytes > UPDATE_BYTES:
                raise too_large(size_bytes)
        finally:
            self._on_transaction_left(opened)

    def apply(self, update: bytes) -> list[Change]:
        """Apply an update of other replicas. No local transaction may be open.

        Returns:
            What changed, if changes are observed.

        Raises:
            Corrupt: pycrdt failed; call `replace`.
        """
        self._check_usable()
        self._is_remote, self._undo.is_recording = True, False
        try:
            with convert_panics(), self.doc.transaction(origin=REMOTE):
                self.doc.apply_update(update)
        except Corrupt:
            self._is_broken = True
            raise
        finally:
            self._is_remote, self._undo.is_recording = False, True
        changes, self._changes = self._changes, []
        if self._watcher is not None:
            changes += self._watcher.follow_kinds(update)
        return changes

    def state_vector(self) -> bytes:
        """Return the state vector of the document. It does not cover deletions."""
        return self.doc.get_state()

    def undo(self) -> bool:
        """Undo the last local transaction. Return False if there is none."""
        return self._step(self._undo.undo, "undo")

    def redo(self) -> bool:
        """Redo what was undone last. Return False if there is nothing to redo."""
        return self._step(self._undo.redo, "redo")

    def forget_undo(self) -> None:
        """Forget what can be undone, since the content was restored: undoing it then would double texts and items."""
        self._undo.forget()

    def watch(self) -> None:
        """Start to report changes, in `LocalEdit.changes` and in the results of `apply` and `replace`."""
        if self._watcher is None:
            self._watcher = ChangeCollector(self.doc, lambda changes: self._changes.extend(changes))

    def to_json(self) -> dict[str, JSON]:
        """Return the content of the roots whose types are known, as pycrdt reads it."""
        roots = sorted(self.doc.typed.items())  # pycrdt's order is random
        return {name: content_of(self.doc, name, root) for name, root in roots if name != RESERVED}

    def close(self) -> None:
        """Unsubscribe from the document, since pycrdt would keep it alive otherwise."""
        if self._watcher is not None:
            self._watcher.close()
            self._watcher = None
        self.doc.on_typed = None
        self._undo.close()
        self.doc.unobserve(self._subscription)

    def _take(self, doc: Document) -> None:
        self.doc = doc
        doc.new_kinds, doc.changed = {}, 0
        self._undo = Undo(doc, LOCAL, self._unix_ms)
        for name, root in doc.typed.items():
            self._undo.add_root(name, root)
        doc.on_typed = self._on_root_typed
        self._subscription = doc.observe(self._on_transaction)

    def _on_root_typed(self, name: str, root: SharedType) -> None:
        self._undo.add_root(name, root)
        if self._watcher is not None:
            self._watcher.observe_root(name, root)

    def _continue(self, opened: OpenTransaction) -> None:
        """Open pycrdt's transaction for the edits of this one, after that of another task."""
        if self._inner is not None:
            if self._active is opened and not self._undo.new_roots:
                return
            self._pause()
        self._undo.follow_roots()
        self._active, self._parts = opened, opened.parts
        self._inner = self.doc.transaction(origin=LOCAL)
        self._inner.__enter__()

    def _pause(self) -> None:
        """Close pycrdt's transaction. An `OpenTransaction` continues with its next edit."""
        inner, self._inner = self._inner, None
        if inner is None:
            return
        try:
            inner.__exit__(None, None, None)
        except BaseException as error:
            if type(error).__name__ == "PanicException":
                self._on_panic(error)
            raise
        finally:
            self._active = self._parts = None

    def _on_panic(self, error: BaseException | None) -> NoReturn:
        self._is_broken = True
        raise Corrupt(f"pycrdt: {error}") from error

    def _roll_back(self, opened: OpenTransaction) -> None:
        self._undo.revert(opened.parts)
        new = self.doc.new_kinds or {}
        for name in [name for name in new if name not in self.doc.typed or not len(self.doc.typed[name])]:
            del new[name]

    def _on_transaction_left(self, opened: OpenTransaction) -> None:
        self._open.remove(opened)
        _leave_transaction(opened)
        if self._made or opened.parts:
            self._causes.append(opened.cause)
        if self._open:
            self.has_finished = self.has_finished or bool(opened.parts)
            return
        try:
            if not self._is_broken:
                self._record_kinds()
        finally:
            self.has_finished = False
            self.ended.set()
            self._report_edits()

    def _record_kinds(self) -> None:
        new = self.doc.new_kinds
        if new:
            with convert_panics(), self.doc.transaction():
                for name, kind in new.items():
                    reserved_root(self.doc)[root_key(name)] = kind
            new.clear()

    def _check_editable(self) -> None:
        check_may_write()  # Another task sends the edits.
        self._check_usable()
        self._check()
        _ = self.writer
        record_unchecked("edits a shared context")

    def _check_usable(self) -> None:
        if self._is_broken:
            raise Corrupt("this replica's document could not apply an update; it is downloaded again")

    def _step(self, step: Callable[[list[Part]], bool], cause: str) -> bool:
        self._check_editable()
        if self.is_in_transaction:
            raise Unavailable("cannot undo inside a transaction")
        opened = _enter_transaction(cause)
        self._open.append(opened)
        try:
            self._pause()
            self._undo.follow_roots()
            self._parts = opened.parts
            return step(opened.parts)
        finally:
            self._parts = None
            self._on_transaction_left(opened)

    def _on_transaction(self, event: pycrdt.TransactionEvent) -> None:
        self.doc.changed = (self.doc.changed or 0) + 1
        if self._is_remote:
            return
        self._made.append(event.update)
        part = self._undo.take_part(event)
        if self._parts is not None:
            self._parts.append(part)
        if not self._open:  # edited through the pycrdt document, without a transaction of `Replica`
            self._report_edits(is_committing=True)

    def _report_edits(self, *, is_committing: bool = False) -> None:
        made, self._made = self._made, []
        changes, self._changes = tuple(self._changes), []
        causes, self._causes = self._causes, []
        cause = next(filter(None, causes), "")
        for updates in _fitting(made):
            with convert_panics():
                update = updates[0] if len(updates) == 1 else pycrdt.merge_updates(*updates)
            self._on_local(LocalEdit(update, self.writer, cause, changes, is_committing))
            changes = ()


class _LocalEdit(AbstractContextManager[None]):
    """Context manager of `Replica.transaction`. A class, since a generator costs more than editing a key."""

    __slots__ = ("_cause", "_opened", "_replica")

    def __init__(self, replica: Replica, cause: str) -> None:
        self._replica, self._cause = replica, cause
        self._opened: OpenTransaction | None = None

    def __enter__(self) -> None:
        self._opened = self._replica.enter(self._cause)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._opened is not None:
            self._replica.leave(self._opened, error)


def _fitting(made: Sequence[bytes]) -> Iterator[list[bytes]]:
    """Group updates in their order, so that merged ones are no larger than nodes accept."""
    group: list[bytes] = []
    size_bytes = 0
    for update in made:
        size_bytes += len(update)
        if group and size_bytes > UPDATE_BYTES:
            yield group
            group, size_bytes = [], len(update)
        group.append(update)
    if group:
        yield group


def too_large(size_bytes: int) -> Invalid:
    """Return the error for an edit that is larger than nodes accept."""
    return Invalid(
        f"the edit has {size_bytes} bytes and was undone",
        reason=Reason.TOO_LARGE,
        metadata={"limit": str(UPDATE_BYTES)},
    )


# Finds the transaction that an edit belongs to, while several tasks have one open on the same document.
# A task that was started inside a transaction belongs to it. In the blocking client, whose calls each run in a task of
# their own, the calling thread counts.


class OpenTransaction(Struct, eq=False):
    """A local transaction.

    Attributes:
        cause: reason to record with the edit.
        thread: thread that opened it through the blocking client.
        parts: what it changed so far.
    """

    cause: str
    thread: threading.Thread | None
    parts: list[Part] = field(default_factory=list)
    is_open: bool = True


_entered: Final[ContextVar[tuple[OpenTransaction, ...]]] = ContextVar("tallystick_open_transactions", default=())


def _enter_transaction(cause: str) -> OpenTransaction:
    """Return a new transaction of the current task."""
    opened = OpenTransaction(cause, caller_thread.get())
    _entered.set((*_entered_now(), opened))
    return opened


def _leave_transaction(opened: OpenTransaction) -> None:
    """End a transaction, maybe in another task than the one that entered it."""
    opened.is_open = False
    _entered.set(_entered_now())


def _transaction_of_task(opened: Sequence[OpenTransaction]) -> OpenTransaction | None:
    """Return the one of these transactions that the current task is in, or None."""
    entered, thread = _entered.get(), caller_thread.get()
    for each in reversed(opened):
        if each in entered or (thread is not None and each.thread is thread):
            return each
    return None


def _entered_now() -> tuple[OpenTransaction, ...]:
    return tuple(each for each in _entered.get() if each.is_open)
