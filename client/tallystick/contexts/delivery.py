"""Waits until local edits are stored: for `Context.flush`, and at the end of a context's block."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, Literal

from tallystick.contexts.replica_state import ReplicaState
from tallystick.contexts.store import Store
from tallystick.contexts.sync_status import SyncStatus
from tallystick.errors import Invalid, NotFound, TallystickError, Unavailable, Undecided

CLOSE_S: Final = 2.0
"""How long closing waits until a node has stored the local edits, if they are in a local store or the block raised."""
MAJORITY_S: Final = 0.25
"""How long closing then waits for a majority, before it checks whether one is in reach."""

Ack = Literal["disk", "local", "quorum"]
ClosingAck = Literal["local", "quorum"]


class UndecidedEdits(Undecided, Unavailable):
    """A context was closed with edits that a node may have stored. Programs catch it as either of its bases."""

    @property
    def advice(self) -> str:
        """What to do next, in one sentence."""
        return self._advice or "Open the context again, and look for the edits before you repeat them."


class Delivery:
    """The way of one replica's edits to disks.

    Args:
        name: name of the context, for errors.
        ack: how safely the edits must be stored when the block ends, unless there is a local store.
        seek_majority: moves the stream to a node with a leader, and returns whether there is one.
    """

    def __init__(
        self,
        name: str,
        state: ReplicaState,
        store: Store,
        status: SyncStatus,
        seek_majority: Callable[[], Awaitable[bool]],
        ack: ClosingAck,
    ) -> None:
        if ack not in ("local", "quorum"):
            raise Invalid(f'ack must be "quorum" or "local", not {ack!r}', metadata={"field": "ack"})
        self._needs_majority = ack == "quorum"
        self._name, self._state, self._store, self._status = name, state, store, status
        self._seek_majority = seek_majority

    async def flush(self, ack: Ack, limit_s: float) -> None:
        """Wait until all edits made so far are stored; see `Context.flush`."""
        if ack not in ("disk", "local", "quorum"):
            raise Invalid(f"unknown acknowledgement level: {ack!r}", metadata={"field": "ack"})
        state, status = self._state, self._status
        try:
            async with asyncio.timeout(limit_s):
                await state.until_reported()
                if ack == "disk":
                    await self._store.synced()
                else:
                    await state.until_stored(by_quorum=ack == "quorum")
                if ack == "quorum":  # No cursor can cover edits that the cluster has lost for good.
                    await state.until(lambda: not status.node_may_lag or status.resend_failure is not None)
        except TimeoutError:
            if state.replica.has_finished:
                causes = ", ".join(map(repr, state.replica.open_causes))
                raise Unavailable(
                    f"edits of {self._name!r} wait until another task ends its transaction (cause: {causes}); they are "
                    f"kept. Waited {limit_s} s"
                ) from None
            unsent = len(state.outbox)
            if not unsent and status.node_may_lag:
                raise Unavailable(
                    f"all edits of {self._name!r} are stored, but the node in reach lacks earlier edits that this "
                    f"replica has, so there is no cursor for them yet. Waited {limit_s} s",
                    metadata={"unsent": "0"},
                ) from status.failure
            raise Unavailable(
                f"{unsent} edits of {self._name!r} did not reach {ack!r} within {limit_s} s; they are "
                f"kept and sent later{self._blocked_by()}",
                metadata={"unsent": str(unsent)},
            ) from self._status.failure
        state.refusals.raise_first()

    async def finish(self, timeout_s: float, *, has_failed: bool) -> TallystickError | None:
        """Wait until all edits are stored. Return an error if some may be lost, or were refused unnoticed.

        Args:
            has_failed: the context is closed because of an error, so waiting long would only delay it.
        """
        state, is_hurried = self._state, has_failed or self._store.is_durable
        if self._status.is_online or not is_hurried:
            with suppress(TallystickError, TimeoutError):
                async with asyncio.timeout(CLOSE_S if is_hurried else timeout_s):
                    await state.until(lambda: state.is_synced_by_node)
                    await self._until_majority(is_hurried=is_hurried)
        if self._store.is_durable:
            return state.refusals.unheard()
        if state.outbox.unreceived:
            return self._unreceived()
        if self._needs_majority and (unsent := len(state.outbox)) and not isinstance(state.error, NotFound):
            return UndecidedEdits(
                f"only one node is known to have {unsent} edits of {self._name!r}. The others get them once they reach "
                "that node, but they are lost if it never comes back",
                metadata={"unsent": str(unsent), "undecided": str(unsent)},
                advice="Don't repeat these edits. To edit through a partition, open the context with a local store, or "
                'with ack="local".',
            )
        return state.refusals.unheard()

    async def _until_majority(self, *, is_hurried: bool) -> None:
        """Wait for a majority. If none is needed, wait only while one is in reach: the node may have been removed."""
        state = self._state
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(MAJORITY_S):
                    await state.until(lambda: state.is_synced_by_node and not len(state.outbox))
                return
            if is_hurried or not (await self._seek_majority() or self._needs_majority):
                return

    def _unreceived(self) -> Unavailable:
        """Return the error for edits that no node has acknowledged."""
        state = self._state
        failure = state.error or self._status.failure
        why = f"({failure.message if failure else 'the nodes did not answer in time'}){self._blocked_by()}"
        unsent = state.outbox.unreceived
        undecided = 0 if isinstance(state.error, NotFound) else state.outbox.undecided
        if not undecided:
            return Unavailable(
                f"{unsent} edits of {self._name!r} are lost: no node received them before the context was closed, and "
                f"it has no local store {why}",
                metadata={"unsent": str(unsent)},
            )
        later = f"; {unsent - undecided} later edits were never sent" if unsent > undecided else ""
        return UndecidedEdits(
            f"{undecided} edits of {self._name!r} may or may not be stored: they were sent, but no node acknowledged "
            f"them before the context was closed {why}{later}",
            metadata={"unsent": str(unsent), "undecided": str(undecided)},
        )

    def _blocked_by(self) -> str:
        """Return the end of an error's text if the cluster has lost edits that the waiting ones may depend on."""
        failure = self._status.resend_failure
        return f"; the cluster lacks earlier edits, and did not accept them again: {failure.message}" if failure else ""
