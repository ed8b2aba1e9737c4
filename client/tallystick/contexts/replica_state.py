"""State of an open context: the replica, its unsent edits, and its local store.

`SyncLink` exchanges this state with a node. Updates of others are applied, then stored; local edits are queued for
sending and stored in the same step. When the document is replaced (`begin`), unsent edits of the same generation stay
queued. Others are made again in the new document, each with its own cause, or handed back (`reapply`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import replace

from tallystick.contexts.changes import Author, Change
from tallystick.contexts.edit_changes import changes_of_updates, types_of, without_insertions
from tallystick.contexts.epoch_move import EpochMove
from tallystick.contexts.lib0 import covers, read_state_vector
from tallystick.contexts.reapply import PendingEdit, Roots
from tallystick.contexts.rejected_edits import Refusal, RejectedEdits
from tallystick.contexts.replica import LocalEdit, Replica
from tallystick.contexts.store import AckLevel, Row, Store, StoredReplica
from tallystick.contexts.typed_document import convert_panics
from tallystick.contexts.unsent_edits import UnsentEdits
from tallystick.contexts.views.root import kinds_in, set_all_root_types
from tallystick.errors import Corrupt, Overloaded, TallystickError, error_for


class ReplicaState:
    """Replica, unsent edits and store of one context.

    Args:
        actor: author of the local edits.
        store: an opened store.
        unix_ms: returns the time in milliseconds since 1970.
        on_changes: called with changes, if they are observed.
        check_edit: called before a local edit starts; raises if edits are not allowed.

    Attributes:
        is_remaking: whether a node has refused an edit, and the document is not replaced yet.
        move: set while the document has a new generation that this replica has not received yet.
        sent_id: id up to which edits may have been sent, by this process or an earlier one.
        remade_id: id of the last reapplied edit.
        sent_before: writer ids under which earlier processes sent edits.
    """

    def __init__(
        self,
        *,
        actor: str,
        store: Store,
        unix_ms: Callable[[], int],
        on_changes: Callable[[Sequence[Change]], None],
        check_edit: Callable[[], None],
    ) -> None:
        self._actor, self._store, self._unix_ms = actor, store, unix_ms
        self._on_changes, self._check_edit = on_changes, check_edit
        self.outbox = UnsentEdits()
        self.replica = Replica(self._store_edit, self._check, unix_ms)
        self.guid = b""
        self.epoch = 0
        self.schema = b""
        self.error: TallystickError | None = None
        self.refusals = RejectedEdits(store)
        self.more = asyncio.Event()
        self._progress = asyncio.Event()
        self._last_id = 0
        self.is_remaking = False
        self.move: EpochMove | None = None
        self.sent_id = 0
        self.remade_id = 0
        self.sent_before: frozenset[int] = frozenset()
        self._time_unix_ms: int | None = None
        self._held_changes: list[Change] | None = None  # not None while edits are made again

    def load(self, kept: StoredReplica, writer: int | None) -> None:
        """Load the content of a store.

        Raises:
            Corrupt: the content can't be applied.
        """
        self.guid, self.epoch, self.schema = kept.guid, kept.epoch, kept.schema
        self.sent_before = frozenset(kept.sent)
        rows = sorted({row.id: row for row in (*kept.rows, *kept.pending)}.values(), key=lambda row: row.id)
        self._last_id = rows[-1].id if rows else 0
        updates = (kept.base, *(row.update for row in kept.rows))
        self.replica.replace(writer, (update for update in updates if update))
        for row in kept.pending:
            self.outbox.add(row)
        sent = [
            row for row in kept.pending if row.writer in kept.sent and (kept.sent_id is None or row.id <= kept.sent_id)
        ]
        self.on_sent(max((row.id for row in (*sent, *(row for row in kept.pending if row.level))), default=0))
        self.refusals.load(kept.refused, kept.reported_id)
        self.more.set()

    @property
    def is_moving(self) -> bool:
        """Whether the document has a new generation that this replica has not received yet."""
        return self.move is not None

    def begin(
        self, *, guid: bytes, epoch: int, schema: bytes, content: bytes, writer: int | None, from_id: int
    ) -> list[Change]:
        """Replace the document by a node's, and return what that changed. Call `reapply` next.

        Args:
            content: the full document as one update.
            writer: a new writer id for the next edits; None if there is none yet.
            from_id: edits from this id on leave the outbox; those before it stay queued.

        Raises:
            Corrupt: the content can't be applied; nothing has changed.
        """
        staying = [row.update for row in self.outbox.rows if row.id < from_id]
        changes = self.replica.replace(writer, (content, *staying))
        self.outbox.pop_from(from_id)
        if not len(self.outbox):
            self.outbox.done(self.outbox.made_id)
        if not self.guid:  # the store may have had a document that was deleted
            self.refusals.reset()
        self.guid, self.epoch, self.schema = guid, epoch, schema
        self.move = None
        self._store.begin(guid, epoch, schema, self.replica.doc.get_update() if staying else content, self.outbox.rows)
        return changes

    def reapply(self, edits: Sequence[PendingEdit], resent: Sequence[Row], changes: Sequence[Change]) -> None:
        """Make edits again in the new document, with their original times, and hand back those that have an error.

        Callbacks run only afterwards, since their edits would shift the places that the edits were given.

        Args:
            resent: edits that are queued again as they are.
            changes: what `begin` has returned.
        """
        self._held_changes = list(changes)
        try:
            for row in resent:
                self._held_changes += self.replica.apply(row.update)
                self._last_id += 1
                self.on_sent(self._last_id)
                self._queue(replace(row, id=self._last_id, first_id=0, level=AckLevel.MADE))
            failure = None
            for edit in edits:  # the places of later edits count on each one before them
                edit.error = edit.error or failure
                failure = self._make_again(edit) or failure
        finally:
            changes, self._held_changes = self._held_changes, None
        self.is_remaking = False
        if edits or resent:
            self.remade_id = self.outbox.made_id
        self._notify(changes)
        for edit in edits:
            if edit.error is not None:
                row, found = edit.row, edit.changes.changes
                error = _noting_deletions(edit.error, row.update) if edit.was_merged else edit.error
                self.refusals.add(Refusal(error, row.cause, row.time_unix_ms, row.update, found, edit.may_be_stored))
        self.notify_waiters()

    def _make_again(self, edit: PendingEdit) -> TallystickError | None:
        if edit.error is not None or not edit.actions:
            return None
        self._time_unix_ms = edit.row.time_unix_ms
        try:
            with convert_panics(), self.replica.transaction(edit.row.cause):
                for action in edit.actions:
                    action(self.replica.doc)
        except TallystickError as error:
            edit.error = error
        finally:
            self._time_unix_ms = None
        return edit.error

    def take_writer(self, writer: int) -> None:
        """Give the replica another writer id."""
        self.replica.replace(writer, (self.replica.doc.get_update(),))
        self.notify_waiters()

    def apply_remote(self, update: bytes, author: Author, writer: int = 0) -> None:
        """Apply and store an update of other replicas.

        Raises:
            Corrupt: the update can't be applied; the document must be fetched again.
        """
        changes = self.replica.apply(update)
        self._last_id += 1
        self._store.add(
            Row(
                id=self._last_id,
                update=update,
                is_local=False,
                writer=writer,
                epoch=self.epoch,
                time_unix_ms=author.time_unix_ms,
                actor=author.actor,
                cause=author.cause,
                node_id=author.node_id,
                level=AckLevel.QUORUM,
            )
        )
        self.squash()
        self._notify([change.by(author) for change in changes])
        self.notify_waiters()

    def on_sent(self, through_id: int) -> None:
        """Record that edits up to this id may reach a node."""
        self.sent_id = max(self.sent_id, through_id)
        self._store.mark_sent(self.sent_id)

    def on_ack(self, number: int, level: AckLevel) -> None:
        """Record that a node acknowledged this group of edits and those before it."""
        self.outbox.on_ack(number, level)
        self._store.reached(self.outbox.local_id, self.outbox.quorum_id)
        self.more.set()
        self.notify_waiters()

    async def history(self) -> StoredReplica:
        """Return the content of the store. Raises Unavailable if its disk is full or fails."""
        return await self._store.history()

    def squash(self) -> None:
        """Store the current document in place of its updates, if the store has too many of them."""
        if self._store.is_long and not self.replica.is_editing:
            self._store.squash(self.replica.doc.get_update())

    def on_converted(self, local_id: int) -> None:
        """Record that a node has stored the edits of the old generation up to this id. They stay in the outbox."""
        if local_id > self.outbox.local_id:
            self.outbox.local_id = local_id
            self._store.reached(local_id, self.outbox.quorum_id)
        self.more.set()
        self.notify_waiters()

    def on_refused(self, row: Row, error: TallystickError) -> None:
        """Hand back an edit that the replica's document contains, with what it inserted, and notify the listeners."""
        changes: tuple[Change, ...] = ()
        with suppress(Corrupt):  # then the program gets only the update
            before = without_insertions(self.replica.doc.get_update(), [row.update])
            changes = changes_of_updates(before, [row.update], self.roots().types)[0].changes
        error = _noting_deletions(error, row.update)
        self.refusals.add(Refusal(error, row.cause, row.time_unix_ms, row.update, changes, row.id <= self.sent_id))
        self.notify_waiters()

    def notify_waiters(self) -> None:
        """Wake all callers of `until`, to check their conditions again."""
        self._progress.set()
        self._progress = asyncio.Event()

    async def idle(self) -> None:
        """Wait until no local transaction is open and the store has caught up.

        No transaction can be opened before the caller's next `await`.

        Raises:
            Unavailable: the store's disk is full or fails.
        """
        if self._store.is_behind:
            await self._store.synced()
        while self.replica.is_editing:
            await self.replica.ended.wait()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition is true.

        Raises:
            TallystickError: the context was closed.
        """
        while not condition():
            if self.error is not None:
                raise self.error
            await self._progress.wait()

    async def until_reported(self) -> None:
        """Wait until the edits of this task are on their way, if a transaction of another task holds them back."""
        replica = self.replica
        while replica.has_finished and not replica.is_in_transaction:
            await replica.ended.wait()

    async def until_stored(self, *, by_quorum: bool) -> None:
        """Wait until the edits made so far are on the disk of a node, or of a majority, or one of them was refused."""
        last_id = self.outbox.made_id
        refused = len(self.refusals)

        def is_reached() -> bool:
            if len(self.refusals) > refused:
                return True
            reached_id = self.outbox.quorum_id if by_quorum else self.outbox.local_id
            is_changing = self.is_remaking or (by_quorum and self.is_moving)
            return not is_changing and reached_id >= max(last_id, self.remade_id)

        await self.until(is_reached)

    def writer_now(self) -> int | None:
        """Return the writer id of the replica, or None if it has none."""
        return self.replica.writer if self.replica.has_writer else None

    @property
    def is_synced_by_node(self) -> bool:
        """Whether a node has all local edits on its disk."""
        return not self.is_remaking and self._is_received

    @property
    def _is_received(self) -> bool:
        return self.outbox.local_id >= self.outbox.made_id or not len(self.outbox)

    async def until_received(self, state_vector: bytes) -> None:
        """Wait until the document has the edits of a state vector."""
        wanted = read_state_vector(state_vector)
        await self.until(lambda: covers(read_state_vector(self.replica.state_vector()), wanted))

    def end(self, error: TallystickError) -> None:
        """Refuse further edits with this error, and raise it in `until`."""
        self.error = self.error or error
        self.notify_waiters()

    def roots(self) -> Roots:
        """Return the types and kinds of all roots of the replica's document."""
        with convert_panics():
            set_all_root_types(self.replica.doc)
            return Roots(types_of(self.replica.doc), kinds_in(self.replica.doc))

    # Callbacks of the replica.

    def _check(self) -> None:
        if self.error is not None:
            raise self.error
        if self._held_changes is not None:  # these edits were admitted before
            return
        if self._store.is_behind:
            raise Overloaded("the local disk is too slow for more edits; retry later")
        self._check_edit()
        self.outbox.check_capacity()

    def _store_edit(self, made: LocalEdit) -> None:
        self._last_id += 1
        row = Row(
            id=self._last_id,
            update=made.update,
            is_local=True,
            writer=made.writer,
            epoch=self.epoch,
            time_unix_ms=self._unix_ms() if self._time_unix_ms is None else self._time_unix_ms,
            actor=self._actor,
            cause=made.cause,
        )
        self._time_unix_ms = None  # callbacks may edit below
        self._queue(row)
        if made.changes:
            author = Author(self._actor, made.cause, row.time_unix_ms, is_local=True)
            changes = [change.by(author) for change in made.changes]
            if made.is_committing:
                asyncio.get_running_loop().call_soon(self._notify, changes)
            else:
                self._notify(changes)

    def _queue(self, row: Row) -> None:
        self.outbox.add(row)
        self._store.add(row)
        self.more.set()

    def _notify(self, changes: Sequence[Change]) -> None:
        if self._held_changes is not None:
            self._held_changes += changes
        elif changes:
            self._on_changes(changes)


def _noting_deletions(error: TallystickError, update: bytes) -> TallystickError:
    """Return the error for an edit that the document had merged already, so that what it deleted is gone."""
    if update.endswith(b"\x00"):  # an update ends with its deletions, and no deleted range has the length 0
        return error
    message = f"{error.message}. The edit also deleted or replaced content, which its `changes` may not show"
    return error_for(error.reason, message, {**error.metadata, "deletions": "unknown"})
