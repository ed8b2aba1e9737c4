"""Follow the events of a task, which its saves have put into its log."""

from __future__ import annotations

from contextlib import aclosing
from typing import Any, Final, cast

from a2a.server.cluster import VersionedEvent
from a2a.types import StreamResponse

from tallystick._client import Client
from tallystick._model.events import DeletedEvent
from tallystick._model.log import DecidedMutation, Revision
from tallystick.errors import NotFound
from tallystick.integrations._values import unpack
from tallystick.integrations.a2a import _pieces, _tasks

BATCH: Final = 500
"""Entries of the log that a subscriber holds at a time."""


class Follower:
    """A position in the log of a task. No call stays open between two batches, so any event loop can run each."""

    def __init__(self, name: str, after_seq: int) -> None:
        self._name = name
        self._seq = after_seq
        self._revision: Revision | None = None
        self._is_behind = False

    async def next_entries(self, client: Client) -> list[DecidedMutation] | None:
        """Wait until the log has grown, and return new entries that have events. None: the task was deleted."""
        if not (self._is_behind or await self._wait(client)):
            return None
        entries = []
        try:
            async with aclosing(client.agent(self._name).log(after_seq=self._seq)) as log:
                async for entry in log:
                    entries.append(entry)
                    self._advance(entry)
                    if len(entries) == BATCH:
                        break
        except NotFound:
            return None
        self._is_behind = len(entries) == BATCH
        return [entry for entry in entries if entry.kind == _tasks.EVENT]

    async def event(self, client: Client, *, entry: DecidedMutation) -> VersionedEvent | None:
        """Return the event of an entry. None: the task was deleted."""
        payload = cast("dict[str, Any]", entry.payload)
        version = _tasks.Version(entry.seq, payload["write"]).for_sdk()
        if "event" not in payload:
            stored = await _tasks.read(client, self._name, seq=entry.seq)
            return None if stored is None else VersionedEvent(_pieces.join(stored.pieces), version)
        response = StreamResponse.FromString(cast("bytes", await unpack(client, payload["event"])))
        return VersionedEvent(getattr(response, str(response.WhichOneof("payload"))), version)

    def _advance(self, entry: DecidedMutation) -> None:
        self._seq = entry.seq
        # The last entry may be old, and nodes refuse to watch from a revision that is too old.
        if self._revision is None or entry.revision.position > self._revision.position:
            self._revision = entry.revision

    async def _wait(self, client: Client) -> bool:
        """Wait for a change after this position. Return whether the task still exists."""
        if self._revision is None:
            snapshot = await client.agent(self._name).rehydrate(tail=0)
            self._revision = snapshot.revision
            if snapshot.seq != self._seq:
                return snapshot.seq > self._seq
        async with aclosing(client.watch(agent=self._name, after=self._revision)) as changes:
            change = await anext(changes)
        self._revision = change.revision
        return not isinstance(change, DeletedEvent)
