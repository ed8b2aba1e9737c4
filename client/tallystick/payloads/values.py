"""Values that describe payloads and the progress of transfers."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from tallystick._model import convert
from tallystick._model.fields import Fields
from tallystick._model.json import PayloadRef, to_time
from tallystick._model.log import Revision
from tallystick.v1 import payload_pb2


@dataclass(frozen=True, slots=True)
class PayloadInfo:
    """A stored payload.

    Attributes:
        chunks: number of chunks.
        references: number of references in logs; a payload without any is deleted after a time.
        created_unix_ms: when it was first stored, by `actor`.
        touched_unix_ms: when it was last stored, or when its last reference was removed.
    """

    id: str
    size_bytes: int
    chunks: int
    references: int
    created_unix_ms: int
    touched_unix_ms: int
    actor: str
    revision: Revision

    @property
    def ref(self) -> PayloadRef:
        """The reference to use in states and events."""
        return PayloadRef(self.id, self.size_bytes)

    @property
    def created(self) -> datetime:
        """When it was first stored, by cluster time."""
        return to_time(self.created_unix_ms)

    @property
    def touched(self) -> datetime:
        """When it was last stored, or when its last reference was removed."""
        return to_time(self.touched_unix_ms)


@dataclass(frozen=True, slots=True)
class PayloadProgress:
    """Progress of an upload or download.

    Attributes:
        done_bytes: bytes at their destination; a download includes those of an earlier attempt.
        moved_bytes: transferred bytes of those; an upload sends only the chunks that the nodes do not have.
        total_bytes: size of the payload; None if it is not known yet.
    """

    done_bytes: int
    moved_bytes: int
    total_bytes: int | None


type OnPayloadProgress = Callable[[PayloadProgress], "Awaitable[None] | None"]
"""Called on the event loop with the progress of a transfer; may be a coroutine function."""


info_of: Final = Fields()(payload_pb2.PayloadInfo, PayloadInfo, id=bytes.hex, revision=convert.revision)


class Progress:
    """Counts transferred bytes and reports the progress."""

    def __init__(self, on_progress: OnPayloadProgress | None, total_bytes: int | None) -> None:
        self._on_progress = on_progress
        self._total_bytes = total_bytes
        self._done_bytes = 0
        self._moved_bytes = 0

    async def add(self, done_bytes: int, *, has_moved: bool) -> None:
        """Add bytes that reached their destination. `has_moved` is False if they were there before."""
        self._done_bytes += done_bytes
        self._moved_bytes += done_bytes if has_moved else 0
        if self._on_progress is not None:
            returned = self._on_progress(PayloadProgress(self._done_bytes, self._moved_bytes, self._total_bytes))
            if inspect.isawaitable(returned):
                await returned
